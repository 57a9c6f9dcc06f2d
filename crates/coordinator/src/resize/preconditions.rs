//! Checks a scale or rollback request against the settings and the groups' metadata.
//!
//! A refusal that depends on the messages in the shards is made by [`super::forecast`].

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::resize::can_replace_migration;
use rsc_group_core::{CommandError, ControlError, Group, Migration};
use rsc_protocol::resize::{MigrationState, Retire, ScaleRequest};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp, pluralize};

/// Returns the requested shard count.
pub(super) fn check_target(storage: &Storage, request: &ScaleRequest) -> Result<u32> {
    let requested = request.target_shard_count;
    let max = storage.settings.max_shard_count;
    match u32::try_from(requested) {
        Ok(count) if count <= max => Ok(count),
        _ => {
            Err(CoordinatorError::invalid(format!("targetShardCount is {requested}: 0 to {max} are allowed")))
        }
    }
}

pub(super) fn check_groups(prefix: &str, groups: &[Group], only_group: Option<&GroupKey>) -> Result<()> {
    if let Some(group) = only_group {
        if groups.iter().all(|found| found.key != *group) {
            return Err(CoordinatorError::not_found(group));
        }
        if groups.len() > 1 {
            let message = format!("stream {prefix} has {} groups that share its shard count", groups.len());
            return Err(CoordinatorError::new(ErrorCode::ShardCountMismatch, message)
                .with_hint("scale the stream instead"));
        }
    } else if groups.is_empty() {
        return Err(CoordinatorError::no_stream(prefix));
    }
    Ok(())
}

pub(super) fn check_no_correction(groups: &[Group]) -> Result<()> {
    match groups.iter().find(|group| group.metadata_correction.is_some()) {
        None => Ok(()),
        Some(group) => Err(CoordinatorError::in_correction(&group.key)),
    }
}

pub(super) fn check_no_seek(groups: &[Group]) -> Result<()> {
    let Some(group) = groups.iter().find(|group| group.unmoved_seek().is_some()) else { return Ok(()) };
    Err(CommandError::Control { group: group.key.clone(), cause: ControlError::SeekRunning }.into())
}

/// Returns the newest migration that is active in any of `groups`.
fn running_migration(groups: &[Group]) -> Option<&Migration> {
    let running = groups.iter().filter_map(Group::active_migration);
    running.max_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()))
}

/// Returns the running migration, unless `request` replaces it (protocol: "Resizing").
pub(super) fn migration_in_the_way<'g>(
    storage: &Storage,
    groups: &'g [Group],
    request: &ScaleRequest,
    now: Timestamp,
) -> Option<&'g Migration> {
    let running = running_migration(groups)?;
    let is_change = groups.iter().any(|group| i64::from(group.shard_count) != request.target_shard_count);
    let is_replaced = is_change && can_replace_migration(groups, now, &storage.settings.timing);
    (!is_replaced).then_some(running)
}

/// Checks that `request` repeats the request that started the running migration.
pub(super) fn check_resumable(
    prefix: &str,
    running: &Migration,
    target: u32,
    request: &ScaleRequest,
) -> Result<()> {
    if running.to_shard_count != target || running.state.is_rollback() {
        return Err(migration_conflict(prefix, running));
    }
    if request.retire.is_some_and(|retire| retire != running.retire) {
        return Err(retire_conflict(prefix, running));
    }
    Ok(())
}

pub(super) fn migration_conflict(prefix: &str, running: &Migration) -> CoordinatorError {
    CommandError::migration_running(prefix, running).into()
}

pub(super) fn rollback_not_allowed(migration: &Migration) -> CoordinatorError {
    let id = &migration.resharding_id;
    let error = |reason| {
        let message = format!("migration {id} cannot be rolled back: {reason}");
        CoordinatorError::new(ErrorCode::RollbackNotAllowed, message)
    };
    if migration.repairs {
        return error("it repairs diverging shard counts after Redis lost writes");
    }
    let reason = match migration.deleting && migration.state != MigrationState::Deprecated {
        true => "keys of its removed shards are being deleted",
        false => "it is finished",
    };
    error(reason).with_hint(format!("scale to {} instead", pluralize(migration.from_shard_count, "shard")))
}

pub(super) fn migration_not_found(group: &GroupKey, id: &str) -> CoordinatorError {
    let message = format!("group {group} has no migration {id}");
    CoordinatorError::new(ErrorCode::MigrationNotFound, message)
        .with_hint("list its migrations to find the ID")
}

fn retire_conflict(prefix: &str, running: &Migration) -> CoordinatorError {
    let id = &running.resharding_id;
    let to = running.to_shard_count;
    let retire = match running.retire {
        Retire::Keep => "KEEP",
        Retire::Delete => "DELETE",
    };
    let to = pluralize(to, "shard");
    let rollback_hint = if running.can_roll_back() { ", or roll it back first" } else { "" };
    let message = format!(
        "migration {id} of stream {prefix} to {to} is running with retire {retire}, which cannot be changed"
    );
    CoordinatorError::new(ErrorCode::ActiveMigrationExists, message)
        .with_hint(format!("omit retire to resume it{rollback_hint}"))
}
