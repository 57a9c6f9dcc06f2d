//! Store tests against real Redis servers, in one binary to limit link time.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "test helpers may panic")]

mod bounded_reads;
mod cluster;
mod connection;
mod contract;
mod drain_check;
mod fast_path;
mod fences;
mod metrics;
mod out_of_memory;
mod permissions;
mod preflight;
mod replication;
mod sample;
mod scripts;
mod sentinel;
mod shard_deletion;
mod stream_reads;
mod suite;
mod support;
mod trim;
mod write_outcomes;
