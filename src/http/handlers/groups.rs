//! Handlers that create, read and delete groups and evict members. The coordinator validates field
//! values.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_protocol::admin::{CreateGroupRequest, CreateStreamRequest, DeleteGroupRequest, EvictRequest};
use serde_json::json;

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, MemberPath, StreamPath};
use crate::http::middleware::audit::record_change;
use crate::http::response::json_response;
use crate::http::state::AppState;

/// `POST /streams/{p}`.
pub(crate) async fn create_stream(
    http: HttpRequest,
    StreamPath(stream_prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<CreateStreamRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.create_stream(&stream_prefix, request).await?;
    record_change(&http, (), &response);
    Ok(json_response(HttpResponse::Created(), &response))
}

/// `POST /streams/{p}/groups/{g}`.
pub(crate) async fn create(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<CreateGroupRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.create_group(&group, request).await?;
    record_change(&http, (), &response);
    Ok(json_response(HttpResponse::Created(), &response))
}

/// `GET /streams/{p}/groups/{g}`.
pub(crate) async fn read(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.group_summary(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE …/members/{m}`.
pub(crate) async fn evict(
    http: HttpRequest,
    MemberPath { group, member_id }: MemberPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<EvictRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.evict(&group, &member_id, request).await?;
    record_change(
        &http,
        json!({"state": response.previous_state, "holding": response.held_shards}),
        json!({"state": response.state}),
    );
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE /streams/{p}/groups/{g}`.
pub(crate) async fn delete(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<DeleteGroupRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.delete_group(&group, request).await?;
    record_change(&http, &response, ());
    Ok(json_response(HttpResponse::Ok(), &response))
}
