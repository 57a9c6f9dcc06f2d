//! Handlers for a group's timing, pauses and seeks. The coordinator validates field values.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::ControlRequest;
use serde::de::DeserializeOwned;

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::GroupPath;
use crate::http::middleware::audit::{record_change, record_no_change};
use crate::http::response::json_response;
use crate::http::state::AppState;

/// `GET …/settings`.
pub(crate) async fn read(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.groups().controls(&group).await?))
}

/// `POST …/settings`, `…/pause`, `…/resume` and `…/seek`, and `DELETE …/seek`, by body type.
pub(crate) async fn change<Body: DeserializeOwned + Into<ControlRequest> + 'static>(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(body): JsonBody<Body>,
) -> Result<HttpResponse, ApiError> {
    let (before, response) = state.coordinator.groups().control(&group, body.into()).await?;
    record_change(&http, before, &response);
    if response.is_unchanged {
        record_no_change(&http);
    }
    let started_seek = response.impact.is_some() && !response.dry_run;
    Ok(json_response(if started_seek { HttpResponse::Accepted() } else { HttpResponse::Ok() }, &response))
}
