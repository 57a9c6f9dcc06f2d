//! Applies migration steps to one group (protocol: "Resharding").
//!
//! Steps are idempotent. A step that is invalid in the current state is rejected without effect.

use rsc_protocol::ErrorCode;
use rsc_protocol::resharding::{MigrationState, RollbackNote};

use crate::model::migration::{MAX_FINISHED_MIGRATIONS, Migration, MigrationSpec, MigrationStep};
use crate::config::{millis};
use crate::model::shard_set::{ShardSet};
use crate::engine::txn::{GroupTxn, Transition};

type Refused = (ErrorCode, String);

/// `Ok(true)` if the step changed the group, `Ok(false)` if it was already applied.
type Applied = Result<bool, Refused>;

/// Applies `step` of migration `id`.
pub(crate) fn apply(txn: &mut GroupTxn<'_>, id: &str, step: &MigrationStep) -> Result<(), Refused> {
    let key = &txn.group.key;
    if txn.group.metadata_correction.is_some() {
        let message = format!(
            "redis has lost writes of group {key}, its members are being brought back: migration {id} waits for that"
        );
        return Err((ErrorCode::MetadataSyncInProgress, message));
    }
    if txn.group.provisioning_pending {
        let message = format!("group {key} is still being created: migration {id} waits for that");
        return Err((ErrorCode::MutexUnavailable, message));
    }
    let changed = match step {
        MigrationStep::Prepare { spec, catch_up } => prepare(txn, spec, *catch_up),
        MigrationStep::Provisioned => provisioned(txn, id),
        MigrationStep::Activate => activate(txn, id),
        MigrationStep::BeginDrain => begin_drain(txn, id),
        MigrationStep::Retire(shards) => retire(txn, id, shards),
        MigrationStep::Reopen(shards) => reopen(txn, id, shards),
        MigrationStep::BeginDelete => begin_delete(txn, id),
        MigrationStep::Finish => finish(txn, id),
        MigrationStep::Rollback { note, published, catch_up } => {
            roll_back(txn, id, note, *published, *catch_up)
        }
        MigrationStep::RestoreCount => restore_count(txn, id),
    }?;
    if changed {
        let (now, shard_count) = (txn.now, txn.group.shard_count);
        if let Some(migration) = txn.group.migrations.get_mut(id) {
            migration.updated_at = now;
            let state = migration.state;
            txn.emit(Transition::MigrationStep {
                resharding_id: id.to_owned(),
                step: step.name(),
                state,
                shard_count,
            });
        }
        txn.bump_version();
    }
    Ok(())
}

fn conflict<T>(message: String) -> Result<T, Refused> {
    Err((ErrorCode::StateVersionConflict, message))
}

fn find<'t>(txn: &'t GroupTxn<'_>, id: &str) -> Result<&'t Migration, Refused> {
    txn.group.migration(id).ok_or_else(|| {
        let message = format!("group {} has no migration {id}", txn.group.key);
        (ErrorCode::MigrationNotFound, message)
    })
}

fn change(txn: &mut GroupTxn<'_>, id: &str, with: impl FnOnce(&mut Migration)) {
    if let Some(migration) = txn.group.migrations.get_mut(id) {
        with(migration);
    }
}

fn wrong_state<T>(txn: &GroupTxn<'_>, migration: &Migration, step: &str) -> Result<T, Refused> {
    let id = &migration.resharding_id;
    conflict(format!(
        "migration {id} of group {} is {}: {step} does not fit",
        txn.group.key,
        migration.state.as_str()
    ))
}

fn prepare(txn: &mut GroupTxn<'_>, spec: &MigrationSpec, catch_up: bool) -> Applied {
    let (id, now) = (&spec.resharding_id, txn.now);
    let running = txn.group.active_migration();
    if running.is_some_and(|running| running.resharding_id == *id) {
        return Ok(false);
    }
    let age = |migration: &Migration| (migration.created_at, migration.resharding_id.clone());
    let own_age = (spec.created_at, id.clone());
    let mut draining = ShardSet::new();
    if let Some(running) = running {
        if !catch_up || age(running) >= own_age {
            let message = running.in_the_way(txn.group.key.stream_prefix());
            return Err((ErrorCode::ActiveMigrationExists, message));
        }
        // This group lost writes and is still on an older migration. Inherit its removed shards,
        // including retired ones, whose final drain check has not run.
        draining = running.removed();
    }
    if !catch_up && txn.group.migration(id).is_some() {
        return conflict(format!("group {} already has a migration {id}, which is over", txn.group.key));
    }
    // The newest migration wins, so a delayed or backdated one must not replace it.
    let newer = txn.group.migrations.values().find(|other| {
        other.resharding_id != *id && age(other) >= own_age && (!catch_up || !other.never_started())
    });
    if let Some(other) = newer {
        return conflict(format!(
            "migration {id} is of {}, but group {} already records {} of {}",
            spec.created_at, txn.group.key, other.resharding_id, other.created_at
        ));
    }
    if let Some(other) = txn.group.active_resharding_id.clone() {
        change(txn, &other, |running| {
            running.state = MigrationState::Deprecated;
            running.draining = Some(ShardSet::new());
            running.retired = ShardSet::new();
            running.updated_at = now;
        });
    }
    let mut migration = Migration::new(spec, now);
    let inherits_shards = !draining.is_empty();
    migration.draining = Some(draining);
    if let Some(former) = txn.group.migration(id) {
        migration.deleting = former.deleting;
        migration.unknown = former.unknown.clone();
    }
    txn.group.migrations.insert(id.clone(), migration);
    txn.group.active_resharding_id = Some(id.clone());
    prune_finished(txn);
    if inherits_shards {
        txn.change_shard_set();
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

/// Sets the shard count. Shards above it stay in the read set until they are drained.
fn set_count(txn: &mut GroupTxn<'_>, id: &str, count: u32) -> Result<(), Refused> {
    let migration = find(txn, id)?;
    let max_count = migration.from_shard_count.max(migration.to_shard_count);
    let mut draining = txn.group.read_set().to_set();
    draining.extend(migration.retired.iter().chain(0..max_count));
    let mut draining = draining.minus(&(0..count).into());
    if planted!(RemovedShardsNotDrained) {
        draining = ShardSet::new();
    }
    let (now, cache_lease_ms) = (txn.now, txn.group.max_routing_cache_ttl_ms);
    change(txn, id, |migration| {
        migration.activated_at = Some(now);
        migration.cache_lease_ms = cache_lease_ms;
        migration.draining = Some(draining);
        migration.draining_since = None;
        migration.retired = ShardSet::new();
    });
    txn.group.shard_count = count;
    txn.change_shard_set();
    Ok(())
}

fn activate(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::Preparing if !migration.provisioned && !planted!(ActivatedUnprovisioned) => {
            wrong_state(txn, migration, "activating it before its shards exist")
        }
        MigrationState::Preparing => {
            set_count(txn, id, migration.to_shard_count)?;
            change(txn, id, |migration| migration.state = MigrationState::Active);
            Ok(true)
        }
        MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated => Ok(false),
        MigrationState::RollingBack | MigrationState::RolledBack => {
            wrong_state(txn, migration, "activating it")
        }
    }
}

fn caches_are_over(txn: &GroupTxn<'_>, migration: &Migration) -> Result<(), i64> {
    if planted!(CacheLeaseIgnored) {
        return Ok(());
    }
    let Some(activated_at) = migration.activated_at else { return Err(i64::MAX) };
    let margin = txn.context.settings.publish_margin_ms;
    let left = activated_at.plus(millis(migration.cache_lease_ms.saturating_add(margin))).since(txn.now);
    if left <= 0 { Ok(()) } else { Err(left) }
}

fn wait_for_caches(txn: &GroupTxn<'_>, migration: &Migration, step: &str) -> Result<(), Refused> {
    caches_are_over(txn, migration).or_else(|left| {
        let id = &migration.resharding_id;
        conflict(format!(
            "producers may use the former count for {left} ms more: {step} of migration {id} waits for that"
        ))
    })
}

fn begin_drain(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::Active => {}
        MigrationState::Draining | MigrationState::Deprecated => return Ok(false),
        _ => return wrong_state(txn, migration, "draining it"),
    }
    wait_for_caches(txn, migration, "draining")?;
    let now = txn.now;
    change(txn, id, |migration| {
        migration.state = MigrationState::Draining;
        migration.draining_since = Some(now);
    });
    Ok(true)
}

/// Returns whether removed shards are being drained, going forward or after a rollback.
fn is_draining(migration: &Migration) -> bool {
    match migration.state {
        MigrationState::Draining => true,
        MigrationState::RollingBack => migration.count_restored,
        _ => false,
    }
}

fn retire(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) -> Applied {
    let migration = find(txn, id)?;
    let count = txn.group.shard_count;
    let retired: ShardSet =
        migration.draining().iter().filter(|shard| *shard >= count && shards.contains(*shard)).collect();
    if retired.is_empty() {
        return Ok(false);
    }
    if !is_draining(migration) {
        return wrong_state(txn, migration, "retiring shards of it");
    }
    wait_for_caches(txn, migration, "retiring shards")?;
    change(txn, id, |migration| {
        migration.draining = Some(migration.draining().minus(&retired));
        migration.retired.extend(retired.iter());
    });
    txn.change_shard_set();
    Ok(true)
}

fn reopen(txn: &mut GroupTxn<'_>, id: &str, shards: &ShardSet) -> Applied {
    let migration = find(txn, id)?;
    let reads = txn.group.read_set().to_set();
    let opened: ShardSet = shards.minus(&reads);
    if opened.is_empty() {
        return Ok(false);
    }
    let (state, is_running) = (
        migration.state,
        txn.group.active_resharding_id.as_deref() == Some(migration.resharding_id.as_str()),
    );
    if state.is_terminal() && !is_running {
        if let Some(other) = txn.group.active_resharding_id.clone() {
            return conflict(format!("migration {other} runs: shards of {id} are read again by it"));
        }
    } else if !is_draining(migration) && state != MigrationState::Active {
        return wrong_state(txn, migration, "reading shards of it again");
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
    txn.change_shard_set();
    Ok(true)
}

/// Checks that all removed shards are retired and released, and that `deprecatedAfter` has passed.
fn require_fully_retired(txn: &GroupTxn<'_>, migration: &Migration, step: &str) -> Result<(), Refused> {
    let id = &migration.resharding_id;
    if !migration.draining().is_empty() {
        return conflict(format!(
            "{} not proven empty: {step} of migration {id} waits for that",
            migration.draining().describe_with_verb()
        ));
    }
    let in_use = txn.group.shards_in_use(&migration.retired);
    if !in_use.is_empty() {
        let held = in_use.describe_with_verb();
        return conflict(format!("{held} still held: {step} of migration {id} waits for that"));
    }
    if let Some(at) = migration.deprecated_after
        && at > txn.now
        && !migration.state.is_rollback()
    {
        return conflict(format!("migration {id} was asked to end at {at} at the earliest"));
    }
    Ok(())
}

fn begin_delete(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    if migration.deleting {
        return Ok(false);
    }
    if !is_draining(migration) {
        return wrong_state(txn, migration, "deleting its removed shards");
    }
    wait_for_caches(txn, migration, "deleting")?;
    require_fully_retired(txn, migration, "deleting")?;
    change(txn, id, |migration| migration.deleting = true);
    Ok(true)
}

fn finish(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    let ends_as = match migration.state {
        MigrationState::Active if migration.removed().is_empty() => MigrationState::Deprecated,
        MigrationState::Draining => MigrationState::Deprecated,
        MigrationState::RollingBack if migration.count_restored => MigrationState::RolledBack,
        MigrationState::Deprecated | MigrationState::RolledBack => return Ok(false),
        _ => return wrong_state(txn, migration, "finishing it"),
    };
    // Rolling back a scale-in removes no shards, so stale routing is harmless.
    if !(ends_as == MigrationState::RolledBack && migration.removed().is_empty()) {
        wait_for_caches(txn, migration, "the end")?;
    }
    require_fully_retired(txn, migration, "the end")?;
    change(txn, id, |migration| migration.state = ends_as);
    if txn.group.active_resharding_id.as_deref() == Some(id) {
        txn.group.active_resharding_id = None;
    }
    Ok(true)
}

fn roll_back(
    txn: &mut GroupTxn<'_>,
    id: &str,
    note: &RollbackNote,
    published: bool,
    catch_up: bool,
) -> Applied {
    let migration = find(txn, id)?;
    let refuse = |why: &str| {
        Err((ErrorCode::RollbackNotAllowed, format!("migration {id} cannot be rolled back: {why}")))
    };
    match migration.state {
        MigrationState::RollingBack => return Ok(false),
        MigrationState::RolledBack if !published || migration.count_restored => return Ok(false),
        _ if catch_up => {}
        MigrationState::Deprecated => return refuse("it is finished; scale to the former count instead"),
        _ if migration.repairs => {
            return refuse("it brings the stream's groups, whose records differ, to one count");
        }
        _ if migration.deleting => {
            return refuse(
                "keys of its removed shards are being deleted; scale to the former count once it is finished",
            );
        }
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
        return conflict(format!("migration {other} is running: roll that back first"));
    }
    // Retired shards must be read again before producers route to them.
    let max_count = migration.from_shard_count.max(migration.to_shard_count);
    let mut draining = txn.group.read_set().to_set();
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
    txn.change_shard_set();
    Ok(true)
}

fn restore_count(txn: &mut GroupTxn<'_>, id: &str) -> Applied {
    let migration = find(txn, id)?;
    match migration.state {
        MigrationState::RollingBack if !migration.count_restored => {}
        MigrationState::RollingBack | MigrationState::RolledBack => return Ok(false),
        _ => return wrong_state(txn, migration, "restoring the count before it"),
    }
    set_count(txn, id, migration.from_shard_count)?;
    let now = txn.now;
    change(txn, id, |migration| {
        migration.count_restored = true;
        migration.draining_since = Some(now);
    });
    Ok(true)
}
