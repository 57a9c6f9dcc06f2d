//! Responses of the `/assignments` and `/members` monitoring endpoints (protocol: "HTTP API").

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admin::{GroupState, MemberState};
use crate::open_enum::open_enum;
use crate::problems::Problem;
use crate::{Epoch, MetadataVersion, RevokingState, ShardProgress, ShardSet, Timestamp};

/// A group's shard ownership and its problems.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignments {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// Version of the group metadata.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// Store time of the last metadata write.
    pub updated_at: Timestamp,
    /// Store time of this read. Relative times count from here.
    pub read_at: Timestamp,
    /// End of the responding coordinator's expiry grace period, if it is in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_suspended_until: Option<Timestamp>,
    /// Why the metadata cannot be written. Heartbeats fail and no member expires meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
    /// Whether another coordinator serves the group, so that deadlines are estimates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub served_by_other_instance: bool,
    /// State of the group.
    pub state: GroupState,
    /// Increases whenever the target assignment has to be recomputed.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub group_epoch: Epoch,
    /// The group epoch for which the target assignment was computed.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub assignment_epoch: Epoch,
    /// The shard count that producers use.
    pub shard_count: u32,
    /// Shards that each member should own.
    pub target_assignment: BTreeMap<String, ShardSet>,
    /// Shards that each live member last reported as owned.
    pub current_assignments: BTreeMap<String, ShardSet>,
    /// Shards that each live member was granted and has not released.
    pub granted_assignments: BTreeMap<String, ShardSet>,
    /// State of every shard that is being consumed or is still owned, in index order.
    #[serde(default)]
    pub shards: Vec<ShardRow>,
    /// All stored shard holds, including expired ones that have not been pruned.
    pub holds: Vec<HoldRow>,
    /// The running metadata correction, if any.
    pub metadata_correction: Option<Correction>,
    /// Shards that members must release.
    pub revoke_progress: Vec<RevokeRow>,
    /// Shards that their target owner may not read yet.
    pub pending_shards: Vec<PendingRow>,
    /// Shards that no live member owns.
    pub unowned_shards: Vec<UnownedRow>,
    /// The group's problems, most serious first.
    pub problems: Vec<Problem>,
    /// Broken metadata invariants. Any entry indicates a bug.
    pub invariant_violations: Vec<ViolationRow>,
}

/// The state of one shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardRow {
    /// The shard.
    pub shard_index: u32,
    /// Its state.
    pub state: ShardState,
    /// For `OWNED`: whether the owner has not yet reported owning it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// The member that should own it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_member_id: Option<String>,
    /// The live member that owns it and may be reading it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder_member_id: Option<String>,
    /// For `HELD`: the former owner that may still be reading. For `DRAINING` without an owner: one that
    /// runs a retained job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by: Option<String>,
    /// For `HELD`: why the shard hold was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_cause: Option<HoldCause>,
    /// For `DRAINING`: messages in flight, if the owner has reported them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_flight: Option<u64>,
    /// The latest time at which the shard becomes available, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

open_enum! {
    /// Ownership state of a shard.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum ShardState {
        /// Granted to its target owner.
        Owned,
        /// Its owner must release it or is finishing in-flight work on it, or a pause or seek waits for a
        /// retained job.
        Draining,
        /// Under a shard hold, because a former owner may still be reading it.
        Held,
        /// Will be granted with its target owner's next heartbeat.
        Pending,
        /// No member is available to own it.
        Unowned,
        /// Not assigned because of a pause or a seek.
        Paused,
    }
}

/// Blocks grants of a shard while a former owner may still be reading (protocol: "Shard holds").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HoldRow {
    /// The shard.
    pub shard_index: u32,
    /// The former owner.
    pub member_id: String,
    /// Why the shard hold was set.
    pub cause: HoldCause,
    /// When the shard hold expires.
    pub until: Timestamp,
    /// Whether a misbehaving consumer keeps renewing the shard hold, so that it will outlast `until`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renewed: bool,
}

/// Why a shard hold was set.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum HoldCause {
    /// The member was fenced for reporting shards that it was not granted.
    OwnershipViolation,
    /// The member was fenced for not releasing shards in time.
    RebalanceTimeout,
    /// Another process joined with the same member id.
    Superseded,
    /// An operator evicted the member.
    Evicted,
    /// A client reported the shard based on writes that Redis has since lost.
    LostWrites,
    /// A cause introduced by a newer version.
    #[serde(other)]
    Other,
}

/// A metadata correction: members are being resynchronised after Redis lost writes.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Correction {
    /// The stored version when the correction started.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub target_metadata_version: MetadataVersion,
    /// The highest version seen from a client or coordinator.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub observed_metadata_version: MetadataVersion,
    /// When the correction last started or restarted. Also identifies it.
    #[serde(default)]
    pub requested_at: Timestamp,
    /// When the correction last changed.
    #[serde(default)]
    pub updated_at: Timestamp,
    /// Incarnations that have set shard holds. Each may set them once per correction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parties_with_holds: Vec<CorrectionParty>,
    /// Members that had synchronised by the last metadata change. Lease fields may be newer.
    #[serde(default)]
    pub acknowledged_members: Vec<String>,
}

/// An incarnation of a member, which need not belong to the group.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CorrectionParty {
    /// The member.
    pub member_id: String,
    /// The incarnation, if the client sends an `instanceId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
}

/// A shard that a member must release.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RevokeRow {
    /// The owner.
    pub member_id: String,
    /// The shard.
    pub shard_index: u32,
    /// Drain progress; `null` until the member reports it.
    pub state: Option<RevokingState>,
    /// Messages in flight; `null` until the member reports them.
    pub in_flight: Option<u64>,
    /// When the member will be fenced.
    pub deadline: Option<Timestamp>,
    /// The latest time at which the shard becomes available, including the shard hold after fencing.
    pub until: Option<Timestamp>,
    /// The last heartbeat, if more than half a lease ago. `until` is then the member's expiry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Timestamp>,
}

/// A shard that its target owner may not read yet.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingRow {
    /// The shard.
    pub shard_index: u32,
    /// The target owner.
    pub member_id: String,
    /// The shard's state.
    pub state: ShardState,
    /// The current owner, or the former owner if the shard is under a shard hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by: Option<String>,
    /// The latest time at which the wait ends, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// A shard that no live member owns.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnownedRow {
    /// The shard.
    pub shard_index: u32,
    /// The target owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_member_id: Option<String>,
    /// The shard's state.
    pub state: ShardState,
    /// The latest time at which the wait ends, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// A broken metadata invariant.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ViolationRow {
    /// Name of the invariant.
    pub invariant: String,
    /// Human-readable description of the violation.
    pub detail: String,
}

/// A group's live and recently terminated members.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Members {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// Version of the group metadata.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// Store time of the last metadata write.
    pub updated_at: Timestamp,
    /// Store time of this read. Relative times count from here.
    pub read_at: Timestamp,
    /// End of the responding coordinator's expiry grace period, if it is in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_suspended_until: Option<Timestamp>,
    /// Why the metadata cannot be written. Heartbeats fail and no member expires meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
    /// Whether another coordinator serves the group, so that deadlines are estimates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub served_by_other_instance: bool,
    /// The group's problems, most serious first.
    pub problems: Vec<Problem>,
    /// The members, ordered by id.
    pub members: Vec<MemberRow>,
}

impl Members {
    /// Returns the members that have not been terminated.
    pub fn live(&self) -> impl Iterator<Item = &MemberRow> {
        self.members.iter().filter(|member| member.state.is_live())
    }
}

/// One member of a group.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRow {
    /// The member id.
    pub member_id: String,
    /// Display name chosen by the client.
    pub member_name: Option<String>,
    /// State of the member.
    pub state: MemberState,
    /// The latest epoch sent to the member.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub member_epoch: Epoch,
    /// The latest epoch that the member has sent back.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub confirmed_member_epoch: Epoch,
    /// The metadata version that the member last reported.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// Reported number of workers.
    pub runtime_max_concurrency: u32,
    /// Reported number of busy workers.
    pub active_consumer_workers: u32,
    /// Identifies the client process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// Whether it last reported a will, so that a crash frees its shards without waiting for the lease.
    #[serde(default)]
    pub has_will: bool,
    /// Shards that it should own.
    pub target_shards: ShardSet,
    /// Target shards that it may read now.
    pub assigned_shards: ShardSet,
    /// Target shards that it may not read yet.
    pub pending_shards: ShardSet,
    /// Shards that it last reported as owned.
    pub current_shards: ShardSet,
    /// Unconfirmed grants: shards that it was granted but has not reported as owned.
    pub unconfirmed_shards: ShardSet,
    /// Since when it has had unconfirmed grants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Timestamp>,
    /// Shards that it was granted and has not released.
    pub granted_shards: Vec<GrantRow>,
    /// Shards that it reports as draining.
    pub revoking_shards: Vec<RevokingRow>,
    /// Store time of the last heartbeat.
    pub last_heartbeat_at: Timestamp,
    /// Store time at which the lease expires.
    pub member_lease_expires_at: Timestamp,
    /// Milliseconds from `readAt` to lease expiry; 0 for terminated members.
    pub lease_remaining_ms: i64,
    /// Milliseconds allowed for releasing revoked shards.
    pub rebalance_timeout_ms: u64,
    /// When it will be fenced unless it has released its revoked shards.
    pub rebalance_deadline_at: Option<Timestamp>,
    /// When it was terminated.
    pub terminated_at: Option<Timestamp>,
    /// Why it was terminated.
    pub termination: Option<Termination>,
    /// Reported read positions.
    pub shard_progress: Vec<ShardProgress>,
}

impl MemberRow {
    /// Returns every shard that the member may be working on.
    #[must_use]
    pub fn ownership(&self) -> ShardSet {
        let granted = self.granted_shards.iter().map(|row| row.shard_index);
        let revoking = self.revoking_shards.iter().map(|row| row.shard_index);
        self.current_shards.iter().chain(granted).chain(revoking).collect()
    }
}

/// A shard that was granted to a member.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GrantRow {
    /// The shard.
    pub shard_index: u32,
    /// The metadata version of the grant.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// Whether a later heartbeat response revoked the shard.
    pub revoked: bool,
}

/// A shard that a member reports as draining.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RevokingRow {
    /// The shard.
    pub shard_index: u32,
    /// Drain progress.
    pub state: RevokingState,
    /// Messages in flight.
    pub in_flight: u64,
}

open_enum! {
    /// Why a member is `EXPIRED` or `FENCED`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum Termination {
        /// It left the group.
        Left,
        /// Its lease expired.
        LeaseExpired,
        /// Its last will, or its leave, reported the end of its process.
        ProcessEnded,
        /// It did not release shards within its rebalance timeout.
        RebalanceTimeout,
        /// It did not resynchronise in time during a metadata correction.
        NotSynchronised,
        /// It reported shards that it was not granted.
        OwnershipViolation,
        /// An operator evicted it.
        Evicted,
    }
}
