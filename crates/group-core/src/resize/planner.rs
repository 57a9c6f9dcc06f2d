//! Chooses the next actions of a resize by comparing the groups of a stream.

use rsc_protocol::resize::{MigrationState, Retire, RollbackNote};
use rsc_protocol::{Timestamp, pluralize};

use super::drain::{drain, finish_when_due, removed_shards, routing_leases_end};
use super::fences::{NewestLayout, next_epoch};
use super::latest::{LatestMigration, creation_time};
use super::types::{Action, Plan, StreamView};
use crate::model::group::Group;
use crate::model::migration::{Migration, MigrationSpec, MigrationStep};
use crate::model::ordering::Layouts;

/// Plans the next actions for a stream.
///
/// Perform them in order and stop at the first failure, then plan again. Clear
/// [`StreamView::checks`] after an [`Action::Step`] or [`Action::Provision`], and
/// [`StreamView::fences`] after the latter.
#[must_use]
pub fn plan_next(view: &StreamView<'_>) -> Plan {
    let Some(first) = view.groups.first() else { return Plan::default() };
    let latest = LatestMigration::find(view.groups);
    let Some(newest) = NewestLayout::find(view, latest.as_ref()) else { return Plan::default() };
    // No further layout may be published until all shard fences have the newest one.
    let fences = newest.update_fences(view);
    if !fences.is_empty() {
        return Plan::run(fences);
    }
    // Producers are waiting for these shards, and a correction delays every migration step.
    let lost = newest.lost_shards(view, latest.as_ref());
    if !lost.is_empty() {
        let create = |group: &Group| Action::Provision { group: group.key.clone(), shards: lost.clone() };
        return Plan::run(view.groups.iter().map(create).collect());
    }
    if newest.is_lost {
        return plan_repair(view, latest.as_ref(), &newest);
    }
    let is_idle = view.groups.iter().all(|group| group.active_resharding_id.is_none());
    let routing = |group: &Group| (group.shard_count, group.ordering.layout);
    let differ = view.groups.iter().any(|group| routing(group) != routing(first));
    // If the groups agree, differences between finished migrations do not matter.
    if is_idle && !differ {
        return Plan::default();
    }
    let Some(latest) = latest else {
        return if differ { plan_repair(view, None, &newest) } else { Plan::default() };
    };
    if mutant!(CountsNotCompared) && latest.is_finished {
        return Plan::default();
    }
    // Do this first: the group that lost writes may reject steps until its correction ends.
    let wider = latest.widen_read_sets(view.groups);
    if !wider.is_empty() {
        return Plan::run(wider);
    }
    let fenced = newest.mark_fenced(view);
    if !fenced.is_empty() {
        return Plan::run(fenced);
    }
    if latest.is_rollback { plan_rollback(view, &latest) } else { plan_forward(view, &latest) }
}

/// Starts a migration that drains every shard in use, after Redis has lost a layout or when no
/// migration explains why the groups differ.
///
/// Its target is that of the latest migration, or else the oldest group's count.
fn plan_repair(view: &StreamView<'_>, latest: Option<&LatestMigration>, newest: &NewestLayout) -> Plan {
    let Some(oldest) = view.groups.iter().min_by_key(|group| (group.created_at, &group.key)) else {
        return Plan::default();
    };
    let count = latest.map_or(oldest.shard_count, LatestMigration::final_count);
    let counts = view.groups.iter().map(|group| group.shard_count);
    let epoch = next_epoch(view.groups, view.fences, view.now);
    let reason = if newest.is_lost {
        format!("Redis lost a resize to {}", pluralize(newest.layout.shard_count, "shard"))
    } else {
        format!("the stream's groups had different shard counts; using that of the oldest, {}", oldest.key)
    };
    let spec = MigrationSpec {
        resharding_id: view.fresh_id.to_owned(),
        from_shard_count: counts.fold(newest.shard_limit, u32::max),
        to_shard_count: count,
        layouts: Layouts::new(newest.layout.shard_count, count, epoch),
        created_at: creation_time(view.groups, view.now),
        requested_by: "coordinator".to_owned(),
        reason,
        deprecated_after: None,
        retire: Retire::Keep,
        repairs: true,
    };
    let prepare = |group: &Group| Action::Step {
        group: group.key.clone(),
        resharding_id: spec.resharding_id.clone(),
        step: MigrationStep::prepare(&spec, view.groups, true),
    };
    Plan::run(view.groups.iter().map(prepare).collect())
}

/// Plans the first step that some group still lacks, so that all groups advance together.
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
        return wait_for_producers("former", due);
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

fn wait_for_producers(adjective: &str, due: Timestamp) -> Plan {
    Plan::wait(format!("producers may use the {adjective} count until {due}"), Some(due))
}

/// Plans a rollback: read the old shards again, restore the old count, then drain the added shards.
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
        return wait_for_producers("rolled-back", due);
    }
    drain(view, latest, &removed)
}
