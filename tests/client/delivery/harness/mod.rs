//! A harness for end-to-end delivery tests.
//!
//! It publishes numbered messages to real `rsc consume` processes, injects faults, and checks the
//! consumers' logs against the invariants in [`check`](mod@check).
#![allow(dead_code, reason = "each test binary uses its part of this module")]
#![allow(unused_imports, reason = "each test binary uses its part of this module")]
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "the helpers of a test fail like the test"
)]

mod check;
mod consumers;
mod coordinators;
mod deployment;
mod faults;
mod history;
mod publisher;
mod report;
mod shards;

pub(crate) use check::check;

pub(crate) use consumers::{count, now_us};
pub(crate) use history::{ProcessExit, ProcessHistory};
pub(crate) use publisher::{Load, Published};
pub(crate) use report::Report;

pub(crate) use deployment::Deployment;
pub(crate) use faults::FaultInjector;
