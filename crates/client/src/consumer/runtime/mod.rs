//! The tasks that make up a running consumer.
//!
//! The heartbeat loop starts one lifecycle task per assigned shard. These, the will and the watchdog
//! run on a dedicated thread. Workers and callbacks run on the application runtime, so they cannot
//! delay a heartbeat.

mod attempt;
pub(super) mod callbacks;
mod dead_letter;
pub(super) mod delivery;
pub(super) mod heartbeat;
mod lifecycle;
pub(super) mod member;
pub(super) mod startup;
pub(super) mod watchdog;
mod will;
pub(super) mod worker;
