//! Handles scale and rollback requests.

use std::sync::Arc;

use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::storage::provision::{check_provision, provision};
use rsc_actors::{Actors, WatchStream};
use rsc_group_core::resize::{creation_time, next_epoch};
use rsc_group_core::{Group, Layouts, Migration, MigrationSpec, MigrationStep, ShardSet};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::resize::{
    MigrationKind, MigrationResponse, MigrationState, NOOP, Retire, RollbackNote, RollbackRequest, ScalePlan,
    ScaleRequest, ScaleResponse,
};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::MutexToken;

use super::drain::group_names;
use super::forecast::Forecast;
use super::preconditions::{
    check_groups, check_no_correction, check_no_seek, check_resumable, check_target, migration_conflict,
    migration_in_the_way, migration_not_found, rollback_not_allowed,
};
use super::reconcile::{Expectation, PassResult, commit_step, new_migration_id, reconcile};
use super::status::describe_wait;
use super::{Resizes, dry_run, key_order};
use crate::admin::validate::check_request;
use crate::admin::{placement, warnings};
use crate::health::blocked;
use crate::metrics;
use crate::stream::groups::load_stream_groups;
use crate::stream::{layouts, stream_lock};

/// The result of a scale request.
#[derive(Debug)]
pub enum ScaleOutcome {
    /// The resize finished or continues in the background.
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

impl Resizes {
    /// Changes the shard count of a stream in all of its groups (protocol: "Resizing").
    ///
    /// If `only_group` is set, it must be the stream's only group.
    ///
    /// # Errors
    /// `ACTIVE_MIGRATION_EXISTS`; see also protocol: "HTTP API". If the error is in doubt, the
    /// resize may have started and will then continue in the background.
    pub async fn scale(
        self: &Arc<Self>,
        prefix: &str,
        only_group: Option<&GroupKey>,
        request: ScaleRequest,
    ) -> Result<ScaleOutcome> {
        check_stream_prefix(prefix).map_err(CoordinatorError::from_validation)?;
        check_request(&request.requested_by, Some(&request.reason))?;
        let target = check_target(&self.storage, &request)?;
        self.storage.messages()?;
        let adoption = warnings::of_adoption(&self.catalog, prefix, target).await;
        let in_doubt = (!request.dry_run).then(|| InDoubt::ResizeStart(prefix.to_owned()));
        let operation = {
            let resizes = Arc::clone(self);
            let prefix = prefix.to_owned();
            let only_group = only_group.cloned();
            async move { check_and_scale(&resizes, &prefix, only_group.as_ref(), target, &request).await }
        };
        let mut outcome = self.tasks.run_detached(in_doubt, operation).await?;
        let (planned_count, found) = match &mut outcome {
            ScaleOutcome::Done(done) => (None, &mut done.warnings),
            ScaleOutcome::Planned(plan) => (Some(plan.target_shard_count), &mut plan.warnings),
        };
        found.extend(adoption);
        found.extend(placement::warning(&self.storage, prefix, target));
        found.extend(warnings::of_resize(&self.catalog, prefix, planned_count).await);
        Ok(outcome)
    }

    /// Rolls back a resize in all groups of the stream (protocol: "Resizing").
    ///
    /// # Errors
    /// `MIGRATION_NOT_FOUND`, `ROLLBACK_NOT_ALLOWED` or `GROUP_WOULD_STOP`. See also protocol: "HTTP API".
    pub async fn roll_back(
        self: &Arc<Self>,
        group: &GroupKey,
        resharding_id: &str,
        request: RollbackRequest,
    ) -> Result<RollbackOutcome> {
        check_request(&request.requested_by, Some(&request.reason))?;
        self.storage.messages()?;
        let dry_run = request.dry_run;
        let in_doubt = (!dry_run).then(|| InDoubt::Rollback(resharding_id.to_owned()));
        let operation = {
            let resizes = Arc::clone(self);
            let group = group.clone();
            let id = resharding_id.to_owned();
            async move { lock_and_roll_back(&resizes, &group, &id, &request).await }
        };
        let mut outcome = self.tasks.run_detached(in_doubt, operation).await?;
        let planned_count = (dry_run && !outcome.is_repeat).then_some(outcome.migration.from_shard_count);
        let unread = warnings::of_resize(&self.catalog, group.stream_prefix(), planned_count).await;
        outcome.migration.warnings.extend(unread);
        Ok(outcome)
    }
}

/// Checks the preconditions that need no mutex, then plans or starts the resize.
async fn check_and_scale(
    resizes: &Arc<Resizes>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    target: u32,
    request: &ScaleRequest,
) -> Result<ScaleOutcome> {
    let groups = load_stream_groups(&resizes.catalog, prefix).await?;
    check_groups(prefix, &groups, only_group)?;
    check_no_seek(&groups)?;
    if groups.iter().any(|group| target > group.shard_count) {
        blocked::ensure_free_memory(&resizes.health).await?;
    }
    // This comes first, because the backlog afterwards includes messages that nothing waits for.
    let Forecast { mut warnings, rejection } =
        forecast(resizes, &groups, target, request.reject_if_blocked).await;
    if request.retire == Some(Retire::Delete) {
        warnings.extend(warnings::of_shard_deletion(&resizes.storage, prefix, &groups, target).await?);
    }
    if request.dry_run {
        blocked::ensure_writable(&resizes.health, &groups).await?;
        let mut plan = dry_run::plan(resizes, prefix, &groups, target, request).await?;
        plan.warnings.extend(warnings);
        plan.refusals.extend(rejection.as_ref().map(ToString::to_string));
        return Ok(ScaleOutcome::Planned(plan));
    }
    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    let scale =
        |token| async move { scale_locked(resizes, prefix, only_group, target, request, &token).await };
    let result = resizes.locks.locked(prefix, scale).await;
    let ScaleRequest { requested_by, reason, .. } = request;
    metrics::admin_operation("scale", &result);
    match &result {
        Ok(ScaleResponse { resharding_id, .. }) => {
            tracing::info!(prefix, target, resharding_id, requested_by, reason, "scaled");
            resizes.watch(WatchStream { prefix: prefix.to_owned(), immediately: true });
        }
        Err(error) => error.log_admin_failure("scale", prefix, requested_by),
    }
    let mut response = result?;
    response.warnings.extend(warnings);
    Ok(ScaleOutcome::Done(response))
}

/// Predicts the waits that follow if `groups` change to `shard_count`.
async fn forecast(
    resizes: &Resizes,
    groups: &[Group],
    shard_count: u32,
    reject_if_blocked: bool,
) -> Forecast {
    if changes_nothing(groups, shard_count) {
        return Forecast::default();
    }
    Forecast::read(&resizes.storage, groups, reject_if_blocked).await
}

/// The action that a scale request leads to.
pub(super) enum Decision {
    /// The stream already is as requested.
    Noop,
    /// The request repeats the one that started this migration.
    Resume(Box<Migration>),
    /// A new migration starts.
    Start,
}

/// Decides a scale request and its dry run alike. Fails if the request conflicts with the groups.
pub(super) fn decide(
    resizes: &Resizes,
    prefix: &str,
    groups: &[Group],
    target: u32,
    request: &ScaleRequest,
    now: Timestamp,
) -> Result<Decision> {
    if let Some(running) = migration_in_the_way(&resizes.storage, groups, request, now) {
        check_resumable(prefix, running, target, request)?;
        return Ok(Decision::Resume(Box::new(running.clone())));
    }
    check_no_correction(groups)?;
    if changes_nothing(groups, target) {
        return Ok(Decision::Noop);
    }
    Ok(Decision::Start)
}

fn changes_nothing(groups: &[Group], shard_count: u32) -> bool {
    groups.iter().all(|group| group.shard_count == shard_count)
}

async fn scale_locked(
    resizes: &Resizes,
    prefix: &str,
    only_group: Option<&GroupKey>,
    target: u32,
    request: &ScaleRequest,
    token: &MutexToken,
) -> Result<ScaleResponse> {
    let mut groups = load_stream_groups(&resizes.catalog, prefix).await?;
    check_groups(prefix, &groups, only_group)?;
    let now = resizes.storage.redis_time(prefix).await?;
    let mut decision = decide(resizes, prefix, &groups, target, request, now)?;
    // The shard fences can reveal a lost resize, which has to be repaired first.
    if !matches!(decision, Decision::Resume(_)) {
        groups = reconcile(resizes, prefix, token, Expectation::Work).await?.groups;
        check_groups(prefix, &groups, only_group)?;
        if let Some(running) = migration_in_the_way(&resizes.storage, &groups, request, now) {
            return Err(migration_conflict(prefix, running));
        }
        decision = decide(resizes, prefix, &groups, target, request, now)?;
    }
    let (id, from) = match decision {
        Decision::Noop => return Ok(noop(prefix, target, &groups)),
        Decision::Resume(running) => (running.resharding_id.clone(), running.from_shard_count),
        Decision::Start => {
            let coverage = dry_run::scale_coverage(prefix, &groups, request);
            coverage.check(&resizes.storage, request.plan.as_ref()).await?;
            let spec = new_migration(resizes, prefix, &groups, target, request).await?;
            let id = prepare(resizes, prefix, &groups, spec).await?;
            (id, groups[0].shard_count)
        }
    };
    let mark_in_doubt = |error: CoordinatorError| error.with_in_doubt(InDoubt::MigrationProgress(id.clone()));
    let pass = reconcile(resizes, prefix, token, Expectation::Work).await.map_err(mark_in_doubt)?;
    check_groups(prefix, &pass.groups, only_group)?;
    let is_behind = |group: &&Group| {
        let state = group.migration(&id).map(|migration| migration.state);
        !matches!(state, Some(MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated))
    };
    if let Some(group) = pass.groups.iter().find(is_behind) {
        return Err(mark_in_doubt(group_not_ready(group, &pass)));
    }
    let mut response = response(prefix, &id, target, &pass.groups);
    if from != target {
        response.warnings = key_order::warnings(&groups);
    }
    for row in response.migrations.iter_mut().filter(|row| !row.state.is_terminal()) {
        row.waits_for = describe_wait(&pass.next);
        row.waits_until = pass.next.wake_at;
    }
    Ok(response)
}

fn group_not_ready(group: &Group, pass: &PassResult) -> CoordinatorError {
    let message = format!("group {} is not ready yet: {}", group.key, describe_wait(&pass.next));
    CoordinatorError::new(ErrorCode::GroupNotReady, message)
}

/// Describes the migration that a scale request starts. Writes nothing.
pub(super) async fn new_migration(
    resizes: &Resizes,
    prefix: &str,
    groups: &[Group],
    target: u32,
    request: &ScaleRequest,
) -> Result<MigrationSpec> {
    let now = resizes.storage.redis_time(prefix).await?;
    let fences = layouts::read_first(&resizes.storage, prefix).await?;
    let from = groups.first().map_or(0, |group| group.shard_count);
    Ok(MigrationSpec {
        resharding_id: new_migration_id(),
        from_shard_count: from,
        to_shard_count: target,
        layouts: Layouts::new(from, target, next_epoch(groups, &fences, now)),
        created_at: creation_time(groups, now),
        requested_by: request.requested_by.clone(),
        reason: request.reason.clone(),
        deprecated_after: request.deprecated_after.map(|deadline| deadline.resolve(now)),
        retire: request.retire.unwrap_or_default(),
        repairs: false,
    })
}

/// Adds a new migration to every group and returns its ID. Undoes it if any group fails.
async fn prepare(resizes: &Resizes, prefix: &str, groups: &[Group], spec: MigrationSpec) -> Result<String> {
    let id = spec.resharding_id.clone();
    let now = resizes.storage.redis_time(prefix).await?;
    let step = MigrationStep::prepare(&spec, groups, false);
    for group in groups {
        if let Err(error) = commit_step(&resizes.actors, &group.key, &id, step.clone()).await {
            let is_undone = undo_prepare(&resizes.actors, groups, &id, now, &error).await;
            let in_doubt = (!is_undone).then(|| InDoubt::ResizeStart(prefix.to_owned()));
            return Err(error.with_in_doubt(in_doubt));
        }
    }
    Ok(id)
}

/// Rolls back a partially prepared migration. Returns `true` if that succeeded in every group.
///
/// This includes the group that failed, because its write may have been applied.
async fn undo_prepare(
    actors: &Actors,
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
        match commit_step(actors, &group.key, id, step).await {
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
        retire: rsc_protocol::resize::Retire::Keep,
        activated_at: None,
        draining_shards: Vec::new(),
        retired_shards: Vec::new(),
        rollback: None,
        replaced_by: None,
        waits_for: String::new(),
        waits_until: None,
        drain: Vec::new(),
        can_be_rolled_back: false,

        warnings: Vec::new(),
        is_unchanged: false,
        dry_run: false,
        confirm_with: None,
    };
    ScaleResponse { migrations: groups.iter().map(row).collect(), ..response(prefix, NOOP, count, groups) }
}

async fn lock_and_roll_back(
    resizes: &Arc<Resizes>,
    group: &GroupKey,
    id: &str,
    request: &RollbackRequest,
) -> Result<RollbackOutcome> {
    let prefix = group.stream_prefix();
    let roll_back = |token| async move { roll_back_locked(resizes, group, id, request, &token).await };
    let result = resizes.locks.locked(prefix, roll_back).await;
    let RollbackRequest { requested_by, reason, dry_run, .. } = request;
    if *dry_run {
        return result;
    }
    metrics::admin_operation("rollback", &result);
    match &result {
        Ok(RollbackOutcome { migration: MigrationResponse { state, .. }, .. }) => {
            tracing::info!(%group, resharding_id = id, ?state, requested_by, reason, "rolled back");
            resizes.watch(WatchStream { prefix: prefix.to_owned(), immediately: true });
        }
        Err(error) => error.log_admin_failure("rollback", group, requested_by),
    }
    result
}

async fn roll_back_locked(
    resizes: &Resizes,
    group: &GroupKey,
    id: &str,
    request: &RollbackRequest,
    token: &MutexToken,
) -> Result<RollbackOutcome> {
    let prefix = group.stream_prefix();
    let groups = load_stream_groups(&resizes.catalog, prefix).await?;
    if groups.iter().all(|found| found.key != *group) {
        return Err(CoordinatorError::not_found(group));
    }
    let migrations = || groups.iter().filter_map(|group| Some((group, group.migration(id)?)));
    let (first, migration) = migrations().next().ok_or_else(|| migration_not_found(group, id))?;
    check_no_correction(&groups)?;
    let mark_in_doubt = |error: CoordinatorError| error.with_in_doubt(InDoubt::Rollback(id.to_owned()));
    let is_repeat = migrations().any(|(_, migration)| migration.state.is_rollback());
    let published = migrations().any(|(_, migration)| migration.activated_at.is_some());
    let shards = ShardSet::from(0..migration.from_shard_count.max(migration.to_shard_count));
    // Check every group before changing any.
    if !is_repeat
        && let Some((_, migration)) = migrations().find(|(_, migration)| migration.is_irreversible())
    {
        return Err(rollback_not_allowed(migration));
    }
    let Forecast { warnings, rejection } = if is_repeat {
        Forecast::default()
    } else {
        forecast(resizes, &groups, migration.from_shard_count, request.reject_if_blocked).await
    };
    if let Some(rejection) = rejection {
        return Err(rejection);
    }
    if request.dry_run {
        blocked::ensure_writable(&resizes.health, &groups).await?;
        if published && !is_repeat {
            check_provision(&resizes.storage, &first.key, &shards).await?;
        }
        // After lost writes, the addressed group may lack the record until the stream is reconciled.
        let has_record = migrations().any(|(found, _)| found.key == *group);
        let current = resizes.migration(if has_record { group } else { &first.key }, id).await?;
        let limit = dry_run::rollback_coverage(prefix, &groups).plan(&resizes.storage).await?;
        let confirm_with = Some(limit.into());
        let migration = MigrationResponse { dry_run: true, warnings, confirm_with, ..current };
        return Ok(RollbackOutcome { migration, is_repeat });
    }
    if !is_repeat {
        dry_run::rollback_coverage(prefix, &groups).check(&resizes.storage, request.plan.as_ref()).await?;
        // The forecast has read every shard, which can take most of the mutex's lifetime.
        stream_lock::renew(&resizes.storage, prefix, token).await?;
        let note = RollbackNote {
            requested_by: request.requested_by.clone(),
            reason: request.reason.clone(),
            requested_at: resizes.storage.redis_time(prefix).await?,
        };
        if published {
            provision(&resizes.storage, &first.key, &shards, None).await?;
        }
        let step = MigrationStep::Rollback { note: Box::new(note), published, catch_up: false };

        // Describe the uncertainty in terms of the rollback rather than one internal step.
        let relabel =
            |error: CoordinatorError| if error.in_doubt().is_some() { mark_in_doubt(error) } else { error };
        commit_step(&resizes.actors, &first.key, id, step).await.map_err(relabel)?;
    }

    let pass = reconcile(resizes, prefix, token, Expectation::Work).await.map_err(mark_in_doubt)?;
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
    Ok(RollbackOutcome { migration: MigrationResponse { warnings, ..row }, is_repeat })
}
