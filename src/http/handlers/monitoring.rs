//! Read-only `/monitoring/…` handlers. None of them takes a group mutex.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::web::Data;
use rsc_actors::AccessProblem;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::instance::{Compatibility, Health, HealthStatus, StoreHealth, UnhealthyGroup};
use rsc_store::StoreError;

use super::probes::check_ready;
use crate::diagnostics;
use crate::http::error::ApiError;
use crate::http::extract::names::GroupPath;
use crate::http::response::json_response;
use crate::http::state::AppState;

const GROUPS_TIMEOUT: Duration = Duration::from_secs(3);
const STORE_ERROR_TIMEOUT: Duration = Duration::from_millis(500);

/// `GET /monitoring/health`. Always returns 200; use `/readyz` for readiness.
pub(crate) async fn health(state: Data<AppState>) -> HttpResponse {
    json_response(HttpResponse::Ok(), &check_health(&state).await)
}

pub(crate) async fn is_degraded(state: &AppState) -> bool {
    check_health(state).await.status == HealthStatus::Degraded
}

async fn check_health(state: &AppState) -> Health {
    let coordinator = &state.coordinator;
    let (groups, ready) =
        tokio::join!(tokio::time::timeout(GROUPS_TIMEOUT, coordinator.groups()), check_ready(state));
    let groups = match groups {
        Ok(groups) => groups.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the store did not list the groups within {} s", GROUPS_TIMEOUT.as_secs())),
    };
    let reachable = groups.is_ok() || ready.is_ok();
    let known: BTreeSet<GroupKey> = groups
        .iter()
        .flat_map(|list| &list.groups)
        .filter_map(|group| GroupKey::new(&group.stream_prefix, &group.consumer_group).ok())
        .collect();
    // Probe permissions only if Redis responds.
    let said = coordinator.store_error();
    let said = tokio::time::timeout(STORE_ERROR_TIMEOUT, said).await.unwrap_or_default();
    let can_probe = ready.is_ok() || matches!(said, Some(StoreError::Rejected(_)));
    let lacking = if can_probe { coordinator.check_access(&known, groups.is_err()).await } else { None };
    let (lacking_now, lacking_before) = match lacking {
        Some(AccessProblem { message: said, is_current: true }) => (Some(said), None),
        before => (None, before.map(|lacking| lacking.message)),
    };
    // The store's own error is more specific than the failed requests that it causes.
    let said = said.map(|error| error.to_string());
    let (group_count, unhealthy_groups, missing, problem) = match groups {
        Ok(list) => {
            let count = list.groups.len();
            let unhealthy: Vec<_> =
                list.groups.into_iter().filter(|group| !group.healthy).map(unhealthy).collect();
            let problem = match (unhealthy.len(), list.missing.len()) {
                (0, 0) => None,
                (unhealthy, missing) => {
                    Some(format!("unhealthy groups: {unhealthy}; groups with missing metadata: {missing}"))
                }
            };
            (Some(count), unhealthy, list.missing, problem)
        }
        Err(message) => {
            let problem = said.clone().or_else(|| coordinator.recent_write_error()).or(Some(message));
            (None, Vec::new(), Vec::new(), problem)
        }
    };
    let unreplicated_groups = coordinator.unreplicated_groups();
    let problem = problem.or_else(|| {
        (unreplicated_groups > 0).then(|| {
            format!(
                "grants are withheld for {}: fewer than redis.wait-replicas replicas have acknowledged the latest commits; restore the replicas",
                rsc_protocol::pluralize(u64::try_from(unreplicated_groups).unwrap_or(u64::MAX), "group")
            )
        })
    });
    // Prefer the root cause over the unhealthy groups that result from it.
    let problem = lacking_now.or_else(|| coordinator.recent_write_error()).or(problem);
    let (status, reason) = if coordinator.is_terminating() {
        (HealthStatus::Terminating, Some("this instance is shutting down".to_owned()))
    } else if let Some(problem) =
        problem.or(ready.err().map(|error| said.unwrap_or(error.message().to_owned()))).or(lacking_before)
    {
        (HealthStatus::Degraded, Some(problem))
    } else {
        (HealthStatus::Up, None)
    };
    Health {
        status,
        reason,
        instance_id: state.instance_id.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: u64::try_from(state.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        store: StoreHealth {
            kind: coordinator.store_kind().to_owned(),
            reachable,
            no_writes: coordinator.global_write_error(),
        },
        group_count,
        unhealthy_groups,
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

/// `GET /monitoring/compatibility`.
pub(crate) async fn compatibility(state: Data<AppState>) -> HttpResponse {
    let (default_shard_count, max_shard_count) = state.coordinator.shard_counts();
    let body = Compatibility {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_versions: vec![rsc_protocol::PROTOCOL_VERSION],
        schema_version: rsc_protocol::SCHEMA_VERSION,
        layout_version: rsc_protocol::LAYOUT_VERSION,
        hash: rsc_protocol::routing::SHARD_HASH.to_owned(),
        waiting_heartbeats: true,
        default_shard_count,
        max_shard_count,
    };
    json_response(HttpResponse::Ok(), &body)
}

/// `GET /monitoring/groups`.
pub(crate) async fn groups(state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.groups().await?))
}

/// `GET /monitoring/streams/{p}/groups/{g}`.
pub(crate) async fn summary(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.group_summary(&group).await?))
}

/// `GET …/members`.
pub(crate) async fn members(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let snapshot = state.coordinator.snapshot(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &diagnostics::members(&snapshot)))
}

/// `GET …/assignments`.
pub(crate) async fn assignments(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let snapshot = state.coordinator.snapshot(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &diagnostics::assignments(&snapshot)))
}

/// `GET …/actor`.
pub(crate) async fn actor(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.actor(&group).await?))
}
