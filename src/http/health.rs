//! Readiness and health checks, shared by the probe, metrics and monitoring handlers.

use std::time::Duration;

use actix_web::web::Data;
use rsc_coordinator::GroupHealth;
use rsc_protocol::ErrorCode;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::instance::{Health, HealthStatus, StoreHealth, UnhealthyGroup};
use rsc_protocol::lag::LagList;
use rsc_store::StoreError;

use super::error::ApiError;
use super::state::AppState;
use crate::auth::Streams;

const READY_TIMEOUT: Duration = Duration::from_secs(2);
const GROUPS_TIMEOUT: Duration = Duration::from_secs(3);
const STORE_ERROR_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_DEGRADED_GROUPS: usize = 100;
const REDACTED: &str = "Redis rejects some commands; the details require access to all streams";

/// Checks that the store is reachable and the server is not shutting down.
pub(crate) async fn check_ready(state: &AppState) -> Result<(), ApiError> {
    match tokio::time::timeout(READY_TIMEOUT, state.coordinator.health().ready()).await {
        Ok(ready) => Ok(ready?),
        Err(_) => Err(ApiError::new(
            ErrorCode::RedisUnavailable,
            format!("the store did not respond within {} s", READY_TIMEOUT.as_secs()),
        )),
    }
}

pub(crate) async fn is_degraded(state: &Data<AppState>) -> bool {
    let shared = state.clone();
    let check = move |_| async move { check_health(&shared, &Streams::default()).await.status };
    state.coordinator.in_background(check).await.ok().is_none_or(|status| status == HealthStatus::Degraded)
}

/// Checks the store, its permissions and the groups of `streams`, and reports the most likely root
/// cause. Must run in the background, because it iterates over all groups in memory.
pub(crate) async fn check_health(state: &AppState, streams: &Streams) -> Health {
    let coordinator = &state.coordinator;
    let allows = |stream: &str| streams.allows(stream);
    let (groups, ready) = tokio::join!(
        tokio::time::timeout(GROUPS_TIMEOUT, coordinator.queries().health(&allows)),
        check_ready(state)
    );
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
    let mut access =
        if can_probe { coordinator.health().check_access(&known, groups.is_err()).await } else { None };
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
    let unreplicated_groups = coordinator.health().unreplicated_groups();
    let mut flow = coordinator.lag().list(allows, MAX_DEGRADED_GROUPS);
    flow.groups.retain(|group| group.status.is_degraded());

    // Redis errors can name the keys of any stream.
    let redact = |message: String| if streams.is_limited() { REDACTED.to_owned() } else { message };
    // A full Redis does not block existing groups, so it must not hide a problem that does.
    let out_of_memory = access.take_if(|access| access.is_out_of_memory).map(|access| access.message);

    // Causes come before symptoms. An access problem that could not be rechecked may be outdated.
    let problems = [
        access.as_ref().filter(|access| access.is_current).map(|access| redact(access.message.clone())),
        coordinator.health().recent_write_error().map(redact),
        group_problem,
        replication_problem(unreplicated_groups),
        ready.err().map(|error| explain(error.message())),
        access.map(|access| redact(access.message)),
        out_of_memory.clone(),
        flow_problem(&flow),
    ];
    let (status, reason) = match problems.into_iter().flatten().next() {
        _ if coordinator.is_terminating() => {
            (HealthStatus::Terminating, Some("this instance is shutting down".to_owned()))
        }
        Some(problem) => (HealthStatus::Degraded, Some(problem)),
        None => (HealthStatus::Up, None),
    };
    Health {
        status,
        reason,
        instance_id: state.instance_id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: u64::try_from(state.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        store: StoreHealth {
            kind: coordinator.health().store_kind().to_owned(),
            reachable,
            write_error: coordinator.health().global_write_error(),
            out_of_memory,
        },
        group_count,
        unhealthy_groups,
        degraded_groups: flow.groups,
        missing,
        unreplicated_groups,
    }
}

fn unhealthy(group: GroupResponse) -> UnhealthyGroup {
    UnhealthyGroup {
        stream_prefix: group.stream_prefix,
        consumer_group: group.consumer_group,
        error_code: group.error_code,
        message: group.message,
    }
}

fn flow_problem(flow: &LagList) -> Option<String> {
    let group = flow.groups.first()?;
    let problem = group.problems.first()?;
    let count = flow.degraded_count;
    let name = format!("{}/{}", group.stream_prefix, group.consumer_group);
    Some(format!("degraded groups: {count}; {name}: {}; {}", problem.message, problem.hint))
}

fn replication_problem(unreplicated_groups: usize) -> Option<String> {
    (unreplicated_groups > 0).then(|| {
        format!(
            "grants are withheld for {}: fewer than redis.wait-replicas replicas have \
             acknowledged the latest commits; restore the replicas",
            rsc_protocol::pluralize(unreplicated_groups as u64, "group")
        )
    })
}
