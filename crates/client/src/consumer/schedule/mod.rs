//! Decides which message runs next, and which ones stay in memory (`docs/internals/scheduler.md`).
//!
//! Nothing here does I/O, takes a lock or reads a clock. The shard tasks and the receivers tell the
//! [`Scheduler`] what has happened, and the `simulation` tests drive the same code in virtual time.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`scheduler`] | Which key a free handler gets. Start reading here |
//! | [`lane`] | Which lane's turn it is |
//! | [`rotation`], [`fair_queue`] | Which key's turn it is within a lane |
//! | [`calls`], [`batch`] | How many retries may run, and which messages may run together |
//! | [`shard`] | How much a shard reads, and which of its tasks must wake up |
//! | [`buffer`], [`key_queue`] | Which keys are ready, and which messages are parked |
//! | [`evidence`] | Whether a crash can be blamed on its message |
//! | [`gate`] | Which keys wait for another shard, or for a former owner |
//! | [`retained_call`] | What becomes of a call that outlives its shard's handoff |
//! | [`slot`], [`ledger`] | What is kept of a message, and how much memory that takes |

/// Whether the named rule is deliberately broken, to test the scheduler's tests. Otherwise always false.
#[cfg(test)]
macro_rules! mutant {
    ($name:ident) => {{
        use $crate::consumer::schedule::simulation::mutants::{Mutant, is_active};
        is_active(Mutant::$name)
    }};
}

#[cfg(not(test))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

mod batch;
mod buffer;
mod calls;
mod evidence;
mod fair_queue;
mod gate;
mod key_queue;
mod lane;
mod ledger;
mod left_pending;
mod retained_call;
mod rotation;
mod scheduler;
mod shard;
#[cfg(test)]
mod simulation;
mod skips;
mod slot;

pub(crate) use self::batch::BatchLimits;
pub(crate) use self::buffer::{FetchPlan, FetchRequest, QueueId};
pub(crate) use self::calls::Call;
pub(crate) use self::evidence::Evidence;
pub(crate) use self::gate::RetainedMessages;
pub(crate) use self::key_queue::Disposition;
pub(crate) use self::retained_call::{CallResult, RetainedCall};
pub(crate) use self::scheduler::{Occupancy, ReadPlan, Scheduler, ShardId, Taken};
pub(crate) use self::shard::{Progress, Settings, Shard, Wakeups};
pub(crate) use self::slot::{FailedMessage, FailingTime, Failure, Isolation, Slot, StoredCount};
