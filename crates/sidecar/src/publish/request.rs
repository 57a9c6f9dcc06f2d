//! Answers one `POST /publish/{stream}`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::header::{self, HeaderMap};
use actix_web::http::{ConnectionType, Method, StatusCode};
use actix_web::web::{Data, Payload};
use actix_web::{HttpMessage, HttpRequest, HttpResponse};
use futures_util::StreamExt;
use percent_encoding::percent_decode_str;
use rsc_client::producer::{Message, PublishError, Published};
use rsc_process::client::http_server::Connections;
use rsc_process::trace_headers::TraceHeaders;
use rsc_protocol::ErrorCode;
use rsc_protocol::names::check_stream_prefix;
use serde::Serialize;
use serde_json::json;
use url::{Host, Url};

use super::budget::{Budget, Exhausted, Reservation};
use super::messages::Messages;
use super::producers::{NoProducer, Producers};
use crate::secret::{SECRET_ENV, Secret};
use crate::trace_context::{self, TraceContext};

const MAX_BODY_BYTES: usize = 16 << 20;
/// How long a client may take to send its body.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// With more connections than this, each is closed after its response. actix does not limit the time
/// for a second request's head, so idle or stalled clients could otherwise take all of them.
const MAX_KEPT_CONNECTIONS: usize = 512;
/// The failure of a lookup is repeated for each message, and can quote a response of any length.
const MAX_ERROR_CHARACTERS: usize = 400;
const ONLY_ROUTE: &str = "the only route is POST /publish/STREAM";

/// The state that all requests share.
pub(super) struct State {
    pub(super) producers: Arc<Producers>,
    pub(super) secret: Option<Secret>,
    pub(super) budget: Budget,
    pub(super) connections: Arc<Connections>,
}

/// The reason why nothing of a request was published.
struct Rejection {
    status: StatusCode,
    message: String,
}

impl Rejection {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Rejection { status, message: message.into() }
    }

    /// The response closes the connection, so that only accepted callers can keep one.
    fn into_response(self) -> HttpResponse {
        let Rejection { status, message } = self;
        tracing::debug!(%status, reason = message, "request rejected");
        let mut response = HttpResponse::build(status);
        match status {
            StatusCode::UNAUTHORIZED => response.insert_header((header::WWW_AUTHENTICATE, "Bearer")),
            StatusCode::METHOD_NOT_ALLOWED => response.insert_header((header::ALLOW, "POST")),
            StatusCode::TOO_MANY_REQUESTS => response.insert_header((header::RETRY_AFTER, "1")),
            _ => &mut response,
        };
        response.force_close().json(json!({ "error": message }))
    }
}

impl From<Exhausted> for Rejection {
    fn from(_: Exhausted) -> Self {
        Rejection::new(StatusCode::TOO_MANY_REQUESTS, "other requests are using all the memory; try again")
    }
}

/// One element of the response.
#[derive(Clone, Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum Outcome {
    Published { shard: u32, id: String, entry_id: String },
    Failed { error: String, retryable: bool, may_be_published: bool },
}

impl From<Result<Published, PublishError>> for Outcome {
    fn from(result: Result<Published, PublishError>) -> Self {
        match result {
            Ok(Published { shard, id, entry_id, .. }) => Outcome::Published { shard, id, entry_id },
            Err(error) => Outcome::Failed {
                error: error.to_string(),
                retryable: error.is_retryable(),
                may_be_published: error.may_be_published(),
            },
        }
    }
}

pub(super) async fn respond(request: HttpRequest, payload: Payload, state: Data<State>) -> HttpResponse {
    publish(&request, payload, &state).await.unwrap_or_else(Rejection::into_response)
}

async fn publish(request: &HttpRequest, payload: Payload, state: &State) -> Result<HttpResponse, Rejection> {
    check_caller(request.headers(), state.secret.as_ref())?;
    let stream = parse_stream(request.path())?;
    check_head(request)?;
    state.connections.protect(request);
    let (messages, reservation) = receive(request, payload, state.budget.reservation(&stream)).await?;
    let (outcomes, reservation) = match state.producers.get(&stream).await {
        Ok(producer) => {
            // The task keeps the reservation while the producer has the messages, even if the client leaves.
            let publishing =
                tokio::spawn(async move { (producer.publish_batch(messages).await, reservation) });
            let (results, reservation) = publishing.await.map_err(internal_error)?;
            (results.into_iter().map(Outcome::from).collect(), reservation)
        }
        Err(error) => (vec![failure_without_producer(&stream, &error)?; messages.len()], reservation),
    };
    let body = reservation.into_body(serde_json::to_vec(&outcomes).map_err(internal_error)?);
    let mut response =
        HttpResponse::build(response_status(&outcomes)).content_type("application/json").body(body);
    if state.connections.count() > MAX_KEPT_CONNECTIONS {
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    Ok(response)
}

fn internal_error(error: impl std::error::Error) -> Rejection {
    Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

/// Returns the outcome of each message, or rejects the request if its stream is the problem.
fn failure_without_producer(stream: &str, error: &NoProducer) -> Result<Outcome, Rejection> {
    let reason: String = error.to_string().chars().take(MAX_ERROR_CHARACTERS).collect();
    let message = format!("message not published to {stream}: {reason}");
    let retryable = match error {
        NoProducer::Lookup(error) => match error.code() {
            Some(ErrorCode::StreamNotFound) => return Err(Rejection::new(StatusCode::NOT_FOUND, message)),
            Some(ErrorCode::Forbidden) => return Err(Rejection::new(StatusCode::FORBIDDEN, message)),
            _ => !error.is_permanent(),
        },
        NoProducer::TooMany => return Err(Rejection::new(StatusCode::TOO_MANY_REQUESTS, message)),
        NoProducer::TimedOut => true,
        NoProducer::Start(_) => false,
    };
    Ok(Outcome::Failed { error: message, retryable, may_be_published: false })
}

/// Returns 200 only if every message was published, for callers that check nothing else.
fn response_status(outcomes: &[Outcome]) -> StatusCode {
    if outcomes.iter().all(|outcome| matches!(outcome, Outcome::Published { .. })) {
        StatusCode::OK
    } else if outcomes
        .iter()
        .all(|outcome| matches!(outcome, Outcome::Failed { may_be_published: false, .. }))
    {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        // Many HTTP clients repeat a request after a 503, which would duplicate messages here.
        StatusCode::FAILED_DEPENDENCY
    }
}

/// Reads all messages of a request.
async fn receive(
    request: &HttpRequest,
    payload: Payload,
    mut reservation: Reservation,
) -> Result<(Vec<Message>, Reservation), Rejection> {
    let headers = request.headers();
    let body =
        tokio::time::timeout(BODY_TIMEOUT, read_body(payload, &mut reservation)).await.map_err(|_| {
            let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            Rejection::new(StatusCode::REQUEST_TIMEOUT, message)
        })??;
    let messages = Messages::parse(&body).map_err(|error| Rejection::new(StatusCode::BAD_REQUEST, error))?;
    reservation.grow(messages.overhead())?;
    let trace = TraceHeaders::read(headers);
    let context =
        trace.as_ref().and_then(|trace| trace_context::validate(Some(trace.parent), Some(&trace.state)));
    let Some(TraceContext { parent, state: tracestate }) = context else {
        return Ok((messages.list, reservation));
    };
    reservation.grow(messages.list.len() * tracestate.map_or(0, str::len))?;
    let add_trace = |message: Message| message.trace_context(parent, tracestate.map(str::to_owned));
    Ok((messages.list.into_iter().map(add_trace).collect(), reservation))
}

/// Rejects web pages, and callers without the secret.
fn check_caller(headers: &HeaderMap, secret: Option<&Secret>) -> Result<(), Rejection> {
    // Browsers add `Origin` to every POST, so this rejects all web pages.
    if headers.contains_key(header::ORIGIN) || headers.contains_key("sec-fetch-site") {
        let message = "requests from web pages are rejected: send no Origin or Sec-Fetch-Site header";
        return Err(Rejection::new(StatusCode::FORBIDDEN, message));
    }
    match secret {
        Some(secret) if !text(headers, "authorization").is_some_and(|value| secret.matches(value)) => {
            let message = format!("send Authorization: Bearer with the value of {SECRET_ENV}");
            Err(Rejection::new(StatusCode::UNAUTHORIZED, message))
        }
        None if text(headers, "host").is_some_and(allows_dns_rebinding) => {
            let message = "without a secret, the Host header must be localhost or an IP address";
            Err(Rejection::new(StatusCode::FORBIDDEN, message))
        }
        _ => Ok(()),
    }
}

/// Returns whether a `Host` header may be a name that a web page's DNS server points at us.
fn allows_dns_rebinding(host: &str) -> bool {
    let Ok(url) = Url::parse(&format!("http://{host}")) else { return true };
    !matches!(url.host(), Some(Host::Domain("localhost") | Host::Ipv4(_) | Host::Ipv6(_)))
}

/// Returns the stream that a path names.
fn parse_stream(path: &str) -> Result<Cow<'_, str>, Rejection> {
    let encoded = path.strip_prefix("/publish/").filter(|encoded| !encoded.is_empty());
    let encoded = encoded.ok_or_else(|| Rejection::new(StatusCode::NOT_FOUND, ONLY_ROUTE))?;
    let invalid = |reason: &str| Rejection::new(StatusCode::BAD_REQUEST, format!("invalid stream: {reason}"));
    let stream = percent_decode_str(encoded).decode_utf8().map_err(|_| invalid("the name is not UTF-8"))?;
    check_stream_prefix(&stream).map_err(|error| invalid(&error.to_string()))?;
    // In the coordinator's URL, these would name another resource.
    if stream == "." || stream == ".." {
        return Err(invalid("the name must not be `.` or `..`"));
    }
    Ok(stream)
}

fn check_head(request: &HttpRequest) -> Result<(), Rejection> {
    let headers = request.headers();
    if request.method() != Method::POST {
        return Err(Rejection::new(StatusCode::METHOD_NOT_ALLOWED, ONLY_ROUTE));
    }
    // A web page cannot send this type to another origin without asking first.
    let is_json = request.content_type().eq_ignore_ascii_case("application/json");
    let is_plain = text(headers, "content-encoding").is_none_or(|name| name.eq_ignore_ascii_case("identity"));
    if !is_json || !is_plain {
        let message = "send Content-Type: application/json, and no Content-Encoding";
        return Err(Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    check_size(text(headers, "content-length").and_then(|length| length.parse().ok()).unwrap_or(0))
}

fn check_size(bytes: usize) -> Result<(), Rejection> {
    if bytes > MAX_BODY_BYTES {
        let message = format!("the body exceeds {} MiB", MAX_BODY_BYTES >> 20);
        return Err(Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    Ok(())
}

/// Reserves memory as the body arrives, so that a slow client holds only what it has sent.
async fn read_body(mut payload: Payload, reservation: &mut Reservation) -> Result<Vec<u8>, Rejection> {
    let mut body = Vec::new();
    while let Some(chunk) = payload.next().await {
        let chunk = chunk.map_err(|_| {
            Rejection::new(
                StatusCode::BAD_REQUEST,
                "the body is truncated or has an invalid transfer encoding",
            )
        })?;
        check_size(body.len() + chunk.len())?;
        reservation.grow(chunk.len())?;
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Returns a header's value, which is empty if it is not ASCII.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}
