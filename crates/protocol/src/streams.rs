//! Requests and responses for streams and their messages (protocol: "Stream data").
//!
//! The requests reject unknown fields, because a misspelled `dryRun` would destroy data.

use serde::{Deserialize, Serialize};

use crate::controls::Position;
use crate::memory::NodeUsage;
use crate::monitoring::{EntryId, FieldText, Message};
use crate::open_enum::open_enum;
use crate::plan::{Confirmation, PlanLimit};
use crate::selection::{ErrorCount, Selection};
use crate::{ErrorBody, ShardRef, Timestamp};

/// Default retention is shortened on a Redis node that uses at least this percentage of `maxmemory`.
pub const DEFAULT_RETENTION_MEMORY_PERCENT: u64 = 70;

/// How long a stream keeps the messages that every group has acknowledged.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Retention {
    /// The replay window in milliseconds, or `null` if retention is off.
    pub window_ms: Option<u64>,
    /// Whether this is the default, which is shortened while Redis is short of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
}

impl Retention {
    /// The retention of a new stream: up to 24 hours.
    pub const OF_NEW_STREAM: Self = Retention { window_ms: Some(24 * 60 * 60 * 1_000), is_default: true };
}

/// Response of `GET /monitoring/streams`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StreamList {
    /// The streams, sorted by prefix.
    pub streams: Vec<StreamSummary>,
    /// The `after` value for the next page, or `null`.
    pub next: Option<String>,
    /// The memory use of each Redis master. Absent if it is unknown, or the user is limited to some streams.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory: Vec<NodeUsage>,
}

/// A stream that has groups, a retention setting or an unfinished deletion.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StreamSummary {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The shard count, or `null` if no group has readable metadata.
    pub shard_count: Option<u32>,
    /// The stream's groups, sorted.
    pub consumer_groups: Vec<String>,
    /// Messages stored, including those in removed shards; `null` without a current lag sample.
    #[serde(default)]
    pub length: Option<u64>,
    /// Redis's estimate of the memory that they take, or `null`.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// Messages added per second, or `null`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub publish_rate: Option<crate::lag::Rate>,
    /// The replay window in milliseconds, or `null` if retention is off or unknown.
    pub retention_window_ms: Option<u64>,
    /// Whether the window is the default, which is shortened while Redis is short of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retention_is_default: bool,
    /// Whether the stream's settings cannot be read, so that its retention and `deleting` are unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub settings_are_unreadable: bool,
    /// Whether a deletion has started and not finished.
    pub deleting: bool,
    /// The groups that held back retention at this instance's latest trim, oldest message first.
    #[serde(default)]
    pub retention_held_by: Vec<RetentionHolder>,
    /// The time from which every shard has all of its messages, if the latest lag sample shows that older
    /// ones have been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_from: Option<Timestamp>,
}

/// Body of `POST /streams/{p}/retention`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RetentionRequest {
    /// The replay window in milliseconds, at most 100 years. `null` turns retention off.
    #[serde(deserialize_with = "Option::deserialize")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub window_ms: Option<u64>,
    /// Use the retention of a new stream instead. `windowMs` must be `null`.
    #[serde(default)]
    pub default: bool,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Report what would be trimmed, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// A stream's retention setting and its current effect.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetentionResponse {
    /// The replay window in milliseconds, or `null` if retention is off.
    pub window_ms: Option<u64>,
    /// Whether the window is the default, which is shortened while Redis is short of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
    /// Whether the setting is only proposed.
    pub dry_run: bool,
    /// Messages that can be trimmed now.
    pub trimmable: u64,
    /// Whether `trimmable` is a lower bound.
    pub trimmable_is_at_least: bool,
    /// The Redis consumer groups that keep messages older than the window, oldest message first.
    pub held_by: Vec<RetentionHolder>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

impl RetentionResponse {
    /// Returns the setting without its effect.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention { window_ms: self.window_ms, is_default: self.is_default }
    }
}

/// A Redis consumer group that needs the oldest message of some shards.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetentionHolder {
    /// The group, which may be unknown to the coordinator.
    pub consumer_group: String,
    /// Why it holds back the shards.
    pub reason: RetentionHoldReason,
    /// The oldest message that it needs, or the cursor that its seek will set.
    pub oldest_id: EntryId,
    /// Milliseconds since that message left the window. 0 if the reason is `SEEKING`.
    #[serde(default)]
    pub overdue_ms: u64,
    /// Whether the coordinator has no such group, for example because it was deleted.
    #[serde(default)]
    pub unmanaged: bool,
    /// The requested position, if the reason is `SEEKING`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seek_to: Option<Position>,
    /// The shards that it holds back.
    pub shards: Vec<ShardRef>,
}

open_enum! {
    /// The reason why a Redis consumer group holds back retention.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum RetentionHoldReason {
        /// A coordinated group is missing from the shard, and would start at the message.
        GroupMissing,
        /// A group that the coordinator does not manage has not acknowledged the message.
        Pending,
        /// A seek may move the group's cursor back to the message.
        Seeking,
        /// So many keys have a pending message before this one that retention cannot tell which newer
        /// messages must stay.
        TooManyKeys,
        /// The group has not read the message.
        Undelivered,
    }
}

/// Body of `DELETE /streams/{p}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeleteStreamRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Required with `deleteData`.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Also delete the shards and the groups' dead-letter streams.
    #[serde(default)]
    pub delete_data: bool,
    /// Delete the stream even if it has active members, a migration, unreadable metadata or, with
    /// `deleteData`, unmanaged readers.
    #[serde(default)]
    pub force: bool,
    /// Report what would be deleted, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// Response of `DELETE /streams/{p}`: the stream before its deletion.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeleteStreamResponse {
    /// Whether the deletion is only proposed.
    pub dry_run: bool,
    /// Whether the messages are deleted too.
    pub delete_data: bool,
    /// The stream's groups.
    pub consumer_groups: Vec<String>,
    /// Active members of all groups.
    pub live_members: u64,
    /// Number of shard keys, including those of removed shards.
    pub shard_keys: u64,
    /// Messages in all shards.
    pub messages: u64,
    /// Messages in the groups' dead-letter streams.
    pub dead_letters: u64,
    /// The Redis consumer groups, coordinated or not, that have not finished reading.
    pub unread: Vec<UnreadMessages>,
    /// In a dry run, the error that the deletion would get.
    pub rejection: Option<ErrorBody>,
    /// With `deleteData`, whether a message has arrived in the last 10 s. The plan then covers later ones too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_being_written: bool,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// The messages that a Redis consumer group has not acknowledged, over all shards.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnreadMessages {
    /// The group.
    pub consumer_group: String,
    /// Messages not yet delivered.
    pub undelivered: u64,
    /// Whether `undelivered` is a lower bound.
    pub undelivered_is_at_least: bool,
    /// Messages delivered and not acknowledged.
    pub pending: u64,
}

/// Response of `GET …/dead-letters`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetterList {
    /// The Redis key that was read.
    pub dead_letter_key: String,
    /// The counts of all selected dead letters. `null` if the request has `after`.
    pub summary: Option<DeadLetterSummary>,
    /// The selected dead letters, oldest first. A page can be empty and still have a `next`.
    pub messages: Vec<DeadLetter>,
    /// The `after` value for the next page, or `null`.
    pub next: Option<EntryId>,
}

/// Dead letters, counted by error.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetterSummary {
    /// The number of dead letters.
    pub count: u64,
    /// Whether the counts cover only the oldest dead letters, because the search reached its limit.
    pub is_at_least: bool,
    /// The 20 most frequent errors, in that order.
    pub errors: Vec<ErrorCount>,
}

/// An entry of a dead-letter stream. A value is `null` if the entry lacks the field for it.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetter {
    /// The entry as it is stored.
    #[serde(flatten)]
    pub entry: Message,
    /// The first 256 bytes of the message's key.
    pub key: Option<FieldText>,
    /// The first 512 bytes of the error.
    pub error: Option<String>,
    /// The shard that held the message.
    pub shard_index: Option<u32>,
    /// The message's ID in that shard.
    pub source_id: Option<EntryId>,
    /// The number of attempts.
    pub attempts: Option<u64>,
}

/// Body of `POST …/dead-letters/redrive` and `…/purge`.
///
/// It has either `all`, or `ids`, or any of `key`, `error` and `exactError`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeadLetterRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Required for a purge.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Select every dead letter that exists when the request starts.
    #[serde(default)]
    pub all: bool,
    /// Select these IDs of the dead-letter stream. All of them must exist.
    #[serde(default)]
    pub ids: Vec<EntryId>,
    /// Select the dead letters with this key. Needs the `MESSAGES` role, or `KEYS` for a redrive.
    pub key: Option<FieldText>,
    /// Select the dead letters whose error, or its pattern, contains this text. Needs the `MESSAGES`
    /// role.
    pub error: Option<String>,
    /// Select the dead letters that are counted under this `error` in `errors`. Needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_error: Option<String>,
    /// Leave out the dead letters after this ID. It does not apply to `ids`.
    pub last_id: Option<EntryId>,
    /// Count the selected dead letters, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl DeadLetterRequest {
    /// Returns `key`, `error` and `exactError`.
    #[must_use]
    pub fn selection(&self) -> Selection {
        Selection { key: self.key.clone(), error: self.error.clone(), exact_error: self.exact_error.clone() }
    }
}

/// The result of a redrive or purge.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetterResponse {
    /// The Redis key of the dead-letter stream.
    pub dead_letter_key: String,
    /// Whether the change is only proposed.
    pub dry_run: bool,
    /// Number of dead letters redriven or purged.
    pub count: u64,
    /// For a redrive of any messages, the warning that they follow newer ones.
    pub warnings: Vec<String>,
    /// In a dry run, the 20 most frequent errors. Needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<ErrorCount>,
    /// In a dry run, the request fields that limit the real request to the counted dead letters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<DeadLetterLimit>,
}

/// Fields of a [`DeadLetterRequest`] that leave out what has arrived since its dry run.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetterLimit {
    /// The last dead letter that the dry run has considered.
    pub last_id: EntryId,
}

impl DeadLetterResponse {
    /// Removes the errors.
    #[must_use]
    pub fn without_message_data(self) -> Self {
        DeadLetterResponse { errors: Vec::new(), ..self }
    }
}
