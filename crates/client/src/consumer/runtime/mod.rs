//! The tasks that make up a running consumer.
//!
//! Each member has a heartbeat loop, which starts one lifecycle task per assigned shard. These run
//! on a dedicated thread. Handlers and callbacks run on the application runtime, so they cannot
//! delay a heartbeat.

pub(super) mod callbacks;
pub(super) mod heartbeat;
mod lifecycle;
pub(super) mod member;
pub(super) mod shared;
pub(super) mod worker;
