//! The tasks that make up a running consumer.
//!
//! Each member has a heartbeat loop, which starts one lifecycle task per assigned shard. These run
//! on a dedicated thread. Handlers and callbacks run on the application runtime, so they cannot
//! delay a heartbeat.

pub(crate) mod callbacks;
pub(crate) mod member;
pub(crate) mod shared;
pub(crate) mod worker;
