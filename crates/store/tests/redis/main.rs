//! Store tests against real Redis servers, in one binary to limit link time.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    dead_code,
    reason = "the helpers of a test fail like the test"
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
mod scripts;
mod sentinel;
mod start_check;
mod stream_reads;
mod suite;
mod support;
