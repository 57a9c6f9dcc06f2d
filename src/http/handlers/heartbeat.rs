//! `POST …/members/{m}/heartbeat` (protocol 4).
//!
//! Nearly all requests are heartbeats. One whose path is written as usual does not go through the router (ADR 0028): `observe` hands it to
//! [`answer_directly`]. Any other (a percent sign in `heartbeat`, a query) takes its route, and is treated the same there.

use actix_web::HttpMessage;
use actix_web::HttpResponse;
use actix_web::ResponseError;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::Method;
use actix_web::http::header::HeaderMap;
use actix_web::web::Data;
use rsc_protocol::HeartbeatRequest;

use crate::http::error::ApiError;
use crate::http::extract::body;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names;
use crate::http::extract::names::MemberPath;
use crate::http::middleware::access;
use crate::http::middleware::access::Access;
use crate::http::{AppState, json_response};

/// The answer was allowed to wait (protocol 4.5): how long it took says nothing about the coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LongPoll;

/// Hands a heartbeat to its group. The coordinator refuses what breaks the schema (400); what else can be wrong
/// with it is for the state machine to say, with HTTP 200 (protocol 4.1.2).
pub(crate) async fn heartbeat(
    path: MemberPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<HeartbeatRequest>,
) -> Result<HttpResponse, ApiError> {
    let may_wait = may_wait(&request);
    let response = state.coordinator.heartbeat(&path.group, &path.member_id, request).await?;
    let mut answer = json_response(HttpResponse::Ok(), &response);
    if may_wait {
        answer.extensions_mut().insert(LongPoll);
    }
    Ok(answer)
}

/// Whether a request is a heartbeat beyond doubt.
pub(crate) fn is_one(request: &ServiceRequest) -> bool {
    *request.method() == Method::POST
        && request.uri().query().is_none()
        && segments(request.uri().path()).is_some()
}

/// Stream, group and member in the path of a heartbeat.
fn segments(path: &str) -> Option<[&str; 3]> {
    fn name_behind<'p>(before: &str, path: &'p str) -> Option<(&'p str, &'p str)> {
        let rest = path.strip_prefix(before)?;
        rest.split_at_checked(rest.bytes().position(|byte| byte == b'/')?)
    }
    let (stream, rest) = name_behind("/coord/v1/streams/", path)?;
    let (group, rest) = name_behind("/groups/", rest)?;
    let (member, rest) = name_behind("/members/", rest)?;
    (rest == "/heartbeat").then_some([stream, group, member])
}

/// What its route does with a heartbeat, without the route.
pub(crate) async fn answer_directly(mut request: ServiceRequest, state: Data<AppState>) -> ServiceResponse {
    // On the heap, and gone when the waiting begins.
    let response = match Box::pin(read(&mut request, &state)).await {
        Err(error) => Err(error),
        Ok((path, body)) => {
            if may_wait(&body) {
                // Thousands may wait, and nobody asks for their headers any more.
                *request.headers_mut() = HeaderMap::new();
            }
            heartbeat(path, state, JsonBody(body)).await
        }
    };
    request.into_response(response.unwrap_or_else(|error| error.error_response()))
}

/// Lets a heartbeat in and reads it.
async fn read(
    request: &mut ServiceRequest,
    state: &Data<AppState>,
) -> Result<(MemberPath, HeartbeatRequest), ApiError> {
    access::authorize(Access::Member, request, state).await.map_err(|refused| refused.error)?;
    let path = names::member_of(segments(request.uri().path()).unwrap_or_default())?;
    let payload = request.take_payload();
    Ok((path, body::read(request.request(), payload, state).await?))
}

fn may_wait(request: &HeartbeatRequest) -> bool {
    request.wait_ms.is_some_and(|wait| wait > 0)
}
