//! Decides which message runs next, and which ones stay in memory (`docs/internals/scheduler.md`).
//!
//! The sessions and the calls tell the [`Scheduler`] what has happened. The `simulation` tests drive it
//! alone, which is fast enough for workloads of many minutes.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`scheduler`] | Which key a free handler gets. Start reading here |
//! | [`lane`] | Which lane's turn it is |
//! | [`rotation`], [`fair_queue`] | Which key's turn it is within a lane |
//! | [`running`], [`batch`] | How many retries may run, and which messages may run together |
//! | [`shard`] | How much a shard reads, and when it acknowledges |
//! | [`buffer`], [`key_queue`], [`key_state`] | Which keys are ready, and which messages are parked |
//! | [`gate`] | Which keys wait for another shard, a former owner or an overdue call |
//! | [`retained_call`] | What becomes of a call that outlives its shard's handoff |
//! | [`slot`], [`ledger`] | What is kept of a message, and how much memory that takes |

mod batch;
mod buffer;

mod fair_queue;
mod gate;
mod key_queue;
mod key_state;
mod lane;
mod ledger;
mod retained_call;
mod rotation;
mod running;
mod scheduler;
mod shard;
#[cfg(test)]
mod simulation;
mod skips;
mod slot;

pub use self::batch::BatchLimits;
pub(crate) use self::buffer::{FetchPlan, QueueId};
pub(crate) use self::gate::{OverdueKeys, RetainedMessages};
pub(crate) use self::key_queue::Disposition;
pub(crate) use self::retained_call::CallResult;
pub(crate) use self::running::StartedBatch;
pub(crate) use self::scheduler::{Occupancy, ReadPlan, Scheduler, ShardId, Taken};
pub use self::shard::Progress;
pub(crate) use self::shard::Shard;
pub(crate) use self::slot::{FailedMessage, FailingTime, Failure, Isolation, Slot, StoredCount};
