//! Previews the effect of changing the shard count.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::ShardSet;
use rsc_protocol::resize::{GroupPlan, ShardMove};

use crate::assignor::assign_for_group;
use crate::model::group::Group;
use crate::model::member_map::Targets;

/// Returns the shard moves that a completed resize to `target` shards would cause in `group`.
///
/// It assumes that the group has no backlog, which can cause further moves.
#[must_use]
pub fn plan_group(group: &Group, target: u32) -> GroupPlan {
    let assignable = group.members.iter().filter(|(_, member)| member.state.is_assignable());
    let members: Vec<&str> = assignable.map(|(id, _)| id.as_str()).collect();
    let mut during = group.read_set().to_set();
    during.extend(0..target);
    let none = Targets::default();
    let paused: ShardSet = during.iter().filter(|shard| group.controls.pause_of(*shard).is_some()).collect();
    let assign = |previous: &Targets, shards: &ShardSet| {
        assign_for_group(group, &none, previous, &members, shards.minus(&paused), &BTreeSet::new())
    };
    let activated = assign(&group.targets, &during);
    let finished = assign(&activated, &ShardSet::from(0..target));
    let targets_before = owners(&group.targets);
    let targets_after = owners(&finished);
    let current_owners = group.owners();
    let moves = during.iter().filter_map(|shard_index| {
        let before = targets_before.get(&shard_index).copied();
        let to = targets_after.get(&shard_index).copied();
        // During a handoff, the shard moves from its current owner, not its target.
        let from = current_owners.get(&shard_index).copied().or(before);
        if before == to || from == to {
            return None;
        }
        Some(ShardMove { shard_index, from: from.map(str::to_owned), to: to.map(str::to_owned) })
    });
    GroupPlan {
        consumer_group: group.key.consumer_group().to_owned(),
        moves: moves.collect(),
        shards_per_member: finished.iter().map(|(id, shards)| (id.clone(), shards.len())).collect(),
        unordered_members: group.unordered_members().cloned().collect(),
    }
}

fn owners(targets: &Targets) -> BTreeMap<u32, &str> {
    targets.iter().flat_map(|(id, target)| target.iter().map(|shard| (shard, id.as_str()))).collect()
}

/// Returns the fraction of partition keys that map to a different shard after the change.
///
/// `h % from == h % to` for `min(from, to)` of every `lcm(from, to)` hashes.
#[must_use]
pub fn share_of_keys_moved(from: u32, to: u32) -> f64 {
    if from == to {
        return 0.0;
    }
    if from == 0 || to == 0 {
        return 1.0;
    }
    // min / lcm = gcd / max
    1.0 - f64::from(gcd(from, to)) / f64::from(from.max(to))
}

fn gcd(one: u32, other: u32) -> u32 {
    if other == 0 { one } else { gcd(other, one % other) }
}
