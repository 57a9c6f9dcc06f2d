//! The HTTP surface (protocol 8): parses, checks, asks the coordinator, writes JSON.
//!
//! A request's way: `observe` gives it an id, `routes` finds its handler, `access` lets it in, `audited` watches over mutations, `names` and `body` read what it says,
//! the handler asks the coordinator. Whatever goes wrong on the way becomes an `ApiError`, and that an answer.
//!
//! # Metrics
//!
//! | name | labels | counts |
//! | --- | --- | --- |
//! | `rsc_http_requests_total` | `route` (its name in `routes`), `method`, `status`, `error_code` | requests answered |
//! | `rsc_http_request_seconds` | `route` | histogram: time from a request to its answer |
//! | `rsc_http_requests_in_flight` | | gauge: requests that are not answered yet |
//! | `rsc_http_panics_total` | | handlers that panicked |

mod error;
pub(crate) mod extract;
pub(crate) mod handlers;
pub(crate) mod middleware;
mod openapi;
mod routes;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod view_tests;

use std::sync::Arc;
use std::time::Instant;

use actix_web::body::BoxBody;
use actix_web::dev::{ServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use actix_web::middleware::from_fn;
use actix_web::web::Data;
use actix_web::{App, Error, HttpResponse};
use metrics_exporter_prometheus::PrometheusHandle;
use rsc_actors::Coordinator;
use serde::Serialize;

use crate::auth::Authenticator;
use crate::services::audit::AuditLog;
use crate::services::events::EventHub;
use crate::telemetry::group_metrics::GroupMetrics;
pub(crate) use handlers::assignments::{ShardState, shard_states};
pub(crate) use handlers::members::readable;

/// What every handler works with; one for all threads.
pub(crate) struct AppState {
    /// Decides everything.
    pub(crate) coordinator: Coordinator,
    /// This process, as the coordinator names itself in mutex tokens.
    pub(crate) instance_id: String,
    /// Largest accepted body, bytes (`server.max-body`).
    pub(crate) max_body: usize,
    /// When the process began to serve.
    pub(crate) started: Instant,
    /// Who may do what.
    pub(crate) auth: Authenticator,
    /// Who did what.
    pub(crate) audit: AuditLog,
    /// What happens to groups.
    pub(crate) events: Arc<EventHub>,
    /// Whether answers leave through TLS.
    pub(crate) is_https: bool,
    /// Metrics of groups and members.
    pub(crate) group_metrics: GroupMetrics,
    /// Renders the metrics.
    pub(crate) metrics: PrometheusHandle,
}

/// The whole surface as one application.
pub(crate) fn application(
    state: Data<AppState>,
) -> App<
    impl ServiceFactory<
        ServiceRequest,
        Config = (),
        Response = ServiceResponse<BoxBody>,
        Error = Error,
        InitError = (),
    >,
> {
    App::new().app_data(state).wrap(from_fn(middleware::observe::observe)).configure(routes::configure)
}

/// A JSON answer that no cache keeps.
fn json_response(mut builder: actix_web::HttpResponseBuilder, body: &impl Serialize) -> HttpResponse {
    // Room for the answer to a heartbeat.
    let mut json = Vec::with_capacity(640);
    if let Err(error) = serde_json::to_writer(&mut json, body) {
        return HttpResponse::from_error(error);
    }
    builder
        .insert_header((CACHE_CONTROL, const { HeaderValue::from_static("no-store") }))
        .insert_header((CONTENT_TYPE, const { HeaderValue::from_static("application/json") }))
        .body(json)
}
