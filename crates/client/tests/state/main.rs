//! Tests of the I/O-free state machines.
#![expect(clippy::expect_used, reason = "test helpers may panic")]

mod consumer;
mod long_poll;
mod producer;

use std::time::Duration;

fn at(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}
