//! The group actor, which serializes this process's changes to one consumer group.
//!
//! [`actor`] decides when to run a transaction, [`txn`] runs it, and [`state`] is carried from one
//! transaction to the next.

pub(crate) mod actor;
mod cache;
mod clock;
pub(crate) mod engine;
pub(crate) mod grace;
mod long_poll;
pub(crate) mod state;
mod timer;
pub(crate) mod txn;
