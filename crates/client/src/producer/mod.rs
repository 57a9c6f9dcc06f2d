//! A producer publishes each message to the shard for its key (protocol: "Producer routing").
//!
//! ```no_run
//! use rsc_client::producer::Producer;
//!
//! #[derive(serde::Serialize)]
//! struct Order {
//!     amount: u64,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let producer = Producer::builder()
//!     .stream("order-events")
//!     .start()
//!     .await?;
//! let published = producer.publish("customer-7", &Order { amount: 12 }).await?;
//! println!("published {}", published.id);
//! producer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Order and batching
//!
//! Messages with the same key are written in the order in which their calls were first polled,
//! across all clones of the producer. Each shard has one batch in flight, and the messages that
//! arrive meanwhile form the next one, so concurrent calls share round trips.
//!
//! A failed call does not stop later ones, so retry it before you publish the key's next message.
//!
//! # Retries
//!
//! The producer refreshes routing once if a shard is missing, follows cluster redirections, and
//! waits up to [`publish_timeout`](ProducerBuilder::publish_timeout) for Redis to become available.
//! Once Redis has been away for that long, new messages fail at once until it is back.
//! If a reply is lost, it sends the batch again, and a receipt in Redis ensures that each message is
//! **written once** (protocol: "Idempotent publishing"). It returns [`PublishError::Indeterminate`]
//! only if Redis does not answer in time, or has no receipt.
//!
//! # Metrics
//!
//! The producer reports `rsc_client_producer_*` metrics, which [`crate::metrics`] exports.
//! `docs/reference/metrics.md` lists them. Install the exporter before starting the producer.

mod batch;
mod builder;
mod circuit_breaker;
mod command;
mod error;
mod factory;
mod failed_keys;
mod health;
mod message;
mod metrics;
mod open_call;
mod outbox;
mod permissions;
mod publish;
mod receipt;
mod refresh;
mod replication;
mod sender;
mod shared;
mod startup;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::Serialize;

pub use builder::ProducerBuilder;
pub use error::PublishError;
#[doc(hidden)]
pub use factory::ProducerFactory;
#[doc(hidden)]
pub use failed_keys::{CallStamp, FailureCount};
pub use health::Health;
pub use message::{Message, Published};

use crate::error::{RequestError, StartError};
use crate::readiness::StartDeadline;
use crate::transport::redis::Redis;
use shared::Shared;

/// Publishes messages to the shards of one stream.
///
/// Clones share one set of queues, which is released by [`close`](Self::close) or when the last clone is
/// dropped. All producers of a process that have the same Redis settings share their connections.
#[derive(Clone)]
pub struct Producer(Arc<Handle>);

/// Closes the producer on drop. `Shared` cannot, because the background threads also hold it.
struct Handle {
    shared: Arc<Shared>,
    redis: Arc<Redis>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Producer").field(&self.0.shared.stream).finish()
    }
}

impl Producer {
    /// Creates a builder. The coordinator, Redis and stream are required.
    pub fn builder() -> ProducerBuilder {
        ProducerBuilder::default()
    }

    /// Publishes `data` to the shard for `key`, as a JSON document in the field `data`.
    ///
    /// A consumer reads it with [`Message::parse`](crate::consumer::Message::parse). Pass a number or a
    /// UUID as its text, so that producers in every language choose the same shard.
    ///
    /// If the future is dropped before it completes, the message may or may not be published.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish<T: Serialize + ?Sized>(
        &self,
        key: impl AsRef<[u8]>,
        data: &T,
    ) -> Result<Published, PublishError> {
        let message =
            Message::new(key).data(data).inspect_err(|error| self.0.shared.metrics.failed(error))?;
        self.publish_one(message).await
    }

    /// Like [`publish`](Self::publish), but stores the given field names and values as they are.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish_fields<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Published, PublishError> {
        let mut message = Message::new(key);
        for (name, value) in fields {
            message = message.field(name, value);
        }
        self.publish_one(message).await
    }

    async fn publish_one(&self, message: Message) -> Result<Published, PublishError> {
        let mut outcomes = self.publish_batch(vec![message]).await;
        outcomes.pop().unwrap_or(Err(PublishError::Closed))
    }

    /// Publishes several messages, and returns their results in order.
    ///
    /// The call is not atomic. Once a message has failed, even with an unknown outcome, the later ones with
    /// its key are not sent, and fail with [`PublishError::EarlierFailed`]. Other keys go on. A retryable
    /// failure also stops that key's unsent messages in concurrent calls. All messages must be sent within the
    /// publish timeout.
    pub async fn publish_batch(&self, messages: Vec<Message>) -> Vec<Result<Published, PublishError>> {
        self.publish_stamped(messages, CallStamp::in_order(self.failure_count())).await
    }

    /// Like [`publish_batch`](Self::publish_batch), for a call that has waited in a library's own queue.
    #[doc(hidden)]
    pub async fn publish_stamped(
        &self,
        messages: Vec<Message>,
        stamp: CallStamp,
    ) -> Vec<Result<Published, PublishError>> {
        publish::publish(&self.0.shared, messages, None, stamp).await
    }

    /// Returns the count for the stamp of a call that is made now. It includes the failures of all calls that
    /// have returned.
    #[doc(hidden)]
    #[must_use]
    pub fn failure_count(&self) -> FailureCount {
        FailureCount(self.0.shared.failure_count.load(Ordering::Relaxed))
    }

    /// Returns the state of the producer's routing and Redis permissions.
    #[must_use]
    pub fn health(&self) -> Health {
        self.0.shared.health()
    }

    /// Waits until the producer is [ready](Health::not_ready_reason) or closed.
    ///
    /// # Errors
    /// Fails with the reason after 10 s.
    #[doc(hidden)]
    pub async fn wait_until_ready(&self) -> Result<(), StartError> {
        let not_ready_reason = || Some(self.health()).filter(|health| !health.is_closed)?.not_ready_reason();
        StartDeadline::from_now().wait(not_ready_reason).await
    }

    /// Waits until the coordinator rejects credentials that cannot be renewed, or turns out to use
    /// another Redis.
    ///
    /// In the first case, publishing fails with [`PublishError::RoutingRejected`] once the cached routing
    /// expires. In the second, it fails at once with [`PublishError::Misconfigured`].
    pub async fn fatal_error(&self) -> RequestError {
        self.0.shared.fatal_error().await
    }

    /// Rejects new messages on all clones, and waits for the outcome of earlier ones.
    pub async fn close(&self) {
        self.0.shared.close();
        self.0.shared.closed().await;
    }
}
