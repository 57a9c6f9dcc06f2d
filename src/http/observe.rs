//! What happens around every request: its id, one log line, metrics, and a net under panics.

use std::any::Any;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use actix_web::body::{BoxBody, MessageBody};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::{ConnectionType, Method, StatusCode, Uri};
use actix_web::middleware::Next;
use actix_web::web::Data;
use actix_web::{Error, HttpMessage, HttpResponse, ResponseError};
use futures_util::FutureExt;
use metrics::{Counter, Gauge, Histogram};
use rsc_protocol::{ErrorBody, ErrorCode};
use tracing::{Instrument, Level, Span};

use super::ServerState;
use super::error::{AnsweredError, ApiError};
use super::heartbeat::{self, MayHaveWaited};
use super::request_id::{RequestId, X_REQUEST_ID, header_value, request_id};
use super::{routes, security_headers};
use crate::{panics, traces};

/// The longest path in a log line, in characters.
const LONGEST_LOGGED_PATH: usize = 1024;

/// The middleware. Runs outermost, so that nothing is answered without a request id.
pub(super) async fn observe(
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<BoxBody>, Error> {
    let request_id = request_id(request.headers());
    let observed = Observed {
        span: traces::request_span(known_method(request.method()), &request_id, request.headers()),
        request_id,
        method: request.method().clone(),
        uri: request.uri().clone(),
        started: Instant::now(),
    };
    let _in_flight = InFlight::begin();
    // The call is made inside the guarded future: a handler may panic before it first waits.
    let call = async {
        let state = heartbeat::is_one(&request).then(|| request.app_data::<Data<ServerState>>().cloned());
        if let Some(Some(state)) = state {
            // On the heap: thousands may wait, and what is around this is moved on its way, and kept twice.
            let answer = Box::pin(heartbeat::answer_directly(request, state)).await;
            return Ok((answer, routes::HEARTBEAT));
        }
        request.extensions_mut().insert(RequestId(observed.request_id.clone()));
        let answer = next.call(request).await?.map_into_boxed_body();
        let route = routes::name_of(answer.request());
        Ok((answer, route))
    };
    match AssertUnwindSafe(call.instrument(observed.span.clone())).catch_unwind().await {
        Ok(Ok((answer, route))) => Ok(observed.answered(answer, route)),
        Ok(Err(error)) => Err(error),
        Err(panic) => Err(observed.panicked(panic.as_ref()).into()),
    }
}

/// What every heartbeat counts, looked up once.
struct Hot {
    in_flight: Gauge,
    heartbeats: Counter,
    heartbeat_seconds: Histogram,
    waiting_heartbeat_seconds: Histogram,
}

static HOT: LazyLock<Hot> = LazyLock::new(|| Hot {
    in_flight: metrics::gauge!("rsc_http_requests_in_flight"),
    heartbeats: requests(routes::HEARTBEAT, "POST", StatusCode::OK, ""),
    heartbeat_seconds: seconds(routes::HEARTBEAT),
    waiting_heartbeat_seconds: seconds(routes::WAITING_HEARTBEAT),
});

fn requests(route: &'static str, method: &'static str, status: StatusCode, code: &'static str) -> Counter {
    let status = status.as_str().to_owned();
    metrics::counter!("rsc_http_requests_total", "route" => route, "method" => method, "status" => status, "error_code" => code)
}

fn seconds(route: &'static str) -> Histogram {
    metrics::histogram!("rsc_http_request_seconds", "route" => route)
}

/// Counts a request until it is answered or its client has gone.
struct InFlight;

impl InFlight {
    fn begin() -> Self {
        HOT.in_flight.increment(1.0);
        InFlight
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        HOT.in_flight.decrement(1.0);
    }
}

struct Observed {
    span: Span,
    request_id: String,
    method: Method,
    uri: Uri,
    started: Instant,
}

impl Observed {
    fn answered(&self, mut answer: ServiceResponse, route: &'static str) -> ServiceResponse {
        let error = answer.response().extensions().get::<AnsweredError>().cloned();
        let may_have_waited = answer.response().extensions().get::<MayHaveWaited>().is_some();
        if answer.status() == StatusCode::INTERNAL_SERVER_ERROR {
            answer = answer.map_body(|_, _| internal_error_body(&self.request_id));
        }
        if let Some(value) = header_value(&self.request_id) {
            answer.headers_mut().insert(X_REQUEST_ID, value);
        }
        let state = answer.request().app_data::<Data<ServerState>>();
        let (is_https, is_terminating) =
            state.map_or((false, false), |state| (state.is_https, state.coordinator.is_terminating()));
        let may_be_shown = route != routes::HEARTBEAT || answer.status() != StatusCode::OK;
        security_headers::add(answer.headers_mut(), is_https, may_be_shown);
        if is_terminating {
            // Sends clients that keep their connection to another instance.
            answer.response_mut().head_mut().set_connection_type(ConnectionType::Close);
        }
        self.record(route, answer.status(), error.as_ref());
        let timed = if may_have_waited { routes::WAITING_HEARTBEAT } else { route };
        self.time(timed);
        answer
    }

    fn panicked(&self, panic: &(dyn Any + Send)) -> Panicked {
        let error = AnsweredError {
            code: ErrorCode::InternalError,
            message: panics::text(panic).to_owned(),
            is_in_doubt: false,
        };
        self.record(routes::UNKNOWN, StatusCode::INTERNAL_SERVER_ERROR, Some(&error));
        self.time(routes::UNKNOWN);
        metrics::counter!("rsc_http_panics_total").increment(1);
        Panicked { request_id: self.request_id.clone() }
    }

    fn record(&self, route: &'static str, status: StatusCode, error: Option<&AnsweredError>) {
        let took = self.started.elapsed();
        self.log(route, status, took, error);
        let code = error.map_or("", |error| error.code.as_str());
        traces::answered(
            &self.span,
            known_method(&self.method),
            route,
            status.as_u16(),
            error.map(|error| error.code.as_str()),
        );
        if route == routes::HEARTBEAT && status == StatusCode::OK {
            HOT.heartbeats.increment(1);
        } else {
            requests(route, known_method(&self.method), status, code).increment(1);
        }
    }

    fn time(&self, route: &'static str) {
        let took = self.started.elapsed().as_secs_f64();
        match route {
            routes::HEARTBEAT => HOT.heartbeat_seconds.record(took),
            routes::WAITING_HEARTBEAT => HOT.waiting_heartbeat_seconds.record(took),
            _ => seconds(route).record(took),
        }
    }

    fn log(&self, route: &'static str, status: StatusCode, took: Duration, error: Option<&AnsweredError>) {
        let level = if status == StatusCode::INTERNAL_SERVER_ERROR {
            Level::ERROR
        } else if route != routes::HEARTBEAT && is_mutation(&self.method) {
            Level::INFO
        } else {
            Level::DEBUG
        };
        let error_code = error.map(|error| error.code.as_str());
        let reason = error.map(|error| error.message.as_str());
        let duration_ms = u64::try_from(took.as_micros()).unwrap_or(u64::MAX) as f64 / 1000.0;
        // The level of an event must be known when the program is built.
        macro_rules! line {
            ($level:expr) => {
                tracing::event!(
                    $level,
                    request_id = self.request_id,
                    method = self.method.as_str(),
                    path = shortened(self.uri.path()),
                    status = status.as_u16(),
                    duration_ms,
                    error_code,
                    reason,
                    "request"
                )
            };
        }
        match level {
            Level::ERROR => line!(Level::ERROR),
            Level::INFO => line!(Level::INFO),
            _ => line!(Level::DEBUG),
        }
    }
}

fn shortened(path: &str) -> &str {
    path.char_indices().nth(LONGEST_LOGGED_PATH).map_or(path, |(end, _)| &path[..end])
}

fn is_mutation(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE)
}

/// The method as a label: a client can make up methods without end.
fn known_method(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

fn internal_error_body(request_id: &str) -> BoxBody {
    let message = format!("internal error: the coordinator's log tells more under request id {request_id}");
    let body = ErrorBody::new(ErrorCode::InternalError, message);
    BoxBody::new(serde_json::to_string(&body).unwrap_or_default())
}

/// A handler panicked. The answer says which request it was and nothing else.
#[derive(Debug)]
struct Panicked {
    request_id: String,
}

impl fmt::Display for Panicked {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "request {} panicked", self.request_id)
    }
}

impl std::error::Error for Panicked {}

impl ResponseError for Panicked {
    fn error_response(&self) -> HttpResponse {
        let mut answer = ApiError::new(ErrorCode::InternalError, "").error_response();
        if let Some(value) = header_value(&self.request_id) {
            answer.headers_mut().insert(X_REQUEST_ID, value);
        }
        answer.set_body(internal_error_body(&self.request_id))
    }
}
