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
//! Through the `metrics` facade: whatever recorder the process installs gets them. All carry `stream` (its prefix) and `group`.
//!
//! | name | more labels | what |
//! | --- | --- | --- |
//! | `rsc_client_lease_remaining_seconds` | `member` | gauge: how long the member may read without another answer |
//! | `rsc_client_heartbeat_age_seconds` | `member` | gauge: since the last recorded heartbeat left |
//! | `rsc_client_shards` | `member`, `state`: `owned`, `draining` | gauge |
//! | `rsc_client_heartbeat_failures_total` | `member` | heartbeats without an answer, or refused |
//! | `rsc_client_records_read_total` | | new records read |
//! | `rsc_client_read_failures_total` | | reads that failed |
//! | `rsc_client_late_reads_total` | | reads of a former owner, or with a lost answer, that took records before ours: taken over in order |
//! | `rsc_client_records_claimed_total` | `from`: `others`, `self` | pending records taken over |
//! | `rsc_client_redeliveries_total` | | records queued that had been delivered before |
//! | `rsc_client_records_handled_total` | `outcome`: `done`, `failed`, `panicked`, `undecodable`, `given_up` | ends of handlers |
//! | `rsc_client_handler_seconds` | | histogram |
//! | `rsc_client_acks_refused_total` | | handled records that were not acknowledged, or not for certain in time, because the lease was over |
//! | `rsc_client_dead_letters_total` | | dead records put away |
//! | `rsc_client_records_vanished_total` | | pending records that were deleted before anybody handled them |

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
