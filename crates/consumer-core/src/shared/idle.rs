//! Decides when a consumer looks at a shard that has no unfinished messages (ADR 0009).
//!
//! Such a shard is read when Redis announces a message, or when the connection that waits for one fails.
//! Redis announces nothing if another client moves the group's cursor or destroys the group. The consumer
//! therefore also checks its idle shards in turn, one at a time, so that the cost does not depend on their
//! number.

use std::time::Duration;

/// The interval of a shard with unfinished messages, unless half a lease is shorter.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval, unless a lease is shorter. A consumer whose Redis has none of its shards has to leave
/// within two leases (protocol: "Consumer rules").
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// The times from which a consumer's next check of an idle shard follows.
#[derive(Debug, Default)]
pub(crate) struct IdleChecks {
    /// When the consumer last got a shard or a message.
    pub(crate) changed_at: Duration,
    pub(crate) checked_at: Duration,
}

impl IdleChecks {
    /// Returns the time of the next check. The longer nothing has changed, the later it is.
    pub(crate) fn next(&self, lease: Duration) -> Duration {
        let unchanged_for = self.checked_at.saturating_sub(self.changed_at);
        self.checked_at + (unchanged_for / 2).clamp(shortest_interval(lease), MAX_INTERVAL.min(lease))
    }
}

/// Returns after how long a shard is read again although no message has arrived, unless it is idle.
pub(crate) fn shortest_interval(lease: Duration) -> Duration {
    MIN_INTERVAL.min(lease / 2)
}
