//! Failure scenarios with real coordinator and Redis processes, in one binary to limit link time.
#![allow(clippy::panic, clippy::print_stderr, clippy::unwrap_used, reason = "test helpers may panic")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "some tests need Linux"))]

mod compat;
mod failover;
mod rebalance;
mod recovery;
mod resize;
mod support;
