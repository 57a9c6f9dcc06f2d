//! Reads, buffers and acknowledges the messages of the assigned shards.
//!
//! Each shard has a [`session`], which a [`reader`] fills and [`acks`] empties. Its [`buffer`]
//! decides which messages may be processed next. All sessions share one byte [`budget`], one
//! [`ready`] queue and the [`arrivals`] watcher.

pub(crate) mod acks;
pub(crate) mod arrivals;
pub(crate) mod budget;
pub(crate) mod buffer;
pub(crate) mod claims;
mod fence;
pub(crate) mod reader;
pub(crate) mod ready;
pub(crate) mod session;
