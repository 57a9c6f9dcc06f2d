//! Requests and responses of the admin API (protocol: "HTTP API").

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::controls::{Controls, Position};
use crate::heartbeat::ShardRef;
use crate::open_enum::open_enum;
use crate::plan::{Confirmation, PlanLimit};
use crate::requested_time::RequestedPosition;
use crate::streams::Retention;
use crate::time::Timestamp;
use crate::{Epoch, MetadataVersion, ShardSet, StoreRevision};

/// Body of `POST /streams/{p}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateStreamRequest {
    /// Number of shards, at least 1. Defaults to the configured count.
    #[serde(default)]
    pub initial_shard_count: Option<i64>,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// The groups to create. Defaults to one group named after the stream prefix.
    #[serde(default)]
    pub consumer_groups: Option<Vec<String>>,
    /// The member lease, within the coordinator's limits. Defaults to its own (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_lease_ttl_ms: Option<u64>,
    /// The rebalance timeout, at least the lease. Defaults to the coordinator's (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_timeout_ms: Option<u64>,
    /// The first message to deliver from the existing shards: `earliest`, `latest`, an age such as `5m`, an
    /// ISO 8601 time with its offset, or a message ID (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub start_position: Option<RequestedPosition>,
    /// Check the request and return its result without changing anything (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Response of `POST /streams/{p}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateStreamResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The stream's shard count.
    pub shard_count: u32,
    /// The highest initial metadata version among the new groups.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// The groups created (extension).
    #[serde(default)]
    pub consumer_groups: Vec<String>,
    /// The stream's retention (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// Warnings about messages that the new groups will not read (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether this is only a plan (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Only after a creation: the requested start, with an age resolved to a time (extension).
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_position: Option<Position>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// Body of `POST /streams/{p}/groups/{g}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateGroupRequest {
    /// Number of shards, at least 1. Must match the stream's count if the stream exists.
    #[serde(default)]
    pub initial_shard_count: Option<i64>,
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// The member lease, within the coordinator's limits. Defaults to its own (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_lease_ttl_ms: Option<u64>,
    /// The rebalance timeout, at least the lease. Defaults to the coordinator's (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_timeout_ms: Option<u64>,
    /// The first message to deliver from the existing shards: `earliest`, `latest`, an age such as `5m`, an
    /// ISO 8601 time with its offset, or a message ID (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub start_position: Option<RequestedPosition>,
    /// Check the request and return its result without changing anything (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Body of `DELETE /streams/{p}/groups/{g}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeleteGroupRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Required with `fromRedis`.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Delete the group even if it has active members or unreadable metadata or, with `fromRedis`,
    /// may belong to another application.
    #[serde(default)]
    pub force: bool,
    /// Also remove the Redis consumer group, with its position and pending list, from every shard.
    /// The group may have been deleted already. No message is deleted (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_redis: bool,
    /// Check the request and return its result without changing anything (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// Body of `DELETE /streams/{p}/groups/{g}/members/{m}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EvictRequest {
    /// The requester, for the audit log. Must not be blank.
    pub requested_by: String,
    /// The reason, for the audit log. Optional.
    #[serde(default, deserialize_with = "crate::null_is_default")]
    pub reason: String,
    /// Check the request and return its result without changing anything (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The `plan` of the dry run's `confirmWith`, which limits the change to it. A dry run ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanLimit>,
}

/// Response of `DELETE /streams/{p}/groups/{g}/members/{m}`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EvictResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The group.
    pub consumer_group: String,
    /// The member.
    pub member_id: String,
    /// The member's state before the eviction.
    pub previous_state: MemberState,
    /// `FENCED`, or the previous state if the member was already terminated.
    pub state: MemberState,
    /// Shards the member may still be reading. They are not reassigned until its lease ends.
    pub held_shards: Vec<ShardRef>,
    /// Active members that can take over the shards. If 0, the shards stay unread until one joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_members: Option<usize>,
    /// In a dry run, warnings about the member, such as that it keeps rejoining (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether this is only a plan (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

open_enum! {
    /// The state of a group (protocol: "Group lifecycle").
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum GroupState {
        /// The group has no active members.
        #[default]
        Empty,
        /// The target assignment is not yet computed for the current group epoch.
        Assigning,
        /// Current ownership differs from the target assignment.
        Reconciling,
        /// Every active member reads exactly its target assignment.
        Stable,
    }
}

/// The state of a member (protocol: "Group lifecycle").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MemberState {
    /// Joined, but has not yet sent a heartbeat with its epoch.
    Starting,
    /// Has sent a heartbeat with its epoch.
    Active,
    /// Finishing in-flight work before it leaves.
    Leaving,
    /// Left the group, or its lease expired.
    Expired,
    /// Removed by the coordinator or an operator.
    Fenced,
}

impl MemberState {
    /// Whether the member is not terminated: `STARTING`, `ACTIVE` or `LEAVING`.
    #[must_use]
    pub fn is_live(self) -> bool {
        matches!(self, MemberState::Starting | MemberState::Active | MemberState::Leaving)
    }

    /// Whether shards are assigned to the member: `STARTING` or `ACTIVE`.
    #[must_use]
    pub fn is_assignable(self) -> bool {
        matches!(self, MemberState::Starting | MemberState::Active)
    }
}

/// Summary of a group (protocol: "HTTP API").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// The group's state.
    pub state: GroupState,
    /// The group's epoch.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub group_epoch: Epoch,
    /// The group epoch for which the target was computed.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub assignment_epoch: Epoch,
    /// The group's metadata version.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// The shard count used for producer routing.
    pub shard_count: u32,
    /// ID of the running migration, if any.
    pub active_migration: Option<String>,
    /// Number of shards each member should own.
    pub target_assignment_summary: BTreeMap<String, usize>,
    /// Number of shards each member reports owning.
    pub current_assignment_summary: BTreeMap<String, usize>,
    /// Distinguishes equal metadata versions after Redis lost writes (extension).
    #[serde(default)]
    pub metadata_token: String,
    /// Number of metadata writes so far, excluding lease renewals (extension).
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub store_revision: StoreRevision,
    /// Number of active members (extension).
    #[serde(default)]
    pub live_members: usize,
    /// Whether the group accepts heartbeats. If not, see `errorCode` and `message` (extension).
    #[serde(default = "crate::yes")]
    pub healthy: bool,
    /// Whether members are resynchronising after Redis lost writes. Admin changes are rejected
    /// meanwhile (extension).
    #[serde(default)]
    pub metadata_sync_in_progress: bool,
    /// The error that makes the group unhealthy (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_code: Option<crate::ErrorCode>,
    /// Human-readable description of that error (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// After a creation or deletion: warnings about messages that stay unread (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The group's own timing, its pauses and its running seek (extension).
    #[serde(default, skip_serializing_if = "Controls::is_empty")]
    pub controls: Controls,
    /// The latest lag sample. Only on monitoring routes (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<Box<crate::lag::GroupLag>>,
    /// The group's problems, most serious first. A list of groups has the first ten. Only on
    /// monitoring routes (extension).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<crate::problems::Problem>,
    /// Only after a creation: the stream's retention (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// Only after a deletion with `fromRedis` (extension).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<Box<GroupRemoval>>,
    /// When the group was created.
    #[serde(default)]
    pub created_at: Timestamp,
    /// When the group metadata was last written.
    #[serde(default)]
    pub updated_at: Timestamp,
    /// Whether this is only the plan of a creation or deletion (extension).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Only after a creation: the requested start, with an age resolved to a time (extension).
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_position: Option<Position>,
    /// In a dry run, the request fields that limit the real request to this plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_with: Option<Box<Confirmation>>,
}

/// The removal of a group's Redis consumer group.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupRemoval {
    /// The shards that had the Redis consumer group.
    pub shards: ShardSet,
    /// Whether the coordinator had no such group. The group's state and counters are then blank.
    pub unmanaged: bool,
    /// Whether a message has arrived in the last 10 s. The plan then also covers those that arrive later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_being_written: bool,
}
