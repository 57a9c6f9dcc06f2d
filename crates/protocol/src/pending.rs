//! Blocked keys, and skipping their messages (protocol: "Blocked keys").

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::key_list::{Coverage, ListedKey};
use crate::key_operations::SkippedBacklog;
use crate::monitoring::{EntryId, FieldText};
use crate::search::MessageRef;
use crate::selection::{ErrorCount, Selection};
use crate::tenants::TenantReport;

/// The field of a mailbox that has the owner's [`ShardReport`].
pub const REPORT_FIELD: &str = "report";

/// The most keys in a [`ShardReport`].
pub const MAX_REPORTED_KEYS: usize = 20;
/// The most bytes in the JSON of a [`ShardReport`]. A longer one is ignored.
pub const MAX_REPORT_BYTES: usize = 16 * 1_024;
/// The length in bytes to which a reported key is cut.
pub const MAX_KEY_BYTES: usize = 256;
/// The length in bytes to which a reported error is cut.
pub const MAX_ERROR_BYTES: usize = 512;
/// Ends an error that has been cut to another length than [`MAX_ERROR_BYTES`].
pub const CUT_MARK: &str = "…";
/// The error that an owner reports for a message that has only failed in a former owner.
pub const EARLIER_ERROR: &str = "an attempt failed before the shard's last handoff";

/// A shard's blocked and busiest keys, as its owner reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardReport {
    /// The owner.
    pub member_id: String,
    /// The `instanceId` of its heartbeats, if they have one. The report says nothing about a later process
    /// with the same member ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The number of keys that are not merely [busy](KeyState::Busy), including unlisted ones.
    #[serde(default)]
    pub blocked_keys: u64,
    /// How many of those are [held](KeyState::Held). Their older messages are counted elsewhere.
    #[serde(default)]
    pub held_keys: u64,
    /// The keys whose last attempt has failed, including unlisted ones. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<FailingKeys>,
    /// Those of the owner's recent keys that are harmed in this shard. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub harmed: Option<HarmedKeys>,
    /// The messages that no free handler could start, including those of unlisted keys. Absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<BlockedMessages>,
    /// Whether the handler keeps declining the oldest of the `blocked` messages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_declining: bool,
    /// The oldest message of the keys that are working off a backlog faster than it has grown. `queued_id`
    /// leaves those keys out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catching_up_id: Option<EntryId>,
    /// Present while keys of the owner wait, because its handlers' calls hang or time out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handlers_taken: Option<TakenHandlers>,
    /// Whether the owner has a handler without work, so that `keys` do not wait for capacity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_idle_handlers: bool,
    /// The most important keys, in that order.
    #[serde(default)]
    pub keys: Vec<KeyReport>,
    /// The oldest message that waits for nothing but its turn. It can be absent while no key is blocked and
    /// that message keeps changing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_id: Option<EntryId>,
    /// Present if the owner shares its handlers between tenants, and one of them has a backlog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenants: Option<TenantReport>,
    /// How far the owner's key list can be relied on. With this field, it promises to follow requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_list: Option<Coverage>,
    /// Whether the shard has messages that the owner has not read yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unread: bool,
    /// The oldest message that waits for its turn or is in a short call, and whose key may be missing from the
    /// key list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlisted_id: Option<EntryId>,
    /// Whether the owner knows of no key that could be in another shard than its hash selects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_keys_routed: bool,
}

/// The failing keys of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailingKeys {
    /// Their number.
    pub count: u64,
    /// The longest time for which one of them has been failing, in milliseconds.
    pub longest_ms: u64,
}

/// The recent keys whose messages are not being handled.
///
/// An owner with many recent keys counts only a random sample of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HarmedKeys {
    /// The keys whose message keeps failing or crashing.
    pub failing: u32,
    /// The keys whose message keeps being declined.
    pub declined: u32,
    /// The other keys that a recent dead letter harms.
    pub dead_lettered: u32,
    /// All recent keys, harmed or not, in all shards of the owner.
    pub out_of: u32,
}

/// The messages of one shard whose keys are failing, declined, overdue or held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockedMessages {
    /// Their number, as far as the owner has read them.
    pub count: u64,
    /// The oldest of them.
    pub oldest_id: EntryId,
}

/// The handlers of a consumer in which a key is ready, and that make no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TakenHandlers {
    /// The number of handlers. It is 0 if the application has stopped asking for messages.
    pub count: u64,
    /// Milliseconds for which that has been so.
    pub waited_ms: u64,
    /// Whether that is longer than the owner expects its calls to take.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stuck: bool,
}

/// A key and its first unfinished message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyReport {
    /// The message.
    pub id: EntryId,
    /// Why the message is not finished.
    pub state: KeyState,
    /// The key. If it is omitted, the coordinator reads it from the message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// The number of attempts that have started, including a running one.
    pub attempts: u64,
    /// The error of the last attempt that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// The message, and those that the owner has read and that wait for it.
    pub queue_length: u64,
    /// Milliseconds since its handler started, if it is `RUNNING` in a call that the owner waits for, or
    /// `OVERDUE` in a call whose start the owner knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_ms: Option<u64>,
}

/// Why a key's first message is not finished. The states are in order of importance.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum KeyState {
    /// Its last attempt failed.
    Failing,
    /// Its handler has been running for at least two seconds.
    Running,
    /// Its handler has timed out or lost its shard, but has not returned. The key waits for it.
    Overdue,
    /// It waits for another attempt, because its last one was declined or interrupted.
    Delayed,
    /// It waits for the key's older messages in another shard, after a resize.
    Held,
    /// Nothing blocks the key, but it has a long queue.
    Busy,
    /// The key's shard does not keep up, so its messages may be waiting. Only the status of a key has this state.
    Behind,
    /// No message of the key is stuck, which is also true of a key without messages. Only the status of a key
    /// has this state.
    Ok,
    /// The shard has no owner that reports on it, or the owner's list may lack the key.
    #[serde(other)]
    Unknown,
}

impl KeyState {
    /// Returns what this state counts as in a row that an owner has stored.
    pub(crate) fn as_stored(self) -> Self {
        if matches!(self, Self::Ok | Self::Behind) { Self::Unknown } else { self }
    }

    /// Returns whether a handler has the message, even if its call has been cancelled.
    #[must_use]
    pub fn is_in_handler(self) -> bool {
        matches!(self, Self::Running | Self::Overdue)
    }
}

impl ShardReport {
    /// Returns whether this incarnation of a member wrote the report.
    #[must_use]
    pub fn is_from(&self, member_id: &str, instance_id: Option<&str>) -> bool {
        self.member_id == member_id && self.instance_id.as_deref() == instance_id
    }

    /// Applies the limits on the number of keys and on their texts.
    fn truncate(&mut self) {
        if let Some(name) = self.tenants.as_mut().and_then(|tenants| tenants.largest.as_mut()) {
            *name = shorten_key(&name.0);
        }
        self.keys.truncate(MAX_REPORTED_KEYS);
        for row in &mut self.keys {
            row.state = row.state.as_stored();
            if let Some(FieldText(key)) = &mut row.key {
                *key = shorten_key(key).0;
            }
            if let Some(error) = &mut row.last_error {
                *error = shorten_error(error).to_owned();
            }
        }
    }

    /// Returns the JSON to store, without the last keys if it would exceed [`MAX_REPORT_BYTES`].
    #[must_use]
    pub fn encode(mut self) -> String {
        self.truncate();
        let json = serde_json::to_string(&self).unwrap_or_default();
        if json.len() <= MAX_REPORT_BYTES {
            return json;
        }
        let mut length = json.len();
        while length > MAX_REPORT_BYTES
            && let Some(row) = self.keys.pop()
        {
            length -= serde_json::to_string(&row).unwrap_or_default().len();
        }
        serde_json::to_string(&self).unwrap_or_default()
    }

    /// Parses a stored report and applies the limits. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(json: &[u8]) -> Option<Self> {
        let mut report: Self = serde_json::from_slice(json).ok()?;
        report.truncate();
        Some(report)
    }

    /// Adds the rows of a key list whose messages the report does not have yet.
    pub fn add_listed(&mut self, rows: impl IntoIterator<Item = ListedKey>) {
        let mut known: BTreeSet<EntryId> = self.keys.iter().map(|row| row.id).collect();
        self.keys.extend(rows.into_iter().filter(|row| known.insert(row.id)).map(KeyReport::from));
    }
}

/// Cuts a key to [`MAX_KEY_BYTES`]. Text stays text.
#[must_use]
pub fn shorten_key(key: &[u8]) -> FieldText {
    FieldText(match str::from_utf8(key) {
        Ok(text) => shorten(text, MAX_KEY_BYTES).into(),
        Err(_) => key.iter().take(MAX_KEY_BYTES).copied().collect(),
    })
}

/// Cuts an error to [`MAX_ERROR_BYTES`].
#[must_use]
pub fn shorten_error(error: &str) -> &str {
    shorten(error, MAX_ERROR_BYTES)
}

/// Returns whether a listed error may be the start of a longer one.
#[must_use]
pub fn may_be_cut(error: &str) -> bool {
    // An error is cut between two characters, so it can be up to three bytes below the limit.
    error.len() + size_of::<char>() > MAX_ERROR_BYTES || error.ends_with(CUT_MARK)
}

/// Cuts an error to `max_bytes`, which include the [`CUT_MARK`].
#[must_use]
pub fn cut_with_mark(error: &str, max_bytes: usize) -> String {
    if error.len() <= max_bytes {
        return error.to_owned();
    }
    [shorten(error, max_bytes.saturating_sub(CUT_MARK.len())), CUT_MARK].concat()
}

fn shorten(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Response of `GET …/pending`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingResponse {
    /// Messages that were delivered and are not acknowledged, in all shards.
    pub pending: u64,
    /// The number of blocked keys that owners report, including those missing from `keys`. A key counts
    /// once, although it has a second row while its newer messages are `HELD` in another shard.
    pub blocked_keys: u64,
    /// Up to 100 keys: the blocked ones by state and age, then the busiest ones.
    pub keys: Vec<PendingKey>,
}

/// A key and its first unfinished message.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingKey {
    /// The first 256 bytes of the message's `rsc-key`. `null` if it has none, was deleted, or has
    /// not been read yet because other listed messages are large.
    pub key: Option<FieldText>,
    /// The message's shard.
    pub shard_index: u32,
    /// The message's ID in that shard.
    pub id: EntryId,
    /// Why the message is not finished.
    pub state: KeyState,
    /// Milliseconds since the time in the ID.
    pub age_ms: u64,
    /// The attempts that have started, or Redis's delivery count if the state is `UNKNOWN`.
    pub attempts: u64,
    /// The first 512 bytes of the last error.
    pub last_error: Option<String>,
    /// The message, and those that the owner has read and that wait for it. `null` if unknown.
    pub queue_length: Option<u64>,
    /// The member that owns the shard.
    pub owner: Option<String>,
    /// Whether a request to skip the message waits for the shard's owner.
    pub is_skipped: bool,
    /// Whether the key is one of the group's held keys after a resize.
    #[serde(default)]
    pub is_held: bool,
    /// The shard's former owner, if its handler is still running for the message (protocol: "Retained
    /// keys"). That member may have left the group.
    #[serde(default)]
    pub retained_by: Option<String>,
}

/// Body of `POST …/skip`. It has either `shardIndex` and `id`, or any of `key`, `error` and `exactError`, or
/// `key` and `backlog`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SkipRequest {
    /// The message's shard. IDs are unique only within a shard.
    pub shard_index: Option<u32>,
    /// The message, which must be pending.
    pub id: Option<EntryId>,
    /// Select the message that blocks this key. Needs the `MESSAGES` or the `KEYS` role.
    pub key: Option<FieldText>,
    /// Select the messages whose last error, or its pattern, contains this text. Needs the `MESSAGES`
    /// role.
    pub error: Option<String>,
    /// Select the messages that are counted under this `error` in `errors`. Needs the `MESSAGES` role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_error: Option<String>,
    /// Limit the selection to these messages.
    pub only: Option<BTreeSet<MessageRef>>,
    /// Skip all of the key's unfinished messages, including those that have not been read yet.
    #[serde(default)]
    pub backlog: bool,
    /// Keep no dead letters of the backlog. Needs `backlog`, and a `reason` outside a dry run.
    #[serde(default)]
    pub discard: bool,
    /// Also cancel the key's running call, and respond without waiting for the consumers. Needs `backlog`.
    #[serde(default)]
    pub cancel: bool,
    /// Limit the backlog to these shards, and in each of them to the messages up to this ID.
    pub last_ids: Option<BTreeSet<MessageRef>>,
    /// The requester, for the audit log and the dead letters. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Only `discard` requires it.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Check the request, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl SkipRequest {
    /// Returns `key`, `error` and `exactError`.
    #[must_use]
    pub fn selection(&self) -> Selection {
        Selection { key: self.key.clone(), error: self.error.clone(), exact_error: self.exact_error.clone() }
    }
}

/// Response of `POST …/skip`. It has message data only if the request has a selection.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SkipResponse {
    /// Whether the skip is only proposed.
    pub dry_run: bool,
    /// The group's dead-letter stream.
    pub dead_letter_key: String,
    /// The messages that the owners were asked to skip, at most 1,000. Those of a backlog are not listed.
    pub messages: Vec<SkippedMessage>,
    /// The key's backlog, if the request has `backlog`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<SkippedBacklog>,
    /// The 20 most frequent errors of those messages, if the request has a selection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<ErrorCount>,
    /// The number of further messages that match the selection, and need another request.
    pub remaining: u64,
    /// Why the selection may have missed messages, or why a skip has to wait.
    pub warnings: Vec<String>,
    /// In the dry run of a selection, the request fields that limit the real request to what it describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<SkipLimit>,
}

/// Fields of a request that leave out what has begun to fail, or was published, since its dry run.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SkipLimit {
    /// The messages that the dry run has listed. Absent for a backlog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<BTreeSet<MessageRef>>,
    /// For a backlog, the last ID of each shard at the time of the dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ids: Option<BTreeSet<MessageRef>>,
}

/// A message in a [`SkipResponse`].
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SkippedMessage {
    /// The message's shard.
    pub shard_index: u32,
    /// The message.
    pub id: EntryId,
    /// The first 256 bytes of its key, if the request has a selection and the key is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// The member that retained the message when the request arrived, or else the shard's owner.
    pub owner: Option<String>,
    /// Whether that member retains the message, or reported that its handler has been running for a while.
    pub is_running: bool,
    /// Whether the message had been trimmed or deleted, so that there is nothing to keep.
    #[serde(default)]
    pub is_deleted: bool,
    /// Whether the message has a dead letter by now, or would get one after a dry run.
    pub has_dead_letter: bool,
    /// The dead letter's ID, if it is known.
    pub dead_letter_id: Option<EntryId>,
    /// Whether the message is acknowledged. Otherwise the shard's current or next owner skips it once no
    /// handler is running for it.
    pub is_acknowledged: bool,
}

impl SkippedMessage {
    /// Returns whether the message was finished before its owner could skip it, as by a call that succeeded.
    #[must_use]
    pub fn was_handled(&self) -> bool {
        self.is_acknowledged && !self.has_dead_letter && !self.is_deleted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_error_is_recognized() {
        for start in ["", "a", "ab", "abc"] {
            let error = format!("{start}{}", "🦀".repeat(200));
            assert!(may_be_cut(shorten_error(&error)), "{start}");
            assert!(may_be_cut(&cut_with_mark(&error, 64)), "{start}");
        }
        assert!(!may_be_cut(&"x".repeat(508)));
        assert_eq!(cut_with_mark("timeout", 7), "timeout");
    }

    #[test]
    fn report_fits_its_limit_whatever_the_texts() {
        let row = KeyReport {
            id: EntryId::MAX,
            state: KeyState::Failing,
            key: Some(FieldText("€".repeat(1_000).into())),
            attempts: 1,
            last_error: Some("\u{1}".repeat(100_000)),
            queue_length: 1,
            running_ms: None,
        };
        let report = ShardReport { keys: vec![row; 1_000], ..ShardReport::default() };
        let json = report.encode();
        assert!(json.len() <= MAX_REPORT_BYTES);
        let report = ShardReport::decode(json.as_bytes()).unwrap();
        assert_eq!(report.keys[0].key, Some(FieldText("€".repeat(85).into())));
    }
}
