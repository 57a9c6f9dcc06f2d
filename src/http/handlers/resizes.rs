//! Handlers for resizes and key order (protocol: "Resizing").

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::diagnostics;
use rsc_coordinator::{GroupQuery, RollbackOutcome, ScaleOutcome};
use rsc_protocol::GroupKey;
use rsc_protocol::ordering::GiveUpOrderRequest;
use rsc_protocol::problems::GroupProblems;
use rsc_protocol::resize::{NOOP, RollbackRequest, ScaleRequest};
use serde_json::json;

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, MigrationPath, StreamPath};
use crate::http::middleware::audit::{record_change, record_no_change};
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
    Ok(match state.coordinator.resizes().scale(stream_prefix, group, request).await? {
        ScaleOutcome::Done(response) => {
            if response.resharding_id == NOOP {
                record_no_change(http);
            }
            if let Some(migration) = response.migrations.first() {
                let original = json!({"shardCount": migration.from_shard_count});
                let resized =
                    json!({"shardCount": migration.to_shard_count, "reshardingId": response.resharding_id});
                record_change(http, original, resized);
            }
            json_response(HttpResponse::Accepted(), &response)
        }
        ScaleOutcome::Planned(mut plan) => {
            let query = GroupQuery { stream: Some(stream_prefix.to_owned()), ..GroupQuery::default() };
            let list = state.coordinator.in_background(move |coordinator| async move {
                diagnostics::group_list(&coordinator, &query, &|_| true).await
            });
            plan.group_problems = GroupProblems::of(list.await??.groups);
            json_response(HttpResponse::Ok(), &plan)
        }
    })
}

/// `POST …/migrations/{id}/rollback`.
pub(crate) async fn roll_back(
    http: HttpRequest,
    MigrationPath { group, resharding_id }: MigrationPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<HttpResponse, ApiError> {
    let RollbackOutcome { mut migration, is_repeat } =
        state.coordinator.resizes().roll_back(&group, &resharding_id, request).await?;
    migration.is_unchanged = is_repeat;
    if migration.dry_run {
        return Ok(json_response(HttpResponse::Ok(), &migration));
    }
    if is_repeat {
        record_no_change(&http);
    } else {
        let original = json!({"shardCount": migration.from_shard_count, "state": migration.state});
        let resized =
            json!({"shardCount": migration.to_shard_count, "reshardingId": migration.resharding_id});
        // A rollback goes from the resized stream back to the original one.
        record_change(&http, resized, original);
    }
    Ok(json_response(HttpResponse::Accepted(), &migration))
}

/// `GET …/migrations/{id}`.
pub(crate) async fn read(
    MigrationPath { group, resharding_id }: MigrationPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.resizes().migration(&group, &resharding_id).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `GET …/migrations`.
pub(crate) async fn list(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.resizes().migrations(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `GET …/ordering`.
pub(crate) async fn ordering(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.reader().ordering(&group).await?))
}

/// `POST …/give-up-order`.
pub(crate) async fn give_up_order(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<GiveUpOrderRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.groups().give_up_order(&group, request).await?;
    if !response.dry_run {
        let shards: Vec<u32> = response.overtaken.iter().map(|shard| shard.shard_index).collect();
        let before = json!({"watermark": response.previous_watermark, "waitingFor": shards});
        record_change(&http, before, json!({"watermark": response.epoch}));
    }
    Ok(json_response(HttpResponse::Ok(), &response))
}
