//! Runs one reconciliation pass: asks the planner for the next steps and executes them until none
//! is ready. The caller holds the stream mutex.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use rsc_core::resharding::{Action, DrainCheck, Plan, StreamView, plan_next};
use rsc_core::{Command, Group, MigrationStep, ShardSet};
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::{BlockReason, DrainBlocker, DrainStatus, MutexToken, ShardDeletion};

use crate::doubt;
use crate::inbox::Request;
use crate::meter;
use crate::provisioning::{MutexKeepAlive, provision};
use crate::refusal::CoordinatorError;
use crate::shared::Services;
use crate::streams;
use crate::submit::submit;

/// Limits how long a pass holds the stream mutex. The next pass continues the work.
const MAX_ITERATIONS: usize = 64;
const MAX_CONCURRENT_DELETIONS: usize = 16;

/// The state of the stream at the end of a pass.
pub(crate) struct PassResult {
    pub(crate) groups: Vec<Group>,
    pub(crate) next: Plan,
    /// The Redis time at which `next` was planned.
    pub(crate) now: Timestamp,
}

/// Executes every migration step that is ready.
///
/// # Errors
/// Stops at the first error. Committed steps remain, and the next pass resumes after them.
pub(crate) async fn reconcile(
    services: &Arc<Services>,
    prefix: &str,
    token: &MutexToken,
) -> Result<PassResult, CoordinatorError> {
    let mutexes = MutexKeepAlive { stream: (prefix, token), groups: Vec::new() };
    let result = mutexes.run(services, run_steps(services, prefix, token)).await;
    meter::migration_pass(if result.is_ok() { "done" } else { "failed" });
    result
}

async fn run_steps(
    services: &Arc<Services>,
    prefix: &str,
    token: &MutexToken,
) -> Result<PassResult, CoordinatorError> {
    let mut shard_states = BTreeMap::new();
    let new_migration_id = new_migration_id();
    let mut iterations = 0;
    loop {
        let groups = streams::load_stream_groups(services, prefix).await?;
        let now = redis_time(services, prefix).await?;
        let view = StreamView {
            groups: &groups,
            now,
            settings: &services.settings.timing,
            checks: &shard_states,
            fresh_id: &new_migration_id,
        };
        let next = plan_next(&view);
        iterations += 1;
        if next.actions.is_empty() || iterations > MAX_ITERATIONS {
            return Ok(PassResult { groups, next, now });
        }
        // The plan is valid only if the mutex was held throughout.
        streams::renew(services, prefix, token).await?;
        for todo in next.actions {
            match todo {
                Action::CheckDrained(shards) => {
                    shard_states.extend(check_shard_states(services, prefix, &shards, &groups).await?)
                }
                Action::Delete(shards) => {
                    // Read each shard server's clock before renewing the mutex. A deletion that
                    // runs within one TTL of that time then runs while the mutex is held.
                    let times = services.store.shard_times(prefix, &shards).await;
                    let failed = |error| {
                        CoordinatorError::store_logged(&error, "read the time of shard servers", prefix)
                    };
                    let deadlines = times.map_err(failed)?;
                    let ttl = millis(services.settings.mutex_ttl);
                    let deadlines =
                        deadlines.into_iter().map(|(shard, time)| (shard, time.plus(ttl))).collect();
                    streams::renew(services, prefix, token).await?;
                    shard_states.extend(delete(services, prefix, deadlines, &groups).await?);
                }
                Action::Provision { group, shards } => {
                    shard_states.clear();
                    ensure_streams(services, &group, &shards).await?;
                    doubt::report_progress();
                }
                Action::Step { group, resharding_id, step } => {
                    shard_states.clear();
                    commit_step(services, &group, &resharding_id, step).await?;
                }
            }
        }
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

pub(crate) fn new_migration_id() -> String {
    format!("reshard-{}", uuid::Uuid::new_v4())
}

pub(crate) async fn redis_time(services: &Services, prefix: &str) -> Result<Timestamp, CoordinatorError> {
    let failed = |error| CoordinatorError::store_logged(&error, "read Redis time", prefix);
    services.store.ping().await.map_err(failed)
}

/// Commits one migration step through the group's actor.
pub(crate) async fn commit_step(
    services: &Arc<Services>,
    group: &GroupKey,
    resharding_id: &str,
    step: MigrationStep,
) -> Result<(), CoordinatorError> {
    let name = step.name();
    let command = Command::Migrate { resharding_id: resharding_id.to_owned(), step };
    let result = submit(services, group, Request::Command(command)).await.map(|_| ());
    if result.is_ok() {
        doubt::report_progress();
    }
    if let Err(error) = &result {
        let code = error.code.as_str();
        tracing::debug!(%group, resharding_id, step = name, code, reason = error.message, "migration step failed");
    }
    result
}

/// Provisions the shards or, if provisioning is disabled, checks that they exist.
pub(crate) async fn ensure_streams(
    services: &Services,
    group: &GroupKey,
    shards: &ShardSet,
) -> Result<(), CoordinatorError> {
    if services.settings.provisioning_enabled || services.store.kind() == "memory" {
        return provision(services, group, shards).await;
    }
    let (prefix, name) = (group.stream_prefix(), group.consumer_group().to_owned());
    let failed = |error| CoordinatorError::store_logged(&error, "inspect shards", prefix);
    let drain_checks =
        services.store.check_drained(prefix, shards, std::slice::from_ref(&name)).await.map_err(failed)?;
    let is_missing = |check: &DrainStatus| match check {
        DrainStatus::Empty { key_exists, .. } => !key_exists,
        DrainStatus::NotEmpty { blockers: waits } => {
            waits.iter().any(|wait| wait.reason == BlockReason::GroupMissing)
        }
    };
    match drain_checks.iter().find(|(_, check)| is_missing(check)) {
        None => Ok(()),
        Some((shard, _)) => {
            let message = format!(
                "streams.provisioning-enabled is false and consumer group {name} does not exist on stream {prefix}:{shard}; create it (XGROUP CREATE {prefix}:{shard} {name} 0 MKSTREAM) and the migration will continue"
            );
            Err(CoordinatorError::new(ErrorCode::ProvisioningFailed, message))
        }
    }
}

fn coordinated(groups: &[Group]) -> Vec<String> {
    groups.iter().map(|group| group.key.consumer_group().to_owned()).collect()
}

/// Checks whether every Redis consumer group has finished reading `shards`.
pub(crate) async fn check_drained(
    services: &Services,
    prefix: &str,
    shards: &ShardSet,
    groups: &[Group],
) -> Result<BTreeMap<u32, DrainStatus>, CoordinatorError> {
    let failed = |error| CoordinatorError::store_logged(&error, "inspect shards", prefix);
    let found = services.store.check_drained(prefix, shards, &coordinated(groups)).await.map_err(failed)?;
    services.resharding.stalls.track(prefix, groups, &found);
    Ok(found)
}

async fn check_shard_states(
    services: &Services,
    prefix: &str,
    shards: &ShardSet,
    groups: &[Group],
) -> Result<BTreeMap<u32, DrainCheck>, CoordinatorError> {
    let drain_checks = check_drained(services, prefix, shards, groups).await?;
    Ok(drain_checks.iter().map(|(shard, check)| (*shard, shard_state(check))).collect())
}

/// Converts a drain check into planner input.
pub(crate) fn shard_state(check: &DrainStatus) -> DrainCheck {
    match check {
        DrainStatus::Empty { key_exists, .. } => {
            DrainCheck { is_empty: true, exists: *key_exists, ..DrainCheck::default() }
        }
        DrainStatus::NotEmpty { blockers: waits } => {
            DrainCheck { exists: true, missing_groups: missing_groups(waits), ..DrainCheck::default() }
        }
    }
}

fn missing_groups(waits: &[DrainBlocker]) -> Vec<String> {
    let missing_groups = waits.iter().filter(|wait| wait.reason == BlockReason::GroupMissing);
    missing_groups.map(|wait| wait.consumer_group.clone()).collect()
}

/// Deletes removed shards. Each deletion atomically checks that the shard is drained and that its
/// deadline has not passed.
async fn delete(
    services: &Services,
    prefix: &str,
    shards: BTreeMap<u32, Timestamp>,
    groups: &[Group],
) -> Result<BTreeMap<u32, DrainCheck>, CoordinatorError> {
    let coordinated = coordinated(groups);
    let coordinated = coordinated.as_slice();
    let deletions = shards.into_iter().map(|(shard, not_after)| async move {
        let outcome = services.store.delete_shard(prefix, shard, coordinated, not_after).await;
        outcome.map(|outcome| (shard, outcome))
    });
    let mut shard_states = BTreeMap::new();
    let mut outcomes = futures_util::stream::iter(deletions).buffer_unordered(MAX_CONCURRENT_DELETIONS);
    while let Some(outcome) = outcomes.next().await {
        let failed = |error| CoordinatorError::store_logged(&error, "delete an empty shard", prefix);
        let (shard, outcome) = outcome.map_err(failed)?;
        meter::shard_deleted(matches!(outcome, ShardDeletion::Deleted));
        let found = match outcome {
            ShardDeletion::Deleted => {
                tracing::info!(prefix, shard, "deleted drained shard");
                DrainCheck { is_empty: true, ..DrainCheck::default() }
            }
            ShardDeletion::Absent => DrainCheck { is_empty: true, ..DrainCheck::default() },
            ShardDeletion::TooLate => {
                let message = format!(
                    "timed out deleting removed shards of stream {prefix}; the deletion will be retried"
                );
                return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message));
            }
            ShardDeletion::NotEmpty { blockers: waits } => {
                let is_scattered = waits.iter().all(|wait| wait.reason == BlockReason::PendingUndecided);
                DrainCheck {
                    is_empty: is_scattered,
                    exists: true,
                    is_scattered,
                    missing_groups: missing_groups(&waits),
                }
            }
        };
        shard_states.insert(shard, found);
    }
    Ok(shard_states)
}
