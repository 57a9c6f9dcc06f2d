//! Requests and responses for changing a stream's shard count (protocol: "Resizing").

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::heartbeat::ShardRef;
use crate::open_enum::open_enum;
use crate::plan::{Confirmation, PlanLimit};
use crate::pluralize;
use crate::requested_time::RequestedDeadline;
use crate::time::Timestamp;

/// The migration ID returned when the stream already has the requested count.
pub const NOOP: &str = "noop";

/// The state of a migration (protocol: "Resizing").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MigrationState {
    /// The new shards and their consumer groups are being created. Clients still see the old count.
    Preparing,
    /// Producers are routed with the new count; consumers read both old and new shards.
    Active,
    /// Consumers read the removed shards until they are drained.
    Draining,
    /// Finished: the old count is deprecated.
    Deprecated,
    /// Reverting consumers first, then producers, then draining the added shards.
    RollingBack,
    /// The rollback has finished.
    RolledBack,
}

impl MigrationState {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            MigrationState::Preparing => "PREPARING",
            MigrationState::Active => "ACTIVE",
            MigrationState::Draining => "DRAINING",
            MigrationState::Deprecated => "DEPRECATED",
            MigrationState::RollingBack => "ROLLING_BACK",
            MigrationState::RolledBack => "ROLLED_BACK",
        }
    }

    /// Whether the migration has finished.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        matches!(self, MigrationState::Deprecated | MigrationState::RolledBack)
    }

    /// Whether a rollback is running or has finished.
    #[must_use]
    pub fn is_rollback(self) -> bool {
        matches!(self, MigrationState::RollingBack | MigrationState::RolledBack)
    }
}

/// The purpose of a migration (protocol: "Key order").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MigrationKind {
    /// Changes the shard count.
    #[default]
    Resize,
    /// Restores one shard count in all groups and shard fences after Redis lost writes.
    Repair,
}

impl MigrationKind {
    /// Names a migration that is not a resize, such as `repair to 4 shards`. `to` is its shard count.
    #[must_use]
    pub fn label(self, to: u32) -> Option<String> {
        match self {
            MigrationKind::Resize => None,
            MigrationKind::Repair => Some(format!("repair to {}", pluralize(to, "shard"))),
        }
    }

    /// Like [`Self::label`], but describes a resize as `4 to 6 shards`.
    #[must_use]
    pub fn describe(self, from: u32, to: u32) -> String {
        self.label(to).unwrap_or_else(|| format!("{from} to {}", pluralize(to, "shard")))
    }
}

/// The handling of a removed shard's key after it is drained.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Retire {
    /// Keep the key. Messages that a stale producer adds later are never read.
    #[default]
    Keep,
    /// Delete the key atomically with a final drain check, so that a late message either prevents
    /// the deletion or is rejected by `NOMKSTREAM`. While retention is on, the key stays until its
    /// messages have left the replay window.
    Delete,
}

/// Body of `POST /streams/{p}/scale`.
///
/// Unknown fields are rejected so that a misspelt `dryRun` cannot cause a real change.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ScaleRequest {
    /// The new shard count; 0 is allowed.
    pub target_shard_count: i64,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// The earliest time at which the migration may finish, or a delay such as `5m`. It can be rolled back
    /// until then.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(default)]
    pub deprecated_after: Option<RequestedDeadline>,
    /// The handling of removed shards. Defaults to `KEEP`.
    #[serde(default)]
    pub retire: Option<Retire>,
    /// Reject the request if blocked keys would stop a group until someone repairs them (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reject_if_blocked: bool,
    /// Return the plan without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// Body of `POST /streams/{p}/groups/{g}/migrations/{id}/rollback`. Unknown fields are rejected.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RollbackRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Reject the request if blocked keys would stop a group until someone repairs them (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reject_if_blocked: bool,
    /// Check the request and return its result without changing anything (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// One migration of one group.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationResponse {
    /// The id, the same in every group of the stream.
    pub resharding_id: String,
    /// The stream prefix.
    pub stream_prefix: String,
    /// The group whose metadata this was read from.
    pub consumer_group: String,
    /// The purpose of the migration (extension).
    #[serde(default)]
    pub kind: MigrationKind,
    /// The count before.
    pub from_shard_count: u32,
    /// The count after.
    pub to_shard_count: u32,
    /// The migration's state.
    pub state: MigrationState,
    /// When the migration was requested.
    pub created_at: Timestamp,
    /// When this group's copy of the migration last changed.
    pub updated_at: Timestamp,
    /// The requester.
    pub requested_by: String,
    /// The requester's reason, which may be empty.
    pub reason: String,
    /// The earliest finish time, if one was requested.
    pub deprecated_after: Option<Timestamp>,
    /// The handling of removed shards.
    pub retire: Retire,
    /// When the migration last changed this group's producer routing.
    pub activated_at: Option<Timestamp>,
    /// Removed shards that stay assigned until they are drained.
    pub draining_shards: Vec<ShardRef>,
    /// Removed shards that are drained and no longer assigned.
    pub retired_shards: Vec<ShardRef>,
    /// The rollback request, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackNote>,
    /// The migration that ended this one before its removed shards were drained, and took them over
    /// (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// Human-readable description of what the migration is waiting for; empty once it has finished.
    #[serde(default)]
    pub waits_for: String,
    /// When that wait ends, if it has a known end (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_until: Option<Timestamp>,
    /// The status of each removed shard that is not yet drained or released.
    #[serde(default)]
    pub drain: Vec<DrainRow>,
    /// Whether a rollback is still possible (extension).
    #[serde(default = "crate::yes")]
    pub can_be_rolled_back: bool,
    /// Warnings about messages that stay unread, in the response to a rollback (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether this answers a rollback that an earlier request had already started (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchanged: bool,
    /// Whether this is the plan of a rollback. The other fields show the state before it (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// Details of a rollback request.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RollbackNote {
    /// The requester.
    #[serde(default)]
    pub requested_by: String,
    /// The requester's reason, which may be empty.
    #[serde(default)]
    pub reason: String,
    /// Time of the request.
    pub requested_at: Timestamp,
}

/// The drain status of a removed shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainRow {
    /// The shard.
    pub shard_index: u32,
    /// Its stream key.
    pub stream_key: String,
    /// Whether the shard is drained.
    pub empty: bool,
    /// Whether the key exists.
    pub exists: bool,
    /// The active member that owns the shard.
    pub owner: Option<String>,
    /// The member that will own the shard next (extension).
    #[serde(default)]
    pub next_owner: Option<String>,
    /// When draining started; `null` while producers may still use the old count.
    pub since: Option<Timestamp>,
    /// Every Redis consumer group with a backlog in the shard, coordinated or not.
    pub waits_for: Vec<DrainWait>,
}

/// The backlog of a Redis consumer group in a removed shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainWait {
    /// The Redis consumer group.
    pub consumer_group: String,
    /// Whether the coordinator manages the group.
    pub coordinated: bool,
    /// Why the group keeps the shard from being drained.
    pub reason: BlockReason,
    /// Messages after the group's cursor.
    pub undelivered: u64,
    /// Whether `undelivered` is a lower bound.
    pub undelivered_is_at_least: bool,
    /// Unacknowledged messages that still exist.
    pub pending: u64,
    /// Whether `pending` is an upper bound, because not all entries were checked.
    pub pending_is_at_most: bool,
    /// Pending entries whose message was deleted. They do not block the drain.
    pub pending_deleted: u64,
}

open_enum! {
    /// The reason why a shard is not drained.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum BlockReason {
        /// A coordinated group is missing from the stream and must be provisioned again.
        GroupMissing,
        /// Some messages have not been delivered to the group.
        Undelivered,
        /// All messages are delivered, but some are not acknowledged.
        Pending,
        /// The key is not a stream.
        WrongType,
        /// Only pending entries of deleted messages were found, but there are too many to inspect them all.
        PendingUndecided,
    }
}

impl BlockReason {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            BlockReason::GroupMissing => "GROUP_MISSING",
            BlockReason::Undelivered => "UNDELIVERED",
            BlockReason::Pending => "PENDING",
            BlockReason::WrongType => "WRONG_TYPE",
            BlockReason::PendingUndecided => "PENDING_UNDECIDED",
            BlockReason::Other(name) => name.as_str(),
        }
    }
}

/// Response of `GET …/migrations`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationsResponse {
    /// ID of the running migration, if any.
    pub active_resharding_id: Option<String>,
    /// All retained migrations, oldest first.
    pub migrations: Vec<MigrationResponse>,
}

/// Response of `POST /streams/{p}/scale`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScaleResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The migration ID; `noop` if the stream already has the requested count.
    pub resharding_id: String,
    /// The requested count.
    pub target_shard_count: u32,
    /// Every group of the stream.
    pub affected_consumer_groups: Vec<String>,
    /// Each group's copy of the migration, sorted by group.
    pub migrations: Vec<MigrationResponse>,
    /// Warnings about key order, and about messages that a consumer group misses or has yet to
    /// drain (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Response of a scale request with `dryRun`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScalePlan {
    /// Always `true`.
    pub dry_run: bool,
    /// The stream prefix.
    pub stream_prefix: String,
    /// The purpose of the migration (extension).
    #[serde(default)]
    pub kind: MigrationKind,
    /// The current count.
    pub from_shard_count: u32,
    /// The requested count.
    pub target_shard_count: u32,
    /// Every group of the stream.
    pub affected_consumer_groups: Vec<String>,
    /// Shards that would be created.
    pub added_shards: Vec<ShardRef>,
    /// Shards that must be drained before removal.
    pub shards_to_drain: Vec<ShardRef>,
    /// The fraction (0 to 1) of partition keys that would move to another shard.
    pub keys_changing_shard: f64,
    /// The handling of removed shards.
    pub retire: Retire,
    /// Milliseconds after activation during which producers may still use the old count.
    pub producer_cache_wait_ms: u64,
    /// Assignment changes per group.
    pub groups: Vec<GroupPlan>,
    /// Reasons why the request would be rejected now, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
    /// Warnings about key order, and about messages that a consumer group would miss or has yet to
    /// finish (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The current problems of the stream's groups, which can delay the resize (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group_problems: Vec<crate::problems::GroupProblems>,
    /// The requested earliest finish time, with a delay resolved to a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deprecated_after: Option<Timestamp>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// The effect of a resize on one group's assignment.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupPlan {
    /// The group.
    pub consumer_group: String,
    /// Shards that are added, removed or reassigned.
    pub moves: Vec<ShardMove>,
    /// The final number of shards per member.
    pub shards_per_member: BTreeMap<String, usize>,
    /// Active members whose client ignores the watermark. Producers cannot be listed (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unordered_members: Vec<String>,
}

/// A change of a shard's owner.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardMove {
    /// The shard.
    pub shard_index: u32,
    /// The current owner, if any.
    pub from: Option<String>,
    /// The new owner; `null` if the shard is removed.
    pub to: Option<String>,
}
