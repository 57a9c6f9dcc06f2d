//! Reads, buffers and acknowledges the messages of the assigned shards.
//!
//! Each shard has a [`session`], which a [`reader`] fills and [`acks`] empties. Its [`buffer`]
//! decides which messages may be processed next, and parks the others for the [`fetcher`]. All sessions
//! share one [`budget`], the [`arrivals`] watcher and one [`ready`] queue, in which keys get their
//! [`turns`]. [`records`] keeps the attempts in Redis, and [`reports`] tells operators about blocked keys.

/// Whether the named rule is deliberately broken, to test the scheduler's tests. Otherwise always false.
#[cfg(test)]
macro_rules! mutant {
    ($name:ident) => {{
        use $crate::consumer::shard::buffer::schedule_tests::mutants::{Mutant, is_active};
        is_active(Mutant::$name)
    }};
}

#[cfg(not(test))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

pub(crate) mod acks;
pub(crate) mod arrivals;
pub(crate) mod budget;
pub(crate) mod buffer;
pub(crate) mod claims;
mod epochs;
mod failure_list;
mod fair_queue;
pub(crate) mod fence;
mod fetcher;
mod handler_usage;
pub(crate) mod key_queue;
mod left_pending;
pub(crate) mod reader;
pub(crate) mod ready;
pub(crate) mod records;
mod redelivery;
mod report_rows;
pub(crate) mod reports;
mod rotation;
pub(crate) mod session;
mod skips;
pub(crate) mod slot;
pub(crate) mod turns;
mod watch_limits;
