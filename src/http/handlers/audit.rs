//! `GET /monitoring/audit`.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_protocol::ErrorCode;

use crate::http::error::ApiError;
use crate::http::extract::query::Query;
use crate::http::response::json_response;
use crate::http::state::AppState;

pub(crate) async fn read(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let page = state.audit.read(query.entry_id("before")?, query.limit()?).await;
    let page = page.map_err(|error| {
        ApiError::new(ErrorCode::RedisUnavailable, format!("failed to read the audit log: {error}"))
    })?;
    Ok(json_response(HttpResponse::Ok(), &page))
}
