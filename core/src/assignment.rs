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
    assign_around(previous, members, shards, |_, _| Some(0), &Targets::default())
}

/// The same for the members of `group`, with what each of them has and since when. `returning`: what members had to begin with whose membership had
/// ended, and who come back.
pub(crate) fn assign_in(
    group: &Group,
    returning: &Targets,
    previous: &Targets,
    members: &[&str],
    shards: impl Into<ShardSet>,
) -> Targets {
    let received = |id: &str, shard| group.members.get(id)?.received_at(shard);
    assign_around(previous, members, shards, received, returning)
}

/// The same where `received` tells when a member was given a shard, or `None` if it only waits for it, and `returning` what was the target of
/// members that come back.
///
/// Who has too many gives up first what it does not have yet, which interrupts nobody, then what belonged to who comes back, then what came to
/// it last. So who starts over gets back what was its own, nothing else moves, and who was fenced because it did not give a shard back
/// does not get that one.
#[must_use]
pub fn assign_around(
    previous: &Targets,
    members: &[&str],
    shards: impl Into<ShardSet>,
    received: impl Fn(&str, u32) -> Option<u64>,
    returning: &Targets,
) -> Targets {
    let shards = shards.into();
    let Some(quota) = (shards.len()).checked_div(members.len()) else {
        return Targets::default();
    };
    let mut with_one_more = shards.len() % members.len();

    // What each member keeps at first: its previous target inside the shard set; a shard that two members
    // are recorded for stays with the first.
    let mut unclaimed: HashSet<u32> = shards.iter().collect();
    let mut kept: Vec<(&str, ShardSet)> = members
        .iter()
        .map(|id| {
            let mine = previous.get(*id).into_iter().flat_map(ShardSet::iter);
            (*id, mine.filter(|shard| unclaimed.remove(shard)).collect())
        })
        .collect();

    // The larger share goes to those who already have the most: that moves the fewest shards.
    kept.sort_by(|(one_id, one), (other_id, other)| other.len().cmp(&one.len()).then(one_id.cmp(other_id)));
    let mut targets: Vec<(&str, usize, ShardSet)> = kept
        .into_iter()
        .map(|(id, mut mine)| {
            let share = quota + usize::from(with_one_more > 0);
            with_one_more = with_one_more.saturating_sub(1);
            let excess = mine.len().saturating_sub(share);
            let mut given_up = ShardSet::new();
            if excess > 0 {
                let returns = |shard| returning.values().any(|theirs| theirs.contains(shard));
                let mut ranked: Vec<_> = mine
                    .iter()
                    .map(|shard| {
                        let received = received(id, shard);
                        (received.is_none(), returns(shard), received, shard)
                    })
                    .collect();
                ranked.sort_unstable();
                given_up.extend(ranked.into_iter().rev().take(excess).map(|(.., shard)| shard));
            }
            mine = mine.minus(&given_up);
            unclaimed.extend(given_up.iter());
            (id, share, mine)
        })
        .collect();

    targets.sort_by_key(|(id, _, _)| *id);
    for (id, share, mine) in &mut targets {
        let theirs = returning.get(*id).into_iter().flat_map(ShardSet::iter);
        let missing = *share - mine.len();
        mine.extend(theirs.filter(|shard| unclaimed.remove(shard)).take(missing));
    }
    let mut free = shards.iter().filter(|shard| unclaimed.contains(shard));
    targets
        .into_iter()
        .map(|(id, share, mut mine)| {
            let missing = share - mine.len();
            mine.extend(free.by_ref().take(missing));
            (id.to_owned(), mine)
        })
        .collect()
}
