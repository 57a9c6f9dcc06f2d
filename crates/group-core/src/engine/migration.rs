//! Applies migration steps to one group (protocol: "Resizing").
//!
//! Steps are idempotent. A step that is invalid in the current state is rejected without effect.

use rsc_protocol::ShardSet;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::resize::{MigrationState, RollbackNote};

use super::error::{CommandError, ControlError, StepError};
use super::event::Transition;
use super::ordering;
use super::txn::GroupTxn;
use crate::config::millis;
use crate::model::migration::{Migration, MigrationSpec, MigrationStep};

/// The number of finished migrations a group retains.
const MAX_FINISHED_MIGRATIONS: usize = 50;

/// `Ok(true)` if the step changed the group, `Ok(false)` if it was already applied.
type Applied = Result<bool, StepError>;

/// Applies `step` of migration `id`.
pub(crate) fn apply(txn: &mut GroupTxn<'_>, id: &str, step: &MigrationStep) -> Result<(), CommandError> {
    let result = match step {
        _ if txn.group.is_correcting() => Err(StepError::Correcting),
        _ if txn.group.provisioning_pending => Err(StepError::GroupNotReady),
        MigrationStep::Prepare { spec, catch_up, older_shards } => {
            check_running(txn, spec, *catch_up)?;
            prepare(txn, spec, *catch_up, older_shards)
        }
        MigrationStep::Provisioned => provisioned(txn, id),
        MigrationStep::Activate => activate(txn, id),
        MigrationStep::Fenced(epoch) => Ok(ordering::mark_fenced(txn, *epoch)),
        MigrationStep::BeginDrain => begin_drain(txn, id),
        MigrationStep::Retire(shards) => retire(txn, id, shards),
        MigrationStep::Reopen(shards) => reopen(txn, id, shards),
        MigrationStep::BeginDelete => begin_delete(txn, id),
        MigrationStep::Finish => finish(txn, id),
        MigrationStep::Rollback { note, published, catch_up } => {
            roll_back(txn, id, note, *published, *catch_up)
        }
        MigrationStep::RestoreCount => restore_count(txn, id),
    };
    let changed = result.map_err(|cause| CommandError::Step {
        group: txn.group.key.clone(),
        resharding_id: id.to_owned(),
        step: step.name(),
        cause: Box::new(cause),
    })?;
    if changed {
        let now = txn.now;
        let shard_count = txn.group.shard_count;
        if let Some(migration) = txn.group.migrations.get_mut(id) {
            migration.updated_at = now;
            let state = migration.state;
            txn.emit(Transition::MigrationStep {
                resharding_id: id.to_owned(),
                step: step.kind(),
                state,
                shard_count,
            });
        }
        txn.bump_version();
    }
    Ok(())
}

fn find<'t>(txn: &'t GroupTxn<'_>, id: &str) -> Result<&'t Migration, StepError> {
    txn.group.migration(id).ok_or(StepError::NotFound)
}

fn change(txn: &mut GroupTxn<'_>, id: &str, with: impl FnOnce(&mut Migration)) {
    if let Some(migration) = txn.group.migrations.get_mut(id) {
        with(migration);
    }
}

/// Rejects `spec` during a seek, or during another migration that it cannot replace.
fn check_running(txn: &GroupTxn<'_>, spec: &MigrationSpec, catch_up: bool) -> Result<(), CommandError> {
    let group = &txn.group;
    // The seek was resolved for the current shards, and ends within a rebalance timeout.
    if group.unmoved_seek().is_some() {
        return Err(CommandError::Control { group: group.key.clone(), cause: ControlError::SeekRunning });
    }
    let Some(running) = group.active_migration() else { return Ok(()) };
    let is_replaceable = catch_up || group.is_only_draining(txn.now, &txn.context.settings);
    if running.resharding_id == spec.resharding_id || (is_replaceable && is_older(running, spec)) {
        return Ok(());
    }
    Err(CommandError::migration_running(group.key.stream_prefix(), running))
}

fn is_older(migration: &Migration, spec: &MigrationSpec) -> bool {
    (migration.created_at, &migration.resharding_id) < (spec.created_at, &spec.resharding_id)
}

/// Adds the migration to the group and makes it the running one.
fn prepare(txn: &mut GroupTxn<'_>, spec: &MigrationSpec, catch_up: bool, older_shards: &ShardSet) -> Applied {
    let id = &spec.resharding_id;
    let now = txn.now;
    let running = txn.group.active_migration();
    if running.is_some_and(|running| running.resharding_id == *id) {
        return Ok(false);
    }
    // An older migration is still running if it only drains, or if this group lost writes. Inherit
    // its removed shards, including retired ones, whose final drain check has not run.
    let mut draining = running.map(Migration::removed).unwrap_or_default();
    let inherits_shards = !draining.is_empty();
    // A group that lost the whole older migration may have messages in its shards too. Without those
    // shards in the read set, its watermark would pass the messages.
    draining.extend(older_shards.iter().filter(|shard| *shard >= txn.group.shard_count));
    let has_removed_shards = !draining.is_empty();
    if !catch_up && txn.group.migration(id).is_some() {
        return Err(StepError::DuplicateId);
    }
    // The newest migration wins, so a delayed or backdated one must not replace it.
    let newer = txn.group.migrations.values().find(|other| {
        other.resharding_id != *id && !is_older(other, spec) && (!catch_up || !other.never_started())
    });
    if let Some(other) = newer {
        return Err(StepError::NewerExists(other.resharding_id.clone()));
    }
    if let Some(other) = txn.group.active_resharding_id.clone() {
        let retired = find(txn, &other).map(|running| running.retired.clone()).unwrap_or_default();
        super::controls::end_pauses_of(txn, &retired);
        change(txn, &other, |running| {
            running.replaced_by = inherits_shards.then(|| id.clone());
            running.state =
                if running.count_restored { MigrationState::RolledBack } else { MigrationState::Deprecated };
            running.draining = Some(ShardSet::new());
            running.retired = ShardSet::new();
            running.updated_at = now;
        });
    }
    let mut migration = Migration::new(spec, now);
    migration.draining = Some(draining);
    if let Some(former) = txn.group.migration(id) {
        migration.deleting = former.deleting;
        migration.unknown = former.unknown.clone();
    }
    txn.group.migrations.insert(id.clone(), migration);
    txn.group.active_resharding_id = Some(id.clone());
    prune_finished(txn);
    if has_removed_shards {
        txn.change_read_set();
    }
    Ok(true)
}

fn prune_finished(txn: &mut GroupTxn<'_>) {
    let finished: Vec<String> = txn
        .group
        .migrations_by_age()
        .into_iter()
        .filter(|migration| migration.state.is_terminal())
        .map(|migration| migration.resharding_id.clone())
        .collect();
    let beyond = finished.len().saturating_sub(MAX_FINISHED_MIGRATIONS);
    for id in finished.into_iter().take(beyond) {
        txn.group.migrations.remove(&id);
    }
}

fn provisioned(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    if find(txn, id)?.provisioned {
        return Ok(false);
    }
    change(txn, id, |migration| migration.provisioned = true);
    Ok(true)
}

/// Sets the shard count and the layout. Shards above the count stay in the read set until they are drained.
fn set_count(txn: &mut GroupTxn<'_>, id: &str, count: u32, layout: ShardLayout) -> Result<(), StepError> {
    let migration = find(txn, id)?;
    let max_count = migration.from_shard_count.max(migration.to_shard_count);
    let mut draining = txn.group.migration_read_set().to_set();
    draining.extend(migration.retired.iter().chain(0..max_count));
    let mut draining = draining.minus(&(0..count).into());
    if mutant!(RemovedShardsNotDrained) {
        draining = ShardSet::new();
    }
    let now = txn.now;
    let cache_lease_ms = txn.group.max_routing_cache_ttl_ms;
    change(txn, id, |migration| {
        migration.activated_at = Some(now);
        migration.cache_lease_ms = cache_lease_ms;
        migration.draining = Some(draining);
        migration.draining_since = None;
        migration.retired = ShardSet::new();
    });
    txn.group.shard_count = count;
    ordering::set_layout(txn, layout);
    txn.change_read_set();
    Ok(())
}

/// Publishes the new shard count.
fn activate(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::Preparing if !migration.provisioned && !mutant!(ActivatedUnprovisioned) => {
            Err(StepError::NotProvisioned)
        }
        MigrationState::Preparing => {
            set_count(txn, id, migration.to_shard_count, migration.layouts.forward)?;
            change(txn, id, |migration| migration.state = MigrationState::Active);
            Ok(true)
        }
        MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated => Ok(false),
        MigrationState::RollingBack | MigrationState::RolledBack => {
            Err(StepError::WrongState(migration.state))
        }
    }
}

/// Checks that no producer can still use this group's previous shard count.
fn require_routing_expired(txn: &GroupTxn<'_>, migration: &Migration) -> Result<(), StepError> {
    if mutant!(CacheLeaseIgnored) {
        return Ok(());
    }
    let activated_at = migration.activated_at.ok_or(StepError::WrongState(migration.state))?;
    let wait_ms = migration.cache_lease_ms.saturating_add(txn.context.settings.publish_margin_ms);
    let end = activated_at.plus(millis(wait_ms));
    if end <= txn.now { Ok(()) } else { Err(StepError::RoutingLeasesActive(end)) }
}

fn begin_drain(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::Active => {}
        MigrationState::Draining | MigrationState::Deprecated => return Ok(false),
        _ => return Err(StepError::WrongState(migration.state)),
    }
    require_routing_expired(txn, migration)?;
    let now = txn.now;
    change(txn, id, |migration| {
        migration.state = MigrationState::Draining;
        migration.draining_since = Some(now);
    });
    Ok(true)
}

/// Removes the drained `shards` from the read set, except those whose cursors a seek is moving.
fn retire(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) -> Applied {
    let migration = find(txn, id)?;
    let count = txn.group.shard_count;
    let retired: ShardSet =
        migration.draining().iter().filter(|shard| *shard >= count && shards.contains(*shard)).collect();
    let retired = retired.minus(&txn.group.seeking_shards());
    if retired.is_empty() {
        return Ok(false);
    }
    if !migration.is_draining() {
        return Err(StepError::WrongState(migration.state));
    }
    require_routing_expired(txn, migration)?;
    change(txn, id, |migration| {
        migration.draining = Some(migration.draining().minus(&retired));
        migration.retired.extend(retired.iter());
    });
    txn.change_read_set();
    Ok(true)
}

/// Returns `shards` to the read set. A finished migration runs again to drain them.
fn reopen(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) -> Applied {
    let migration = find(txn, id)?;
    let reads = txn.group.migration_read_set().to_set();
    let opened: ShardSet = shards.minus(&reads);
    if opened.is_empty() {
        return Ok(false);
    }
    let state = migration.state;
    let is_running = txn.group.active_resharding_id.as_deref() == Some(migration.resharding_id.as_str());
    if state.is_terminal() && !is_running {
        if let Some(other) = txn.group.active_resharding_id.clone() {
            return Err(StepError::OtherRunning(other));
        }
    } else if !migration.is_draining() && state != MigrationState::Active {
        return Err(StepError::WrongState(migration.state));
    }
    let now = txn.now;
    change(txn, id, |migration| {
        migration.retired = migration.retired.minus(&opened);
        let mut draining = migration.draining().clone();
        draining.extend(opened.iter());
        migration.draining = Some(draining);
        migration.draining_since = migration.draining_since.or(Some(now));
        migration.state = match migration.state {
            MigrationState::Deprecated => MigrationState::Draining,
            MigrationState::RolledBack => MigrationState::RollingBack,
            other => other,
        };
    });
    txn.group.active_resharding_id = Some(id.to_owned());
    txn.change_read_set();
    Ok(true)
}

/// Checks that all removed shards are retired and released, and that `deprecatedAfter` has passed.
fn require_fully_retired(txn: &GroupTxn<'_>, migration: &Migration) -> Result<(), StepError> {
    if !migration.draining().is_empty() {
        return Err(StepError::NotDrained(migration.draining().clone()));
    }
    let seeking: ShardSet =
        txn.group.seeking_shards().iter().filter(|shard| migration.retired.contains(*shard)).collect();
    if !seeking.is_empty() {
        return Err(StepError::NotDrained(seeking));
    }
    let in_use = txn.group.shards_in_use(&migration.retired);
    if !in_use.is_empty() {
        return Err(StepError::NotReleased(in_use));
    }
    match migration.deprecated_after {
        Some(at) if at > txn.now && !migration.state.is_rollback() => Err(StepError::TooEarly(at)),
        _ => Ok(()),
    }
}

fn begin_delete(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    if migration.deleting {
        return Ok(false);
    }
    if !migration.is_draining() {
        return Err(StepError::WrongState(migration.state));
    }
    require_routing_expired(txn, migration)?;
    require_fully_retired(txn, migration)?;
    change(txn, id, |migration| migration.deleting = true);
    Ok(true)
}

/// Completes the migration or its rollback, once no client can use a removed shard.
fn finish(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    let ends_as = match migration.state {
        MigrationState::Active if migration.removed().is_empty() => MigrationState::Deprecated,
        MigrationState::Draining => MigrationState::Deprecated,
        MigrationState::RollingBack if migration.count_restored => MigrationState::RolledBack,
        MigrationState::Deprecated | MigrationState::RolledBack => return Ok(false),
        _ => return Err(StepError::WrongState(migration.state)),
    };
    // Rolling back a scale-in removes no shards, so stale routing is harmless.
    if !(ends_as == MigrationState::RolledBack && migration.removed().is_empty()) {
        require_routing_expired(txn, migration)?;
    }
    require_fully_retired(txn, migration)?;
    change(txn, id, |migration| migration.state = ends_as);
    if txn.group.active_resharding_id.as_deref() == Some(id) {
        txn.group.active_resharding_id = None;
    }
    Ok(true)
}

/// Starts a rollback, or cancels the migration if no producer can have seen the new count.
fn roll_back(
    txn: &mut GroupTxn<'_>,
    id: &str,
    note: &RollbackNote,
    published: bool,
    catch_up: bool,
) -> Applied {
    let migration = find(txn, id)?;

    match migration.state {
        MigrationState::RollingBack => return Ok(false),
        MigrationState::RolledBack if !published || migration.count_restored => return Ok(false),
        _ if catch_up => {}
        MigrationState::Deprecated => return Err(StepError::RollbackAfterFinish),
        _ if migration.repairs => return Err(StepError::RollbackOfRepair),
        _ if migration.deleting => return Err(StepError::RollbackAfterDelete),
        _ => {}
    }
    // Once this group is provisioned, another group may have published the new count in a write
    // that was lost. Shards inherited from an older migration also still need draining.
    let never_published = migration.state == MigrationState::Preparing
        && !published
        && !migration.provisioned
        && migration.draining().is_empty();
    if never_published {
        change(txn, id, |migration| {
            migration.state = MigrationState::RolledBack;
            migration.rollback = Some(note.clone());
        });
        if txn.group.active_resharding_id.as_deref() == Some(id) {
            txn.group.active_resharding_id = None;
        }
        return Ok(true);
    }
    if let Some(other) = txn.group.active_resharding_id.as_deref()
        && other != id
    {
        return Err(StepError::OtherRunning(other.to_owned()));
    }
    // Retired shards must be read again before producers route to them.
    let max_count = migration.from_shard_count.max(migration.to_shard_count);
    let mut draining = txn.group.migration_read_set().to_set();
    draining.extend(migration.retired.iter().chain(0..max_count));
    let draining = draining.minus(&(0..txn.group.shard_count).into());
    change(txn, id, |migration| {
        migration.state = MigrationState::RollingBack;
        migration.rollback = Some(note.clone());
        migration.draining = Some(draining);
        migration.retired = ShardSet::new();
        migration.draining_since = None;
    });
    txn.group.active_resharding_id = Some(id.to_owned());
    txn.change_read_set();
    Ok(true)
}

/// Publishes the old shard count during a rollback.
fn restore_count(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::RollingBack if !migration.count_restored => {}
        MigrationState::RollingBack | MigrationState::RolledBack => return Ok(false),
        _ => return Err(StepError::WrongState(migration.state)),
    }
    set_count(txn, id, migration.from_shard_count, migration.layouts.rollback)?;
    let now = txn.now;
    change(txn, id, |migration| {
        migration.count_restored = true;
        migration.draining_since = Some(now);
    });
    Ok(true)
}
