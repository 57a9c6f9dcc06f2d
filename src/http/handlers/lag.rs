//! Handlers for lag samples and shard repair.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::diagnostics;
use rsc_protocol::lag::RepairRequest;
use rsc_protocol::{ErrorCode, GroupKey};

use super::monitoring::add_message_data_if_allowed;
use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::extract::query::Query;
use crate::http::middleware::access::may_see_messages;
use crate::http::middleware::audit::record_change;
use crate::http::response::{background_json, json_response};
use crate::http::state::AppState;

/// `GET /monitoring/lag`.
pub(crate) async fn list(
    request: HttpRequest,
    streams: Streams,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let wanted = query.get("stream").map(str::to_owned);
    let limit = query.limit()?;
    let includes =
        move |stream: &str| streams.allows(stream) && wanted.as_ref().is_none_or(|wanted| wanted == stream);
    let shows_message_data = may_see_messages(&request, &state);
    background_json(&state.coordinator, move |coordinator| async move {
        coordinator.refresh_lag(&includes).await;
        let mut list = coordinator.lag().list(&includes, limit);
        diagnostics::add_problems(&coordinator, &mut list).await;
        if shows_message_data {
            list.memory_problems = coordinator.memory().problems_with_keys(&includes);
            for lag in &mut list.groups {
                let Ok(key) = GroupKey::new(&lag.stream_prefix, &lag.consumer_group) else { continue };
                diagnostics::add_message_data(&coordinator, &key, &mut lag.problems);
            }
        }
        Ok(list)
    })
    .await
}

/// `GET …/lag`.
pub(crate) async fn group(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    state.coordinator.refresh_lag_of(group.stream_prefix()).await;
    let mut lag = state.coordinator.lag().group(&group);
    let snapshot = match state.coordinator.queries().listed(&group).await {
        Ok(listed) => listed.snapshot,
        // The last sample is still of use while Redis is unavailable.
        Err(error) if lag.total.is_some() && error.code != ErrorCode::GroupNotFound => Err(error),
        Err(error) => return Err(error.into()),
    };
    lag.problems = diagnostics::problems(snapshot.as_ref(), &lag);
    add_message_data_if_allowed(&request, &state, &group, &mut lag.problems);
    Ok(json_response(HttpResponse::Ok(), &lag))
}

/// `GET …/lag/history`.
pub(crate) async fn history(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    state.coordinator.refresh_lag_of(group.stream_prefix()).await;
    let history = state.coordinator.lag().history(&group);
    // The history is still of use while Redis is unavailable.
    if let Err(error) = state.coordinator.queries().listed(&group).await
        && (history.points.is_empty() || error.code == ErrorCode::GroupNotFound)
    {
        return Err(error.into());
    }
    Ok(json_response(HttpResponse::Ok(), &history))
}

/// `POST /streams/{p}/repair`.
pub(crate) async fn repair(
    http: HttpRequest,
    StreamPath(stream_prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RepairRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.data().repair_shards(&stream_prefix, request).await?;
    record_change(&http, (), (!response.dry_run).then_some(&response));
    Ok(json_response(HttpResponse::Ok(), &response))
}
