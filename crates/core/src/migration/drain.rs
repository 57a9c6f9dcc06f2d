//! Giving up removed shards: when they may be, and in which order (protocol 6, *Drain* and *Finish*).

use std::collections::BTreeMap;

use rsc_protocol::Timestamp;
use rsc_protocol::resharding::Retire;

use super::leader::LatestMigration;
use super::stream::{Action, Plan, StreamView};
use super::{Migration, MigrationStep};
use crate::settings::millis;
use crate::shards::ShardSet;

/// How long until shards that are too scattered to be deleted are tried again, in milliseconds: the proof is work for
/// Redis, and only somebody else can change what it finds.
const SCATTERED_RETRY_MS: i64 = 10_000;

/// Until when a producer may use a count that some group of the stream has told before: counted from the last change
/// in any of them, with the longest cache lease any of them has handed out.
pub(super) fn routing_leases_end(view: &StreamView<'_>, latest: &LatestMigration) -> Timestamp {
    if planted!(CacheLeaseIgnored) {
        return view.now;
    }
    let last = latest.copies(view.groups).filter_map(|(_, migration)| migration.activated_at).max();
    let lease = latest
        .copies(view.groups)
        .map(|(group, migration)| migration.cache_lease_ms.max(group.max_routing_cache_ttl_ms))
        .max()
        .unwrap_or(0);
    last.unwrap_or(view.now).plus(millis(lease.saturating_add(view.settings.publish_margin_ms)))
}

/// Every shard beyond the count that some group reads, or has given up, in the course of this migration.
pub(super) fn removed_shards(view: &StreamView<'_>, latest: &LatestMigration) -> ShardSet {
    let shards = latest.copies(view.groups).flat_map(|(group, migration)| {
        let removed = migration.removed();
        removed.iter().filter(|shard| *shard >= group.shard_count).collect::<Vec<_>>()
    });
    shards.collect()
}

/// From the first removed shard that is still read to the end.
pub(super) fn drain(view: &StreamView<'_>, latest: &LatestMigration, removed: &ShardSet) -> Plan {
    let open: ShardSet = latest
        .copies(view.groups)
        .flat_map(|(_, migration)| migration.draining().iter().collect::<Vec<_>>())
        .collect();
    if open.is_empty() {
        let in_use: ShardSet = view
            .groups
            .iter()
            .flat_map(|group| group.shards_in_use(removed).iter().collect::<Vec<_>>())
            .collect();
        if !in_use.is_empty() {
            return Plan::wait(
                format!("{} empty, and still held by members", in_use.describe_with_verb()),
                None,
            );
        }
    }
    // While some are read nobody asks about the rest: the end looks at all of them again.
    let to_check = if open.is_empty() { removed } else { &open };
    let unknown: ShardSet = to_check.iter().filter(|shard| !view.checks.contains_key(shard)).collect();
    if !unknown.is_empty() {
        return Plan::run(vec![Action::CheckDrained(unknown)]);
    }
    let is_empty = |shard: &u32| view.checks.get(shard).is_some_and(|checks| checks.is_empty);
    let (empty, non_empty): (Vec<u32>, Vec<u32>) = to_check.iter().partition(is_empty);
    let (empty, non_empty): (ShardSet, ShardSet) =
        (empty.into_iter().collect(), non_empty.into_iter().collect());
    let actions: Vec<Action> = provision_missing(view, to_check)
        .into_iter()
        .chain(reopen(view, latest, &non_empty))
        .chain(retire(view, latest, &empty))
        .collect();
    if !actions.is_empty() {
        return Plan::run(actions);
    }
    if !non_empty.is_empty() {
        return Plan::wait(format!("{} not proven empty", non_empty.describe_with_verb()), None);
    }
    if let Some(wait) = wait_for_deprecated_after(view, latest) {
        return wait;
    }
    if latest.spec.retire == Retire::Delete
        && let Some(next) = delete(view, latest, removed)
    {
        return next;
    }
    finish(view, latest)
}

/// Coordinated groups that do not exist on a shard's key are created there: what they have not read is not read.
fn provision_missing(view: &StreamView<'_>, to_check: &ShardSet) -> Vec<Action> {
    let mut missing: BTreeMap<&str, ShardSet> = BTreeMap::new();
    let checks = to_check.iter().filter_map(|shard| Some((shard, view.checks.get(&shard)?)));
    for (shard, checks) in checks {
        for group in &checks.missing_groups {
            missing.entry(group).or_default().insert(shard);
        }
    }
    let create = view.groups.iter().filter_map(|group| {
        let shards = missing.get(group.key.consumer_group())?.clone();
        Some(Action::Provision { group: group.key.clone(), shards })
    });
    create.collect()
}

/// Everybody reads again what holds something. This comes before anything is given up: a group that refuses to
/// give up must not keep another from reading.
fn reopen(view: &StreamView<'_>, latest: &LatestMigration, non_empty: &ShardSet) -> Vec<Action> {
    let steps = latest.copies(view.groups).filter_map(|(group, _)| {
        let unread = non_empty.minus(&group.read_set().to_set());
        (!unread.is_empty()).then(|| latest.step(group, MigrationStep::Reopen(unread)))
    });
    steps.collect()
}

fn retire(view: &StreamView<'_>, latest: &LatestMigration, empty: &ShardSet) -> Vec<Action> {
    let steps = latest.copies(view.groups).filter_map(|(group, migration)| {
        let retired: ShardSet = migration.draining().iter().filter(|shard| empty.contains(*shard)).collect();
        (!retired.is_empty()).then(|| latest.step(group, MigrationStep::Retire(retired)))
    });
    steps.collect()
}

/// Deleting what is proven empty, once every group has recorded that there is no way back; `None`: it is done.
fn delete(view: &StreamView<'_>, latest: &LatestMigration, removed: &ShardSet) -> Option<Plan> {
    let undecided = |migration: &Migration| !migration.state.is_terminal() && !migration.deleting;
    let begin =
        latest.for_each(view.groups, undecided, |group| vec![latest.step(group, MigrationStep::BeginDelete)]);
    if !begin.is_empty() {
        return Some(Plan::run(begin));
    }
    let checks = |shard: &u32| view.checks.get(shard).filter(|checks| checks.exists);
    let deletable: ShardSet =
        removed.iter().filter(|shard| checks(shard).is_some_and(|checks| !checks.is_scattered)).collect();
    if !deletable.is_empty() {
        return Some(Plan::run(vec![Action::Delete(deletable)]));
    }
    let scattered: ShardSet = removed.iter().filter(|shard| checks(shard).is_some()).collect();
    (!scattered.is_empty()).then(|| {
        let message = format!(
            "{} empty but for so many scattered pending entries without a record (PENDING_UNDECIDED) that no single look can prove it, which deleting takes: acknowledge them with XACK",
            scattered.describe_with_verb()
        );
        Plan::wait(message, Some(view.now.plus(SCATTERED_RETRY_MS)))
    })
}

/// The earliest end that was asked for has not come.
fn wait_for_deprecated_after(view: &StreamView<'_>, latest: &LatestMigration) -> Option<Plan> {
    let at = latest.spec.deprecated_after.filter(|at| *at > view.now && !latest.is_rollback)?;
    Some(Plan::wait(format!("it was asked to end at {at} at the earliest"), Some(at)))
}

/// Nothing is left to be done but to say so.
pub(super) fn finish_when_due(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    wait_for_deprecated_after(view, latest).unwrap_or_else(|| finish(view, latest))
}

fn finish(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    let running = |migration: &Migration| !migration.state.is_terminal();
    Plan::run(latest.for_each(view.groups, running, |group| vec![latest.step(group, MigrationStep::Finish)]))
}
