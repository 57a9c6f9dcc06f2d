//! Successful responses.

use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use actix_web::{HttpResponse, HttpResponseBuilder};
use rsc_coordinator::Coordinator;
use serde::Serialize;

use super::error::ApiError;

/// Builds an uncacheable JSON response.
pub(super) fn json_response(builder: HttpResponseBuilder, body: &impl Serialize) -> HttpResponse {
    // Large enough for a typical heartbeat response.
    let mut json = Vec::with_capacity(640);
    if let Err(error) = serde_json::to_writer(&mut json, body) {
        return HttpResponse::from_error(error);
    }
    with_json(builder, json)
}

/// Runs `query` and serializes its result on a thread that serves no heartbeats.
pub(super) async fn background_json<T: Serialize, F: Future<Output = Result<T, ApiError>> + 'static>(
    coordinator: &Coordinator,
    query: impl FnOnce(Coordinator) -> F + Send + 'static,
) -> Result<HttpResponse, ApiError> {
    let json = coordinator.in_background(move |coordinator| async move {
        let body = query(coordinator).await?;
        serde_json::to_vec(&body).map_err(|error| ApiError::internal(error.to_string()))
    });
    Ok(with_json(HttpResponse::Ok(), json.await??))
}

fn with_json(mut builder: HttpResponseBuilder, json: Vec<u8>) -> HttpResponse {
    builder
        .insert_header((CACHE_CONTROL, const { HeaderValue::from_static("no-store") }))
        .insert_header((CONTENT_TYPE, const { HeaderValue::from_static("application/json") }))
        .body(json)
}
