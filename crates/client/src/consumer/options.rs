//! Consumer options.

use std::time::Duration;

use super::retry::RetryPolicy;
use crate::clock::MAX_DURATION;

/// The command used to acknowledge messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckMode {
    /// `XACK`: the message stays in the stream, where it can be replayed or read by new groups.
    #[default]
    Xack,
    /// [`XackDel`](Self::XackDel) if the server supports it, otherwise [`Xack`](Self::Xack).
    Auto,
    /// `XACKDEL ... ACKED`: the message is deleted once every group has acknowledged it. Requires
    /// Redis 8.2.
    XackDel,
}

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

/// The action taken when a handler fails. The message is redelivered in every mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailureMode {
    /// Retries with exponential backoff while later messages with the same key wait.
    #[default]
    RetryInPlace,
    /// Continues with later messages and retries after `max_retry_delay`, which gives up ordering.
    LeavePending,
    /// Like [`LeavePending`](Self::LeavePending), but releases the message to the group with
    /// `XNACK ... FAIL`. Requires Redis 8.8.
    Xnack,
}

/// Each field is documented on its [`ConsumerBuilder`](super::ConsumerBuilder) method.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) member_id: String,
    pub(crate) concurrency: u32,
    pub(crate) order: Order,
    pub(crate) key_field: Option<String>,
    /// The number of messages that a shard normally reads ahead.
    pub(crate) read_ahead: usize,
    /// The number of messages that a shard may read ahead while handlers are idle for lack of other keys.
    pub(crate) max_buffered: usize,
    pub(crate) max_buffer_bytes: usize,
    pub(crate) max_connections: usize,
    pub(crate) handler_timeout: Duration,
    pub(crate) retry_delay: Duration,
    pub(crate) drain_timeout: Duration,
    pub(crate) handoff_wait: Option<Duration>,
    pub(crate) max_retry_delay: Duration,
    pub(crate) retry_for: Option<Duration>,
    pub(crate) max_deliveries: Option<u64>,
    pub(crate) ack_mode: AckMode,
    pub(crate) failure_mode: FailureMode,
    pub(crate) stalled_after: Duration,
    pub(crate) command_timeout: Duration,
    /// The reason for which the consumer starts suspended, if it does.
    pub(crate) suspended_because: Option<String>,
}

impl Options {
    pub(crate) fn retry_policy(&self, lease: Duration) -> RetryPolicy {
        let is_in_place = self.failure_mode == FailureMode::RetryInPlace;
        RetryPolicy {
            first_delay: if is_in_place { self.retry_delay } else { self.max_retry_delay },
            max_delay: self.max_retry_delay,
            retry_for: self.retry_for,
            max_deliveries: self.max_deliveries,
            lease,
        }
    }

    /// Returns the longest time that a running handler may keep a shard from being released.
    pub(crate) fn longest_drain(&self) -> Duration {
        self.handler_timeout.max(self.drain_timeout)
    }

    /// Caps values such as `Duration::MAX` to keep deadline arithmetic from overflowing.
    pub(crate) fn clamp_durations(&mut self) {
        self.handoff_wait = self.handoff_wait.map(|wait| wait.min(MAX_DURATION));
        for duration in [
            &mut self.handler_timeout,
            &mut self.retry_delay,
            &mut self.drain_timeout,
            &mut self.max_retry_delay,
            &mut self.stalled_after,
            &mut self.command_timeout,
        ] {
            *duration = (*duration).min(MAX_DURATION);
        }
    }
}
