//! The sticky assignor: balances first, then moves the fewest shards (protocol: "Assignment").
//!
//! Those are the goals of Kafka's KIP-54, to which we add *tiers*. A group that is behind a resize
//! can work only on an older layout's shards, which are the lowest indexes. The assignor balances
//! that smallest tier first, and then adds the shards of each larger one.
//! <https://cwiki.apache.org/confluence/display/KAFKA/KIP-54+-+Sticky+Partition+Assignment+Strategy>

use std::cmp::Reverse;
use std::collections::BTreeSet;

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
    tiers: &BTreeSet<u32>,
) -> Targets {
    let granted_at = |id: &str, shard| group.members.get(id)?.granted_at_version(shard);
    assign_with_history(previous, members, shards, tiers, granted_at, returning)
}

/// Assigns each of `shards` to one of `members`, which must be distinct.
///
/// The members' shard counts differ by at most one, both in total and below each index in `tiers`.
/// Tier by tier, as few shards as possible move relative to `previous`. The result is deterministic,
/// and empty if there are no members.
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
    tiers: &BTreeSet<u32>,
    granted_at: impl Fn(&str, u32) -> Option<MetadataVersion>,
    returning: &Targets,
) -> Targets {
    if members.is_empty() {
        return Targets::default();
    }
    let mut remaining = shards.into();

    // Start from the previous targets. A shard listed twice stays with the first member.
    let mut unassigned: HashSet<u32> = remaining.iter().collect();
    let mut drafts: Vec<Draft<'_>> = members
        .iter()
        .map(|id| {
            let target = previous.get(*id).into_iter().flat_map(ShardSet::iter);
            let undecided = target.filter(|shard| unassigned.remove(shard)).collect();
            Draft { id, target: ShardSet::new(), undecided, share: 0 }
        })
        .collect();

    let returning_shards: HashSet<u32> = returning.values().flat_map(ShardSet::iter).collect();
    let mut tier_size = 0;
    for end in tiers.iter().copied().chain([u32::MAX]) {
        let added = take_below(&mut remaining, end);
        if added.is_empty() {
            continue;
        }
        tier_size += added.len();
        set_shares(&mut drafts, tier_size, end);
        for draft in &mut drafts {
            let kept = take_below(&mut draft.undecided, end);
            let surplus = draft.surplus(&kept, &granted_at, &returning_shards);
            draft.target.extend(kept.minus(&surplus).iter());
            unassigned.extend(surplus.iter());
        }

        drafts.sort_by_key(|draft| draft.id);
        for draft in &mut drafts {
            let former_target = returning.get(draft.id).into_iter().flat_map(ShardSet::iter);
            draft.fill(former_target.filter(|shard| *shard < end && unassigned.remove(shard)));
        }
        let mut free = added.iter().filter(|shard| unassigned.remove(shard));
        for draft in &mut drafts {
            draft.fill(free.by_ref());
        }
    }
    drafts.into_iter().map(|draft| (draft.id.to_owned(), draft.target)).collect()
}

/// A member's target while the tiers are being assigned.
struct Draft<'m> {
    id: &'m str,
    /// The shards that the member has received so far.
    target: ShardSet,
    /// The shards of its previous target whose tier has not been reached.
    undecided: ShardSet,
    /// The size that `target` must have at the end of the current tier.
    share: usize,
}

impl Draft<'_> {
    /// Returns the shards among `kept` that do not fit into the member's share.
    fn surplus(
        &self,
        kept: &ShardSet,
        granted_at: impl Fn(&str, u32) -> Option<MetadataVersion>,
        returning_shards: &HashSet<u32>,
    ) -> ShardSet {
        let excess = (self.target.len() + kept.len()).saturating_sub(self.share);
        if excess == 0 {
            return ShardSet::new();
        }
        let mut ranked: Vec<_> = kept
            .iter()
            .map(|shard| {
                let granted_at = granted_at(self.id, shard);
                (granted_at.is_none(), returning_shards.contains(&shard), granted_at, shard)
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().rev().take(excess).map(|(.., shard)| shard).collect()
    }

    /// Takes from `shards` until the member has its share.
    fn fill(&mut self, shards: impl Iterator<Item = u32>) {
        let missing = self.share.saturating_sub(self.target.len());
        self.target.extend(shards.take(missing));
    }
}

/// Divides the `tier_size` shards below `end` into shares. `drafts` must not be empty.
fn set_shares(drafts: &mut [Draft<'_>], tier_size: usize, end: u32) {
    let quota = tier_size / drafts.len();
    let remainder = tier_size % drafts.len();
    // The larger shares go to members that got that many shards in smaller tiers, and then to those
    // that would otherwise lose one. A member with many shards in larger tiers would lose one there.
    drafts.sort_by_cached_key(|draft| {
        let in_larger_tiers = draft.undecided.iter().filter(|shard| *shard >= end).count();
        let in_tier = draft.target.len() + draft.undecided.len() - in_larger_tiers;
        let must_be_larger = draft.target.len() > quota;
        (Reverse(must_be_larger), Reverse(in_tier > quota), in_larger_tiers, Reverse(in_tier), draft.id)
    });
    for (rank, draft) in drafts.iter_mut().enumerate() {
        draft.share = quota + usize::from(rank < remainder);
    }
}

/// Removes the shards below `end` from `shards`, and returns them.
fn take_below(shards: &mut ShardSet, end: u32) -> ShardSet {
    let taken = shards.iter().take_while(|shard| *shard < end).collect();
    *shards = shards.minus(&taken);
    taken
}
