//! Who should own what (protocol 4.4): balanced, sticky, deterministic, pure.

use foldhash::HashSet;

use crate::group::Group;
use crate::members::Targets;
use crate::shards::ShardSet;

/// Assigns every shard of `shards` to one of `members` (ids in ascending order, each once).
///
/// The counts of two members differ by at most 1. Measured against `previous`, the number of shards that
/// change their owner among `members` is the least that balance allows; a balanced assignment comes out
/// unchanged. Equal inputs give equal outputs, whatever happened before. No members: no targets.
#[must_use]
pub fn assign(previous: &Targets, members: &[&str], shards: impl Into<ShardSet>) -> Targets {
    assign_with_history(previous, members, shards, |_, _| Some(0), &Targets::default())
}

/// The same for the members of `group`, with what each of them has and since when. `returning`: what members had to begin with whose membership had
/// ended, and who come back.
pub(crate) fn assign_for_group(
    group: &Group,
    returning: &Targets,
    previous: &Targets,
    members: &[&str],
    shards: impl Into<ShardSet>,
) -> Targets {
    let granted_at = |id: &str, shard| group.members.get(id)?.granted_at_version(shard);
    assign_with_history(previous, members, shards, granted_at, returning)
}

/// The same where `received` tells when a member was given a shard, or `None` if it only waits for it, and `returning` what was the target of
/// members that come back.
///
/// Who has too many gives up first what it does not have yet, which interrupts nobody, then what belonged to who comes back, then what came to
/// it last. So who starts over gets back what was its own, nothing else moves, and who was fenced because it did not give a shard back
/// does not get that one.
#[must_use]
pub fn assign_with_history(
    previous: &Targets,
    members: &[&str],
    shards: impl Into<ShardSet>,
    granted_at: impl Fn(&str, u32) -> Option<u64>,
    returning: &Targets,
) -> Targets {
    let shards = shards.into();
    let Some(quota) = (shards.len()).checked_div(members.len()) else {
        return Targets::default();
    };
    let mut remainder = shards.len() % members.len();

    // What each member keeps at first: its previous target inside the shard set; a shard that two members
    // are recorded for stays with the first.
    let mut unclaimed: HashSet<u32> = shards.iter().collect();
    let mut kept: Vec<(&str, ShardSet)> = members
        .iter()
        .map(|id| {
            let target = previous.get(*id).into_iter().flat_map(ShardSet::iter);
            (*id, target.filter(|shard| unclaimed.remove(shard)).collect())
        })
        .collect();

    // The larger share goes to those who already have the most: that moves the fewest shards.
    kept.sort_by(|(one_id, one), (other_id, other)| other.len().cmp(&one.len()).then(one_id.cmp(other_id)));
    let mut targets: Vec<(&str, usize, ShardSet)> = kept
        .into_iter()
        .map(|(id, mut target)| {
            let share = quota + usize::from(remainder > 0);
            remainder = remainder.saturating_sub(1);
            let excess = target.len().saturating_sub(share);
            let mut surplus = ShardSet::new();
            if excess > 0 {
                let returns = |shard| returning.values().any(|former_target| former_target.contains(shard));
                let mut ranked: Vec<_> = target
                    .iter()
                    .map(|shard| {
                        let granted_at = granted_at(id, shard);
                        (granted_at.is_none(), returns(shard), granted_at, shard)
                    })
                    .collect();
                ranked.sort_unstable();
                surplus.extend(ranked.into_iter().rev().take(excess).map(|(.., shard)| shard));
            }
            target = target.minus(&surplus);
            unclaimed.extend(surplus.iter());
            (id, share, target)
        })
        .collect();

    targets.sort_by_key(|(id, _, _)| *id);
    for (id, share, target) in &mut targets {
        let former_target = returning.get(*id).into_iter().flat_map(ShardSet::iter);
        let missing = *share - target.len();
        target.extend(former_target.filter(|shard| unclaimed.remove(shard)).take(missing));
    }
    let mut free = shards.iter().filter(|shard| unclaimed.contains(shard));
    targets
        .into_iter()
        .map(|(id, share, mut target)| {
            let missing = share - target.len();
            target.extend(free.by_ref().take(missing));
            (id.to_owned(), target)
        })
        .collect()
}
