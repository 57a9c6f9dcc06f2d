//! The options that the core's decisions depend on.

use std::time::Duration;

use super::retry::RetryPolicy;

/// With the 10 s that a shutdown needs afterwards, this fits the grace period of Kubernetes.
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The messages that are processed one at a time, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// Messages with the same key. A message without a key is processed after all earlier messages
    /// of its shard and before all later ones.
    #[default]
    Key,
    /// All messages of a shard.
    Shard,
}

/// The limits that a receiver sets for one batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// The most messages.
    pub messages: usize,
    /// The most messages of one key.
    pub per_key: usize,
}

/// A consumer's options. The client library's `ConsumerBuilder` documents each in full.
#[derive(Clone, Debug)]
pub struct Settings {
    pub consumer_group: String,
    /// Equal for the consumers of one Redis deployment, stream and group.
    pub group_hash: u64,
    pub member_id: String,
    /// The name used in Redis. It is unique per start, which separates this process's in-flight
    /// messages from those that a previous process left pending.
    pub consumer_name: String,
    pub concurrency: u32,
    /// Present if each call gets the waiting messages of only one key, and at most this many.
    pub key_batch_size: Option<usize>,
    pub order: Order,
    pub key_field: Option<String>,
    pub tenant_separator: Option<String>,
    /// The number of messages that a shard normally reads ahead.
    pub read_ahead: usize,
    /// The number of messages that a shard may read ahead while handlers are idle for lack of other keys,
    /// or to complete batches per key.
    pub max_buffered: usize,
    pub max_buffer_bytes: usize,
    /// The number of overdue calls at which the consumer leaves its group. Each keeps a message in
    /// memory, and usually a thread or a connection.
    pub max_overdue: usize,
    pub handler_timeout: Duration,
    /// Whether the handlers' work runs in another process, which hears of no cancellation and outlives this one
    /// (protocol: "Remote handlers").
    pub has_remote_handlers: bool,
    pub retry_delay: Duration,
    pub max_retry_delay: Duration,
    pub retry_for: Option<Duration>,
    pub max_deliveries: Option<u64>,
    /// Without a value, [`Self::drain_timeout`] chooses one.
    pub drain_timeout: Option<Duration>,
    pub handoff_wait: Option<Duration>,
    pub stalled_after: Duration,
    pub command_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            consumer_group: String::new(),
            group_hash: 0,
            member_id: String::new(),
            consumer_name: String::new(),
            concurrency: 1,
            key_batch_size: None,
            order: Order::default(),
            key_field: None,
            tenant_separator: None,
            read_ahead: 128,
            max_buffered: 10_000,
            max_buffer_bytes: 64 << 20,
            max_overdue: 1_000,
            handler_timeout: Duration::from_mins(5),
            has_remote_handlers: false,
            retry_delay: Duration::from_millis(250),
            max_retry_delay: Duration::from_secs(30),
            retry_for: None,
            max_deliveries: None,
            drain_timeout: None,
            handoff_wait: None,
            stalled_after: Duration::from_secs(30),
            command_timeout: Duration::from_secs(2),
        }
    }
}

impl Settings {
    /// Returns the options for retries, for a member whose lease has this length.
    #[must_use]
    pub fn retry_policy(&self, lease: Duration) -> RetryPolicy {
        RetryPolicy {
            first_delay: self.retry_delay,
            max_delay: self.max_retry_delay,
            retry_for: self.retry_for,
            max_deliveries: self.max_deliveries,
            lease,
        }
    }

    /// Returns how long a handler may keep running once the consumer is stopping.
    ///
    /// With `handoff_wait`, no shard waits for the handler, so by default it gets its full time.
    #[must_use]
    pub fn drain_timeout(&self) -> Duration {
        let default = if self.handoff_wait.is_some() { self.handler_timeout } else { DEFAULT_DRAIN_TIMEOUT };
        self.drain_timeout.unwrap_or(default)
    }

    /// Returns whether a shutdown waits for the calls that retain their keys.
    ///
    /// Without `handoff_wait` or remote handlers, only overdue calls do that. Their results no longer count, and
    /// they may never end.
    #[must_use]
    pub fn stop_awaits_retained_keys(&self) -> bool {
        self.handoff_wait.is_some() || self.has_remote_handlers
    }

    /// Returns the most memory that a batch of keys which are not fresh may use, in bytes.
    ///
    /// The windows have half of the memory. If a few long calls held it, the other handlers would idle.
    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.max_buffer_bytes / 2 / self.concurrency.max(1) as usize
    }

    /// Returns the longest time that a running handler may keep a shard from being released.
    #[must_use]
    pub fn longest_drain(&self) -> Duration {
        self.handler_timeout.max(self.drain_timeout())
    }
}
