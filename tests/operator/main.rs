//! The daemon over HTTP, its configuration, and the tools of those who run it: black-box tests on real processes.
//!
//! One binary for all of them: what they share is compiled and linked once.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

mod api;
mod cli;
mod maintenance;
mod packaging;
