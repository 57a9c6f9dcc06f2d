//! Processing of heartbeats.

mod batches;
mod epochs;
mod long_polls;
mod ownership;
mod responses;
mod validation;
mod warnings;
