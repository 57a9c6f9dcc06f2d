//! Serves the OpenAPI document and the reference page rendered from it.

mod document;
mod reference;

use std::sync::OnceLock;

use actix_web::HttpResponse;
use actix_web::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY};
use actix_web::web::{Bytes, Data};

use super::route_spec::RouteSpec;

/// The API documentation for a route table, generated on first use.
pub(super) struct ApiDocs {
    routes: Vec<RouteSpec>,
    json: OnceLock<Bytes>,
    html: OnceLock<Bytes>,
}

impl ApiDocs {
    pub(super) fn new(routes: Vec<RouteSpec>) -> Self {
        ApiDocs { routes, json: OnceLock::new(), html: OnceLock::new() }
    }
}

/// `GET /openapi.json`.
pub(super) async fn json(docs: Data<ApiDocs>) -> HttpResponse {
    let body = docs.json.get_or_init(|| document::build(&docs.routes).to_string().into());
    HttpResponse::Ok()
        .content_type("application/json")
        .insert_header((CACHE_CONTROL, "no-cache"))
        .body(body.clone())
}

/// `GET /docs`.
pub(super) async fn reference_page(docs: Data<ApiDocs>) -> HttpResponse {
    let body = docs.html.get_or_init(|| reference::render(&document::build(&docs.routes)).into());
    HttpResponse::Ok()
        .content_type("text/html; charset=utf-8")
        .insert_header((CACHE_CONTROL, "no-cache"))
        .insert_header((CONTENT_SECURITY_POLICY, reference::content_security_policy()))
        .body(body.clone())
}
