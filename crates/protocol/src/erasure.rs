//! Erasing the messages of a key or a prefix (protocol: "Erasure").

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::monitoring::{EntryId, FieldText};
use crate::search::MessageRef;

/// Body of `POST /streams/{p}/erase`. Unknown fields are rejected.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EraseRequest {
    /// The whole key. Either this or `prefix` is required.
    pub key: Option<FieldText>,
    /// The literal start of the keys.
    pub prefix: Option<FieldText>,
    /// The field that has the key. It takes precedence over `rsc-key` in a message that has it.
    pub key_field: Option<String>,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Only a dry run needs none.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Count the messages without erasing them.
    #[serde(default)]
    pub dry_run: bool,
    /// From `confirmWith` or `continueWith`. Without it, the request covers all present messages.
    pub until: Option<ErasureLimit>,
    /// From `continueWith`.
    pub progress: Option<ErasureProgress>,
}

/// Response of `POST /streams/{p}/erase`, which is one step of an erasure or of its dry run.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EraseResponse {
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// Whether the erasure has succeeded: this was its last step, and no matching message remains.
    pub is_complete: bool,
    /// Whether this was the last step, and nothing has matched.
    pub is_unchanged: bool,
    /// The result of all steps so far.
    pub result: ErasureResult,
    /// Warnings to show before the caller confirms.
    pub warnings: Vec<String>,
    /// Present unless this was the last step. Send the same request again with these fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continue_with: Option<ErasureFields>,
    /// Present in the last step of a dry run. Send these fields to confirm it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<ErasureFields>,
}

/// Fields that a caller adds to its next [`EraseRequest`], unchanged.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureFields {
    /// The messages that the erasure covers.
    pub until: ErasureLimit,
    /// How far it has got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ErasureProgress>,
}

/// The end of a stream when an erasure or its dry run began.
///
/// A *source* is a shard or a dead-letter stream. Its name is its Redis key without the stream's prefix
/// and colon, such as `3` or `billing:dlq`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErasureLimit {
    /// The time of Redis.
    pub time: Timestamp,
    /// The last ID of each source that had one.
    pub last_ids: BTreeMap<String, EntryId>,
}

/// The state of an erasure between two steps.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErasureProgress {
    /// The last examined ID of each source.
    pub positions: BTreeMap<String, EntryId>,
    /// The sources that the current pass has read to their end.
    pub finished: BTreeSet<String>,
    /// The number of messages and dead letters that had been found when the previous pass ended.
    pub found_before: Option<u64>,
    /// Up to 1,000 covered copies that were redriven after `until`. A further copy names one of these as its
    /// original.
    pub late_copies: BTreeSet<MessageRef>,
    /// The result so far.
    pub result: ErasureResult,
}

/// The counts of an erasure, or of its dry run.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErasureResult {
    /// The messages and dead letters that were compared.
    pub examined: u64,
    /// The messages and dead letters that the stream had at the first step.
    pub total: u64,
    /// How many of the compared ones have `keyField`, or `rsc-key` if the request names no field. If that is 0,
    /// the field's name may be wrong.
    pub with_key_field: u64,
    /// The matching messages in shards, apart from the remaining ones.
    pub messages: u64,
    /// The matching dead letters, apart from the remaining ones.
    pub dead_letters: u64,
    /// The consumers' stored reports that named a matching key.
    pub reports: u64,
    /// Up to ten of the matching keys, each cut to 256 bytes.
    pub keys: Vec<FieldText>,
    /// The matching messages that could not be erased, because a consumer may still have them.
    pub remaining: u64,
    /// Up to 100 of the groups that have those.
    pub holders: Vec<ErasureHolder>,
}

/// A Redis consumer group that has not let go of some matching messages.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErasureHolder {
    /// The Redis key of the shard or the dead-letter stream.
    pub stream_key: String,
    /// The shard, or `null` for a dead-letter stream.
    pub shard_index: Option<u32>,
    /// The group's name.
    pub consumer_group: String,
    /// One of the messages that is known to be in a handler, or else the oldest.
    pub id: EntryId,
    /// The reason and its cure, as text for a person.
    pub cause: String,
}

impl ErasureResult {
    /// Returns the number of matching messages and dead letters, including the remaining ones.
    #[must_use]
    pub fn found(&self) -> u64 {
        self.messages.saturating_add(self.dead_letters).saturating_add(self.remaining)
    }
}
