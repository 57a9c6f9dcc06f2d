//! Measurements of a shard's backlog.

use std::collections::BTreeMap;

use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;

/// Optional parts of a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SampleOptions {
    /// Count only the messages up to and including this ID as [`GroupSample::unread`].
    pub until: Option<EntryId>,
}

/// The result of sampling a shard's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardSample {
    /// There is no such key.
    Absent,
    /// The key has this Redis type instead of `stream`.
    OtherType(String),
    /// A stream.
    Stream(StreamSample),
}

/// A shard's stream and the consumer groups that were measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSample {
    /// The time on the shard's server.
    pub now: Timestamp,
    /// Number of messages.
    pub length: u64,
    /// `None` if `MEMORY USAGE` is denied.
    pub memory_bytes: Option<u64>,
    /// Whether the sample avoided reading messages, because some may be large.
    pub has_large_messages: bool,
    /// The oldest message. `None` if there is none, or with large messages.
    pub first_id: Option<EntryId>,
    /// The highest ID ever added. `None` with large messages.
    pub last_generated_id: Option<EntryId>,
    /// Number of messages ever added. `None` before Redis 7. With large messages, a lower bound or `None`.
    pub entries_added: Option<u64>,
    /// The highest ID that `XDEL` has removed, or `0-0`. `None` with large messages. Before Redis 7,
    /// an ID above all that retention has removed, if it has removed any.
    pub max_deleted_id: Option<EntryId>,
    /// The samples with which [`GroupSample::skipped`] can be compared.
    pub counter_scope: CounterScope,
    /// In a [`CounterScope::Replication`], for how many seconds the server has been counting, if that is
    /// known.
    pub counted_seconds: Option<u64>,
    /// The requested groups that exist on the stream.
    pub groups: BTreeMap<String, GroupSample>,
    /// The work done in Redis: 1 per group, plus 1 per ten messages or 16 KiB counted.
    pub cost: u64,
}

/// The period in which a server has counted every delivery in `entries-read`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CounterScope {
    /// Always: the server persists and replicates the counter.
    Persistent,
    /// Since the last restart or failover, which started the replication ID with these 64 bits.
    Replication(u64),
    /// The server has no counter, or a restart would not be noticed.
    #[default]
    Unknown,
}

impl CounterScope {
    /// Returns whether no delivery can have been lost since a sample with the scope `earlier`.
    #[must_use]
    pub fn continues(self, earlier: CounterScope) -> bool {
        self == earlier && self != CounterScope::Unknown
    }
}

/// One Redis consumer group's position in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupSample {
    /// The last delivered ID.
    pub cursor: EntryId,
    /// Number of messages after the cursor.
    pub unread: u64,
    /// Whether `unread` is only a lower bound.
    pub unread_is_at_least: bool,
    /// Redis's own figure for `unread`, if it has one. It can include [`Self::skipped`].
    pub reported_unread: Option<u64>,
    /// Number of pending entries, including those whose message was deleted.
    pub pending: u64,
    /// The first message after the cursor. May be unknown with large messages.
    pub next_id: Option<EntryId>,
    /// The oldest pending message that still exists. If the shard's memory use suggests large
    /// messages, it may have been deleted.
    pub oldest_pending_id: Option<EntryId>,
    /// Whether the stream has no message at or before the cursor.
    pub is_at_start: bool,
    /// Messages ever added that are no longer unread, if that is known exactly.
    pub passed: Option<u64>,
    /// Messages that are no longer unread and that `entries-read` does not count, if that is known.
    ///
    /// They were removed without being delivered, or the server has lost count of them. Only increases
    /// within one [`CounterScope`] are meaningful, and moving the cursor resets the counter.
    pub skipped: Option<u64>,
    /// Pending entries that are older than the first message. Counting may stop at 100.
    pub trimmed_pending: u64,
}

/// Optional parts of [`ShardCounters`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CounterOptions {
    /// Whether to read [`ShardCounters::last_generated_id`], for which Redis copies two messages.
    pub with_last_id: bool,
}

/// A shard's length and consumer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCounters {
    /// Number of messages.
    pub length: u64,
    /// The highest ID ever added, if it was requested.
    pub last_generated_id: Option<EntryId>,
    /// All Redis consumer groups.
    pub groups: BTreeMap<String, GroupCounters>,
}

/// One row of `XINFO GROUPS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCounters {
    /// The last delivered ID.
    pub cursor: EntryId,
    /// Number of pending entries.
    pub pending: u64,
    /// Redis's `lag`. `None` before Redis 7, and possibly `None` or too high after removals or a restart.
    pub unread: Option<u64>,
}
