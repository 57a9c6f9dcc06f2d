//! The group world: one group whose members, coordinators and Redis all fail.
//!
//! The main invariant is that no two consumers believe they may read the same shard. Start with
//! [`run`] for the phases of a run, then `world.rs` for the event loop.

mod coordinators;
mod faults;
mod invariants;
mod network;
pub mod plan;
pub mod report;
pub mod run;
mod single_reader;
mod world;
