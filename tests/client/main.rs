//! The client library and `rsc consume`, `rsc produce`, on real coordinators and real Redis.
//!
//! One binary for all of them: what they share is compiled and linked once.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

mod cli;
mod consumer;
mod delivery;
mod examples;
mod metrics;
mod other_languages;
mod producer;
mod server_versions;
mod sigterm;
mod support;
