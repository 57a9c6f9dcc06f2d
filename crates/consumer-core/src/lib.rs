//! Makes every decision between the read of a message and its acknowledgement
//! (`docs/internals/consumer.md`). It runs a shard's keys in parallel, and each key in order, like
//! [Parallel Consumer](https://github.com/confluentinc/parallel-consumer) with `KEY` ordering. It
//! acknowledges single messages instead of committing offsets.
//!
//! The core is [sans-I/O](https://sans-io.readthedocs.io/how-to-sans-io.html): a *driver* passes
//! each [`Event`] to [`ConsumerCore::handle`], and executes the [`Action`]s that it gets back. The
//! client library is one driver, and the simulation is the other. Three rules keep them alike:
//!
//! 1. Nothing here does I/O, takes a lock or reads a clock. Random numbers come from a seed.
//! 2. A driver decides nothing. It turns an action into I/O, and the result into an event.
//! 3. After an event, every task of the sessions that it has touched looks for work. No task wakes another.
//!
//! Each module imports only from those below it:
//!
//! | Module | Decides |
//! | --- | --- |
//! | `consumer` | Which part an event concerns, and when the next tick is due |
//! | `calls` | When a call starts, when it is cancelled, and what becomes of an overdue one |
//! | `session` | What a shard reads, claims and acknowledges, and when it is released |
//! | `shared` | What follows from an attempt, and what shards and consumers may do beside each other |
//! | `schedule` | The state of each key, which key runs next, and which messages stay in memory |
//! | `interface` | Nothing. It has the events, actions and requests that a driver exchanges with the core |
//! | `model` | Rules that need only one value: a lease, the watermarks or a message's attempts |
//!
//! Applications use `redis-stream-coordinator-client`. This crate is not a stable API.

#![allow(missing_docs, reason = "the crate is public only for its two drivers")]

/// Whether the named rule is deliberately broken, to test the simulations. Otherwise always false.
#[cfg(any(test, feature = "mutants"))]
macro_rules! mutant {
    ($name:ident) => {{
        use $crate::mutants::{Mutant, is_active};
        is_active(Mutant::$name)
    }};
}

#[cfg(not(any(test, feature = "mutants")))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

mod calls;
mod consumer;
mod interface;
mod model;
#[cfg(any(test, feature = "mutants"))]
pub mod mutants;
mod schedule;
mod session;
mod shared;
#[cfg(any(test, feature = "mutants"))]
pub mod test_harness;
#[cfg(test)]
mod tests;

pub use self::consumer::ConsumerCore;
pub use self::interface::action::{Action, Callback, Cancellation, Delivered};
pub use self::interface::error::{RequestError, RequestErrorKind};
pub use self::interface::event::{CallKind, Event, FailureKind, Obstacle, Outcome};
pub use self::interface::notice::{Consequence, FailedAttempt, FailedRequest, HandlerOutcome, Notice, Work};
pub use self::interface::request::{
    Answer, DeadLetter, KeyPages, OwnerCheck, OwnerStep, ReadCheck, RecordResult, RecordUpdate, Reply,
    Request, SizeLimit, WaitEnd,
};
pub use self::model::entry::{Entry, FIELD_OVERHEAD, Field, PendingEntry};
pub use self::model::ids::{CallId, ConsumerId, RequestId, SessionId, Ticket};
pub use self::model::lease::{ASSUMED_LEASE, Lease, Membership, Phase, SessionEnd};
pub use self::model::retry::RetryPolicy;
pub use self::model::settings::{BatchLimits, Order, Settings};
pub use self::model::stored_attempts::StoredAttempts;
pub use self::model::watermarks::{Admission, Watermarks};
pub use self::schedule::{FailedMessage, Progress};
pub use self::session::SessionStatus;
pub use self::shared::process::Process;
