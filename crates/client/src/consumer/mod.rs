//! A consumer joins a group and handles messages from the shards assigned to it.
//!
//! ```no_run
//! use rsc_client::consumer::{BoxError, Consumer, Message};
//!
//! # async fn run() -> Result<(), BoxError> {
//! let consumer = Consumer::builder()
//!     .stream("order-events")
//!     .group("billing")
//!     .start(|message: Message| async move {
//!         println!("{} {}", message.stream_key(), message.parse::<serde_json::Value>()?);
//!         Ok::<(), BoxError>(())
//!     })
//!     .await?;
//! let stopped = consumer.run_until_signal().await?;
//! println!("released {:?}, abandoned {:?}", stopped.drained, stopped.abandoned);
//! # Ok(())
//! # }
//! ```
//!
//! [`start_batched`](ConsumerBuilder::start_batched) passes batches to the handler, and
//! [`subscribe`](ConsumerBuilder::subscribe) lets the application pull messages itself.
//! [`Message::builder`] creates messages for the unit tests of a handler.
//!
//! # Guarantees
//!
//! - Messages with the same key are handled one at a time, in order, including through retries,
//!   handoffs and crashes. Messages with different keys run in parallel.
//! - Delivery is at least once. A successfully handled message is repeated only after a crash,
//!   a lost shard, a drain timeout or a lost Redis reply, or if another message of its batch failed.
//! - A consumer whose heartbeats go unanswered *times out*, after 15 s by default. It then stops reading
//!   and acknowledging before another consumer gets its shards (protocol: "Client requirements").
//! - Heartbeats, reads and acknowledgements run on a dedicated thread that handlers cannot block.
//!
//! # Metrics
//!
//! The consumer reports `rsc_client_*` metrics, which [`crate::metrics`] exports.
//! `docs/reference/metrics.md` lists them. Install the recorder before starting the consumer.

/// Logs an event at a `tracing` level, with the fields `stream` and `group` of a `GroupKey` first.
///
/// A span could hold them instead, but most log formats and filters leave spans out.
macro_rules! log {
    ($level:ident, $group:expr, $($event:tt)+) => {
        tracing::$level!(stream = $group.stream_prefix(), group = $group.consumer_group(), $($event)+)
    };
}

// `rsc-consumer-core` makes every decision. From the bottom up: `entries` parses replies; `options`, `lease`,
// `message`, `metrics` and `context` are what the runtime shares; `incarnation` identifies this run;
// `failure_log` limits the log; `other_readers` warns of them; `permissions` and `io` talk to Redis; `runtime`
// drives the core; `health`, `handle`, `builder`, `message_builder` and `testing` are the API.
mod builder;
mod context;
mod entries;
mod failure_log;
mod handle;
mod health;
mod incarnation;
#[doc(hidden)]
pub mod io;
mod lease;
mod message;
mod message_builder;
mod metrics;
mod options;
mod other_readers;
mod permissions;
mod runtime;
mod shard_log;
#[doc(hidden)]
pub mod testing;

#[doc(inline)]
pub use rsc_consumer_core::Order;

pub use self::builder::{ConsumerBuilder, DEFAULT_CONCURRENCY};
pub use self::handle::{Consumer, Receiver, Shard, StopReport};
pub use self::health::{FailingMessage, Health, MemberHealth, ShardHealth};
#[doc(hidden)]
pub use self::message::Unfinished;
pub use self::message::{BoxError, Declined, DecodeError, Message, Permanent};
pub use self::message_builder::MessageBuilder;
pub use self::options::AckMode;
#[doc(hidden)]
pub use self::runtime::call::{Call, CallControl};
pub use self::runtime::callbacks::Interrupted;
pub use self::runtime::delivery::{Delivery, ShardLost};
#[cfg(feature = "testing")]
pub(crate) use self::{builder::boxed_handler, message::Handler, runtime::callbacks::panic_message};
pub use crate::error::MemberRejected;
