//! `/livez`, `/readyz`, `/metrics`: for whatever runs and watches the process.

use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use actix_web::web::Data;
use rsc_protocol::ErrorCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::error::ApiError;
use crate::http::{AppState, json_response};

/// How long `/readyz` waits for the store at most.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// What a probe that succeeds is told.
#[derive(Serialize, ToSchema)]
pub(crate) struct Up {
    status: Word,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Word {
    Up,
}

const UP: Up = Up { status: Word::Up };

/// The process is alive. Asks nobody: a store that hangs is no reason to be killed.
pub(crate) async fn livez() -> HttpResponse {
    json_response(HttpResponse::Ok(), &UP)
}

/// Work can be taken: not terminating, and the store answers (protocol 8). A Redis that answers and refuses writes leaves it
/// so: it refuses them of every instance, other masters may not, and a load balancer without instances would hide the reason
/// that refused requests and `/monitoring/health` give (ADR 0016).
pub(crate) async fn readyz(state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    check_ready(&state).await?;
    Ok(json_response(HttpResponse::Ok(), &UP))
}

/// Why no work can be taken, within [`READY_TIMEOUT`].
pub(crate) async fn check_ready(state: &AppState) -> Result<(), ApiError> {
    match tokio::time::timeout(READY_TIMEOUT, state.coordinator.ready()).await {
        Ok(ready) => Ok(ready?),
        Err(_) => Err(ApiError::new(
            ErrorCode::RedisUnavailable,
            format!("the store did not answer within {} s", READY_TIMEOUT.as_secs()),
        )),
    }
}

/// Everything counted in this process, and what all groups are like, as Prometheus reads it.
pub(crate) async fn metrics(state: Data<AppState>) -> HttpResponse {
    let degraded = async {
        let is_degraded = state.group_metrics.is_degraded(super::monitoring::is_degraded(&state)).await;
        metrics::gauge!("rsc_degraded").set(if is_degraded { 1.0 } else { 0.0 });
    };
    let (groups, ()) = tokio::join!(state.group_metrics.text(&state.coordinator), degraded);
    metrics::counter!("rsc_log_lines_lost_total").absolute(crate::telemetry::log_writer::lost());
    let mut text = state.metrics.render();
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text.push_str(&groups);
    HttpResponse::Ok()
        .insert_header((CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8"))
        .insert_header((CACHE_CONTROL, "no-store"))
        .body(text)
}
