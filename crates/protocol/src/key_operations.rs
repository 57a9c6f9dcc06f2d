//! The HTTP bodies for a key's status and for retries.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::monitoring::{EntryId, FieldText};
use crate::pending::{KeyState, SkipLimit};
use crate::search::MessageRef;
use crate::selection::{ErrorCount, Selection};
use crate::time::Timestamp;

/// A message is *late* if it still waits for its turn at this age, in milliseconds. Its shard is then behind.
pub const LATE_AFTER_MS: u64 = 5_000;

/// Response of `GET …/pending` with a `key`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyStatus {
    /// The key that was asked for.
    pub key: FieldText,
    /// The state of the key's oldest unfinished message, or else `OK`, `BEHIND` or `UNKNOWN`. `OK` means only
    /// that nothing is stuck: the key may have no messages, or only dead letters.
    pub state: KeyState,
    /// Why the state is `BEHIND` or `UNKNOWN`.
    pub reason: Option<String>,
    /// If the state is `BEHIND`, the time from which the key's messages may not have started.
    pub behind_since: Option<Timestamp>,
    /// The number of the key's unfinished messages. It is 0 if the state is `OK`, although those of the last
    /// seconds may be waiting for their turn, and `null` if the state is `BEHIND` or `UNKNOWN`.
    pub waiting: Option<u64>,
    /// Whether the key may have more messages than `waiting`, because a shard is not read to its end.
    pub is_lower_bound: bool,
    /// When the oldest of those messages was published.
    pub oldest_published_at: Option<Timestamp>,
    /// The attempts that have started for that message, including a running one.
    pub attempts: Option<u64>,
    /// The start of the error of its last attempt that failed.
    pub last_error: Option<String>,
    /// When its next attempt is due. It can be in the past while no handler is free.
    pub next_attempt_at: Option<Timestamp>,
    /// Whether a request to skip the key's backlog has not finished yet.
    pub is_skipping_backlog: bool,
    /// The key's first unfinished message in each shard that lists the key, the oldest first.
    pub shards: Vec<KeyInShard>,
}

/// A key's unfinished messages in one shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyInShard {
    /// The shard.
    pub shard_index: u32,
    /// The first of the messages.
    pub id: EntryId,
    /// Why that message is not finished.
    pub state: KeyState,
    /// The number of the messages that the owner has read.
    pub waiting: u64,
    /// The member that owns the shard.
    pub owner: Option<String>,
}

/// Body of `POST …/retry`. It has either `all`, or any of `key`, `error` and `exactError`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RetryRequest {
    /// Select the message that blocks this key.
    pub key: Option<FieldText>,
    /// Select the messages whose last error, or its pattern, contains this text. Needs the `MESSAGES` role.
    pub error: Option<String>,
    /// Select the messages that are counted under this `error` in `errors`. Needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_error: Option<String>,
    /// Select every message that waits for another attempt, or is in one after a failure or a timeout.
    #[serde(default)]
    pub all: bool,
    /// Limit the selection to these messages.
    pub only: Option<BTreeSet<MessageRef>>,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Check the request, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl RetryRequest {
    /// Returns `key`, `error` and `exactError`.
    #[must_use]
    pub fn selection(&self) -> Selection {
        Selection { key: self.key.clone(), error: self.error.clone(), exact_error: self.exact_error.clone() }
    }
}

/// Response of `POST …/retry`. Only `errors` is message data.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetryResponse {
    /// Whether the retry is only proposed.
    pub dry_run: bool,
    /// The messages whose owners have been asked to run them now, or as soon as a running attempt fails.
    pub messages: Vec<MessageRef>,
    /// How many of those messages are in a call, which has to end first.
    pub running: u64,
    /// The 20 most frequent errors of those messages. Needs a selection, or the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<ErrorCount>,
    /// The number of further messages that match the selection, and need another request.
    pub remaining: u64,
    /// Why the selection may have missed messages, or why a request has to wait.
    pub warnings: Vec<String>,
    /// In a dry run of up to 15,000 messages, the request fields that limit the real request to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<SkipLimit>,
}

/// The part of a skip's response that describes a key's backlog.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SkippedBacklog {
    /// The key's `waiting` messages when the request arrived. It is `null` if no owner had counted them, and
    /// their number can then be large.
    pub waiting: Option<u64>,
    /// Whether the request may cover more messages than that.
    pub is_lower_bound: bool,
    /// Whether all of them are acknowledged. Otherwise the owners go on after the response. It is `false`
    /// in a dry run.
    pub is_finished: bool,
    /// The shards in which the request waits for an owner. That includes those that are being drained.
    pub shards_without_owner: Vec<u32>,
    /// The number of messages that the request has dead-lettered or discarded. Absent while that is not
    /// known. Of a discard, only the consumers know it, unless the key had no messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<u64>,
}
