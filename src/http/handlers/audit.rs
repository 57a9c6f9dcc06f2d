//! `GET /monitoring/audit`.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::CoordinatorError;
use rsc_protocol::ErrorCode;
use rsc_protocol::audit::{AuditEntry, AuditResponse};
use rsc_store::AuditList;

use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::names::StreamPath;
use crate::http::extract::query::{MAX_LIMIT, Query, invalid_parameter};
use crate::http::middleware::scope::{KEY_COLLISION, streams_of};
use crate::http::response::json_response;
use crate::http::state::AppState;

pub(crate) async fn read(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let list = match query.get("list") {
        None | Some("operators") => AuditList::Operators,
        Some("applications") => AuditList::Applications,
        Some(other) => return Err(invalid_parameter("list", other, "operators or applications")),
    };
    let before = query.entry_id("before")?;
    let limit = query.limit()?;
    let streams = streams_of(&request);
    let with_dry_runs = query.flag("dryRuns")?.unwrap_or(true);
    let hides_entries = streams.is_limited() || !with_dry_runs;
    let page = state.audit.read(list, before, if hides_entries { MAX_LIMIT } else { limit }).await;
    let mut page = page.map_err(|error| {
        ApiError::new(CoordinatorError::store(&error).code, format!("failed to read the audit log: {error}"))
    })?;
    if streams.is_limited() {
        filter(&mut page, &streams);
    }
    if !with_dry_runs {
        page.entries.retain(|row| !row.entry.as_ref().is_some_and(|entry| entry.dry_run));
    }
    if page.entries.len() > limit {
        page.entries.truncate(limit);
        page.next = page.entries.last().map(|row| row.id);
    }
    Ok(json_response(HttpResponse::Ok(), &page))
}

/// Keeps the entries that are known to concern an allowed stream.
fn filter(page: &mut AuditResponse, streams: &Streams) {
    let is_allowed = |entry: &AuditEntry| {
        entry.path.starts_with("/coord/v1/streams/")
            && StreamPath::parse(&entry.path).is_ok_and(|path| streams.allows(&path.0))
    };
    page.entries.retain(|row| row.entry.as_ref().is_some_and(is_allowed));
    page.is_filtered = true;
    page.dropped_refusals = None;
    for entry in page.entries.iter_mut().filter_map(|row| row.entry.as_mut()) {
        if entry.error_code == Some(ErrorCode::GroupKeyCollision) {
            entry.message = Some(KEY_COLLISION.to_owned());
        }
    }
}
