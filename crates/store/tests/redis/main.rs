//! Store tests against real Redis servers, in one binary to limit link time.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    dead_code,
    reason = "test helpers may panic"
)]

mod cluster;
mod connection;
mod contract;
mod drain_check;
mod fast_path;
mod metrics;
mod permissions;
mod preflight;
#[path = "../../../../tests/support/redis_topologies/mod.rs"]
mod redis_topologies;
mod scripts;
mod sentinel;
mod shard_deletion;
mod stream_reads;
#[path = "../suite/mod.rs"]
mod suite;
#[path = "../support/mod.rs"]
mod support;
mod write_outcomes;
