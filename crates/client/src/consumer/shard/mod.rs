//! Reads and acknowledges the messages of the assigned shards.
//!
//! Each shard has a [`session`], which a [`reader`] fills and [`acks`] empties. Its [`fetcher`] loads
//! parked messages again. These tasks only do the I/O: the [scheduler](super::schedule) decides, and the
//! [`dispatcher`] connects it to them and to the receivers. All sessions share one [`budget`] and the
//! [`arrivals`] watcher. [`records`] keeps the attempts in Redis, and [`reports`] tells operators about
//! blocked keys. In a [`handoff`], running handlers can keep their keys, and the next owner waits only for
//! those [`retained`] keys.

pub(crate) mod acks;
pub(crate) mod arrivals;
mod budget;
pub(crate) mod claims;
pub(crate) mod dispatcher;
mod epochs;
mod failure_list;
pub(crate) mod fence;
mod fetcher;
pub(crate) mod handoff;
mod owner;
pub(crate) mod process;
pub(crate) mod reader;
pub(crate) mod records;
mod redelivery;
pub(crate) mod reports;
mod retained;
pub(crate) mod session;
mod watch_limits;
