//! Serves the web console's static files. They are public; the data they load is not.

use actix_web::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderName, IF_NONE_MATCH, LOCATION,
};
use actix_web::{HttpRequest, HttpResponse};

use crate::console::{self, Asset};
use crate::http::error::ApiError;

/// Isolates the console's window from cross-origin pages.
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");

/// `GET /`. The location is relative, so that it works behind a proxy that adds a path.
pub(crate) async fn root() -> HttpResponse {
    HttpResponse::Found().insert_header((LOCATION, "console")).finish()
}

/// `GET /console`.
pub(crate) async fn page(request: HttpRequest) -> HttpResponse {
    serve_asset(&request, &console::PAGE)
}

/// `GET /console/{asset}`.
pub(crate) async fn asset(request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let name = request.match_info().get("asset").unwrap_or_default();
    if name.is_empty() {
        // The page's links are relative to `/console`.
        return Ok(HttpResponse::PermanentRedirect().insert_header((LOCATION, "../console")).finish());
    }
    let asset = console::asset(name).ok_or_else(ApiError::no_route)?;
    Ok(serve_asset(&request, asset))
}

/// Serves an asset with `no-cache`, so that browsers never mix files from two versions.
fn serve_asset(request: &HttpRequest, asset: &Asset) -> HttpResponse {
    let etags = request.headers().get_all(IF_NONE_MATCH).filter_map(|value| value.to_str().ok());
    let is_cached = etags.flat_map(|value| value.split(',')).any(|etag| {
        let etag = etag.trim();
        etag == "*" || etag.strip_prefix("W/").unwrap_or(etag) == asset.etag
    });
    let mut response = if is_cached { HttpResponse::NotModified() } else { HttpResponse::Ok() };
    response
        .insert_header((CACHE_CONTROL, "no-cache"))
        .insert_header((ETAG, asset.etag.as_str()))
        .insert_header((CONTENT_SECURITY_POLICY, console::CONTENT_SECURITY_POLICY))
        .insert_header((OPENER_POLICY, "same-origin"));
    if is_cached {
        return response.finish();
    }
    response.insert_header((CONTENT_TYPE, asset.content_type())).body(asset.text)
}
