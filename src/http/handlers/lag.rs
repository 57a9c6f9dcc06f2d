//! Handlers for lag samples and shard repair (protocol: "Lag and message flow").

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_protocol::lag::RepairRequest;

use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::extract::query::Query;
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
    background_json(&state.coordinator, move |coordinator| async move {
        Ok(coordinator.lag().list(includes, limit))
    })
    .await
}

/// `GET …/lag`.
pub(crate) async fn group(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let lag = state.coordinator.lag().group(&group);
    if lag.total.is_none() {
        // Distinguishes an unknown group from one that has not been sampled yet.
        state.coordinator.queries().summary(&group).await?;
    }
    Ok(json_response(HttpResponse::Ok(), &lag))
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
