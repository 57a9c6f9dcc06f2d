//! Handlers that create, read and delete groups and evict members. The coordinator validates field
//! values.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::CoordinatorError;
use rsc_protocol::admin::{CreateGroupRequest, CreateStreamRequest, DeleteGroupRequest, EvictRequest};
use rsc_protocol::{ErrorCode, GroupKey};
use serde_json::json;

use super::audit::attribute_changes;
use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, MemberPath, StreamPath};
use crate::http::middleware::audit::record_change;
use crate::http::middleware::scope::{KEY_COLLISION, check_new_group, streams_of};
use crate::http::response::json_response;
use crate::http::state::AppState;

/// `POST /streams/{p}`.
pub(crate) async fn create_stream(
    http: HttpRequest,
    StreamPath(stream_prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<CreateStreamRequest>,
) -> Result<HttpResponse, ApiError> {
    let streams = streams_of(&http);
    let names = request.consumer_groups.as_deref().unwrap_or(std::slice::from_ref(&stream_prefix));
    for group in names.iter().filter_map(|name| GroupKey::new(&stream_prefix, name).ok()) {
        check_new_group(&group, &streams)?;
    }
    check_no_leak(&state, &stream_prefix, &streams).await?;
    let created = state.coordinator.groups().create_stream(&stream_prefix, request).await;
    let response = created.map_err(|error| creation_error(error, &streams))?;
    if response.dry_run {
        return Ok(json_response(HttpResponse::Ok(), &response));
    }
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
    let streams = streams_of(&http);
    check_new_group(&group, &streams)?;
    check_no_leak(&state, group.stream_prefix(), &streams).await?;
    let created = state.coordinator.groups().create(&group, request).await;
    let response = created.map_err(|error| creation_error(error, &streams))?;
    if response.dry_run {
        return Ok(json_response(HttpResponse::Ok(), &response));
    }
    record_change(&http, (), &response);
    Ok(json_response(HttpResponse::Created(), &response))
}

/// Refuses a new stream that the Redis user of another stream could read and write.
async fn check_no_leak(state: &AppState, stream: &str, caller: &Streams) -> Result<(), ApiError> {
    let Some((user, shorter)) = state.auth.find_leak(stream) else { return Ok(()) };
    if state.coordinator.groups().has_stream(stream).await? {
        return Ok(());
    }
    // A limited caller must not learn the names of other users.
    let user = if caller.is_limited() { "a user".to_owned() } else { format!("the user {user}") };
    let message = format!(
        "stream {stream} would share its Redis keys with {shorter}, and {user} may use only {shorter}"
    );
    let pattern = rsc_protocol::shell_quote(&format!("{shorter}*"));
    let hint = format!(
        "choose a name that does not begin with \"{shorter}:\", or give that user both streams: \
         add a successor with rsc init --stream {pattern}, and remove the old one"
    );
    Err(CoordinatorError::invalid(message).with_hint(hint).into())
}

fn creation_error(error: CoordinatorError, streams: &Streams) -> ApiError {
    if error.code == ErrorCode::GroupKeyCollision && streams.is_limited() && error.in_doubt().is_none() {
        return ApiError::new(error.code, KEY_COLLISION);
    }
    error.into()
}

/// `GET /streams/{p}/groups/{g}`.
pub(crate) async fn read(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.queries().summary(&group).await?;
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE …/members/{m}`.
pub(crate) async fn evict(
    http: HttpRequest,
    MemberPath { group, member_id }: MemberPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<EvictRequest>,
) -> Result<HttpResponse, ApiError> {
    let response = state.coordinator.groups().evict(&group, &member_id, request).await?;
    if !response.dry_run {
        let before = json!({"state": response.previous_state, "holding": response.held_shards});
        record_change(&http, before, json!({"state": response.state}));
    }
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE /streams/{p}/groups/{g}`.
pub(crate) async fn delete(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(mut request): JsonBody<DeleteGroupRequest>,
) -> Result<HttpResponse, ApiError> {
    attribute_changes(&state, group.stream_prefix(), request.plan.as_mut()).await;
    let response = state.coordinator.groups().delete(&group, request).await?;
    if !response.dry_run {
        record_change(&http, &response, ());
    }
    Ok(json_response(HttpResponse::Ok(), &response))
}
