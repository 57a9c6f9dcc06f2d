//! `POST …/members/{m}/heartbeat` (protocol: "Heartbeats").

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_protocol::{ErrorCode, HeartbeatRequest};

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::MemberPath;
use crate::http::extract::source::connection;
use crate::http::middleware::observe::LongPoll;
use crate::http::response::json_response;
use crate::http::state::AppState;

/// Passes a heartbeat to its group's actor.
///
/// Schema violations are HTTP 400. Protocol errors, such as a fenced epoch, are HTTP 200 with a
/// `status` in the body (protocol: "Heartbeat processing").
pub(crate) async fn heartbeat(
    http: HttpRequest,
    path: MemberPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<HeartbeatRequest>,
) -> Result<HttpResponse, ApiError> {
    let is_long_poll = request.wait_ms.is_some_and(|wait| wait > 0);
    if let Some(connection) = connection(&http) {
        connection.protect();
        if !request.frees_shards() {
            connection.cancel_if_client_goes().await;
        }
    }
    let reply = state.coordinator.heartbeat(&path.group, &path.member_id, request).await;
    let reply = reply.map_err(|error| match error.code {
        ErrorCode::CoordinatorOverloaded => {
            let interval = state.coordinator.heartbeat_interval(&path.group);
            ApiError::from(error).too_many_requests(interval)
        }
        _ => ApiError::from(error),
    })?;
    let mut response = json_response(HttpResponse::Ok(), &reply);
    if is_long_poll {
        response.extensions_mut().insert(LongPoll);
    }
    Ok(response)
}
