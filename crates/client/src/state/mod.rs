//! I/O-free state machines for the consumer and producer (protocol: "Client requirements").
//!
//! The caller passes each event and the current time to [`ConsumerState::handle`] or
//! [`ProducerState::handle`], then executes the returned actions in order. Times are durations on a
//! monotonic clock with an arbitrary origin.
//!
//! This module is public for the simulation and is not a stable API.

mod consumer;
mod producer;

pub use consumer::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
pub(crate) use producer::MAX_BATCH_BYTES;
pub use producer::{
    Batch, BatchOutcome, ProducerAction, ProducerEvent, ProducerSettings, ProducerState, RouteError,
    Submission,
};
