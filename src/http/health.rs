//! Readiness and health checks, shared by the probe, metrics and monitoring handlers.

use std::time::Duration;

use actix_web::web::Data;
use rsc_coordinator::GroupHealth;
use rsc_coordinator::diagnostics::MAX_LISTED_PROBLEMS;
use rsc_protocol::ErrorCode;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::instance::{Health, HealthStatus, ReplicaShortfall, StoreHealth, UnhealthyGroup};
use rsc_protocol::lag::GroupLag;
use rsc_protocol::memory::{MemoryCondition, MemoryProblem};
use rsc_protocol::problems::{GroupProblems, ProblemKind, Severity};
use rsc_store::StoreError;

use super::error::ApiError;
use super::state::AppState;
use crate::auth::Streams;
use crate::telemetry::group_metrics::InstanceState;

const READY_TIMEOUT: Duration = Duration::from_secs(2);
const GROUPS_TIMEOUT: Duration = Duration::from_secs(3);
const STORE_ERROR_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_DEGRADED_GROUPS: usize = 100;
const OVERLOADED: &str = "this instance is overloaded: requests wait for CPU time, so it slows members down \
                          and refuses some requests; give it more CPU time, or add an instance";
const REDACTED: &str = "Redis rejects some commands; the details require access to all streams";

/// Checks that the store is reachable and the server is not shutting down.
pub(crate) async fn check_ready(state: &AppState) -> Result<(), ApiError> {
    match tokio::time::timeout(READY_TIMEOUT, state.coordinator.health().ready()).await {
        Ok(ready) => Ok(ready?),
        Err(_) => Err(ApiError::new(
            ErrorCode::RedisUnavailable,
            format!("Redis did not respond within {} s", READY_TIMEOUT.as_secs()),
        )),
    }
}

/// Checks the instance for its metrics. The groups' problems have metrics of their own.
pub(crate) async fn instance_state(state: &Data<AppState>) -> InstanceState {
    let shared = state.clone();
    let check = move |_| async move { check(&shared, &Streams::default()).await.1 };
    state.coordinator.in_background(check).await.unwrap_or(InstanceState::UNKNOWN)
}

/// Checks the store, its permissions and the groups of `streams`, and reports the most likely root
/// cause. Must run in the background, because it iterates over all groups in memory.
pub(crate) async fn check_health(state: &AppState, streams: &Streams) -> Health {
    check(state, streams).await.0
}

async fn check(state: &AppState, streams: &Streams) -> (Health, InstanceState) {
    let coordinator = &state.coordinator;
    let allows = |stream: &str| streams.allows(stream);
    let ((), groups, ready, replica_shortfalls, isolation_problem) = tokio::join!(
        coordinator.refresh_lag(allows),
        tokio::time::timeout(GROUPS_TIMEOUT, coordinator.queries().health(&allows)),
        check_ready(state),
        tokio::time::timeout(READY_TIMEOUT, coordinator.health().replica_shortfalls()),
        tokio::time::timeout(READY_TIMEOUT, coordinator.groups().isolation_problem())
    );
    let replica_shortfalls = replica_shortfalls.unwrap_or_default();
    let groups = match groups {
        Ok(groups) => groups.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the store did not list the groups within {} s", GROUPS_TIMEOUT.as_secs())),
    };
    let reachable = groups.is_ok() || ready.is_ok();
    let known = groups.as_ref().map(|groups| groups.checked.clone()).unwrap_or_default();
    let store_error = tokio::time::timeout(STORE_ERROR_TIMEOUT, coordinator.health().store_error())
        .await
        .unwrap_or_default();
    // Probe permissions only if Redis responds.
    let can_probe = ready.is_ok() || matches!(store_error, Some(StoreError::Rejected(_)));
    let lag = coordinator.lag().list(allows, MAX_DEGRADED_GROUPS);
    let describe_first = |condition: MemoryCondition| {
        lag.memory_problems.iter().find(|node| node.condition == condition).map(describe_memory)
    };
    let full_node = describe_first(MemoryCondition::Full);
    let filling_node = describe_first(MemoryCondition::Filling);
    // A cached probe would contradict a failed read or a full node.
    let is_probe_outdated = groups.is_err() || full_node.is_some();
    let mut access =
        if can_probe { coordinator.health().check_access(&known, is_probe_outdated).await } else { None };
    // The store's own error is more specific than the failed requests that it causes.
    let explain =
        |symptom: &str| store_error.as_ref().map_or_else(|| symptom.to_owned(), ToString::to_string);

    let (group_count, unhealthy_groups, missing, group_problem) = match groups {
        Ok(GroupHealth { count, problems: list, .. }) => {
            let unhealthy: Vec<_> = list.groups.into_iter().map(unhealthy).collect();
            let problem = match (unhealthy.len(), list.missing.len()) {
                (0, 0) => None,
                (unhealthy, missing) => {
                    Some(format!("unhealthy groups: {unhealthy}; groups with missing metadata: {missing}"))
                }
            };
            (Some(count), unhealthy, list.missing, problem)
        }
        Err(message) => (None, Vec::new(), Vec::new(), Some(explain(&message))),
    };
    let unsampled_groups = group_count.unwrap_or(0).saturating_sub(coordinator.lag().sampled_count(allows));
    let unreplicated_groups = coordinator.health().unreplicated_groups();
    let degraded_groups = problems_with(Severity::Error, &lag.groups);
    let with_full_shards = degraded_groups
        .iter()
        .find(|group| group.problems.iter().any(|problem| problem.kind == ProblemKind::ShardFull));
    let group_warnings = problems_with(Severity::Warning, &lag.groups);

    // Redis errors can name the keys of any stream.
    let redact = |message: String| if streams.is_limited() { REDACTED.to_owned() } else { message };
    // A full Redis does not block existing groups, so it must not hide a problem that does.
    let rejected_probe = access.take_if(|access| access.is_out_of_memory).map(|access| access.message);
    let out_of_memory = full_node.or(rejected_probe);

    let write_error = coordinator.health().recent_write_error();
    let instance = InstanceState {
        is_degraded: !coordinator.is_terminating()
            && (access.is_some()
                || write_error.is_some()
                || group_count.is_none()
                || unreplicated_groups > 0
                || !replica_shortfalls.is_empty()
                || ready.is_err()
                || out_of_memory.is_some()),
        is_out_of_memory: out_of_memory.is_some(),
    };

    // Causes come before symptoms. An access problem that could not be rechecked may be outdated.
    let problems = [
        access.as_ref().filter(|access| access.is_current).map(|access| redact(access.message.clone())),
        write_error.map(redact),
        coordinator.overload().is_overloaded().then(|| OVERLOADED.to_owned()),
        describe_shortfalls(&replica_shortfalls),
        group_problem,
        replication_problem(unreplicated_groups),
        ready.err().map(|error| explain(&error.message)),
        access.map(|access| redact(access.message)),
        out_of_memory.clone(),
        with_full_shards.and_then(|group| describe_degraded(group, lag.degraded_count)),
        filling_node,
        degraded_groups.first().and_then(|group| describe_degraded(group, lag.degraded_count)),
    ];
    let (status, reason) = match problems.into_iter().flatten().next() {
        _ if coordinator.is_terminating() => {
            (HealthStatus::Terminating, Some("this instance is shutting down".to_owned()))
        }
        Some(problem) => (HealthStatus::Degraded, Some(problem)),
        None => (HealthStatus::Up, None),
    };
    let health = Health {
        status,
        reason,
        instance_id: state.instance_id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: u64::try_from(state.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        store: StoreHealth {
            kind: coordinator.health().store_kind().as_str().to_owned(),
            reachable,
            write_error: coordinator.health().global_write_error(),
            out_of_memory,
            replica_shortfalls,
            replica_warnings: coordinator.health().replica_warnings(),
        },
        group_count,
        unhealthy_groups,
        degraded_groups,
        group_warnings,
        unsampled_groups,
        memory_problems: lag.memory_problems,
        persistence_problems: coordinator.persistence_problems(),
        isolation_problem: isolation_problem.unwrap_or_default(),
        missing,
        unreplicated_groups,
    };
    (health, instance)
}

fn unhealthy(group: GroupResponse) -> UnhealthyGroup {
    UnhealthyGroup {
        stream_prefix: group.stream_prefix,
        consumer_group: group.consumer_group,
        error_code: group.error_code,
        message: group.message,
    }
}

/// Returns the groups whose samples show problems of this severity, with those problems.
fn problems_with(severity: Severity, groups: &[GroupLag]) -> Vec<GroupProblems> {
    let select = |lag: &GroupLag| {
        let problems = lag.problems.iter().filter(|problem| problem.severity == severity);
        GroupProblems {
            stream_prefix: lag.stream_prefix.clone(),
            consumer_group: lag.consumer_group.clone(),
            problems: problems.take(MAX_LISTED_PROBLEMS).cloned().collect(),
        }
    };
    groups.iter().map(select).filter(|group| !group.problems.is_empty()).collect()
}

fn describe_degraded(first: &GroupProblems, count: usize) -> Option<String> {
    let problem = first.problems.first()?;
    let name = format!("{}/{}", first.stream_prefix, first.consumer_group);
    Some(format!("degraded groups: {count}; {name}: {}", problem.title))
}

fn describe_memory(node: &MemoryProblem) -> String {
    node.problem.detail.trim_end_matches('.').to_owned()
}

fn replication_problem(unreplicated_groups: usize) -> Option<String> {
    (unreplicated_groups > 0).then(|| {
        format!(
            "grants are withheld for {}: too few replicas have acknowledged the latest commits in time; \
             restore the replicas",
            rsc_protocol::pluralize(unreplicated_groups as u64, "group")
        )
    })
}

fn describe_shortfalls(shortfalls: &[ReplicaShortfall]) -> Option<String> {
    let (ReplicaShortfall { node, required, configured, confirmed, slow_replicas }, others) =
        shortfalls.split_first()?;
    let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let shortfall =
        rsc_protocol::instance::describe_shortfall(*required, *configured, *confirmed, slow_replicas);
    let can_do_without_slow = !slow_replicas.is_empty() && confirmed >= configured;
    let advice = if can_do_without_slow { "repair or stop a slow replica" } else { "restore the replicas" };
    Some(format!("streams wait for the replicas of {node}{others}: {shortfall}; {advice}"))
}
