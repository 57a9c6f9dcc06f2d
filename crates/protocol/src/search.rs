//! The search for the messages of one key.

use serde::{Deserialize, Serialize};

use crate::ShardSet;
use crate::monitoring::{EntryId, Message};
use crate::open_enum::open_enum;
use crate::pending::KeyState;
use crate::time::Timestamp;

/// Response of `GET …/messages`: the result of one step of a search. Without a key, it has the newest
/// messages of all shards and no further step.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SearchResponse {
    /// The key's messages that this step has found, newest first. Can be empty although `next` is set.
    pub messages: Vec<KeyMessage>,
    /// The shards that are searched.
    pub shards: ShardSet,
    /// An estimate of the messages and dead letters that all steps have examined. At most `total`.
    pub scanned: u64,
    /// The number of messages in those shards, plus the dead letters if they are searched.
    pub total: u64,
    /// The `cursor` of the next step, or `null` if the search is complete.
    pub next: Option<String>,
    /// The `cursor` of a new search, for the messages that have arrived since this one began.
    pub follow: String,
    /// The time that `from` stands for. Absent if the range has no start, or an exclusive one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_time: Option<Timestamp>,
    /// The time that `to` stands for. Absent if the range has no end, or an exclusive one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_time: Option<Timestamp>,
}

/// Identifies a message of a stream. IDs are unique only within a shard. The order is by ID first.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MessageRef {
    /// The message's ID.
    pub id: EntryId,
    /// Its shard.
    pub shard_index: u32,
}

/// A message of the key.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyMessage {
    /// The message's shard.
    pub shard_index: u32,
    /// The shard's stream key.
    pub stream_key: String,
    /// The ID and the fields.
    #[serde(flatten)]
    pub message: Message,
    /// The message of which this one is a redriven copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redriven_from: Option<MessageRef>,
    /// Its status in the group. Empty if the request has `states=false`.
    #[serde(flatten)]
    pub status: MessageStatus,
}

impl KeyMessage {
    /// Returns the message's shard and ID.
    #[must_use]
    pub fn location(&self) -> MessageRef {
        MessageRef { id: self.message.id, shard_index: self.shard_index }
    }
}

/// The status of a message in one group. A field is absent if it is unknown or does not apply.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MessageStatus {
    /// How far the group has got with the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<MessageState>,
    /// The attempts that have started, if the message is pending or has a dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u64>,
    /// The first 512 bytes of the last error, from the shard's owner or from the dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Why a pending message is not finished, if it is the first of its key and the owner reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_state: Option<KeyState>,
    /// The earlier message of the key, in the same shard, that a pending message waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<EntryId>,
    /// Whether a request to skip the pending message waits for the shard's owner.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
    /// The message's newest dead letter. After a seek, an unread or pending message can have one too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_id: Option<EntryId>,
    /// The copy that a redrive has made of its dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redriven_as: Option<MessageRef>,
    /// The other group for which the message was redriven. This group does not process it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only_group: Option<String>,
    /// Whether the message has been trimmed or deleted. Its fields then come from its dead letter.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_deleted: bool,
}

open_enum! {
    /// How far a group has got with a message.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum MessageState {
        /// It has not been delivered.
        Unread,
        /// It has been delivered, and is not acknowledged.
        Pending,
        /// The group is past it, which does not prove that it was handled: it may have been discarded, a seek
        /// may have passed over it, or its dead letter may have been purged.
        Acknowledged,
        /// The group is past it, and it has a dead letter or a redriven copy.
        DeadLettered,
    }
}
