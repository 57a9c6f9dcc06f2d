//! Store tests against real Redis servers, in one binary to limit link time.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    dead_code,
    reason = "test helpers may panic"
)]

mod at_once;
mod behaviour;
mod cluster;
mod connection;
mod drain;
mod drain_long;
mod metrics;
mod outcomes;
mod permissions;
#[path = "../../../../tests/support/redis_topologies/mod.rs"]
mod redis_topologies;
mod scripts;
mod sentinel;
mod start_check;
mod stream_reads;
#[path = "../suite/mod.rs"]
mod suite;
#[path = "../support/mod.rs"]
mod support;
