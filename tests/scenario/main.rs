//! What happens to groups when coordinators, clients and Redis come, go, hang and forget.
//!
//! One binary for all of them: what they share is compiled and linked once.
#![allow(
    clippy::panic,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

mod compat;
mod failover;
mod rebalance;
mod recovery;
mod resharding;
mod support;
