//! Recovery after Redis loses writes.

mod detection;
mod holds;
mod limits;
mod progress;
mod races;
mod recovery;
mod responses;
mod restore;
