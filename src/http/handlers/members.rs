//! `GET …/members`: every remembered member of a group, as recorded.

use rsc_actors::GroupSnapshot;
use rsc_core::{Grant, Member, Revoking, ShardSet, Termination};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{RevokingState, ShardProgress, Timestamp};
use serde::Serialize;
use utoipa::ToSchema;

use super::assignments::why_blocked;

/// The answer.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Members<'a> {
    stream_prefix: &'a str,
    consumer_group: &'a str,
    metadata_version: u64,
    /// When the record was last written, by the store's clock.
    updated_at: Timestamp,
    /// The store's time when the record was read. `leaseRemainingMs` counts from here.
    read_at: Timestamp,
    /// The coordinator that answers has begun to serve the group, or was interrupted, less than a lease ago, and expires and
    /// fences nobody before; another one may.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_nobody_before: Option<Timestamp>,
    /// Why nothing can be recorded of the group, with what to do: no heartbeat counts then, and nobody is expired or fenced.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked: Option<&'a str>,
    /// Another coordinator serves the group: when that one expires and fences is told as the record has it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    served_elsewhere: bool,
    /// Consumers that do not do as they are told, a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    members: Vec<MemberRow<'a>>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MemberRow<'a> {
    member_id: &'a str,
    member_name: Option<&'a str>,
    state: MemberState,
    member_epoch: u64,
    confirmed_member_epoch: u64,
    /// What the member last reported.
    metadata_version: u64,
    runtime_max_concurrency: u32,
    active_consumer_workers: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    instance_id: Option<&'a str>,
    target_shards: ShardSet,
    /// What the member may read now.
    assigned_shards: ShardSet,
    /// Its target that it may not read yet.
    pending_shards: ShardSet,
    current_shards: &'a ShardSet,
    /// What it was granted and does not report to read.
    unread_shards: ShardSet,
    /// Since when there is some of that.
    #[serde(skip_serializing_if = "Option::is_none")]
    unread_since: Option<Timestamp>,
    granted_shards: Vec<GrantRow>,
    revoking_shards: Vec<RevokingRow>,
    last_heartbeat_at: Timestamp,
    member_lease_expires_at: Timestamp,
    /// 0 for members that are not live.
    lease_remaining_ms: i64,
    rebalance_timeout_ms: u64,
    rebalance_deadline_at: Option<Timestamp>,
    terminated_at: Option<Timestamp>,
    termination: Option<Termination>,
    #[schema(value_type = Vec<ShardProgress>)]
    shard_progress: &'a [ShardProgress],
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct GrantRow {
    shard_index: u32,
    /// The version at which the shard was handed out.
    metadata_version: u64,
    /// The member has been told to drain it.
    left_out: bool,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct RevokingRow {
    shard_index: u32,
    state: RevokingState,
    in_flight: u64,
}

impl<'a> Members<'a> {
    /// Every member of a group, by id.
    pub(crate) fn of(snapshot: &'a GroupSnapshot) -> Self {
        let group = &snapshot.group;
        Members {
            stream_prefix: group.key.stream_prefix(),
            consumer_group: group.key.consumer_group(),
            metadata_version: group.metadata_version,
            updated_at: group.updated_at,
            read_at: snapshot.read_at,
            expires_nobody_before: snapshot.expiry_suspended_until,
            blocked: why_blocked(snapshot),
            served_elsewhere: snapshot.is_served_elsewhere,
            warnings: group.warnings.iter().map(|warning| warning.message(group)).collect(),
            members: group.members.iter().map(|(id, member)| MemberRow::of(snapshot, id, member)).collect(),
        }
    }
}

impl<'a> MemberRow<'a> {
    fn of(snapshot: &GroupSnapshot, id: &'a str, member: &'a Member) -> Self {
        let live = &member.lease;
        let target = snapshot.group.target(id);
        let assigned = readable(&target, member);
        let unread = member.unconfirmed_grants(&target);
        MemberRow {
            member_id: id,
            member_name: member.member_name.as_deref(),
            state: member.state,
            member_epoch: live.member_epoch,
            confirmed_member_epoch: live.confirmed_member_epoch,
            metadata_version: live.metadata_version,
            runtime_max_concurrency: live.runtime_max_concurrency,
            active_consumer_workers: live.active_consumer_workers,
            instance_id: member.instance_id.as_deref(),
            pending_shards: target.minus(&assigned),
            assigned_shards: assigned,
            target_shards: target,
            current_shards: &member.current,
            unread_since: member.unconfirmed.filter(|_| !unread.is_empty()).map(|unread| unread.since),
            unread_shards: unread,
            granted_shards: member.granted.iter().map(grant_row).collect(),
            revoking_shards: member.revoking.iter().map(revoking_row).collect(),
            last_heartbeat_at: live.last_heartbeat_at,
            member_lease_expires_at: live.member_lease_expires_at,
            lease_remaining_ms: lease_remaining(member, snapshot.read_at),
            rebalance_timeout_ms: member.rebalance_timeout_ms,
            rebalance_deadline_at: member.rebalance_deadline_at,
            terminated_at: member.terminated_at,
            termination: member.termination,
            shard_progress: &live.shard_progress,
        }
    }
}

/// What is left of a member's lease, in milliseconds; 0 of one that is not live.
pub(crate) fn lease_remaining(member: &Member, now: Timestamp) -> i64 {
    if member.is_live() { member.lease.member_lease_expires_at.since(now).max(0) } else { 0 }
}

/// What a member may read as recorded: of its target, what it holds and has not been told to drain.
pub(crate) fn readable(target: &ShardSet, member: &Member) -> ShardSet {
    target
        .iter()
        .filter(|shard| match member.granted.get(shard) {
            Some(grant) => !grant.revoked,
            None => member.current.contains(*shard),
        })
        .collect()
}

fn grant_row((&shard_index, grant): (&u32, &Grant)) -> GrantRow {
    GrantRow { shard_index, metadata_version: grant.metadata_version, left_out: grant.revoked }
}

fn revoking_row((&shard_index, revoking): (&u32, &Revoking)) -> RevokingRow {
    RevokingRow { shard_index, state: revoking.state, in_flight: revoking.in_flight }
}
