//! Lag samples and shard repair.

use serde::{Deserialize, Serialize};

use crate::memory::MemoryProblem;
use crate::plan::{Confirmation, PlanLimit};
use crate::problems::{Problem, ProblemKind};
use crate::{ShardSet, Timestamp};

/// Defines the Lua variable `keeps_entries_read`: whether the `lag` of `XINFO GROUPS` survives a
/// restart or failover of the server.
pub const ENTRIES_READ_LUA: &str = include_str!("entries_read.lua");

/// The latest sample of a group's backlog.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupLag {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// Whether the sample is too old to judge the group.
    pub stale: bool,
    /// Milliseconds since the sample was taken; `null` if there is none.
    pub sample_age_ms: Option<u64>,
    /// Redis time of the sample; `null` if there is none or no shard exists.
    pub sampled_at: Option<Timestamp>,
    /// Sums over the assigned shards, and their highest age; `null` if there is no sample.
    pub total: Option<Backlog>,
    /// Messages added per second, over the last six samples; `null` if unknown.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub publish_rate: Option<Rate>,
    /// Messages acknowledged per second, including dead-lettered ones; `null` if unknown.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub ack_rate: Option<Rate>,
    /// Messages in the group's dead-letter stream; `null` if unknown.
    #[serde(default)]
    pub dead_letters: Option<u64>,
    /// The growth of `deadLetters` per second; `null` if unknown.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub dead_letter_rate: Option<Rate>,
    /// The part of the lag that more consumers would not reduce, because it waits behind a failing, declined
    /// or held key.
    #[serde(default)]
    pub blocked_messages: u64,
    /// The share of the recent keys that keep failing, keep being declined or get dead letters, from 0 to 100.
    #[serde(default)]
    pub harmed_keys_percent: u8,
    /// The longest wait of a message in the shards that are neither paused nor seeking, or 0. It leaves out
    /// retained jobs, and the messages of keys that are failing, declined, held or catching up.
    /// A long call counts from its start.
    #[serde(default)]
    pub oldest_unpaused_age_ms: u64,
    /// The shards whose older messages the group has to finish after a resize, to keep key order.
    #[serde(default, skip_serializing_if = "ShardSet::is_empty")]
    pub waiting_for: ShardSet,
    /// Milliseconds for which samples have shown such shards, or 0.
    #[serde(default)]
    pub waiting_ms: u64,
    /// The group's problems, most serious first. A list of groups has the first ten. Absent if there
    /// are none, and in the `flow` of a group summary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// The assigned shards, in index order. Absent in a summary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardLag>,
}

/// Response of `GET …/lag/history`: a group's recent samples, from the memory of one instance.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LagHistory {
    /// The highest possible `ageMs`: 15 minutes.
    pub window_ms: u64,
    /// Oldest first, at most one per 10 s. A point between two with the same figures may be omitted.
    /// There are none from before the instance started or the group was created.
    pub points: Vec<LagPoint>,
}

/// A group's totals at one time.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LagPoint {
    /// Milliseconds since that time, accurate to a second.
    pub age_ms: u64,
    /// Whether the previous sample had become stale, so that the figures in between are unknown.
    pub follows_gap: bool,
    /// Messages not yet acknowledged.
    pub lag: u64,
    /// Whether `lag` is only a lower bound.
    pub lag_is_at_least: bool,
    /// Messages delivered and not acknowledged.
    pub pending: u64,
    /// Messages added per second; `null` if unknown.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub publish_rate: Option<Rate>,
    /// Messages acknowledged per second; `null` if unknown.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub ack_rate: Option<Rate>,
}

/// Messages per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rate(pub f64);

// JSON has no NaN, and a rate is never computed over an empty period.
impl Eq for Rate {}

/// The messages that a group has not finished, in one shard or in all of them.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backlog {
    /// Messages not yet acknowledged: `unread` plus `pending`.
    pub lag: u64,
    /// Whether `unread`, and therefore `lag`, is only a lower bound.
    pub lag_is_at_least: bool,
    /// Messages not yet delivered to the group.
    #[serde(default)]
    pub unread: u64,
    /// Messages delivered and not acknowledged.
    pub pending: u64,
    /// Messages stored, including acknowledged ones.
    pub length: u64,
    /// Redis's estimate of the memory that they take; `null` if `MEMORY USAGE` is denied.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// Milliseconds from publishing the oldest unread or pending message to the sample, or 0. A lower
    /// bound for an unread message in a shard with large messages.
    pub oldest_unacked_age_ms: u64,
    /// Messages ever added; `null` if unknown, as before Redis 7.
    pub entries_added: Option<u64>,
}

impl Backlog {
    /// Combines the backlogs of several shards.
    #[must_use]
    pub fn sum(shards: impl IntoIterator<Item = Backlog>) -> Backlog {
        let empty = Backlog { entries_added: Some(0), memory_bytes: Some(0), ..Backlog::default() };
        shards.into_iter().fold(empty, |sum, shard| Backlog {
            lag: sum.lag.saturating_add(shard.lag),
            lag_is_at_least: sum.lag_is_at_least || shard.lag_is_at_least,
            unread: sum.unread.saturating_add(shard.unread),
            memory_bytes: sum.memory_bytes.zip(shard.memory_bytes).map(|(a, b)| a.saturating_add(b)),
            pending: sum.pending.saturating_add(shard.pending),
            length: sum.length.saturating_add(shard.length),
            oldest_unacked_age_ms: sum.oldest_unacked_age_ms.max(shard.oldest_unacked_age_ms),
            entries_added: sum.entries_added.zip(shard.entries_added).map(|(a, b)| a.saturating_add(b)),
        })
    }

    /// Formats the lag as `3 unprocessed messages` or `at least 1000 unprocessed messages`.
    #[must_use]
    pub fn describe(&self) -> String {
        let at_least = if self.lag_is_at_least { "at least " } else { "" };
        format!("{at_least}{}", crate::pluralize(self.lag, "unprocessed message"))
    }
}

/// The latest sample of one shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardLag {
    /// The shard.
    pub shard_index: u32,
    /// The member that owned it.
    pub owner: Option<String>,
    /// Its backlog; `null` if its key is missing or not a stream.
    pub backlog: Option<Backlog>,
    /// Whether it has at least 100 unacknowledged messages and twice the other shards' average.
    pub hot: bool,
    /// Whether it is paused or seeking, and therefore not expected to make progress.
    pub paused: bool,
    /// Whether its oldest message waits until the group has finished those from before a resize.
    #[serde(default)]
    pub waiting: bool,
    /// The kind of its first problem with the severity `ERROR`, if any.
    pub problem: Option<ProblemKind>,
}

/// Response of `GET /monitoring/lag`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LagList {
    /// Number of matching groups, including those beyond the limit.
    pub group_count: usize,
    /// How many of them have a sample that is stale or shows an error.
    pub degraded_count: usize,
    /// The sum of their dead letters.
    #[serde(default)]
    pub dead_letters: u64,
    /// Summaries: degraded groups, those that are behind, then by descending dead letters and lag.
    pub groups: Vec<GroupLag>,
    /// The Redis nodes that are full, are filling up or may evict messages, in that order. Absent if there
    /// are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory_problems: Vec<MemoryProblem>,
}

/// Body of `POST /streams/{p}/repair`. Unknown fields are rejected.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RepairRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Return the repairs without making them.
    #[serde(default)]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// Response of `POST /streams/{p}/repair`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RepairResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// Whether this is only a plan.
    pub dry_run: bool,
    /// Shards whose key is recreated, empty.
    pub created_shards: ShardSet,
    /// Redis consumer groups that are recreated. Empty if nothing is missing.
    pub groups: Vec<GroupRepair>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// A Redis consumer group that is recreated at the start of some shards.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupRepair {
    /// The consumer group.
    pub consumer_group: String,
    /// The shards that it was missing from.
    pub shards: ShardSet,
    /// Messages in these shards. All are delivered, including any that were processed before.
    pub messages: u64,
}
