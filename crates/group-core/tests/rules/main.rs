//! Tests of the protocol rules against the state machine, in one binary to save link time.
//!
//! Most tests drive a `support::Fixture` with scripted clients. By convention, `p` is the member
//! under test and `m` is another member.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "test helpers may panic")]

mod controls;
mod correction;
mod heartbeat;
mod invariants;
mod lifecycle;
mod membership;
mod rebalance;
mod resize;
mod storage;
mod support;
