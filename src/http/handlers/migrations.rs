//! Resharding handlers (protocol: "Resharding").

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::{RollbackOutcome, ScaleOutcome};
use rsc_protocol::GroupKey;
use rsc_protocol::ordering::SkipWaitRequest;
use rsc_protocol::resharding::{MigrationResponse, RollbackRequest, ScaleRequest};
use serde_json::{Value, json};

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
    Ok(match state.coordinator.resizes().scale(stream_prefix, group, request).await? {
        ScaleOutcome::Done(response) => {
            if let Some([from, mut to]) = response.migrations.first().map(audited_states) {
                to["reshardingId"] = json!(response.resharding_id);
                record_change(http, from, to);
            }
            json_response(HttpResponse::Accepted(), &response)
        }
        ScaleOutcome::Planned(plan) => json_response(HttpResponse::Ok(), &plan),
    })
}

/// Returns the stream's shard count before and after a migration, and its mode if that changes.
fn audited_states(row: &MigrationResponse) -> [Value; 2] {
    let [mut from, mut to] =
        [row.from_shard_count, row.to_shard_count].map(|count| json!({"shardCount": count}));
    if let Some(ordered) = row.kind.ordered() {
        (from["ordered"], to["ordered"]) = (json!(!ordered), json!(ordered));
    }
    [from, to]
}

/// `POST …/migrations/{id}/rollback`.
pub(crate) async fn roll_back(
    http: HttpRequest,
    MigrationPath { group, resharding_id }: MigrationPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RollbackRequest>,
) -> Result<HttpResponse, ApiError> {
    let RollbackOutcome { migration, is_repeat } =
        state.coordinator.resizes().roll_back(&group, &resharding_id, request).await?;
    if !is_repeat {
        let [mut from, mut to] = audited_states(&migration);
        (to["reshardingId"], from["state"]) = (json!(migration.resharding_id), json!(migration.state));
        record_change(&http, to, from);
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

/// `POST …/skip-wait`.
pub(crate) async fn skip_wait(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<SkipWaitRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.groups().skip_wait(&group, request).await?;
    if !response.dry_run {
        let shards: Vec<u32> = response.skipped.iter().map(|shard| shard.shard_index).collect();
        let before = json!({"watermark": response.previous_watermark, "waitingFor": shards});
        record_change(&http, before, json!({"watermark": response.epoch}));
    }
    Ok(json_response(HttpResponse::Ok(), &response))
}
