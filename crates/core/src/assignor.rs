//! The sticky, balanced shard assignor (protocol: "Assignment").

use foldhash::HashSet;
use rsc_protocol::MetadataVersion;
use rsc_protocol::ShardSet;

use crate::model::group::Group;
use crate::model::member_map::Targets;

/// Calls [`assign_with_history`] with the grant history of `group`.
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

/// Assigns each of `shards` to one of `members`, which must be distinct.
///
/// Shard counts differ by at most one, and as few shards as possible move relative to `previous`.
/// The result is deterministic, and empty if there are no members.
///
/// `granted_at` returns the version at which a member received a shard, or `None` if the shard is
/// still pending. `returning` contains the former targets of rejoining members.
///
/// A member with too many shards loses, in this order:
/// 1. pending shards, because moving them interrupts no reader;
/// 2. shards that belonged to a rejoining member;
/// 3. its most recently granted shards.
///
/// A restarted member therefore regains its own shards and no others move. A member fenced for not
/// releasing a shard does not regain that shard.
#[must_use]
pub fn assign_with_history(
    previous: &Targets,
    members: &[&str],
    shards: impl Into<ShardSet>,
    granted_at: impl Fn(&str, u32) -> Option<MetadataVersion>,
    returning: &Targets,
) -> Targets {
    let shards = shards.into();
    let Some(quota) = (shards.len()).checked_div(members.len()) else {
        return Targets::default();
    };
    let mut remainder = shards.len() % members.len();

    // Start from the previous targets. A shard listed twice stays with the first member.
    let mut unassigned: HashSet<u32> = shards.iter().collect();
    let mut kept: Vec<(&str, ShardSet)> = members
        .iter()
        .map(|id| {
            let target = previous.get(*id).into_iter().flat_map(ShardSet::iter);
            (*id, target.filter(|shard| unassigned.remove(shard)).collect())
        })
        .collect();

    // Giving the remainder to the members with the most shards minimises movement.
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
            unassigned.extend(surplus.iter());
            (id, share, target)
        })
        .collect();

    targets.sort_by_key(|(id, _, _)| *id);
    for (id, share, target) in &mut targets {
        let former_target = returning.get(*id).into_iter().flat_map(ShardSet::iter);
        let missing = *share - target.len();
        target.extend(former_target.filter(|shard| unassigned.remove(shard)).take(missing));
    }
    let mut free = shards.iter().filter(|shard| unassigned.contains(shard));
    targets
        .into_iter()
        .map(|(id, share, mut target)| {
            let missing = share - target.len();
            target.extend(free.by_ref().take(missing));
            (id.to_owned(), target)
        })
        .collect()
}
