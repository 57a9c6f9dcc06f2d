//! Resharding handlers (protocol: "Resharding").

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_actors::ScaleOutcome;
use rsc_protocol::GroupKey;
use rsc_protocol::resharding::{RollbackRequest, ScaleRequest};
use serde_json::json;

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, MigrationPath, StreamPath};
use crate::http::middleware::audit::record_change;
use crate::http::response::json_response;
use crate::http::state::AppState;

/// `POST /streams/{p}/scale`.
pub(crate) async fn scale_stream(
    http: HttpRequest,
    StreamPath(stream_prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<ScaleRequest>,
) -> Result<HttpResponse, ApiError> {
    scale(&http, &state, &stream_prefix, None, request).await
}

/// `POST /streams/{p}/groups/{g}/scale`.
pub(crate) async fn scale_group(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<ScaleRequest>,
) -> Result<HttpResponse, ApiError> {
    scale(&http, &state, group.stream_prefix(), Some(&group), request).await
}

async fn scale(
    http: &HttpRequest,
    state: &AppState,
    stream_prefix: &str,
    group: Option<&GroupKey>,
    request: ScaleRequest,
) -> Result<HttpResponse, ApiError> {
    Ok(match state.coordinator.scale(stream_prefix, group, request).await? {
        ScaleOutcome::Done(response) => {
            let from = response.migrations.first().map(|migration| migration.from_shard_count);
            let from = from.map(|from| json!({"shardCount": from}));
            let after =
                json!({"shardCount": response.target_shard_count, "reshardingId": response.resharding_id});
            record_change(http, from, after);
            json_response(HttpResponse::Accepted(), &response)
        }
        ScaleOutcome::Planned(plan) => json_response(HttpResponse::Ok(), &plan),
    })
}

/// `POST …/migrations/{id}/rollback`.
pub(crate) async fn roll_back(
    http: HttpRequest,
    MigrationPath { group, resharding_id }: MigrationPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.roll_back(&group, &resharding_id, request).await?;
    record_change(
        &http,
        json!({"shardCount": response.to_shard_count, "reshardingId": response.resharding_id}),
        json!({"shardCount": response.from_shard_count, "state": response.state}),
    );
    Ok(json_response(HttpResponse::Accepted(), &response))
}

/// `GET …/migrations/{id}`.
pub(crate) async fn read(
    MigrationPath { group, resharding_id }: MigrationPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.migration(&group, &resharding_id).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `GET …/migrations`.
pub(crate) async fn list(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.migrations(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}
