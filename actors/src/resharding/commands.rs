//! Handles scale and rollback requests.

use std::sync::Arc;

use rsc_core::resharding::{creation_time, next_epoch, plan_layouts};
use rsc_core::{Group, MigrationSpec, MigrationStep, ShardSet};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::resharding::{
    MigrationKind, MigrationResponse, MigrationState, NOOP, RollbackNote, RollbackRequest, ScalePlan,
    ScaleRequest, ScaleResponse,
};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::MutexToken;

use super::drain::group_names;
use super::preconditions::{
    check_groups, check_no_correction, check_no_seek, check_ordered, check_resumable, check_target,
    is_ordered, migration_conflict, migration_not_found, rollback_not_allowed, running_migration,
};
use super::reconcile::{PassResult, commit_step, ensure_streams, new_migration_id, reconcile};
use super::status::describe_wait;
use super::watcher::Resharder;
use super::{dry_run, key_order};
use crate::admin::task::run_detached;
use crate::admin::validate::check_reason;
use crate::error::{CoordinatorError, InDoubt, Result};
use crate::message::WatchStream;
use crate::metrics;
use crate::query::blocked;
use crate::services::Services;
use crate::storage::{fences, index, stream_lock};

/// The result of a scale request.
#[derive(Debug)]
pub enum ScaleOutcome {
    /// The migration finished or continues in the background.
    Done(ScaleResponse),
    /// The request was a dry run.
    Planned(ScalePlan),
}

/// The result of a rollback request.
#[derive(Debug)]
pub struct RollbackOutcome {
    /// The migration's current status.
    pub migration: MigrationResponse,
    /// Whether an earlier request had already started the rollback.
    pub is_repeat: bool,
}

/// Implements [`Coordinator::scale`](crate::Coordinator::scale).
pub(crate) async fn scale(
    resharder: &Arc<Resharder>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    request: ScaleRequest,
) -> Result<ScaleOutcome> {
    check_stream_prefix(prefix).map_err(CoordinatorError::from_validation)?;
    check_reason(&request.requested_by, &request.reason, "the shard count is changed")?;
    let requested = check_target(&resharder.services, &request)?;
    let (this, prefix, only_group) = (Arc::clone(resharder), prefix.to_owned(), only_group.cloned());
    let in_doubt = (!request.dry_run).then(|| InDoubt::MigrationStart(prefix.clone()));
    run_detached(&resharder.services, in_doubt, async move {
        let services = &this.services;
        let groups = index::load_stream_groups(services, &prefix).await?;
        check_groups(&prefix, &groups, only_group.as_ref())?;
        check_no_seek(&groups)?;
        let target = requested.unwrap_or(groups[0].shard_count);
        let ordered = check_ordered(&groups, target, &request)?;
        if target < groups[0].shard_count {
            services.require_messages("drain shards")?;
        }
        if ordered && (target != groups[0].shard_count || !is_ordered(&groups)) {
            services.require_messages("keep key order across a resize")?;
        }
        if groups.iter().any(|group| target > group.shard_count) {
            blocked::ensure_free_memory(services).await?;
        }
        if request.dry_run {
            blocked::ensure_writable(services, &groups).await?;
            return dry_run::plan(&this, &prefix, &groups, target, &request).await.map(ScaleOutcome::Planned);
        }
        let token = stream_lock::lock(services, &prefix).await?;
        let result = scale_locked(&this, &prefix, only_group.as_ref(), requested, &request, &token).await;
        stream_lock::unlock(services, &prefix, token).await;
        let ScaleRequest { requested_by, reason, .. } = &request;
        metrics::admin_operation("scale", &result);
        match &result {
            Ok(ScaleResponse { resharding_id, .. }) => {
                tracing::info!(prefix, target, resharding_id, requested_by, reason, "scaled");
                this.watch(WatchStream { prefix, immediately: true });
            }
            Err(error) => error.log_admin_failure("scale", prefix, requested_by),
        }
        result.map(ScaleOutcome::Done)
    })
    .await
}

async fn scale_locked(
    Resharder { services, drains, .. }: &Resharder,
    prefix: &str,
    only_group: Option<&GroupKey>,
    requested: Option<u32>,
    request: &ScaleRequest,
    token: &MutexToken,
) -> Result<ScaleResponse> {
    let mut groups = index::load_stream_groups(services, prefix).await?;
    check_groups(prefix, &groups, only_group)?;
    let running = running_migration(&groups).cloned();
    let target = requested.unwrap_or(groups[0].shard_count);
    let (id, kind, from) = match running {
        Some(running) => {
            check_resumable(prefix, &running, target, request)?;
            (running.resharding_id.clone(), running.kind(), running.from_shard_count)
        }
        None => {
            check_no_correction(&groups)?;
            // The fences of an ordered stream can reveal a lost resize.
            if is_ordered(&groups) || groups.iter().any(|group| group.shard_count != groups[0].shard_count) {
                groups = reconcile(services, drains, prefix, token).await?.groups;
                check_groups(prefix, &groups, only_group)?;
                if let Some(running) = running_migration(&groups) {
                    return Err(migration_conflict(prefix, running));
                }
            }
            let ordered = check_ordered(&groups, target, request)?;
            if groups.iter().all(|group| group.shard_count == target) && ordered == is_ordered(&groups) {
                return Ok(noop(prefix, target, &groups));
            }
            let id = prepare(services, prefix, &groups, (target, ordered), request).await?;
            (id, key_order::kind(&groups, ordered), groups[0].shard_count)
        }
    };
    let mark_in_doubt = |error: CoordinatorError| error.with_in_doubt(InDoubt::MigrationProgress(id.clone()));
    let pass = reconcile(services, drains, prefix, token).await.map_err(mark_in_doubt)?;
    check_groups(prefix, &pass.groups, only_group)?;
    let is_behind = |group: &&Group| {
        let state = group.migration(&id).map(|migration| migration.state);
        !matches!(state, Some(MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated))
    };
    if let Some(group) = pass.groups.iter().find(is_behind) {
        return Err(mark_in_doubt(group_not_ready(group, &pass)));
    }
    let mut response = response(prefix, &id, target, &pass.groups);
    response.warnings = key_order::warnings(prefix, &groups, kind, from != target);
    for row in response.migrations.iter_mut().filter(|row| !row.state.is_terminal()) {
        row.waits_for = describe_wait(&pass.next);
        row.waits_until = pass.next.wake_at;
    }
    Ok(response)
}

fn group_not_ready(group: &Group, pass: &PassResult) -> CoordinatorError {
    let message = format!("group {} is not ready yet: {}", group.key, describe_wait(&pass.next));
    CoordinatorError::new(ErrorCode::MutexUnavailable, message)
}

/// Adds a new migration to every group and returns its ID. Undoes it if any group fails.
async fn prepare(
    services: &Arc<Services>,
    prefix: &str,
    groups: &[Group],
    (target, ordered): (u32, bool),
    request: &ScaleRequest,
) -> Result<String> {
    let id = new_migration_id();
    let now = services.redis_time(prefix).await?;
    // A stream that was ordered before still has its fences.
    let fences = if ordered { fences::read_first(services, prefix).await? } else { Default::default() };
    let mut layouts = plan_layouts(groups, target, ordered, next_epoch(groups, &fences, now));
    if key_order::kind(groups, ordered) == MigrationKind::OrderingOn {
        layouts.kept = fences::replayable_shards(services, prefix, groups, target).await?;
    }
    let spec = MigrationSpec {
        resharding_id: id.clone(),
        from_shard_count: groups.first().map_or(0, |group| group.shard_count),
        to_shard_count: target,
        layouts,
        created_at: creation_time(groups, now),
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
            let in_doubt = (!is_undone).then(|| InDoubt::MigrationStart(prefix.to_owned()));
            return Err(error.with_in_doubt(in_doubt));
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
        reason: format!("failed to prepare one group: {}", error.clone().with_in_doubt(None)),
        requested_at: now,
    };
    for group in groups {
        let step =
            MigrationStep::Rollback { note: Box::new(note.clone()), published: false, catch_up: false };
        match commit_step(services, &group.key, id, step).await {
            Ok(()) => {}
            Err(error) if error.code == ErrorCode::MigrationNotFound => {}
            Err(error) => {
                tracing::warn!(group = %group.key, resharding_id = id, %error, "failed to undo migration");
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
        warnings: Vec::new(),
    }
}

/// Builds the response for a stream that already has the requested count.
fn noop(prefix: &str, count: u32, groups: &[Group]) -> ScaleResponse {
    let row = |group: &Group| MigrationResponse {
        resharding_id: NOOP.to_owned(),
        stream_prefix: prefix.to_owned(),
        consumer_group: group.key.consumer_group().to_owned(),
        kind: MigrationKind::Resize,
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
        waits_until: None,
        drain: Vec::new(),
        can_be_rolled_back: false,
        rollback_blocked_by: Vec::new(),
        warnings: Vec::new(),
    };
    ScaleResponse { migrations: groups.iter().map(row).collect(), ..response(prefix, NOOP, count, groups) }
}

/// Implements [`Coordinator::roll_back`](crate::Coordinator::roll_back).
pub(crate) async fn roll_back(
    resharder: &Arc<Resharder>,
    group: &GroupKey,
    resharding_id: &str,
    request: RollbackRequest,
) -> Result<RollbackOutcome> {
    check_reason(&request.requested_by, &request.reason, "the migration is rolled back")?;
    resharder.services.require_messages("roll back a migration")?;
    let (this, group, id) = (Arc::clone(resharder), group.clone(), resharding_id.to_owned());
    let in_doubt = Some(InDoubt::Rollback(id.clone()));
    run_detached(&resharder.services, in_doubt, async move {
        let services = &this.services;
        let prefix = group.stream_prefix();
        let token = stream_lock::lock(services, prefix).await?;
        let result = roll_back_locked(&this, &group, &id, &request, &token).await;
        stream_lock::unlock(services, prefix, token).await;
        let RollbackRequest { requested_by, reason } = &request;
        metrics::admin_operation("rollback", &result);
        match &result {
            Ok(RollbackOutcome { migration: MigrationResponse { state, .. }, .. }) => {
                tracing::info!(%group, resharding_id = id, ?state, requested_by, reason, "rolled back");
                this.watch(WatchStream { prefix: prefix.to_owned(), immediately: true });
            }
            Err(error) => error.log_admin_failure("rollback", &group, requested_by),
        }
        result
    })
    .await
}

async fn roll_back_locked(
    Resharder { services, drains, .. }: &Resharder,
    group: &GroupKey,
    id: &str,
    request: &RollbackRequest,
    token: &MutexToken,
) -> Result<RollbackOutcome> {
    let prefix = group.stream_prefix();
    let groups = index::load_stream_groups(services, prefix).await?;
    if groups.iter().all(|found| found.key != *group) {
        return Err(CoordinatorError::not_found(group));
    }
    let migrations = || groups.iter().filter_map(|group| Some((group, group.migration(id)?)));
    let (first, migration) = migrations().next().ok_or_else(|| migration_not_found(group, id))?;
    check_no_correction(&groups)?;
    let mark_in_doubt = |error: CoordinatorError| error.with_in_doubt(InDoubt::Rollback(id.to_owned()));
    let is_repeat = migrations().any(|(_, migration)| migration.state.is_rollback());
    if !is_repeat {
        let published = migrations().any(|(_, migration)| migration.activated_at.is_some());
        let note = RollbackNote {
            requested_by: request.requested_by.clone(),
            reason: request.reason.clone(),
            requested_at: services.redis_time(prefix).await?,
        };
        // Check every group before changing any.
        if let Some((_, migration)) = migrations().find(|(_, migration)| migration.is_irreversible()) {
            return Err(rollback_not_allowed(migration));
        }
        if published {
            let known = migration.from_shard_count.max(migration.to_shard_count);
            ensure_streams(services, &first.key, &ShardSet::from(0..known)).await?;
        }
        let step = MigrationStep::Rollback { note: Box::new(note), published, catch_up: false };

        // Describe the uncertainty in terms of the rollback rather than one internal step.
        let relabel =
            |error: CoordinatorError| if error.in_doubt().is_some() { mark_in_doubt(error) } else { error };
        commit_step(services, &first.key, id, step).await.map_err(relabel)?;
    }

    let pass = reconcile(services, drains, prefix, token).await.map_err(mark_in_doubt)?;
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
        row.waits_for = describe_wait(&pass.next);
        row.waits_until = pass.next.wake_at;
    }
    Ok(RollbackOutcome { migration: row, is_repeat })
}
