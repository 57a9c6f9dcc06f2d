//! `rsc produce --listen`: publishes the messages of `POST /publish` requests.

use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

use actix_web::http::header::{self, HeaderMap};
use actix_web::http::{ConnectionType, Method, StatusCode};
use actix_web::web::{self, Data, Payload};
use actix_web::{App, HttpMessage, HttpRequest, HttpResponse, HttpServer};
use futures_util::StreamExt;
use rsc_client::producer::{Message, Producer, PublishError, Published};
use serde::Serialize;
use serde_json::json;
use url::{Host, Url};

use super::budget::{Budget, Exhausted, Reservation};
use super::counter::Counter;
use super::messages::Messages;
use super::secret::{SECRET_ENV, Secret};
use super::socket;
use super::status::Readiness;
use super::trace_context::{self, TraceContext};
use crate::args::UsageError;
use crate::process::log_writer::print_line;
use crate::process::signals::Signals;

const MAX_BODY_BYTES: usize = 16 << 20;
/// How long a client may take to send its body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the rest of a rejected body is discarded, so that its sender can read the response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Further connections wait to be accepted. This leaves files for Redis under a limit of 1,024.
const MAX_CONNECTIONS: usize = 768;
/// With more connections than this, each is closed after its response. actix does not limit the time
/// for a second request's head, so idle or stalled clients could otherwise take all of them.
const MAX_KEPT_CONNECTIONS: usize = 512;
/// Longer than common clients keep an idle connection, so that closing it does not hit a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A bound socket. Its clients wait until [`serve`](Self::serve) is called.
pub(crate) struct Listener {
    socket: TcpListener,
    secret: Option<Secret>,
}

impl Listener {
    /// Binds `address`, which must be a loopback address unless a secret is set.
    pub(crate) fn bind(address: SocketAddr) -> anyhow::Result<Self> {
        let secret = Secret::from_env()?;
        if secret.is_none() && !address.ip().to_canonical().is_loopback() {
            let message =
                format!("--listen: {address} is not a loopback address, so {SECRET_ENV} must be set");
            return Err(UsageError::new(message).into());
        }
        Ok(Listener { socket: socket::bind("--listen", address)?, secret })
    }

    /// Serves until a signal arrives, and then finishes the running requests.
    ///
    /// `publish_time` is the longest that the producer takes for one call.
    pub(crate) async fn serve(
        self,
        producer: &Producer,
        publish_time: Duration,
        readiness: &Readiness,
        mut signals: Signals,
    ) -> anyhow::Result<ExitCode> {
        let address = self.socket.local_addr()?;
        let connections = Counter::default();
        let state = Data::new(State {
            producer: producer.clone(),
            secret: self.secret,
            budget: Budget::default(),
            connections: connections.clone(),
        });
        let server =
            HttpServer::new(move || App::new().app_data(state.clone()).default_service(web::to(respond)))
                .workers(1)
                .max_connections(MAX_CONNECTIONS)
                .keep_alive(IDLE_TIMEOUT)
                .client_disconnect_timeout(CLOSE_TIMEOUT)
                .on_connect(move |_, data| {
                    data.insert(connections.increment());
                })
                .shutdown_timeout(BODY_TIMEOUT.saturating_add(publish_time).as_secs().saturating_add(1))
                .disable_signals()
                .listen(self.socket)?
                .run();
        let handle = server.handle();
        let mut server = tokio::spawn(server);
        print_line(&format!("listening on http://{address}"));
        let ended = tokio::select! {
            () = signals.next() => Ok(ExitCode::SUCCESS),
            error = producer.fatal_error() => Err(error.into()),
            result = &mut server => {
                result??;
                anyhow::bail!("the HTTP server stopped")
            }
        };
        readiness.set_check(|| Err("shutting down".to_owned()));
        let drain = async {
            handle.stop(true).await;
            producer.close().await;
        };
        tokio::select! {
            () = drain => ended,
            () = signals.next() => anyhow::bail!("aborted by a second signal; running requests may have been published"),
        }
    }
}

struct State {
    producer: Producer,
    secret: Option<Secret>,
    budget: Budget,
    /// The open connections.
    connections: Counter,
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
#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum Outcome {
    Published { shard: u32, id: String },
    Failed { error: String, retryable: bool, may_be_published: bool },
}

impl From<Result<Published, PublishError>> for Outcome {
    fn from(result: Result<Published, PublishError>) -> Self {
        match result {
            Ok(published) => Outcome::Published { shard: published.shard, id: published.id },
            Err(error) => Outcome::Failed {
                error: error.to_string(),
                retryable: error.is_retryable(),
                may_be_published: error.may_be_published(),
            },
        }
    }
}

async fn respond(
    request: HttpRequest,
    payload: Payload,
    state: Data<State>,
) -> actix_web::Result<HttpResponse> {
    let (messages, reservation) = match receive(&request, payload, &state).await {
        Ok(received) => received,
        Err(rejection) => return Ok(rejection.into_response()),
    };
    // The task keeps the reservation while the producer has the messages, even if the client leaves.
    let producer = state.producer.clone();
    let publishing = tokio::spawn(async move { (producer.publish_batch(messages).await, reservation) });
    let (results, reservation) = publishing.await.map_err(actix_web::error::ErrorInternalServerError)?;
    let status = response_status(&results);
    let outcomes: Vec<Outcome> = results.into_iter().map(Outcome::from).collect();
    let body = reservation.into_body(serde_json::to_vec(&outcomes)?);
    let mut response = HttpResponse::build(status).content_type("application/json").body(body);
    if state.connections.get() > MAX_KEPT_CONNECTIONS {
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    Ok(response)
}

/// Returns 200 only if every message was published, for callers that check nothing else.
fn response_status(results: &[Result<Published, PublishError>]) -> StatusCode {
    if results.iter().all(Result::is_ok) {
        StatusCode::OK
    } else if results.iter().all(|result| result.as_ref().is_err_and(|error| !error.may_be_published())) {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        // Many HTTP clients repeat a request after a 503, which would duplicate messages here.
        StatusCode::FAILED_DEPENDENCY
    }
}

/// Checks a request and reads all of its messages.
async fn receive(
    request: &HttpRequest,
    payload: Payload,
    state: &State,
) -> Result<(Vec<Message>, Reservation), Rejection> {
    let headers = request.headers();
    check_caller(headers, state.secret.as_ref())?;
    check_head(request)?;
    let mut reservation = state.budget.reservation();
    let body =
        tokio::time::timeout(BODY_TIMEOUT, read_body(payload, &mut reservation)).await.map_err(|_| {
            let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            Rejection::new(StatusCode::REQUEST_TIMEOUT, message)
        })??;
    let messages = Messages::parse(&body).map_err(|error| Rejection::new(StatusCode::BAD_REQUEST, error))?;
    reservation.grow(messages.overhead())?;
    let context = trace_context::validate(text(headers, "traceparent"), text(headers, "tracestate"));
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

fn check_head(request: &HttpRequest) -> Result<(), Rejection> {
    let headers = request.headers();
    let only_route = "the only route is POST /publish";
    if request.path() != "/publish" {
        return Err(Rejection::new(StatusCode::NOT_FOUND, only_route));
    }
    if request.method() != Method::POST {
        return Err(Rejection::new(StatusCode::METHOD_NOT_ALLOWED, only_route));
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
