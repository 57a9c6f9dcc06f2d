//! Handlers for the stream list, retention, stream deletion and dead letters.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::DeadLetterAction;
use rsc_protocol::pending::SkipRequest;
use rsc_protocol::streams::{DeadLetterRequest, DeleteStreamRequest, RetentionRequest};
use serde_json::json;

use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::extract::query::Query;
use crate::http::middleware::audit::record_change;
use crate::http::response::json_response;
use crate::http::route_spec::{REDRIVE, RouteSpec};
use crate::http::state::AppState;

/// `GET /monitoring/streams`.
pub(crate) async fn list(
    http: HttpRequest,
    streams: Streams,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&http)?;
    let after = query.get("after").unwrap_or_default().to_owned();
    let limit = query.limit()?;
    let include = move |prefix: &str| *prefix > *after && streams.allows(prefix);
    let list = state.coordinator.in_background(async move |coordinator| {
        let list = coordinator.data().list_streams(include, limit).await;
        list.map(|mut list| {
            list.streams.iter_mut().for_each(|stream| coordinator.lag().complete_stream(stream));
            list
        })
    });
    Ok(json_response(HttpResponse::Ok(), &list.await??))
}

/// `GET /streams/{p}/retention`.
pub(crate) async fn retention(
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.data().retention(&prefix).await?))
}

/// `POST /streams/{p}/retention`.
pub(crate) async fn set_retention(
    http: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RetentionRequest>,
) -> Result<HttpResponse, ApiError> {
    let (previous, response) = state.coordinator.data().set_retention(&prefix, request).await?;
    record_change(&http, json!(previous), json!(response.retention()));
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE /streams/{p}`.
pub(crate) async fn delete(
    http: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<DeleteStreamRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.data().delete_stream(&prefix, request).await?;
    record_change(&http, &response, ());
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `POST …/skip`.
pub(crate) async fn skip(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<SkipRequest>,
) -> Result<HttpResponse, ApiError> {
    // The audit entry of a failed request also names the message.
    record_change(&http, json!({"shardIndex": request.shard_index, "id": request.id}), ());
    let response = state.coordinator.data().skip(&group, request).await?;
    record_change(&http, (), &response);
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `GET …/dead-letters`.
pub(crate) async fn dead_letters(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&http)?;
    let after = query.entry_id("after")?;
    let list = state.coordinator.data().dead_letters(&group, after, query.limit()?).await?;
    Ok(json_response(HttpResponse::Ok(), &list))
}

/// `POST …/dead-letters/redrive` and `POST …/dead-letters/purge`.
pub(crate) async fn change_dead_letters(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<DeadLetterRequest>,
) -> Result<HttpResponse, ApiError> {
    let is_redrive = RouteSpec::name_of(&http) == REDRIVE;
    let action = if is_redrive { DeadLetterAction::Redrive } else { DeadLetterAction::Purge };
    let response = state.coordinator.data().change_dead_letters(&group, action, request).await?;
    record_change(&http, (), &response);
    Ok(json_response(HttpResponse::Ok(), &response))
}
