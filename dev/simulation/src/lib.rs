//! Deterministic simulation of the coordinator protocol.
//!
//! The production engine (`rsc-group-core`), group transactions (`rsc-actors`) and client state machines
//! run against a simulated network, clock and Redis. A seed determines every delay and fault, so
//! any failure can be replayed. See `docs/internals/simulation.md`.
//!
//! There are two independent scenarios, called worlds. Both build on [`common`]:
//!
//! - [`group`] checks shard ownership in one group.
//! - [`stream`] checks that resizing a stream with several groups loses no messages and keeps
//!   each key's order.

pub mod common;
pub mod group;
pub mod stream;
