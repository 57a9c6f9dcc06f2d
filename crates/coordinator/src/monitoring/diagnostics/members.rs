//! Builds the `/members` response.

use rsc_group_core::Member;
use rsc_protocol::diagnostics::{GrantRow, MemberRow, Members, RevokingRow};
use rsc_protocol::lag::GroupLag;

use super::problems;
use crate::GroupSnapshot;
use crate::query::deadlines::lease_remaining;
use crate::query::shard_state::readable;

/// Describes each of a group's members.
pub fn members(snapshot: &GroupSnapshot, lag: &GroupLag) -> Members {
    let group = &snapshot.group;
    Members {
        stream_prefix: group.key.stream_prefix().to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        metadata_version: group.metadata_version,
        updated_at: group.updated_at,
        read_at: snapshot.read_at,
        expiry_suspended_until: snapshot.expiry_suspended_until,
        blocked: snapshot.blocked.as_ref().map(ToString::to_string),
        served_by_other_instance: snapshot.is_served_by_other_instance,
        problems: problems(Ok(snapshot), lag),
        members: group.members.iter().map(|(id, member)| member_row(snapshot, id, member)).collect(),
    }
}

fn member_row(snapshot: &GroupSnapshot, id: &str, member: &Member) -> MemberRow {
    let lease = &member.lease;
    let target = snapshot.group.target(id);
    let assigned = readable(&target, member);
    let unconfirmed = member.unconfirmed_grants(&target);
    let granted = member.granted.iter().map(|(&shard_index, grant)| GrantRow {
        shard_index,
        metadata_version: grant.metadata_version,
        revoked: grant.revoked,
    });
    let revoking = member.revoking.iter().map(|(&shard_index, revoking)| RevokingRow {
        shard_index,
        state: revoking.state,
        in_flight: revoking.in_flight,
    });
    MemberRow {
        member_id: id.to_owned(),
        member_name: member.member_name.clone(),
        state: member.state,
        member_epoch: lease.member_epoch,
        confirmed_member_epoch: lease.confirmed_member_epoch,
        metadata_version: lease.metadata_version,
        runtime_max_concurrency: lease.runtime_max_concurrency,
        active_consumer_workers: lease.active_consumer_workers,
        instance_id: member.instance_id.clone(),
        has_will: member.is_live() && member.has_will,
        pending_shards: target.minus(&assigned),
        assigned_shards: assigned,
        target_shards: target,
        current_shards: member.current.clone(),
        unconfirmed_since: member.unconfirmed.filter(|_| !unconfirmed.is_empty()).map(|grants| grants.since),
        unconfirmed_shards: unconfirmed,
        granted_shards: granted.collect(),
        revoking_shards: revoking.collect(),
        last_heartbeat_at: lease.last_heartbeat_at,
        member_lease_expires_at: lease.member_lease_expires_at,
        lease_remaining_ms: lease_remaining(member, snapshot.read_at),
        rebalance_timeout_ms: member.rebalance_timeout_ms,
        rebalance_deadline_at: member.rebalance_deadline_at,
        terminated_at: member.terminated_at,
        termination: member.termination,
        shard_progress: lease.shard_progress.to_vec(),
    }
}
