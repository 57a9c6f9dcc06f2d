//! Read-only `/monitoring/…` handlers. None of them takes a group mutex.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::diagnostics;
use rsc_coordinator::{CoordinatorSettings, GroupQuery, TopQuery};
use rsc_protocol::GroupKey;
use rsc_protocol::instance::Compatibility;
use rsc_protocol::problems::Problem;

use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::names::GroupPath;
use crate::http::extract::query::Query;
use crate::http::health::check_health;
use crate::http::middleware::access::may_see_messages;
use crate::http::response::{background_json, json_response};
use crate::http::state::AppState;

/// `GET /monitoring/health`. Always returns 200; use `/readyz` for readiness.
pub(crate) async fn health(
    request: HttpRequest,
    streams: Streams,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let shared = state.clone();
    let shows_keys = may_see_messages(&request, &state);
    background_json(&state.coordinator, move |coordinator| async move {
        let mut health = check_health(&shared, &streams).await;
        if shows_keys {
            health.memory_problems = coordinator.memory().problems_with_keys(|stream| streams.allows(stream));
        }
        Ok(health)
    })
    .await
}

/// `GET /monitoring/compatibility`.
pub(crate) async fn compatibility(state: Data<AppState>) -> HttpResponse {
    let CoordinatorSettings { default_shard_count, max_shard_count, .. } = *state.coordinator.settings();
    let body = Compatibility {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol_versions: vec![rsc_protocol::PROTOCOL_VERSION],
        schema_version: rsc_protocol::SCHEMA_VERSION,
        layout_version: rsc_protocol::LATEST_STORAGE_FORMAT,
        hash: rsc_protocol::routing::SHARD_HASH.to_owned(),
        long_polling: true,
        default_shard_count,
        max_shard_count,
    };
    json_response(HttpResponse::Ok(), &body)
}

/// `GET /monitoring/groups`. Without `limit` or `top`, returns the whole list.
pub(crate) async fn groups(
    request: HttpRequest,
    streams: Streams,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let top = top_query(&query)?;
    let parameter = |name| query.get(name).map(str::to_owned);
    let query =
        GroupQuery { stream: parameter("stream"), after: parameter("after"), limit: query.optional_limit()? };
    let shows_message_data = may_see_messages(&request, &state);
    background_json(&state.coordinator, move |coordinator| async move {
        let allows = |stream: &str| streams.allows(stream);
        let mut list = match &top {
            Some(top) => diagnostics::top_groups(&coordinator, top, &allows).await?,
            None => diagnostics::group_list(&coordinator, &query, &allows).await?,
        };
        if shows_message_data {
            for group in &mut list.groups {
                let Ok(key) = GroupKey::new(&group.stream_prefix, &group.consumer_group) else { continue };
                diagnostics::add_message_data(&coordinator, &key, &mut group.problems);
            }
        }
        Ok(list)
    })
    .await
}

fn top_query(query: &Query) -> Result<Option<TopQuery>, ApiError> {
    let prefer = query.get("prefer");
    let Some(count) = query.count("top")? else {
        return if prefer.is_some() { Err(ApiError::invalid("prefer requires top")) } else { Ok(None) };
    };
    if let Some(other) = ["stream", "limit", "after"].into_iter().find(|name| query.get(name).is_some()) {
        return Err(ApiError::invalid(format!("top and {other} cannot be combined")));
    }
    Ok(Some(TopQuery { count, prefer: prefer.unwrap_or_default().to_owned() }))
}

/// `GET /monitoring/streams/{p}/groups/{g}`.
pub(crate) async fn summary(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    state.coordinator.refresh_lag_of(group.stream_prefix()).await;
    let listed = state.coordinator.queries().listed(&group).await?;
    let mut summary = diagnostics::summary(&state.coordinator, listed);
    add_message_data_if_allowed(&request, &state, &group, &mut summary.problems);
    Ok(json_response(HttpResponse::Ok(), &summary))
}

/// `GET …/members`.
pub(crate) async fn members(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    state.coordinator.refresh_lag_of(group.stream_prefix()).await;
    let snapshot = state.coordinator.queries().snapshot(&group).await?;
    let lag = state.coordinator.lag().summary(&group);
    let mut members = diagnostics::members(&snapshot, &lag);
    add_message_data_if_allowed(&request, &state, &group, &mut members.problems);
    Ok(json_response(HttpResponse::Ok(), &members))
}

/// `GET …/assignments`.
pub(crate) async fn assignments(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    state.coordinator.refresh_lag_of(group.stream_prefix()).await;
    let snapshot = state.coordinator.queries().verified_snapshot(&group).await?;
    let lag = state.coordinator.lag().summary(&group);
    let mut assignments = diagnostics::assignments(&snapshot, &lag);
    add_message_data_if_allowed(&request, &state, &group, &mut assignments.problems);
    Ok(json_response(HttpResponse::Ok(), &assignments))
}

/// Adds the error and the key that the group's problems are about, if the caller may see them.
pub(super) fn add_message_data_if_allowed(
    request: &HttpRequest,
    state: &AppState,
    group: &GroupKey,
    problems: &mut [Problem],
) {
    if may_see_messages(request, state) {
        diagnostics::add_message_data(&state.coordinator, group, problems);
    }
}

/// `GET …/actor`.
pub(crate) async fn actor(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.queries().actor(&group).await?))
}
