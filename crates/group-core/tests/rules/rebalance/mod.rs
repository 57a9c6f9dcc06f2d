//! Moving shards between members.

mod assignor;
mod handoff;
mod holds;
mod properties;
mod races;
