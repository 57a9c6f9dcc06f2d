//! Black-box tests of the HTTP API, the CLI and packaging, in one binary to limit link time.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "test helpers may panic")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "some tests need Linux"))]

mod api;
mod cli;
mod data;
mod maintenance;
mod packaging;
