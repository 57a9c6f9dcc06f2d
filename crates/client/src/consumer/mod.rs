//! A consumer joins a group and handles messages from the shards assigned to it.
//!
//! ```no_run
//! use rsc_client::consumer::{BoxError, Consumer, Message};
//!
//! # async fn run() -> Result<(), BoxError> {
//! let consumer = Consumer::builder()
//!     .coordinator("http://127.0.0.1:8080")
//!     .redis("redis://127.0.0.1:6379")
//!     .stream("orders")
//!     .group("billing")
//!     .concurrency(4)
//!     .start(|message: Message| async move {
//!         println!("{} {}", message.stream_key(), message.text("amount")?);
//!         Ok::<(), BoxError>(())
//!     })
//!     .await?;
//! let stopped = consumer.run_until_signal().await?;
//! println!("released {:?}, abandoned {:?}", stopped.drained, stopped.abandoned);
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - A shard's messages are handled one at a time, in order. A failed message is retried after
//!   later ones.
//! - Delivery is at least once. A successfully handled message is repeated only after a crash,
//!   lease expiry, drain timeout or lost Redis reply.
//! - Messages are read, claimed and acknowledged only while the lease is valid (protocol: "Client
//!   requirements").
//! - Heartbeats, reads and acknowledgements run on a dedicated thread that handlers cannot block.
//!
//! # Metrics
//!
//! The consumer reports `rsc_client_*` metrics through the `metrics` facade.
//! `docs/reference/metrics.md` lists them. Install the recorder before starting the consumer.

// From the bottom up: `options`, `context`, `lease`, `message` and `metrics` are leaves; `shard`
// does the Redis I/O; `runtime` runs the tasks; `health`, `handle` and `builder` are the API.
mod builder;
mod context;
mod handle;
mod health;
mod lease;
mod message;
mod metrics;
mod options;
mod runtime;
mod shard;

pub use self::builder::ConsumerBuilder;
pub use self::handle::{Consumer, MemberRejected, Shard, StopReport};
pub use self::health::{Health, MemberHealth, ShardHealth};
pub use self::message::{BoxError, Declined, DecodeError, Fields, Message};
pub use self::options::{AckMode, FailureMode};
