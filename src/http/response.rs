//! Successful responses.

use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use actix_web::{HttpResponse, HttpResponseBuilder};
use serde::Serialize;

/// Builds an uncacheable JSON response.
pub(super) fn json_response(mut builder: HttpResponseBuilder, body: &impl Serialize) -> HttpResponse {
    // Large enough for a typical heartbeat response.
    let mut json = Vec::with_capacity(640);
    if let Err(error) = serde_json::to_writer(&mut json, body) {
        return HttpResponse::from_error(error);
    }
    builder
        .insert_header((CACHE_CONTROL, const { HeaderValue::from_static("no-store") }))
        .insert_header((CONTENT_TYPE, const { HeaderValue::from_static("application/json") }))
        .body(json)
}
