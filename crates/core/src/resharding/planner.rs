//! Chooses the next migration actions by comparing the groups of a stream.

use rsc_protocol::resharding::{MigrationState, Retire, RollbackNote};

use super::drain::{drain, finish_when_due, removed_shards, routing_leases_end};
use super::latest::{LatestMigration, creation_time};
use super::types::{Action, Plan, StreamView};
use crate::model::group::Group;
use crate::model::migration::{Migration, MigrationSpec, MigrationStep};

/// Plans the next actions for a stream.
///
/// Perform them in order and stop at the first failure, then plan again. Clear
/// [`StreamView::checks`] after an [`Action::Step`] or [`Action::Provision`].
#[must_use]
pub fn plan_next(view: &StreamView<'_>) -> Plan {
    let Some(first) = view.groups.first() else { return Plan::default() };
    let is_idle = view.groups.iter().all(|group| group.active_resharding_id.is_none());
    let differ = view.groups.iter().any(|group| group.shard_count != first.shard_count);
    // If the counts agree, differences between finished migrations do not matter.
    if is_idle && !differ {
        return Plan::default();
    }
    let Some(latest) = LatestMigration::find(view.groups) else {
        return if differ { plan_repair(view) } else { Plan::default() };
    };
    if mutant!(CountsNotCompared) && latest.is_finished {
        return Plan::default();
    }
    // Do this first: the group that lost writes may reject steps until its correction ends.
    let wider = latest.widen_read_sets(view.groups);
    if !wider.is_empty() {
        return Plan::run(wider);
    }
    if latest.is_rollback { plan_rollback(view, &latest) } else { plan_forward(view, &latest) }
}

/// Migrates all groups to the oldest group's count, when no migration explains their difference.
fn plan_repair(view: &StreamView<'_>) -> Plan {
    let oldest = view.groups.iter().min_by_key(|group| (group.created_at, &group.key));
    let max = view.groups.iter().map(|group| group.shard_count).max();
    let (Some(oldest), Some(max)) = (oldest, max) else { return Plan::default() };
    let spec = MigrationSpec {
        resharding_id: view.fresh_id.to_owned(),
        from_shard_count: max,
        to_shard_count: oldest.shard_count,
        created_at: creation_time(view.groups, view.now),
        requested_by: "coordinator".to_owned(),
        reason: format!(
            "the stream's groups had different shard counts; using that of the oldest, {}",
            oldest.key
        ),
        deprecated_after: None,
        retire: Retire::Keep,
        repairs: true,
    };
    let prepare = |group: &Group| Action::Step {
        group: group.key.clone(),
        resharding_id: spec.resharding_id.clone(),
        step: MigrationStep::Prepare { spec: Box::new(spec.clone()), catch_up: true },
    };
    Plan::run(view.groups.iter().map(prepare).collect())
}

fn plan_forward(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    let missing = latest.prepare_missing(view.groups);
    if !missing.is_empty() {
        return Plan::run(missing);
    }
    let unprovisioned =
        |migration: &Migration| migration.state == MigrationState::Preparing && !migration.provisioned;
    let provision = latest.for_each(view.groups, unprovisioned, |group| {
        let shards = latest.every_shard(view.groups);
        let create = Action::Provision { group: group.key.clone(), shards };
        vec![create, latest.step(group, MigrationStep::Provisioned)]
    });
    if !provision.is_empty() && !mutant!(ActivatedUnprovisioned) {
        return Plan::run(provision);
    }
    let preparing = |migration: &Migration| migration.state == MigrationState::Preparing;
    let activate =
        latest.for_each(view.groups, preparing, |group| vec![latest.step(group, MigrationStep::Activate)]);
    if !activate.is_empty() {
        return Plan::run(activate);
    }
    let due = routing_leases_end(view, latest);
    if due > view.now {
        return Plan::wait(format!("producers may use the former count until {due}"), Some(due));
    }
    let removed = removed_shards(view, latest);
    if removed.is_empty() {
        return finish_when_due(view, latest);
    }
    let active = |migration: &Migration| migration.state == MigrationState::Active;
    let begin =
        latest.for_each(view.groups, active, |group| vec![latest.step(group, MigrationStep::BeginDrain)]);
    if !begin.is_empty() {
        return Plan::run(begin);
    }
    drain(view, latest, &removed)
}

fn plan_rollback(view: &StreamView<'_>, latest: &LatestMigration) -> Plan {
    let note = latest.rollback.clone().unwrap_or_else(|| RollbackNote {
        requested_by: "coordinator".to_owned(),
        reason: "another group of the stream was rolled back".to_owned(),
        requested_at: view.now,
    });
    let differs = view.groups.iter().any(|group| group.shard_count != latest.spec.from_shard_count);
    let published = latest.may_be_published || differs;
    let missing = if published { latest.prepare_missing(view.groups) } else { Vec::new() };
    if !missing.is_empty() {
        return Plan::run(missing);
    }
    let needs_rollback = |migration: &Migration| {
        !migration.state.is_rollback()
            || (published && migration.state == MigrationState::RolledBack && !migration.count_restored)
    };
    let rollback = latest.for_each(view.groups, needs_rollback, |group| {
        let step = latest
            .step(group, MigrationStep::Rollback { note: Box::new(note.clone()), published, catch_up: true });
        let shards = latest.every_shard(view.groups);
        let create = Action::Provision { group: group.key.clone(), shards };
        if published { vec![create, step] } else { vec![step] }
    });
    if !rollback.is_empty() {
        return Plan::run(rollback);
    }
    // Every group now reads the old shards, so producers can safely route to them.
    let needs_restore =
        |migration: &Migration| migration.state == MigrationState::RollingBack && !migration.count_restored;
    let restore = latest
        .for_each(view.groups, needs_restore, |group| vec![latest.step(group, MigrationStep::RestoreCount)]);
    if !restore.is_empty() {
        return Plan::run(restore);
    }
    let removed = removed_shards(view, latest);
    if removed.is_empty() {
        return finish_when_due(view, latest);
    }
    let due = routing_leases_end(view, latest);
    if due > view.now {
        return Plan::wait(format!("producers may use the rolled-back count until {due}"), Some(due));
    }
    drain(view, latest, &removed)
}
