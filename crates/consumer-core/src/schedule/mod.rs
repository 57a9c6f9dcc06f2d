//! Decides which message runs next, and which ones stay in memory (`docs/internals/scheduler.md`).
//!
//! The sessions and the calls tell the [`Scheduler`] what has happened. The `simulation` tests drive it
//! alone, which is fast enough for workloads of many minutes.
//!
//! Each module imports only from those below it:
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`scheduler`] | Which key a free handler gets. Start reading here |
//! | [`running`] | How many retries, and how many calls of one tenant, may run |
//! | [`shard`] | How much a shard reads, and when it acknowledges |
//! | [`pace`] | How many messages keep the handlers working over a network |
//! | [`buffer`] | Which keys are ready, and which messages are parked |
//! | [`key_queue`], [`retained_call`] | What becomes of a key's messages |
//! | [`batch`] | Which messages may run together |
//! | [`ledger`], [`slot`] | What is kept of a message, and how much memory that takes |
//! | [`gate`] | Which keys wait for another shard, a former owner or an overdue call |
//! | [`history`] | When a key is harmed, and whether its backlog shrinks |
//! | [`queue_state`] | What a key waits for |
//! | [`tenant_queue`] | Which tenant's turn it is, by fair queuing |
//! | [`lane`] | Which lane's turn it is, by stride scheduling |
//! | [`round_robin`], [`fair_queue`] | Which key's turn it is within a lane |
//! | [`waiting_line`] | Which suspect of a crash may run |

mod batch;
mod buffer;
mod fair_queue;
mod gate;
mod history;
mod key_queue;
mod lane;
mod ledger;
mod pace;
mod queue_state;
mod retained_call;
mod round_robin;
mod running;
mod scheduler;
mod shard;
#[cfg(test)]
mod simulation;
mod slot;
mod tenant_queue;
mod waiting_line;

pub(crate) use self::buffer::{FetchPlan, PageChange, QueueId};
pub(crate) use self::gate::{OverdueKeys, RetainedMessages};
pub(crate) use self::history::{HARMED_AFTER, Harm, Verdict};
pub(crate) use self::pace::RoundTrip;
pub(crate) use self::retained_call::CallResult;
pub(crate) use self::running::StartedBatch;
pub(crate) use self::scheduler::{ReadPlan, Scheduler, Taken};
pub use self::shard::Progress;
pub(crate) use self::shard::Shard;
pub use self::slot::FailedMessage;
pub(crate) use self::slot::{Disposition, FailingTime, Failure, Isolation, Slot, StoredCount};
pub(crate) use self::waiting_line::WaitingLine;
