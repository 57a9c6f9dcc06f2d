//! The requests and results of retention on one shard (protocol: "Retention").

use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::streams::RetentionHoldReason;

/// A shard, and which of its messages may be removed once no Redis consumer group needs them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrimScope {
    /// The stream prefix.
    pub prefix: String,
    /// The shard's index.
    pub shard: u32,
    /// Messages stay for this many milliseconds, on the clock of the shard's server.
    pub window_ms: u64,
    /// Messages whose ID has this time in milliseconds, or a later one, stay too.
    pub before_ms: Option<u64>,
    /// The groups that may read the shard. Nothing is removed while one is missing.
    pub required: Vec<String>,
    /// A shard without consumer groups loses only messages from before this time.
    pub drained_at: Option<Timestamp>,
    /// Whether to also delete a group's last delivered message while an older one stays. Redis then
    /// has no `lag` for that group until it next catches up.
    pub includes_last_delivered: bool,
}

/// The result of [`StreamData::trim`](crate::StreamData::trim).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trim {
    /// Messages trimmed or counted.
    pub count: u64,
    /// Whether more messages may be trimmable.
    pub more: bool,
    /// Whether a group needs a message of the scope. Later ones may still be acknowledged.
    pub is_blocked: bool,
    /// Whether a group has yet to read a message of the scope.
    pub has_unread: bool,
    /// The number of pending entries in all groups.
    pub pending: u64,
    /// The group that holds back the oldest message outside the window.
    pub holder: Option<TrimHolder>,
    /// The group with the most pending entries, if there are any.
    pub most_pending_group: Option<String>,
}

/// A Redis consumer group that keeps a shard from being trimmed up to the window.
///
/// The pending messages of a [required](TrimScope::required) group do not make it a holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrimHolder {
    /// The group's name.
    pub consumer_group: String,
    /// Why it needs the message.
    pub reason: RetentionHoldReason,
    /// The oldest message that it needs.
    pub oldest_id: EntryId,
    /// Milliseconds since that message left the window.
    pub overdue_ms: u64,
}

/// The result of [`StreamData::list_delivered`](crate::StreamData::list_delivered).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveredPage {
    /// Consecutive messages, oldest first.
    pub messages: Vec<DeliveredMessage>,
    /// Whether more may follow.
    pub more: bool,
}

/// A message that every Redis consumer group has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveredMessage {
    /// Its ID.
    pub id: EntryId,
    /// The number of groups in which it is pending.
    pub pending_entries: u64,
    /// A hash of its `rsc-key`, if it has one.
    pub key: Option<Vec<u8>>,
}
