//! Handles scale and rollback requests.

use std::sync::Arc;

use rsc_core::{Group, Migration, MigrationSpec, MigrationStep, ShardSet, resharding};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::resharding::{
    MigrationResponse, MigrationState, NOOP, Retire, RollbackNote, RollbackRequest, ScalePlan, ScaleRequest,
    ScaleResponse,
};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp, pluralize};
use rsc_store::MutexToken;

use super::pass::{self, commit_step, ensure_streams, new_migration_id, redis_time};
use crate::blocked;
use crate::creation::check_reason;
use crate::doubt::{self, Progress};
use crate::meter;
use crate::refusal::CoordinatorError;
use crate::shared::Services;
use crate::streams;

/// The result of a scale request.
#[derive(Debug)]
pub enum ScaleOutcome {
    /// The migration finished or continues in the background.
    Done(ScaleResponse),
    /// The request was a dry run.
    Planned(ScalePlan),
}

fn check_target(services: &Services, requested: i64) -> Result<u32, CoordinatorError> {
    let max = services.settings.max_shard_count;
    match u32::try_from(requested) {
        Ok(count) if count <= max => Ok(count),
        _ => {
            Err(CoordinatorError::invalid(format!("targetShardCount is {requested}: 0 to {max} are allowed")))
        }
    }
}

/// Runs a piece of work on the pool, whoever waits for it or not, counted at the gate. `doubt`: what may have become of it
/// when nobody waits for its end any more.
async fn detached<T: Send + 'static>(
    services: &Arc<Services>,
    in_doubt: Option<String>,
    work: impl Future<Output = Result<T, CoordinatorError>> + Send + 'static,
) -> Result<T, CoordinatorError> {
    let Some(running) = services.shutdown.enter() else { return Err(CoordinatorError::terminating()) };
    let (reply, answer) = tokio::sync::oneshot::channel();
    let pass = Progress::new();
    let reported = pass.clone();
    services.arbiters.spawn(async move {
        let _caller_gone = reply.send(reported.of(work).await);
        drop(running);
    });
    doubt::answered(services.lease(), &pass, answer, in_doubt.as_deref()).await
}

/// Implements [`Coordinator::scale`](crate::Coordinator::scale).
pub(crate) async fn scale(
    services: &Arc<Services>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    request: ScaleRequest,
) -> Result<ScaleOutcome, CoordinatorError> {
    check_stream_prefix(prefix).map_err(|error| CoordinatorError::invalid(error.to_string()))?;
    check_reason(&request.requested_by, &request.reason, "the shard count is changed")?;
    let target = check_target(services, request.target_shard_count)?;
    let (task, prefix, only_group) = (Arc::clone(services), prefix.to_owned(), only_group.cloned());
    let in_doubt = (!request.dry_run).then(|| doubt::migration(&prefix));
    detached(services, in_doubt, async move {
        let groups = streams::load_stream_groups(&task, &prefix).await?;
        check_groups(&prefix, &groups, only_group.as_ref())?;
        if request.dry_run {
            blocked::ensure_writable(&task, &groups).await?;
            return super::plan::plan(&task, &prefix, &groups, target, &request)
                .await
                .map(ScaleOutcome::Planned);
        }
        let token = streams::lock(&task, &prefix).await?;
        let result = scale_locked(&task, &prefix, only_group.as_ref(), target, &request, &token).await;
        streams::unlock(&task, &prefix, token).await;
        meter::lifecycle("scale", result.as_ref().map_or_else(meter::error_outcome, |_| "done"));
        match &result {
            Ok(response) => {
                let id = &response.resharding_id;
                tracing::info!(
                    prefix,
                    target,
                    resharding_id = id,
                    requested_by = request.requested_by,
                    reason = request.reason,
                    "scaled"
                );
                task.resharding.watch(&task, &prefix, true);
            }
            Err(error) => {
                let (code, why, requested_by) = (error.code.as_str(), error.text(), &request.requested_by);
                match error.in_doubt {
                    None => tracing::info!(prefix, target, requested_by, code, why, "scaling failed"),
                    Some(_) => {
                        tracing::warn!(prefix, target, requested_by, code, why, "outcome of scaling unknown")
                    }
                }
            }
        }
        result.map(ScaleOutcome::Done)
    })
    .await
}

fn check_groups(
    prefix: &str,
    groups: &[Group],
    only_group: Option<&GroupKey>,
) -> Result<(), CoordinatorError> {
    if let Some(group) = only_group {
        if groups.iter().all(|found| found.key != *group) {
            return Err(CoordinatorError::not_found(group));
        }
        if groups.len() > 1 {
            let message = format!(
                "stream {prefix} has {} groups that share its shard count; scale the stream instead",
                groups.len()
            );
            return Err(CoordinatorError::new(ErrorCode::ShardCountMismatch, message));
        }
    } else if groups.is_empty() {
        let message = format!("no group exists on stream {prefix}; create it first, or check its name");
        return Err(CoordinatorError::new(ErrorCode::StreamNotFound, message));
    }
    Ok(())
}

async fn scale_locked(
    services: &Arc<Services>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    target: u32,
    request: &ScaleRequest,
    token: &MutexToken,
) -> Result<ScaleResponse, CoordinatorError> {
    let mut groups = streams::load_stream_groups(services, prefix).await?;
    check_groups(prefix, &groups, only_group)?;
    let running = running_migration(&groups).cloned();
    let id = match running {
        Some(running) => {
            check_resumable(prefix, &running, target, request)?;
            running.resharding_id
        }
        None => {
            check_no_correction(&groups)?;
            if groups.iter().any(|group| group.shard_count != groups[0].shard_count) {
                groups = pass::reconcile(services, prefix, token).await?.groups;
                if let Some(running) = self::running_migration(&groups) {
                    return Err(migration_conflict(prefix, running));
                }
            }
            if groups.iter().all(|group| group.shard_count == target) {
                return Ok(noop(prefix, target, &groups));
            }
            prepare(services, prefix, &groups, target, request).await?
        }
    };
    let recorded = groups.first().map(|group| doubt::recorded_migration(&id, &group.key));
    let mark_in_doubt = |error: CoordinatorError| CoordinatorError { in_doubt: recorded.clone(), ..error };
    let pass = pass::reconcile(services, prefix, token).await.map_err(mark_in_doubt)?;
    let is_behind = |group: &&Group| {
        let state = group.migration(&id).map(|migration| migration.state);
        !matches!(state, Some(MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated))
    };
    if let Some(group) = pass.groups.iter().find(is_behind) {
        return Err(mark_in_doubt(group_not_ready(group, &pass)));
    }
    let mut response = response(prefix, &id, target, &pass.groups);
    for row in response.migrations.iter_mut().filter(|row| !row.state.is_terminal()) {
        row.waits_for = describe_next_step(&pass.next);
    }
    Ok(response)
}

/// Returns the newest migration that is active in any of `groups`.
pub(super) fn running_migration(groups: &[Group]) -> Option<&Migration> {
    let running = groups.iter().filter_map(Group::active_migration);
    running.max_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()))
}

/// Checks that `request` repeats the request that started the running migration.
pub(super) fn check_resumable(
    prefix: &str,
    running: &Migration,
    target: u32,
    request: &ScaleRequest,
) -> Result<(), CoordinatorError> {
    if running.to_shard_count != target || running.state.is_rollback() {
        return Err(migration_conflict(prefix, running));
    }
    if request.retire.is_some_and(|retire| retire != running.retire) {
        return Err(retire_conflict(prefix, running));
    }
    Ok(())
}

fn migration_conflict(prefix: &str, running: &Migration) -> CoordinatorError {
    rsc_core::CommandError::migration_running(prefix, running).into()
}

fn retire_conflict(prefix: &str, running: &Migration) -> CoordinatorError {
    let (id, to) = (&running.resharding_id, running.to_shard_count);
    let retire = match running.retire {
        Retire::Keep => "KEEP",
        Retire::Delete => "DELETE",
    };
    let to = pluralize(to, "shard");
    let rollback_hint = if running.can_roll_back() { ", or roll it back first" } else { "" };
    let message = format!(
        "migration {id} of stream {prefix} to {to} is running with retire {retire}, which cannot be changed; omit retire to resume it{rollback_hint}"
    );
    CoordinatorError::new(ErrorCode::ActiveMigrationExists, message)
}

fn group_not_ready(group: &Group, pass: &pass::PassResult) -> CoordinatorError {
    let message = format!("group {} has not completed this step yet: {}", group.key, pass.next.waits_for);
    CoordinatorError::new(ErrorCode::MutexUnavailable, message)
}

pub(super) fn check_no_correction(groups: &[Group]) -> Result<(), CoordinatorError> {
    match groups.iter().find(|group| group.metadata_correction.is_some()) {
        None => Ok(()),
        Some(group) => {
            let message = format!(
                "the metadata of group {} is being corrected after Redis lost writes; try again later",
                group.key
            );
            Err(CoordinatorError::new(ErrorCode::MetadataSyncInProgress, message))
        }
    }
}

/// Adds a new migration to every group and returns its ID. Undoes it if any group fails.
async fn prepare(
    services: &Arc<Services>,
    prefix: &str,
    groups: &[Group],
    target: u32,
    request: &ScaleRequest,
) -> Result<String, CoordinatorError> {
    let id = new_migration_id();
    let newest = groups.iter().flat_map(|group| group.migrations.values()).map(|it| it.created_at).max();
    let now = redis_time(services, prefix).await?;
    let spec = MigrationSpec {
        resharding_id: id.clone(),
        from_shard_count: groups.first().map_or(0, |group| group.shard_count),
        to_shard_count: target,
        // The newest migration wins, so keep timestamps increasing even if the clock goes back.
        created_at: newest.map_or(now, |newest| now.max(newest.plus(1))),
        requested_by: request.requested_by.clone(),
        reason: request.reason.clone(),
        deprecated_after: request.deprecated_after,
        retire: request.retire.unwrap_or_default(),
        repairs: false,
    };
    for group in groups {
        let step = MigrationStep::Prepare { spec: Box::new(spec.clone()), catch_up: false };
        if let Err(error) = commit_step(services, &group.key, &id, step).await {
            let is_undone = undo_prepare(services, groups, &id, now, &error).await;
            let in_doubt = (!is_undone).then(|| doubt::migration(prefix));
            return Err(CoordinatorError { in_doubt, ..error });
        }
    }
    Ok(id)
}

/// Rolls back a partially prepared migration. Returns `true` if that succeeded in every group.
///
/// This includes the group that failed, because its write may have been applied.
async fn undo_prepare(
    services: &Arc<Services>,
    groups: &[Group],
    id: &str,
    now: Timestamp,
    error: &CoordinatorError,
) -> bool {
    let mut is_undone = true;
    let note = RollbackNote {
        requested_by: "coordinator".to_owned(),
        reason: format!("failed to prepare one group: {}", error.message),
        requested_at: now,
    };
    for group in groups {
        let step =
            MigrationStep::Rollback { note: Box::new(note.clone()), published: false, catch_up: false };
        match commit_step(services, &group.key, id, step).await {
            Ok(()) => {}
            Err(error) if error.code == ErrorCode::MigrationNotFound => {}
            Err(error) => {
                let (group, reason) = (&group.key, &error.message);
                tracing::warn!(%group, resharding_id = id, reason, "failed to undo partially prepared migration; it will continue");
                is_undone = false;
            }
        }
    }
    is_undone
}

fn response(prefix: &str, id: &str, target: u32, groups: &[Group]) -> ScaleResponse {
    let rows = groups.iter().filter_map(|group| Some(group.migration(id)?.response(&group.key)));
    ScaleResponse {
        stream_prefix: prefix.to_owned(),
        resharding_id: id.to_owned(),
        target_shard_count: target,
        affected_consumer_groups: group_names(groups),
        migrations: rows.collect(),
    }
}

pub(super) fn group_names(groups: &[Group]) -> Vec<String> {
    groups.iter().map(|group| group.key.consumer_group().to_owned()).collect()
}

/// Builds the response for a stream that already has the requested count.
fn noop(prefix: &str, count: u32, groups: &[Group]) -> ScaleResponse {
    let row = |group: &Group| MigrationResponse {
        resharding_id: NOOP.to_owned(),
        stream_prefix: prefix.to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        from_shard_count: count,
        to_shard_count: count,
        state: MigrationState::Deprecated,
        created_at: group.updated_at,
        updated_at: group.updated_at,
        requested_by: String::new(),
        reason: String::new(),
        deprecated_after: None,
        retire: rsc_protocol::resharding::Retire::Keep,
        activated_at: None,
        draining_shards: Vec::new(),
        retired_shards: Vec::new(),
        rollback: None,
        waits_for: String::new(),
        drain: Vec::new(),
        can_be_rolled_back: false,
        way_back_held_up_by: Vec::new(),
    };
    ScaleResponse {
        stream_prefix: prefix.to_owned(),
        resharding_id: NOOP.to_owned(),
        target_shard_count: count,
        affected_consumer_groups: group_names(groups),
        migrations: groups.iter().map(row).collect(),
    }
}

/// Implements [`Coordinator::roll_back`](crate::Coordinator::roll_back).
pub(crate) async fn roll_back(
    services: &Arc<Services>,
    group: &GroupKey,
    resharding_id: &str,
    request: RollbackRequest,
) -> Result<MigrationResponse, CoordinatorError> {
    check_reason(&request.requested_by, &request.reason, "the migration is rolled back")?;
    let (task, group, id) = (Arc::clone(services), group.clone(), resharding_id.to_owned());
    let in_doubt = Some(doubt::rollback(&id, &group));
    detached(services, in_doubt, async move {
        let prefix = group.stream_prefix();
        let token = streams::lock(&task, prefix).await?;
        let result = roll_back_locked(&task, &group, &id, &request, &token).await;
        streams::unlock(&task, prefix, token).await;
        meter::lifecycle("rollback", result.as_ref().map_or_else(meter::error_outcome, |_| "done"));
        match &result {
            Ok(row) => {
                tracing::info!(%group, resharding_id = id, state = ?row.state, requested_by = request.requested_by, reason = request.reason, "rolled back");
                task.resharding.watch(&task, prefix, true);
            }
            Err(error) => {
                let (code, why, requested_by) = (error.code.as_str(), error.text(), &request.requested_by);
                match error.in_doubt {
                    None => tracing::info!(%group, resharding_id = id, requested_by, code, why, "rollback failed"),
                    Some(_) => tracing::warn!(%group, resharding_id = id, requested_by, code, why, "outcome of rollback unknown"),
                }
            }
        }
        result
    })
    .await
}

async fn roll_back_locked(
    services: &Arc<Services>,
    group: &GroupKey,
    id: &str,
    request: &RollbackRequest,
    token: &MutexToken,
) -> Result<MigrationResponse, CoordinatorError> {
    let prefix = group.stream_prefix();
    let groups = streams::load_stream_groups(services, prefix).await?;
    if groups.iter().all(|found| found.key != *group) {
        return Err(CoordinatorError::not_found(group));
    }
    let migrations = || groups.iter().filter_map(|group| Some((group, group.migration(id)?)));
    if migrations().next().is_none() {
        return Err(migration_not_found(group, id));
    }
    check_no_correction(&groups)?;
    let is_rolling_back = migrations().any(|(_, migration)| migration.state.is_rollback());
    if !is_rolling_back {
        let whole = migrations().any(|(_, migration)| migration.activated_at.is_some());
        let note = RollbackNote {
            requested_by: request.requested_by.clone(),
            reason: request.reason.clone(),
            requested_at: redis_time(services, prefix).await?,
        };
        // Check every group before changing any.
        if let Some((_, migration)) = migrations().find(|(_, migration)| migration.is_irreversible()) {
            return Err(rollback_not_allowed(migration));
        }
        let (first, migration) = migrations().next().ok_or_else(|| migration_not_found(group, id))?;
        if whole {
            let known = migration.from_shard_count.max(migration.to_shard_count);
            ensure_streams(services, &first.key, &ShardSet::from(0..known)).await?;
        }
        let step = MigrationStep::Rollback { note: Box::new(note), published: whole, catch_up: false };
        let rollback = doubt::rollback(id, group);
        // Describe the uncertainty in terms of the rollback rather than one internal step.
        let doubtful = |error: CoordinatorError| CoordinatorError {
            in_doubt: error.in_doubt.map(|_| rollback),
            ..error
        };
        commit_step(services, &first.key, id, step).await.map_err(doubtful)?;
    }
    let recorded = Some(doubt::rollback(id, group));
    let mark_in_doubt = |error: CoordinatorError| CoordinatorError { in_doubt: recorded.clone(), ..error };
    let pass = pass::reconcile(services, prefix, token).await.map_err(mark_in_doubt)?;
    let is_behind = |group: &&Group| {
        let migration = group.migration(id);
        migration.is_some_and(|migration| {
            !(migration.count_restored || migration.state == MigrationState::RolledBack)
        })
    };
    if let Some(group) = pass.groups.iter().find(is_behind) {
        return Err(mark_in_doubt(group_not_ready(group, &pass)));
    }
    let found = pass.groups.iter().find(|found| found.key == *group);
    let row = found.and_then(|found| Some(found.migration(id)?.response(&found.key)));
    let mut row = row.ok_or_else(|| migration_not_found(group, id))?;
    if !row.state.is_terminal() {
        row.waits_for = describe_next_step(&pass.next);
    }
    Ok(row)
}

fn rollback_not_allowed(migration: &Migration) -> CoordinatorError {
    let id = &migration.resharding_id;
    let why = if migration.repairs {
        "it repairs diverging shard counts among the stream's groups".to_owned()
    } else {
        let stage = match migration.deleting && migration.state != MigrationState::Deprecated {
            true => "keys of its removed shards are being deleted",
            false => "it is finished",
        };
        format!("{stage}: scale to {} instead", pluralize(migration.from_shard_count, "shard"))
    };
    CoordinatorError::new(
        ErrorCode::RollbackNotAllowed,
        format!("migration {id} cannot be rolled back: {why}"),
    )
}

fn migration_not_found(group: &GroupKey, id: &str) -> CoordinatorError {
    let message = format!("group {group} has no migration {id}; list its migrations to find the ID");
    CoordinatorError::new(ErrorCode::MigrationNotFound, message)
}

/// Describes the next step of a migration, or what it is waiting for.
pub(crate) fn describe_next_step(next: &resharding::Plan) -> String {
    match next.actions.first() {
        None => next.waits_for.clone(),
        Some(resharding::Action::Step { group, step, .. }) => {
            let what = match step {
                MigrationStep::Prepare { .. } => "prepare the migration",
                MigrationStep::Provisioned => "mark the streams as provisioned",
                MigrationStep::Activate => "route producers to the new shard count",
                MigrationStep::BeginDrain => "start draining the removed shards",
                MigrationStep::Retire(_) => "stop assigning the removed shards that are empty",
                MigrationStep::Reopen(_) => "reassign removed shards that have new messages",
                MigrationStep::BeginDelete => "start deleting the removed shards' keys",
                MigrationStep::Finish => "finish the migration",
                MigrationStep::Rollback { .. } => "start the rollback",
                MigrationStep::RestoreCount => "route producers to the previous shard count",
            };
            format!("next step, in group {group}: {what}")
        }
        Some(resharding::Action::Provision { group, .. }) => {
            format!("next step: create the missing streams of group {group}")
        }
        Some(resharding::Action::CheckDrained(_)) => {
            "next step: check whether the removed shards are empty".to_owned()
        }
        Some(resharding::Action::Delete(_)) => "next step: delete the removed shards' keys".to_owned(),
    }
}
