//! The assignor is deterministic, balanced and moves as few shards as possible.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use rsc_group_core::{ShardSet, Targets, assign_with_history};
use rsc_protocol::MetadataVersion;

const NO_TIERS: &BTreeSet<u32> = &BTreeSet::new();

/// Assigns shards as if all previous targets had been granted at the same time.
fn assign(previous: &Targets, members: &[&str], shards: impl Into<ShardSet>) -> Targets {
    assign_with_history(
        previous,
        members,
        shards,
        NO_TIERS,
        |_, _| Some(MetadataVersion(0)),
        &Targets::default(),
    )
}

fn targets(rows: &[(&str, &[u32])]) -> Targets {
    rows.iter().map(|(id, shards)| ((*id).to_owned(), shards.iter().copied().collect())).collect()
}

fn shards_of(targets: &Targets, id: &str) -> Vec<u32> {
    targets[id].iter().collect()
}

/// Computes the minimum number of moves independently of the assignor.
///
/// Each member keeps `min(own, share)` shards, and `remainder` members get `quota + 1`. Dynamic
/// programming finds the best choice of those members.
fn min_moves(previous: &Targets, members: &[String], shard_count: u32) -> usize {
    let total = shard_count as usize;
    let (quota, remainder) = (total / members.len(), total % members.len());
    let own = |id: &String| previous.get(id).map_or(0, |set| set.iter().filter(|s| *s < shard_count).count());
    // kept[r] = the most shards kept by the members so far, r of whom get quota + 1.
    let mut kept: Vec<Option<usize>> = vec![None; remainder + 1];
    kept[0] = Some(0);
    for id in members {
        let own = own(id);
        for larger in (0..=remainder).rev() {
            let plain = kept[larger].map(|sum| sum + own.min(quota));
            let with_one_more =
                larger.checked_sub(1).and_then(|r| kept[r]).map(|sum| sum + own.min(quota + 1));
            kept[larger] = plain.max(with_one_more);
        }
    }
    total - kept[remainder].expect("r members can get one more")
}

fn owner_of(targets: &Targets) -> BTreeMap<u32, &str> {
    targets.iter().flat_map(|(id, set)| set.iter().map(move |shard| (shard, id.as_str()))).collect()
}

/// Counts shards with a new owner.
fn moves(previous: &Targets, now: &Targets) -> usize {
    let (before, after) = (owner_of(previous), owner_of(now));
    after.iter().filter(|(shard, id)| before.get(shard) != Some(id)).count()
}

/// Computes the minimum number of moves that balances the shards below `tier` and the total.
fn min_moves_with_tier(case: &Case, tier: u32) -> usize {
    let count = case.members.len();
    let total = case.shard_count as usize;
    let lower = total.min(tier as usize);
    // The most shards kept so far, by the number of larger shares in the tier and in total.
    let mut kept = BTreeMap::from([((0, 0), 0)]);
    for id in &case.members {
        let own = || case.previous.get(id).into_iter().flat_map(ShardSet::iter);
        let own_lower = own().filter(|shard| *shard < tier.min(case.shard_count)).count();
        let own_upper = own().filter(|shard| (tier..case.shard_count).contains(shard)).count();
        let mut next = BTreeMap::new();
        for (&(in_tier, in_total), sum) in &kept {
            for (tier_extra, total_extra) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                let lower_share = lower / count + tier_extra;
                let Some(upper_share) = (total / count + total_extra).checked_sub(lower_share) else {
                    continue;
                };
                let best = next.entry((in_tier + tier_extra, in_total + total_extra)).or_insert(0);
                *best = usize::max(*best, sum + own_lower.min(lower_share) + own_upper.min(upper_share));
            }
        }
        kept = next;
    }
    total - kept[&(lower % count, total % count)]
}

fn tiers() -> impl Strategy<Value = BTreeSet<u32>> {
    prop::collection::btree_set(0_u32..45, 1..5)
}

#[derive(Clone, Debug)]
struct Case {
    previous: Targets,
    members: Vec<String>,
    shard_count: u32,
}

impl Case {
    fn assign(&self) -> Targets {
        let members: Vec<&str> = self.members.iter().map(String::as_str).collect();
        assign(&self.previous, &members, 0..self.shard_count)
    }

    fn assign_in_tiers(&self, tiers: &BTreeSet<u32>) -> Targets {
        let members: Vec<&str> = self.members.iter().map(String::as_str).collect();
        let granted_at = |_: &str, _| Some(MetadataVersion(0));
        assign_with_history(
            &self.previous,
            &members,
            0..self.shard_count,
            tiers,
            granted_at,
            &Targets::default(),
        )
    }
}

/// Generates previous targets, including unbalanced ones and ones with removed members or shards.
fn case() -> impl Strategy<Value = Case> {
    let owners = prop::collection::vec(prop::option::weighted(0.9, 0_u32..9), 0..40);
    let members = prop::collection::btree_set(0_u32..9, 1..9);
    (owners, members, 0_u32..40).prop_map(|(owners, members, shard_count)| {
        let mut previous = BTreeMap::<String, ShardSet>::new();
        for (shard, owner) in (0_u32..).zip(owners) {
            if let Some(owner) = owner {
                previous.entry(format!("m{owner}")).or_default().insert(shard);
            }
        }
        let members = members.into_iter().map(|index| format!("m{index}")).collect();
        Case { previous: previous.into_iter().collect(), members, shard_count }
    })
}

mod properties {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1_000,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn assigns_each_shard_once(case in case()) {
            let result = case.assign();
            let assigned: Vec<_> = result.keys().cloned().collect();
            prop_assert_eq!(assigned, case.members, "every member has a target");
            let mut all: Vec<u32> = result.values().flat_map(ShardSet::iter).collect();
            all.sort_unstable();
            prop_assert_eq!(all, (0..case.shard_count).collect::<Vec<_>>());
        }

        #[test]
        fn counts_differ_by_at_most_one(case in case()) {
            let result = case.assign();
            let sizes: BTreeSet<usize> = result.values().map(ShardSet::len).collect();
            prop_assert!(sizes.last().unwrap() - sizes.first().unwrap() <= 1, "{:?}", result);
        }

        #[test]
        fn moves_minimum_number_of_shards(case in case()) {
            let result = case.assign();
            let least = min_moves(&case.previous, &case.members, case.shard_count);
            prop_assert_eq!(moves(&case.previous, &result), least, "{:?}", result);
        }

        #[test]
        fn no_member_both_gains_and_loses(case in case()) {
            let result = case.assign();
            for (id, after) in &result {
                let before: ShardSet = case.previous.get(id).into_iter().flat_map(ShardSet::iter)
                    .filter(|shard| *shard < case.shard_count).collect();
                let lost = before.minus(after);
                let gained = after.minus(&before);
                prop_assert!(lost.is_empty() || gained.is_empty(), "{id}: lost {lost:?}, gained {gained:?}");
            }
        }

        #[test]
        fn keeps_balanced_assignment(case in case()) {
            let once = case.assign();
            let again = Case { previous: once.clone(), ..case };
            prop_assert_eq!(again.assign(), once);
        }

        #[test]
        fn balances_every_tier_and_the_total(case in case(), tiers in tiers()) {
            let result = case.assign_in_tiers(&tiers);
            let mut all: Vec<u32> = result.values().flat_map(ShardSet::iter).collect();
            all.sort_unstable();
            prop_assert_eq!(all, (0..case.shard_count).collect::<Vec<_>>());
            for end in tiers.iter().chain([&case.shard_count]) {
                let size = |target: &ShardSet| target.iter().filter(|shard| shard < end).count();
                let sizes: BTreeSet<usize> = result.values().map(size).collect();
                prop_assert!(sizes.last().unwrap() - sizes.first().unwrap() <= 1, "below {end}: {result:?}");
            }
        }

        #[test]
        fn keeps_balanced_tiers_whatever_the_member_order(case in case(), tiers in tiers()) {
            let once = case.assign_in_tiers(&tiers);
            let reversed = Case { members: case.members.iter().rev().cloned().collect(), ..case };
            prop_assert_eq!(&reversed.assign_in_tiers(&tiers), &once);
            let again = Case { previous: once.clone(), ..reversed };
            prop_assert_eq!(again.assign_in_tiers(&tiers), once);
        }

        #[test]
        fn moves_minimum_number_of_shards_with_a_tier(case in case(), tier in 0_u32..45) {
            let result = case.assign_in_tiers(&[tier].into());
            prop_assert_eq!(moves(&case.previous, &result), min_moves_with_tier(&case, tier), "{:?}", result);
        }

        #[test]
        fn ignores_member_order(
            (case, members) in case()
                .prop_flat_map(|case| (Just(case.clone()), Just(case.members).prop_shuffle())),
        ) {
            let expected = case.assign();
            prop_assert_eq!(Case { members, ..case }.assign(), expected);
        }

        #[test]
        fn leave_moves_only_shards_of_leaving_member(case in case()) {
            let before = case.assign();
            let members = [case.members.clone(), vec!["n".to_owned()]].concat();
            let newcomer = Case { previous: before, members, shard_count: case.shard_count };
            let with = newcomer.assign();
            let without = Case { previous: with.clone(), ..case };
            prop_assert_eq!(moves(&with, &without.assign()), with["n"].len(), "only the leaver's shards move");
        }
    }
}

#[test]
fn breaks_ties_by_member_id() {
    let result = assign(&Targets::default(), &["a", "b", "c"], 0..4);
    assert_eq!(result, targets(&[("a", &[0, 1]), ("b", &[2]), ("c", &[3])]));
    // With five shards, the last id gets the smaller share.
    let previous = targets(&[("a", &[0, 1]), ("b", &[2, 3]), ("c", &[4, 5])]);
    let result = assign(&previous, &["a", "b", "c"], 0..5);
    assert_eq!(result, targets(&[("a", &[0, 1]), ("b", &[2, 3]), ("c", &[4])]));
    let result = assign(&previous, &["a", "b", "c", "d"], 0..6);
    assert_eq!(result, targets(&[("a", &[0, 1]), ("b", &[2, 3]), ("c", &[4]), ("d", &[5])]));
}

#[test]
fn larger_share_stays_with_its_owner() {
    let previous = targets(&[("a", &[0]), ("b", &[1, 2])]);
    assert_eq!(assign(&previous, &["a", "b"], 0..3), previous, "though a comes first");
}

#[test]
fn members_keep_shards_when_another_leaves() {
    let previous = targets(&[("a", &[0, 3]), ("b", &[1, 4]), ("c", &[2, 5])]);
    let result = assign(&previous, &["a", "c"], 0..6);
    assert_eq!(result, targets(&[("a", &[0, 1, 3]), ("c", &[2, 4, 5])]));
}

#[test]
fn surplus_members_get_empty_target() {
    let result = assign(&targets(&[("b", &[0])]), &["a", "b", "c"], 0..2);
    assert_eq!(result, targets(&[("a", &[1]), ("b", &[0]), ("c", &[])]));
    assert_eq!(assign(&result, &["a"], 0..0), targets(&[("a", &[])]), "no shards at all");
    assert_eq!(assign(&result, &[], 0..2), Targets::default(), "no members");
}

#[test]
fn resolves_duplicate_shard() {
    let previous = targets(&[("a", &[0, 1]), ("b", &[1, 2])]);
    let result = assign(&previous, &["a", "b"], 0..3);
    assert_eq!((shards_of(&result, "a"), shards_of(&result, "b")), (vec![0, 1], vec![2]));
}

#[test]
fn handles_thousand_members() {
    let ids: Vec<String> = (0..1_000).map(|index| format!("member-{index:04}")).collect();
    let mut members: Vec<&str> = ids.iter().map(String::as_str).collect();
    let all = assign(&Targets::default(), &members, 0..10_000);
    assert!(all.values().all(|set| set.len() == 10));
    let gone = members.split_off(990);
    let without = assign(&all, &members, 0..10_000);
    assert_eq!(moves(&all, &without), 100, "the shards of {} removed members", gone.len());
    assert_eq!(without.values().map(ShardSet::len).sum::<usize>(), 10_000);
}

#[test]
fn moves_pending_shards_first() {
    let (previous, none) = (targets(&[("b", &[0, 1, 2, 3])]), Targets::default());
    let result = assign_with_history(
        &previous,
        &["a", "b"],
        0..4,
        NO_TIERS,
        |id, shard| ((id, shard) == ("b", 3)).then_some(MetadataVersion(0)),
        &none,
    );
    assert_eq!(result, targets(&[("a", &[1, 2]), ("b", &[0, 3])]));
    let result = assign_with_history(
        &previous,
        &["a", "b", "c"],
        0..4,
        NO_TIERS,
        |_, shard| (shard != 2).then_some(MetadataVersion(0)),
        &none,
    );
    assert_eq!(result["b"], targets(&[("b", &[0, 1])])["b"], "pending shards move first, then the highest");
}

#[test]
fn moves_most_recent_grants_first() {
    let previous = targets(&[("b", &[0, 1, 2, 3])]);
    let received = |_: &str, shard| Some(MetadataVersion([7, 9, 8, 3][shard as usize]));
    let result = assign_with_history(&previous, &["a", "b"], 0..4, NO_TIERS, received, &Targets::default());
    assert_eq!(result, targets(&[("a", &[1, 2]), ("b", &[0, 3])]));
    // Shards of rejoining members take priority and return to them.
    let returning = targets(&[("c", &[0]), ("d", &[3])]);
    let result = assign_with_history(&previous, &["a", "b", "c", "d"], 0..4, NO_TIERS, received, &returning);
    assert_eq!(result, targets(&[("a", &[1]), ("b", &[2]), ("c", &[0]), ("d", &[3])]));
    // Pending shards take priority over those.
    let waits = |_: &str, shard| (shard != 2).then_some(MetadataVersion(0));
    let result =
        assign_with_history(&previous, &["b", "c"], 0..4, NO_TIERS, waits, &targets(&[("c", &[0, 1])]));
    assert_eq!(result, targets(&[("b", &[0, 3]), ("c", &[1, 2])]));
}

#[test]
fn rolling_restart_moves_only_restarting_members_shards() {
    let ids: Vec<String> = (0..100).map(|index| format!("member-{index:02}")).collect();
    let all: Vec<&str> = ids.iter().map(String::as_str).collect();
    let start = assign(&Targets::default(), &all, 0..1_000);
    let (mut current, mut received, mut moved) = (start.clone(), BTreeMap::new(), 0);
    for (version, leaver) in (1_u64..).zip(&all) {
        let others: Vec<&str> = all.iter().copied().filter(|id| id != leaver).collect();
        for members in [&others, &all] {
            let since = |_: &str, shard| Some(received.get(&shard).copied().unwrap_or_default());
            let next = assign_with_history(&current, members, 0..1_000, NO_TIERS, since, &Targets::default());
            for (id, shards) in &next {
                let before = current.get(id).cloned().unwrap_or_default();
                for shard in shards.minus(&before).iter() {
                    assert!(start[*leaver].contains(shard), "{leaver} restarts and {shard} moves to {id}");
                    received.insert(shard, MetadataVersion(2 * version));
                    moved += 1;
                }
            }
            current = next;
        }
    }
    assert_eq!(current, start, "the original assignment is restored");
    assert_eq!(moved, 2 * 1_000, "each shard once away and once back");
}
