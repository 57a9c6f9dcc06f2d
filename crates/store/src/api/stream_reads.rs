//! Read-only views of Redis streams for monitoring (protocol: "HTTP API").

use std::collections::BTreeMap;
use std::ops::Range;

use async_trait::async_trait;
use rsc_group_core::ShardSet;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, Timestamp, envelope};

use crate::api::drain::DrainBlocker;
use crate::api::sample::{CounterOptions, SampleOptions, ShardCounters, ShardSample};
use crate::api::types::StoreError;

/// Lock-free reads of shard streams.
///
/// The Redis store uses a separate connection, so large replies do not delay commits. Methods fail
/// with a [`StoreError`] if Redis is unavailable or rejects a command.
#[async_trait]
pub trait StreamReads: Send + Sync + 'static {
    /// Returns a view of each shard. Each view is atomic, but the set of views is not.
    ///
    /// `consumer_group` is measured even if a shard has too many groups. Shards in `check_backlog` also get a
    /// [`StreamView::backlog`].
    async fn shard_views(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
        check_backlog: &ShardSet,
    ) -> Result<BTreeMap<u32, ShardView>, StoreError>;

    /// Measures the backlog of `groups` in a shard, or of all its consumer groups if `groups` is
    /// empty. The work per group is bounded, whatever the size of its backlog.
    async fn sample_shard(
        &self,
        stream_prefix: &str,
        shard: u32,
        groups: &[String],
        options: SampleOptions,
    ) -> Result<ShardSample, StoreError>;

    /// Reads the counters of `shards`, with two commands each. Omits a shard that is not a stream or
    /// for which Redis rejects a command.
    async fn shard_counters(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        options: CounterOptions,
    ) -> Result<BTreeMap<u32, ShardCounters>, StoreError>;

    /// Returns the length of a group's dead-letter stream, or `None` if the key has another type.
    async fn dead_letter_count(&self, group: &GroupKey) -> Result<Option<u64>, StoreError>;

    /// Returns the shards whose keys are streams.
    async fn existing_streams(&self, stream_prefix: &str, shards: Range<u32>)
    -> Result<ShardSet, StoreError>;

    /// Returns whether a key outside the coordinator's permissions is known to be a stream.
    ///
    /// The key is read only if Redis confirms that the user may read it, so nothing is added to `ACL LOG`.
    /// Redis 6.2 cannot confirm that.
    async fn is_visible_stream(&self, key: &str) -> Result<bool, StoreError>;

    /// Returns the shard streams at index `from` or above, whether or not the metadata lists them.
    ///
    /// The search covers `highest`, the last shard that is known. It ends after 256 consecutive
    /// indexes without a stream, or at `max_shard_count`.
    async fn find_shards(
        &self,
        stream_prefix: &str,
        mut from: u32,
        highest: Option<u32>,
        max_shard_count: u32,
    ) -> Result<ShardSet, StoreError> {
        let mut found = ShardSet::new();
        loop {
            let to = from.saturating_add(256);
            let existing = self.existing_streams(stream_prefix, from..to).await?;
            found.extend(existing.iter());
            let is_beyond = highest.is_none_or(|highest| from > highest);
            if (is_beyond && existing.is_empty()) || to > max_shard_count.max(highest.unwrap_or(0)) {
                return Ok(found);
            }
            from = to;
        }
    }

    /// Reads messages from a shard. A page has at most 4 MiB, and a larger message is shortened.
    async fn messages(
        &self,
        stream_prefix: &str,
        shard: u32,
        range: &MessageRange,
    ) -> Result<MessagePage, StoreError>;

    /// Examines the first entries of `range` in the stream at `stream_key`, and returns those that
    /// `filter` selects. A message that is larger than a page is shortened.
    ///
    /// It stops after `range.limit` entries, or once it has examined `max_bytes`. A key that is not a
    /// stream is empty.
    async fn search(
        &self,
        stream_key: &str,
        filter: &KeyFilter<'_>,
        range: &MessageRange,
        max_bytes: usize,
    ) -> Result<KeyMatches, StoreError>;
}

/// The state of a shard's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardView {
    /// There is no such key.
    Absent,
    /// The key is not a stream.
    OtherType {
        /// The actual Redis type.
        found: String,
    },
    /// A stream.
    Stream(Box<StreamView>),
}

/// A shard's stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamView {
    /// Number of messages.
    pub length: u64,
    /// ID of the oldest message.
    pub first_id: Option<EntryId>,
    /// ID of the newest message.
    pub last_id: Option<EntryId>,
    /// The highest ID ever added. `last_id` in a shard with large messages.
    pub last_generated_id: EntryId,
    /// Number of messages ever added. `None` before Redis 7.
    pub entries_added: Option<u64>,
    /// `None` if `MEMORY USAGE` is denied.
    pub memory_bytes: Option<u64>,
    /// All Redis consumer groups on the stream.
    pub groups: Vec<GroupView>,
    /// Groups with unconsumed messages, if requested. Includes the queried group if it is missing.
    pub backlog: Vec<DrainBlocker>,
    /// The time before which messages are known to have been removed.
    pub complete_from: Option<Timestamp>,
}

/// One Redis consumer group on a shard's stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The group name, with invalid UTF-8 replaced.
    pub consumer_group: String,
    /// Number of registered consumers.
    pub consumers: u64,
    /// Number of pending entries, including those whose message was deleted.
    pub pending: u64,
    /// The last delivered ID.
    pub cursor: EntryId,
    /// The `entries-read` of `XINFO GROUPS`, if known.
    pub entries_read: Option<u64>,
    /// `None` if the shard has too many groups to measure, and this is not the queried one.
    pub undelivered: Option<Undelivered>,
}

/// The number of messages after a group's last delivered ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undelivered {
    /// Measured like [`GroupSample::unread`](crate::GroupSample::unread).
    pub count: u64,
    /// Whether `count` is only a lower bound.
    pub is_at_least: bool,
}

/// A range of messages to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MessageRange {
    /// The lowest id, inclusive.
    pub lowest: EntryId,
    /// The highest id, inclusive.
    pub highest: EntryId,
    /// Whether to read in descending order.
    pub newest_first: bool,
    /// Maximum number of messages. At least 1.
    pub limit: usize,
}

impl MessageRange {
    /// The range that has only the message `id`.
    #[must_use]
    pub fn only(id: EntryId) -> Self {
        MessageRange { lowest: id, highest: id, newest_first: false, limit: 1 }
    }
}

/// One page of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessagePage {
    /// The Redis type of the key, or `None` if it does not exist.
    pub key_type: Option<String>,
    /// The messages in the requested order.
    pub messages: Vec<StreamMessage>,
    /// Whether another page may follow.
    pub more: bool,
}

/// Selects messages by their key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFilter<'a> {
    /// The key is the value of the first of these fields that a message has.
    pub fields: Vec<&'a str>,
    /// The key, or its start.
    pub text: &'a [u8],
    /// Whether `text` is only the start.
    pub is_prefix: bool,
}

impl<'a> KeyFilter<'a> {
    /// Selects the messages whose `rsc-key` is `key`.
    #[must_use]
    pub fn exact(key: &'a [u8]) -> Self {
        KeyFilter { fields: vec![envelope::KEY], text: key, is_prefix: false }
    }
}

/// The result of [`StreamReads::search`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyMatches {
    /// The messages with the key, in the requested order.
    pub messages: Vec<StreamMessage>,
    /// The number of entries that were examined.
    pub examined: u64,
    /// How many of those have the filter's first field, with any value.
    pub with_first_field: u64,
    /// The last entry that was examined.
    pub last_examined: Option<EntryId>,
    /// Whether the range may have further entries.
    pub more: bool,
}

/// A stream entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamMessage {
    /// The entry ID.
    pub id: EntryId,
    /// Field names and values in stored order.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// The bytes missing from `fields`, if the message was shortened to fit into a page.
    pub omitted_bytes: Option<u64>,
}

/// One page of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// Entry IDs and contents, newest first.
    pub entries: Vec<(EntryId, String)>,
    /// Whether older entries exist.
    pub more: bool,
}
