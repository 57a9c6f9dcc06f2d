//! Stream settings, and operations that change messages (protocol: "Stream data").

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::selection::Selection;
use rsc_protocol::streams::Retention;
use rsc_protocol::{Timestamp, first_chars};
use serde::{Deserialize, Serialize};

use crate::api::shard_usage::{AcknowledgedRange, ShardSize};
use crate::api::stream_reads::{MessagePage, MessageRange};
use crate::api::trim::{DeliveredPage, Trim, TrimScope};
use crate::api::types::StoreError;

/// The most characters of a decoding error in a message.
const MAX_REASON_CHARACTERS: usize = 200;

/// The size of the largest message that the coordinator reads completely, in order to copy it.
pub const MAX_COPIED_BYTES: usize = 64 << 20;

/// Trims, moves and deletes messages.
///
/// Methods fail with a [`StoreError`] if Redis is unavailable or rejects a command. A write that
/// fails may have been applied. All but [`Self::append`] work while Redis is at `maxmemory`.
#[async_trait]
pub trait StreamData: Send + Sync + 'static {
    /// Atomically trims the start of a shard, up to the first message that a Redis consumer group needs
    /// or that is outside `scope`. Removes at most `limit`, which may be 0, and about 10,000.
    ///
    /// Nothing is trimmed after `not_after` on the shard server's clock. Without `not_after`, the
    /// messages are only counted.
    async fn trim(
        &self,
        scope: &TrimScope,
        limit: u64,
        not_after: Option<Timestamp>,
    ) -> Result<Trim, StoreError>;

    /// Lists the messages of `scope` after an ID that every group has read: up to about 500, or 1 MiB.
    async fn list_delivered(&self, scope: &TrimScope, after: EntryId) -> Result<DeliveredPage, StoreError>;

    /// Returns those of the ascending `ids` that are pending in any group. Takes a page's worth at most.
    async fn still_pending(&self, scope: &TrimScope, ids: &[EntryId]) -> Result<Vec<EntryId>, StoreError>;

    /// Counts the pending entries of all groups up to and including `last`, without reading a message.
    /// Returns `None` if more than 2,000 entries follow it.
    async fn pending_until(&self, scope: &TrimScope, last: EntryId) -> Result<Option<u64>, StoreError>;

    /// Deletes up to a page's worth of ascending `ids`, at least one, and returns how many existed.
    ///
    /// Returns `None`, and deletes none, after `not_after` on the shard server's clock, or if one of them
    /// is unread, pending or outside `scope`.
    async fn delete_acknowledged(
        &self,
        scope: &TrimScope,
        ids: &[EntryId],
        not_after: Timestamp,
    ) -> Result<Option<u64>, StoreError>;

    /// Estimates where a shard has acknowledged messages. Returns `None` if it has none.
    async fn acknowledged_range(&self, key: &str) -> Result<Option<AcknowledgedRange>, StoreError>;

    /// Measures the shards of many streams on `nodes`.
    ///
    /// It finds them by name, in ranges of indexes that double until one has no stream. A key in the
    /// result may therefore belong to another application.
    async fn shard_sizes(
        &self,
        prefixes: &[String],
        nodes: &BTreeSet<String>,
        max_shard_count: u32,
    ) -> Result<Vec<ShardSize>, StoreError>;

    /// Removes a consumer group from a shard, if it has one of this name, with its mailbox and its fields
    /// of the fence. Returns `false`, and keeps them, after `not_after` on the shard's server's clock.
    async fn destroy_group(
        &self,
        prefix: &str,
        shard: u32,
        name: &str,
        not_after: Timestamp,
    ) -> Result<bool, StoreError>;

    /// Deletes `key` if it is a stream, and the `hashes` in its slot. Returns `false`, and keeps them,
    /// after `not_after` on their server's clock.
    async fn delete_stream_key(
        &self,
        key: &str,
        hashes: &[String],
        not_after: Timestamp,
    ) -> Result<bool, StoreError>;

    /// Returns the time of the server that owns `key`, and the key's length if it is a stream.
    async fn time_and_length(&self, key: &str) -> Result<(Timestamp, u64), StoreError>;

    /// Like [`Self::read_stream`], but shortens a message that is larger than a page.
    async fn preview_stream(&self, key: &str, range: &MessageRange) -> Result<MessagePage, StoreError>;

    /// Reads complete messages from the stream at `key`: at most 4 MiB, or one larger message.
    /// One above [`MAX_COPIED_BYTES`] is shortened, and has `omitted_bytes`.
    async fn read_stream(&self, key: &str, range: &MessageRange) -> Result<MessagePage, StoreError>;

    /// Appends messages to a shard in order, with the script that producers use (protocol: "Key order
    /// across resizes"). The mark of a full shard does not stop it.
    ///
    /// # Errors
    /// Fails if there is no reply, in which case any of the messages may have been written.
    async fn append(
        &self,
        prefix: &str,
        shard: u32,
        layout: ShardLayout,
        messages: &[NewMessage],
        when_full: WhenFull,
    ) -> Result<Appended, StoreError>;

    /// Deletes messages from the stream at `key`. `ids` must not be empty.
    async fn delete_messages(&self, key: &str, ids: &[EntryId]) -> Result<(), StoreError>;

    /// Deletes those of the ascending `ids` that no group has pending, as if they had never been added
    /// (protocol: "Erasure"). Returns the groups that have the others. Takes 1 to 500 IDs.
    ///
    /// The groups in `free`, from an earlier result, lose these pending entries first, unless the shard's
    /// `fence` shows that they have had another owner since.
    async fn erase(
        &self,
        key: &str,
        fence: Option<&str>,
        ids: &[EntryId],
        free: &[PendingIn],
    ) -> Result<Vec<PendingIn>, StoreError>;
}

/// The messages that [`StreamData::erase`] has kept for one Redis consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingIn {
    /// The group's name, with invalid UTF-8 replaced.
    pub consumer_group: String,
    /// The value of its owner's field in the fence, which is empty if it has none.
    pub owner: Vec<u8>,
    /// The pending messages, in ascending order.
    pub ids: Vec<EntryId>,
}

/// The fields of a message to append.
pub type NewMessage = Vec<(Vec<u8>, Vec<u8>)>;

/// The behaviour of [`StreamData::append`] while Redis is at `maxmemory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It writes no message, and reports that Redis has rejected them.
    Reject,
    /// It writes the messages. The caller must limit their total size.
    Exceed,
}

/// The result of [`StreamData::append`].
#[derive(Clone, Debug)]
pub struct Appended {
    /// The number of leading messages that were written.
    pub count: usize,
    /// Why the remaining messages were not written, if there are any.
    pub failure: Option<AppendError>,
}

/// The reason a message was not appended.
#[derive(Clone, Debug)]
pub enum AppendError {
    /// The shard does not exist.
    NoStream,
    /// The shard's fence has a newer layout.
    Fenced,
    /// Redis rejected the message.
    Rejected(StoreError),
}

/// The state that belongs to a stream rather than to one of its groups (ADR 0012).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StreamSettings {
    /// The replay window in milliseconds, or `None` if retention is off.
    pub retention_window_ms: Option<u64>,
    /// Whether the window is the default one, which memory pressure shortens.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default_retention: bool,
    /// While retention is on, the stream's groups as of the last creation or change of the window.
    /// A group is named before it is written, so it may not exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// A deletion that has started and not finished.
    pub deletion: Option<StreamDeletion>,
    /// Other operations that have started and not finished, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingOperation>,
    /// Whether the settings exist only to hold `pending`, so that retention is unset rather than off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_pending: bool,
}

/// A request that any instance finishes after a crash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PendingOperation {
    /// The requested work.
    pub work: PendingWork,
    /// The requester.
    pub requested_by: String,
    /// The requester's reason.
    pub reason: String,
}

/// The work of a [`PendingOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PendingWork {
    /// Recreate missing shard keys and Redis consumer groups.
    Repair,
    /// Redrive or purge dead letters.
    DeadLetters(DeadLetterChange),
}

impl PendingWork {
    /// Returns the operation's name in logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::DeadLetters(change) if change.action == DeadLetterAction::Purge => "purge",
            Self::DeadLetters(_) => "redrive",
        }
    }
}

/// A redrive or purge, with its selection fixed at the time of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeadLetterChange {
    /// The group's name.
    pub consumer_group: String,
    /// The group's creation time, which tells it from a later group with the same name.
    pub created_at: Timestamp,
    /// The change to apply.
    pub action: DeadLetterAction,
    /// The selected IDs, or none to select all up to `last_id`.
    pub ids: BTreeSet<EntryId>,
    /// The key and the error that the dead letters must have.
    #[serde(default, skip_serializing_if = "Selection::is_empty")]
    pub selection: Selection,
    /// The highest ID that may be changed.
    pub last_id: EntryId,
}

/// A change to the selected dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DeadLetterAction {
    /// Append them to the stream for their group, then delete them.
    Redrive,
    /// Delete them.
    Purge,
}

/// The remaining work of a stream deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StreamDeletion {
    /// The current and former groups, with their creation time if their metadata was readable.
    pub groups: BTreeMap<String, Option<Timestamp>>,
    /// The indexes of the stream's shard keys.
    pub shards: Vec<u32>,
    /// Whether to delete those keys and the groups' dead letters.
    pub delete_data: bool,
    /// The requester.
    pub requested_by: String,
    /// The requester's reason.
    pub reason: String,
}

impl StreamSettings {
    /// Returns the stream's retention.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention { window_ms: self.retention_window_ms, is_default: self.is_default_retention }
    }

    /// Returns whether an operator has set a replay window, which nothing may shorten.
    #[must_use]
    pub fn has_operator_window(&self) -> bool {
        self.retention_window_ms.is_some() && !self.is_default_retention
    }

    /// Returns these settings with `retention` set.
    #[must_use]
    pub fn with_retention(self, retention: Retention) -> Self {
        StreamSettings {
            retention_window_ms: retention.window_ms,
            is_default_retention: retention.is_default,
            only_pending: false,
            ..self
        }
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Fails for damaged settings and those of a newer version. A part of them could remove too much.
    pub(crate) fn decode(prefix: &str, json: &[u8]) -> Result<Self, StoreError> {
        serde_json::from_slice(json).map_err(|error| {
            // The error can quote a value of any size.
            let reason = error.to_string();
            let reason = first_chars(&reason, MAX_REASON_CHARACTERS);
            StoreError::Unreadable(format!("the settings of stream {prefix} are unreadable ({reason})"))
        })
    }
}

/// The settings of each stream by its prefix, or [`StoreError::Unreadable`].
pub type DecodedSettings = BTreeMap<String, Result<StreamSettings, StoreError>>;
