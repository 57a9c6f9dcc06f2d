//! What operators ask for: change the count, or take a change back (protocol 6, 8).

use std::sync::Arc;

use rsc_core::migration::stream;
use rsc_core::{Group, Migration, MigrationSpec, MigrationStep, ShardSet};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::resharding::{
    MigrationResponse, MigrationState, NOOP, Retire, RollbackNote, RollbackRequest, ScalePlan, ScaleRequest,
    ScaleResponse,
};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp, counted};
use rsc_store::MutexToken;

use super::pass::{self, ensure_streams, fresh_id, record, redis_time};
use crate::blocked;
use crate::creation::check_reason;
use crate::doubt::{self, Progress};
use crate::meter;
use crate::refusal::Refusal;
use crate::shared::Shared;
use crate::streams;

/// What a scale request came to.
#[derive(Debug)]
pub enum Scaled {
    /// Done, or under way by itself.
    Done(ScaleResponse),
    /// It was only asked what would happen.
    Planned(ScalePlan),
}

fn check_target(shared: &Shared, asked: i64) -> Result<u32, Refusal> {
    let most = shared.settings.max_shard_count;
    match u32::try_from(asked) {
        Ok(count) if count <= most => Ok(count),
        _ => Err(Refusal::invalid(format!("targetShardCount is {asked}: 0 to {most} are allowed"))),
    }
}

/// Runs a piece of work on the pool, whoever waits for it or not, counted at the gate. `doubt`: what may have become of it
/// when nobody waits for its end any more.
async fn detached<T: Send + 'static>(
    shared: &Arc<Shared>,
    doubt: Option<String>,
    work: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    let Some(running) = shared.gate.enter() else { return Err(Refusal::terminating()) };
    let (reply, answer) = tokio::sync::oneshot::channel();
    let progress = Progress::new();
    let told = progress.clone();
    shared.workers.spawn(async move {
        let _caller_gone = reply.send(told.of(work).await);
        drop(running);
    });
    doubt::answered(shared.lease(), &progress, answer, doubt.as_deref()).await
}

/// Changes the shard count of a stream, in all of its groups. `only_group`: asked for through one group, which must be
/// the only one.
pub(crate) async fn scale(
    shared: &Arc<Shared>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    request: ScaleRequest,
) -> Result<Scaled, Refusal> {
    check_stream_prefix(prefix).map_err(|error| Refusal::invalid(error.to_string()))?;
    check_reason(&request.requested_by, &request.reason, "the shard count is changed")?;
    let target = check_target(shared, request.target_shard_count)?;
    let (task, prefix, only_group) = (Arc::clone(shared), prefix.to_owned(), only_group.cloned());
    let doubt = (!request.dry_run).then(|| doubt::migration(&prefix));
    detached(shared, doubt, async move {
        let groups = streams::groups(&task, &prefix).await?;
        check_groups(&prefix, &groups, only_group.as_ref())?;
        if request.dry_run {
            blocked::check(&task, &groups).await?;
            return super::plan::plan(&task, &prefix, &groups, target, &request).await.map(Scaled::Planned);
        }
        let token = streams::lock(&task, &prefix).await?;
        let result = scale_locked(&task, &prefix, only_group.as_ref(), target, &request, &token).await;
        streams::unlock(&task, &prefix, token).await;
        meter::lifecycle("scale", result.as_ref().map_or_else(meter::refused_as, |_| "done"));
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
            Err(refusal) => {
                let (code, why, requested_by) =
                    (refusal.code.as_str(), refusal.text(), &request.requested_by);
                match refusal.in_doubt {
                    None => tracing::info!(prefix, target, requested_by, code, why, "not scaled"),
                    Some(_) => tracing::warn!(prefix, target, requested_by, code, why, "not scaled yet"),
                }
            }
        }
        result.map(Scaled::Done)
    })
    .await
}

fn check_groups(prefix: &str, groups: &[Group], only_group: Option<&GroupKey>) -> Result<(), Refusal> {
    if let Some(group) = only_group {
        if groups.iter().all(|found| found.key != *group) {
            return Err(Refusal::not_found(group));
        }
        if groups.len() > 1 {
            let message = format!(
                "stream {prefix} has {} groups, which have one shard count: scale the stream with POST /coord/v1/streams/{prefix}/scale",
                groups.len()
            );
            return Err(Refusal::new(ErrorCode::ShardCountMismatch, message));
        }
    } else if groups.is_empty() {
        let message = format!("no group exists on stream {prefix}: create it first, or check its name");
        return Err(Refusal::new(ErrorCode::StreamNotFound, message));
    }
    Ok(())
}

async fn scale_locked(
    shared: &Arc<Shared>,
    prefix: &str,
    only_group: Option<&GroupKey>,
    target: u32,
    request: &ScaleRequest,
    token: &MutexToken,
) -> Result<ScaleResponse, Refusal> {
    let mut groups = streams::groups(shared, prefix).await?;
    check_groups(prefix, &groups, only_group)?;
    let running = running(&groups).cloned();
    let id = match running {
        Some(running) => {
            carried_on(prefix, &running, target, request)?;
            running.resharding_id
        }
        None => {
            refuse_in_a_round(&groups)?;
            if groups.iter().any(|group| group.shard_count != groups[0].shard_count) {
                groups = pass::drive(shared, prefix, token).await?.groups;
                if let Some(running) = self::running(&groups) {
                    return Err(other_runs(prefix, running));
                }
            }
            if groups.iter().all(|group| group.shard_count == target) {
                return Ok(noop(prefix, target, &groups));
            }
            prepare(shared, prefix, &groups, target, request).await?
        }
    };
    let recorded = groups.first().map(|group| doubt::recorded_migration(&id, &group.key));
    let on_record = |refusal: Refusal| Refusal { in_doubt: recorded.clone(), ..refusal };
    let progress = pass::drive(shared, prefix, token).await.map_err(on_record)?;
    let is_behind = |group: &&Group| {
        let state = group.migration(&id).map(|migration| migration.state);
        !matches!(state, Some(MigrationState::Active | MigrationState::Draining | MigrationState::Deprecated))
    };
    if let Some(group) = progress.groups.iter().find(is_behind) {
        return Err(on_record(not_yet(group, &progress)));
    }
    let mut response = response(prefix, &id, target, &progress.groups);
    for row in response.migrations.iter_mut().filter(|row| !row.state.is_over()) {
        row.waits_for = waits_for(&progress.next);
    }
    Ok(response)
}

/// The migration that is under way in any group of the stream.
pub(super) fn running(groups: &[Group]) -> Option<&Migration> {
    let running = groups.iter().filter_map(Group::active_migration);
    running.max_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()))
}

/// Refuses a request that is another than the running migration came from.
pub(super) fn carried_on(
    prefix: &str,
    running: &Migration,
    target: u32,
    request: &ScaleRequest,
) -> Result<(), Refusal> {
    if running.to_shard_count != target || running.state.is_back() {
        return Err(other_runs(prefix, running));
    }
    if request.retire.is_some_and(|retire| retire != running.retire) {
        return Err(retires_otherwise(prefix, running));
    }
    Ok(())
}

fn other_runs(prefix: &str, running: &Migration) -> Refusal {
    Refusal::new(ErrorCode::ActiveMigrationExists, running.in_the_way(prefix))
}

/// The same target, and another `retire` than the migration began with.
fn retires_otherwise(prefix: &str, running: &Migration) -> Refusal {
    let (id, to) = (&running.resharding_id, running.to_shard_count);
    let retire = match running.retire {
        Retire::Keep => "KEEP",
        Retire::Delete => "DELETE",
    };
    let to = counted(to, "shard");
    let way_back = if running.has_way_back() { ", or roll it back first" } else { "" };
    let message = format!(
        "migration {id} of stream {prefix} to {to} is running with retire {retire}, which cannot be changed on the way: ask \
         without retire to carry it on{way_back}"
    );
    Refusal::new(ErrorCode::ActiveMigrationExists, message)
}

fn not_yet(group: &Group, progress: &pass::Progress) -> Refusal {
    let message = format!("group {} has not come so far yet: {}", group.key, progress.next.waits_for);
    Refusal::new(ErrorCode::MutexUnavailable, message)
}

pub(super) fn refuse_in_a_round(groups: &[Group]) -> Result<(), Refusal> {
    match groups.iter().find(|group| group.metadata_correction.is_some()) {
        None => Ok(()),
        Some(group) => {
            let message = format!(
                "redis has lost writes of group {}, its members are being brought back: try again later",
                group.key
            );
            Err(Refusal::new(ErrorCode::MetadataSyncInProgress, message))
        }
    }
}

/// Records the migration in every group, or in none.
async fn prepare(
    shared: &Arc<Shared>,
    prefix: &str,
    groups: &[Group],
    target: u32,
    request: &ScaleRequest,
) -> Result<String, Refusal> {
    let id = fresh_id();
    let newest = groups.iter().flat_map(|group| group.migrations.values()).map(|it| it.created_at).max();
    let now = redis_time(shared, prefix).await?;
    let spec = MigrationSpec {
        resharding_id: id.clone(),
        from_shard_count: groups.first().map_or(0, |group| group.shard_count),
        to_shard_count: target,
        // The newest of a stream wins: it is later than any before it, whatever the clock does.
        created_at: newest.map_or(now, |newest| now.max(newest.plus(1))),
        requested_by: request.requested_by.clone(),
        reason: request.reason.clone(),
        deprecated_after: request.deprecated_after,
        retire: request.retire.unwrap_or_default(),
        repairs: false,
    };
    for group in groups {
        let step = MigrationStep::Prepare { spec: Box::new(spec.clone()), compare: false };
        if let Err(refusal) = record(shared, &group.key, &id, step).await {
            let is_taken_back = unprepare(shared, groups, &id, now, &refusal).await;
            let doubt = (!is_taken_back).then(|| doubt::migration(prefix));
            return Err(Refusal { in_doubt: doubt, ..refusal });
        }
    }
    Ok(id)
}

/// One group refused, or could not be asked: what was recorded in others is taken back. The refusing one is asked too:
/// its answer may have been lost. Returns whether nothing of it is left.
async fn unprepare(
    shared: &Arc<Shared>,
    groups: &[Group],
    id: &str,
    now: Timestamp,
    refusal: &Refusal,
) -> bool {
    let mut is_taken_back = true;
    let note = RollbackNote {
        requested_by: "coordinator".to_owned(),
        reason: format!("one group refused it: {}", refusal.message),
        requested_at: now,
    };
    for group in groups {
        let step = MigrationStep::Rollback { note: Box::new(note.clone()), whole: false, compare: false };
        match record(shared, &group.key, id, step).await {
            Ok(()) => {}
            Err(refusal) if refusal.code == ErrorCode::MigrationNotFound => {}
            Err(refusal) => {
                let (group, reason) = (&group.key, &refusal.message);
                tracing::warn!(%group, resharding_id = id, reason, "a migration that another group refused could not be taken back here; it goes on by itself");
                is_taken_back = false;
            }
        }
    }
    is_taken_back
}

fn response(prefix: &str, id: &str, target: u32, groups: &[Group]) -> ScaleResponse {
    let rows = groups.iter().filter_map(|group| Some(group.migration(id)?.response(&group.key)));
    ScaleResponse {
        stream_prefix: prefix.to_owned(),
        resharding_id: id.to_owned(),
        target_shard_count: target,
        affected_consumer_groups: names(groups),
        migrations: rows.collect(),
    }
}

pub(super) fn names(groups: &[Group]) -> Vec<String> {
    groups.iter().map(|group| group.key.consumer_group().to_owned()).collect()
}

/// The answer to a change that changes nothing.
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
        affected_consumer_groups: names(groups),
        migrations: groups.iter().map(row).collect(),
    }
}

/// Takes a migration back, in all groups of the stream.
pub(crate) async fn roll_back(
    shared: &Arc<Shared>,
    group: &GroupKey,
    resharding_id: &str,
    request: RollbackRequest,
) -> Result<MigrationResponse, Refusal> {
    check_reason(&request.requested_by, &request.reason, "the migration is rolled back")?;
    let (task, group, id) = (Arc::clone(shared), group.clone(), resharding_id.to_owned());
    let doubt = Some(doubt::rollback(&id, &group));
    detached(shared, doubt, async move {
        let prefix = group.stream_prefix();
        let token = streams::lock(&task, prefix).await?;
        let result = roll_back_locked(&task, &group, &id, &request, &token).await;
        streams::unlock(&task, prefix, token).await;
        meter::lifecycle("rollback", result.as_ref().map_or_else(meter::refused_as, |_| "done"));
        match &result {
            Ok(row) => {
                tracing::info!(%group, resharding_id = id, state = ?row.state, requested_by = request.requested_by, reason = request.reason, "rolled back");
                task.resharding.watch(&task, prefix, true);
            }
            Err(refusal) => {
                let (code, why, requested_by) = (refusal.code.as_str(), refusal.text(), &request.requested_by);
                match refusal.in_doubt {
                    None => tracing::info!(%group, resharding_id = id, requested_by, code, why, "not rolled back"),
                    Some(_) => tracing::warn!(%group, resharding_id = id, requested_by, code, why, "not rolled back yet"),
                }
            }
        }
        result
    })
    .await
}

async fn roll_back_locked(
    shared: &Arc<Shared>,
    group: &GroupKey,
    id: &str,
    request: &RollbackRequest,
    token: &MutexToken,
) -> Result<MigrationResponse, Refusal> {
    let prefix = group.stream_prefix();
    let groups = streams::groups(shared, prefix).await?;
    if groups.iter().all(|found| found.key != *group) {
        return Err(Refusal::not_found(group));
    }
    let records = || groups.iter().filter_map(|group| Some((group, group.migration(id)?)));
    if records().next().is_none() {
        return Err(unknown(group, id));
    }
    refuse_in_a_round(&groups)?;
    let is_back = records().any(|(_, migration)| migration.state.is_back());
    if !is_back {
        let whole = records().any(|(_, migration)| migration.activated_at.is_some());
        let note = RollbackNote {
            requested_by: request.requested_by.clone(),
            reason: request.reason.clone(),
            requested_at: redis_time(shared, prefix).await?,
        };
        // Every record is asked before any is changed: none may have gone too far.
        if let Some((_, migration)) = records().find(|(_, migration)| migration.has_gone_too_far()) {
            return Err(too_late(migration));
        }
        let (first, migration) = records().next().ok_or_else(|| unknown(group, id))?;
        if whole {
            let known = migration.from_shard_count.max(migration.to_shard_count);
            ensure_streams(shared, &first.key, &ShardSet::from(0..known)).await?;
        }
        let step = MigrationStep::Rollback { note: Box::new(note), whole, compare: false };
        let rollback = doubt::rollback(id, group);
        // Its words for a doubt are about one step; this is what was asked for.
        let doubtful = |refusal: Refusal| Refusal { in_doubt: refusal.in_doubt.map(|_| rollback), ..refusal };
        record(shared, &first.key, id, step).await.map_err(doubtful)?;
    }
    let recorded = Some(doubt::rollback(id, group));
    let on_record = |refusal: Refusal| Refusal { in_doubt: recorded.clone(), ..refusal };
    let progress = pass::drive(shared, prefix, token).await.map_err(on_record)?;
    let is_behind = |group: &&Group| {
        let migration = group.migration(id);
        migration.is_some_and(|migration| {
            !(migration.count_restored || migration.state == MigrationState::RolledBack)
        })
    };
    if let Some(group) = progress.groups.iter().find(is_behind) {
        return Err(on_record(not_yet(group, &progress)));
    }
    let found = progress.groups.iter().find(|found| found.key == *group);
    let row = found.and_then(|found| Some(found.migration(id)?.response(&found.key)));
    let mut row = row.ok_or_else(|| unknown(group, id))?;
    if !row.state.is_over() {
        row.waits_for = waits_for(&progress.next);
    }
    Ok(row)
}

fn too_late(migration: &Migration) -> Refusal {
    let id = &migration.resharding_id;
    let why = if migration.repairs {
        "it brings the stream's groups, whose records differ, to one count".to_owned()
    } else {
        let stage = match migration.deleting && migration.state != MigrationState::Deprecated {
            true => "keys of its removed shards are being deleted",
            false => "it is finished",
        };
        format!("{stage}: scale to {} instead", counted(migration.from_shard_count, "shard"))
    };
    Refusal::new(ErrorCode::RollbackNotAllowed, format!("migration {id} cannot be rolled back: {why}"))
}

fn unknown(group: &GroupKey, id: &str) -> Refusal {
    let message =
        format!("group {group} has no migration {id}: GET …/migrations lists those that are remembered");
    Refusal::new(ErrorCode::MigrationNotFound, message)
}

/// What comes next for a stream, in a sentence.
pub(crate) fn waits_for(next: &stream::Next) -> String {
    match next.todo.first() {
        None => next.waits_for.clone(),
        Some(stream::Todo::Step { group, step, .. }) => {
            let what = match step {
                MigrationStep::Prepare { .. } => "record the migration",
                MigrationStep::Provisioned => "record that the streams exist",
                MigrationStep::Activate => "tell producers the new count",
                MigrationStep::BeginDrain => "begin to drain the removed shards",
                MigrationStep::Retire(_) => "stop assigning the removed shards that are empty",
                MigrationStep::Reopen(_) => "assign removed shards again that have new records",
                MigrationStep::BeginDelete => "begin to delete the removed shards' keys",
                MigrationStep::Finish => "finish the migration",
                MigrationStep::Rollback { .. } => "record the rollback",
                MigrationStep::RestoreCount => "tell producers the former count",
            };
            format!("next step, in group {group}: {what}")
        }
        Some(stream::Todo::Provision { group, .. }) => {
            format!("next step: create what is missing of the streams of group {group}")
        }
        Some(stream::Todo::Prove(_)) => "next step: look whether the removed shards are empty".to_owned(),
        Some(stream::Todo::Delete(_)) => "next step: delete the removed shards' keys".to_owned(),
    }
}
