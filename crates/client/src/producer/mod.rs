//! The producer: finds the shard of every record and publishes it, and never beyond what the coordinator has allowed (protocol 7,
//! 11).
//!
//! ```no_run
//! use rsc_client::producer::Producer;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let producer = Producer::builder()
//!     .coordinator("http://127.0.0.1:8080")
//!     .redis("redis://127.0.0.1:6379")
//!     .stream("orders")
//!     .group("billing")
//!     .start()
//!     .await?;
//! let published = producer.publish("customer-7", [("kind", "invoice"), ("amount", "12")]).await?;
//! println!("{} in {}", published.id, published.stream_key);
//! producer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! What it does by itself, all of it only where the record **certainly was not published**: it asks for routing once more when a
//! shard's stream is gone, follows a cluster's redirections, and waits up to
//! [`publish_timeout`](ProducerBuilder::publish_timeout) for a Redis that is away, loading, or has no master. A record whose answer did
//! not come is never sent again: [`PublishError::may_be_published`] says so, and the application decides.
//!
//! What is decided, and when, is in [`decision::Producer`](crate::state::Producer); this is the shell around it. A publisher
//! whose routing is valid takes a lock for the decision and sends its record itself; only the refresh has a thread of its own.
//!
//! # Metrics
//!
//! All with the labels `stream` and `group`. Install the recorder before the producer is started.
//!
//! | name | labels | tells |
//! | --- | --- | --- |
//! | `rsc_client_producer_published_total` | | records that Redis has taken |
//! | `rsc_client_producer_failed_total` | `reason`: `routing_expired`, `routing_refused`, `no_shards`, `stale_route`, `stream_full`, `out_of_memory`, `too_large`, `no_fields`, `refused`, `unavailable`, `unknown`, `closed` | records that were not published, or (`unknown`) perhaps were |
//! | `rsc_client_producer_publish_seconds` | | time from the call until the answer, of those published; a record of a batch takes as long as the batch |
//! | `rsc_client_producer_refresh_total` | `outcome`: `answered`, `failed` | requests for routing |
//! | `rsc_client_producer_routing_age_seconds` | | since the request was sent whose answer is used; told once a second |
//! | `rsc_client_producer_routing_valid_seconds` | | how long that may be used still; 0: publishing fails |

mod builder;
mod command;
mod error;
mod health;
mod message;
mod metrics;
mod publish;
mod refresh;
mod shared;

use std::sync::Arc;

pub use builder::ProducerBuilder;
pub use command::Trim;
pub use error::PublishError;
pub use health::Health;
pub use message::{Message, Published};

use shared::Shared;

/// Publishes records into the shards of one stream. Cheap to clone; all clones are one producer, and its thread and connections end
/// with the last of them, or with [`close`](Producer::close).
#[derive(Clone)]
pub struct Producer(Arc<Handle>);

struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Producer").field(&self.0.shared.group).finish()
    }
}

impl Producer {
    /// Sets up a producer; coordinator, Redis, stream and group have to be named.
    pub fn builder() -> ProducerBuilder {
        ProducerBuilder::default()
    }

    /// Publishes one record, into the shard of its key. Records of one key that are published one after the other, each once the one
    /// before was answered, are read in that order.
    ///
    /// When the returned future is dropped before it is done, nobody knows whether the record was published.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Published, PublishError> {
        let mut message = Message::new(key);
        for (name, value) in fields {
            message = message.field(name, value);
        }
        let mut outcomes = publish::publish(&self.0.shared, &[message]).await;
        outcomes.pop().unwrap_or(Err(PublishError::Closed))
    }

    /// Publishes records at once, those of one shard in one pipeline; what came of each, in their order. Records of one key
    /// keep their order: none is published behind a later one, so that a record may fail of which a later one is published.
    /// A batch is no transaction, and all of it has to be answered within the command timeout: some hundred records are plenty.
    pub async fn publish_batch(&self, messages: Vec<Message>) -> Vec<Result<Published, PublishError>> {
        publish::publish(&self.0.shared, &messages).await
    }

    /// Whether records can be routed, and for how long.
    #[must_use]
    pub fn health(&self) -> Health {
        self.0.shared.health()
    }

    /// Takes no more records, on any clone; returns when those under way are done, and the thread and the connections are gone.
    pub async fn close(&self) {
        self.0.shared.close();
        self.0.shared.closed().await;
    }
}
