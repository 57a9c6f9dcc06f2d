//! Builds the `/assignments` response.

use std::collections::BTreeMap;

use rsc_group_core::{Group, Hold, Member, Violation};
use rsc_protocol::ShardSet;
use rsc_protocol::diagnostics::{
    Assignments, HoldRow, PendingRow, ShardRow, ShardState, UnownedRow, ViolationRow,
};
use rsc_protocol::lag::GroupLag;

use super::problems;
use crate::GroupSnapshot;
use crate::query::deadlines::hold_deadline;
use crate::query::shard_state::{may_read, revoke_progress, shard_rows};

/// Describes who owns each of a group's shards, and what the other shards wait for.
pub fn assignments(snapshot: &GroupSnapshot, lag: &GroupLag) -> Assignments {
    let group = &snapshot.group;
    let shards = shard_rows(snapshot);
    Assignments {
        stream_prefix: group.key.stream_prefix().to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        metadata_version: group.metadata_version,
        updated_at: group.updated_at,
        read_at: snapshot.read_at,
        expiry_suspended_until: snapshot.expiry_suspended_until,
        blocked: snapshot.blocked.as_ref().map(ToString::to_string),
        served_by_other_instance: snapshot.is_served_by_other_instance,
        state: group.state,
        group_epoch: group.group_epoch,
        assignment_epoch: group.assignment_epoch,
        shard_count: group.shard_count,
        target_assignment: group.targets.iter().map(|(id, target)| (id.clone(), target.clone())).collect(),
        current_assignments: per_live_member(group, |member| member.current.clone()),
        granted_assignments: per_live_member(group, |member| member.granted.keys().copied().collect()),
        holds: group.holds.iter().map(|hold| hold_row(group, hold)).collect(),
        metadata_correction: group.metadata_correction.clone(),
        revoke_progress: revoke_progress(snapshot),
        pending_shards: shards.iter().filter_map(|shard| pending_row(group, shard)).collect(),
        unowned_shards: shards.iter().filter_map(unowned_row).collect(),
        shards,
        problems: problems(Ok(snapshot), lag),
        invariant_violations: group.validate().into_iter().map(violation_row).collect(),
    }
}

fn per_live_member(group: &Group, shards: fn(&Member) -> ShardSet) -> BTreeMap<String, ShardSet> {
    group.live_members().map(|(id, member)| (id.clone(), shards(member))).collect()
}

fn pending_row(group: &Group, shard: &ShardRow) -> Option<PendingRow> {
    let target = shard.target_member_id.as_ref()?;
    if group.members.get(target).is_some_and(|member| may_read(member, shard.shard_index)) {
        return None;
    }
    let (held_by, until) = match shard.state {
        ShardState::Draining if shard.holder_member_id != shard.target_member_id => {
            (shard.holder_member_id.clone(), shard.until)
        }
        ShardState::Held => (shard.held_by.clone(), shard.until),
        _ => (None, None),
    };
    Some(PendingRow {
        shard_index: shard.shard_index,
        member_id: target.clone(),
        state: shard.state,
        held_by,
        until,
    })
}

fn unowned_row(shard: &ShardRow) -> Option<UnownedRow> {
    shard.holder_member_id.is_none().then(|| UnownedRow {
        shard_index: shard.shard_index,
        target_member_id: shard.target_member_id.clone(),
        state: shard.state,
        until: shard.until,
    })
}

fn hold_row(group: &Group, hold: &Hold) -> HoldRow {
    HoldRow {
        shard_index: hold.shard_index,
        member_id: hold.member_id.clone(),
        cause: hold.cause,
        until: group.hold_end(hold),
        renewed: hold_deadline(group, hold).is_none(),
    }
}

fn violation_row(violation: Violation) -> ViolationRow {
    ViolationRow { invariant: violation.invariant.to_owned(), detail: violation.detail }
}
