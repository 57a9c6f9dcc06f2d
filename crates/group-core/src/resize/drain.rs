//! Plans the last phase of a resize: drain, retire and optionally delete removed shards.

use std::collections::BTreeMap;

use rsc_protocol::resize::Retire;
use rsc_protocol::{ShardSet, Timestamp};

use super::latest::LatestMigration;
use super::types::{Action, Plan, StreamView};
use crate::config::millis;
use crate::model::group::Group;
use crate::model::migration::{Migration, MigrationStep};

/// The retry delay for scattered shards. The check is expensive and only external action helps.
const SCATTERED_RETRY_MS: i64 = 10_000;

/// Returns when no producer can still use an earlier shard count from any group.
pub(crate) fn routing_leases_end(view: &StreamView<'_>, latest: &LatestMigration) -> Timestamp {
    if mutant!(CacheLeaseIgnored) {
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

/// Returns the shards that this migration removes in any group.
pub(crate) fn removed_shards(view: &StreamView<'_>, latest: &LatestMigration) -> ShardSet {
    let shards = latest.copies(view.groups).flat_map(|(group, migration)| {
        let removed = migration.removed();
        removed.iter().filter(|shard| *shard >= group.shard_count).collect::<Vec<_>>()
    });
    shards.collect()
}

/// Plans the next actions for the `removed` shards.
pub(crate) fn drain(view: &StreamView<'_>, latest: &LatestMigration, removed: &ShardSet) -> Plan {
    // A drain check says nothing about a cursor that is about to move.
    let is_seeking = |group: &&Group| group.seeking_shards().iter().any(|shard| removed.contains(shard));
    if let Some(group) = view.groups.iter().find(is_seeking) {
        return Plan::wait(format!("group {} is seeking in the removed shards", group.key), None);
    }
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
                format!("{} drained but not yet released by members", in_use.describe_with_verb()),
                None,
            );
        }
    }
    // Check only draining shards for now. All removed shards are checked again before finishing.
    let to_check = if open.is_empty() { removed } else { &open };
    let unknown: ShardSet = to_check.iter().filter(|shard| !view.checks.contains_key(shard)).collect();
    if !unknown.is_empty() {
        return Plan::run(vec![Action::CheckDrained(unknown)]);
    }
    let is_empty = |shard: &u32| view.checks.get(shard).is_some_and(|checks| checks.is_empty);
    let empty: ShardSet = to_check.iter().filter(is_empty).collect();
    let non_empty = to_check.minus(&empty);
    let actions: Vec<Action> = provision_missing(view, to_check)
        .into_iter()
        .chain(reopen(view, latest, &non_empty))
        .chain(retire(view, latest, &empty))
        .collect();
    if !actions.is_empty() {
        return Plan::run(actions);
    }
    if !non_empty.is_empty() {
        return Plan::wait(format!("{} not yet drained", non_empty.describe_with_verb()), None);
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

/// Recreates missing Redis consumer groups, so that a missing group never counts as drained.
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

/// Returns non-empty shards to every group's read set.
///
/// Runs before retiring, so that one group rejecting a retire cannot stop another from reading.
fn reopen(view: &StreamView<'_>, latest: &LatestMigration, non_empty: &ShardSet) -> Vec<Action> {
    let steps = latest.copies(view.groups).filter_map(|(group, _)| {
        let unread = non_empty.minus(&group.migration_read_set().to_set());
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

/// Deletes drained shards after every group has stored `BeginDelete`. Returns `None` when done.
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
            "{} drained but cannot be deleted: too many scattered dangling pending entries to verify atomically (PENDING_UNDECIDED); acknowledge them with XACK",
            scattered.describe_with_verb()
        );
        Plan::wait(message, Some(view.now.plus(SCATTERED_RETRY_MS)))
    })
}

fn wait_for_deprecated_after(view: &StreamView<'_>, latest: &LatestMigration) -> Option<Plan> {
    let at = latest.spec.deprecated_after.filter(|at| *at > view.now && !latest.is_rollback)?;
    Some(Plan::wait(format!("scheduled to finish no earlier than {at}"), Some(at)))
}

pub(crate) fn finish_when_due(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    wait_for_deprecated_after(view, latest).unwrap_or_else(|| finish(view, latest))
}

fn finish(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    let running = |migration: &Migration| !migration.state.is_terminal();
    Plan::run(latest.for_each(view.groups, running, |group| vec![latest.step(group, MigrationStep::Finish)]))
}
