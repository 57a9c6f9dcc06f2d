//! Computes the state of each shard.

use std::collections::BTreeMap;

use rsc_group_core::{Group, Hold, Member};
use rsc_protocol::diagnostics::{RevokeRow, ShardRow, ShardState};
use rsc_protocol::retained::Record;
use rsc_protocol::{ShardSet, Timestamp};

use super::deadlines::{Deadlines, hold_deadline};
use super::group::GroupSnapshot;

/// Returns a row for every shard that is being consumed or is still owned, in index order.
pub(crate) fn shard_rows(snapshot: &GroupSnapshot) -> Vec<ShardRow> {
    classify(snapshot, |owner| Deadlines::of(snapshot, owner).free_at)
}

/// Returns the state of each of the group's shards.
pub fn shard_states(snapshot: &GroupSnapshot) -> impl Iterator<Item = ShardState> {
    classify(snapshot, |_| None).into_iter().map(|row| row.state)
}

fn classify(snapshot: &GroupSnapshot, drain_deadline: impl Fn(&str) -> Option<Timestamp>) -> Vec<ShardRow> {
    let group = &snapshot.group;
    let owners = group.owners();
    let holds = longest_holds(group, snapshot.read_at);
    let targets: BTreeMap<u32, &str> = group
        .targets
        .iter()
        .flat_map(|(id, target)| target.iter().map(|shard| (shard, id.as_str())))
        .collect();
    let mut shards = group.read_set().to_set();
    shards.extend(owners.keys().copied());

    let row = |shard| {
        let target = targets.get(&shard).copied();
        let owner_id = owners.get(&shard).copied();
        let owner = owner_id.and_then(|id| group.members.get(id));
        let revoking = owner.and_then(|owner| owner.revoking.get(&shard));
        let hold = holds.get(&shard).filter(|_| owner.is_none());
        let is_paused = group.controls.is_seeking(shard) || group.controls.is_paused(shard);
        let retained =
            snapshot.retained.get(&shard).filter(|_| is_paused && owner.is_none() && hold.is_none());
        let records = || retained.into_iter().flat_map(|retained| retained.0.values());
        let state = match owner {
            // A shard can return to its owner's target while the owner is still draining it.
            Some(_) if owner_id != target || revoking.is_some() => ShardState::Draining,
            Some(owner) if may_read(owner, shard) => ShardState::Owned,
            None if hold.is_some() => ShardState::Held,
            None if retained.is_some() || snapshot.unverified.contains(shard) => ShardState::Draining,
            None if is_paused => ShardState::Paused,
            None if target.is_none() => ShardState::Unowned,
            _ => ShardState::Pending,
        };
        ShardRow {
            shard_index: shard,
            state,
            unconfirmed: state == ShardState::Owned
                && owner.is_some_and(|owner| !owner.current.contains(shard)),
            target_member_id: target.map(str::to_owned),
            holder_member_id: owner_id.map(str::to_owned),
            held_by: hold
                .map(|hold| &hold.member_id)
                .or(records().next().map(|record| &record.member_id))
                .cloned(),
            hold_cause: hold.map(|hold| hold.cause),
            in_flight: match retained {
                Some(_) => Some(records().flat_map(Record::running).map(|key| key.ids.len() as u64).sum()),
                None => revoking.map(|revoking| revoking.in_flight),
            },
            until: match state {
                ShardState::Draining => owner_id.and_then(&drain_deadline),
                ShardState::Paused => group.controls.pause_of(shard).and_then(|pause| pause.until),
                _ => hold.and_then(|hold| hold_deadline(group, hold)),
            },
        }
    };
    shards.iter().map(row).collect()
}

/// Returns a row for every shard that a live member has to release.
pub(crate) fn revoke_progress(snapshot: &GroupSnapshot) -> Vec<RevokeRow> {
    let mut rows = Vec::new();
    for (id, member) in snapshot.group.live_members() {
        let mut draining = member.ownership().minus(&snapshot.group.target(id));
        draining.extend(member.revoking.keys().copied());
        let deadlines = Deadlines::of(snapshot, id);
        for shard_index in draining.iter() {
            let reported = member.revoking.get(&shard_index);
            rows.push(RevokeRow {
                member_id: id.clone(),
                shard_index,
                state: reported.map(|revoking| revoking.state),
                in_flight: reported.map(|revoking| revoking.in_flight),
                deadline: deadlines.fenced_at,
                until: deadlines.free_at,
                silent_since: deadlines.silent_since,
            });
        }
    }
    rows
}

/// Returns the unexpired hold that ends last for each shard.
fn longest_holds(group: &Group, now: Timestamp) -> BTreeMap<u32, &Hold> {
    let mut holds = BTreeMap::new();
    for hold in group.holds.iter().filter(|hold| group.hold_end(hold) > now) {
        let longest = holds.entry(hold.shard_index).or_insert(hold);
        if group.hold_end(hold) > group.hold_end(longest) {
            *longest = hold;
        }
    }
    holds
}

/// Returns the shards of `target` that the member owns and that have not been revoked.
pub fn readable(target: &ShardSet, member: &Member) -> ShardSet {
    target.iter().filter(|shard| may_read(member, *shard)).collect()
}

pub(crate) fn may_read(member: &Member, shard: u32) -> bool {
    member.granted.get(&shard).map_or_else(|| member.current.contains(shard), |grant| !grant.revoked)
}
