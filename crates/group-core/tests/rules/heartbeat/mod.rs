//! Processing of heartbeats.

mod batches;
mod epochs;
mod ownership;
mod responses;
mod validation;
mod warnings;
