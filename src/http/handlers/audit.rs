//! Reads the audit log, for `GET /monitoring/audit` and for the check of a plan.

use std::collections::BTreeSet;

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::CoordinatorError;
use rsc_protocol::audit::{AuditEntry, AuditOutcome, AuditResponse};
use rsc_protocol::plan::{ChangedBy, PlanLimit};
use rsc_protocol::{ErrorCode, Timestamp};
use rsc_store::{AuditList, StoreError};

use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::extract::query::{MAX_LIMIT, Query, invalid_parameter};
use crate::http::middleware::scope::{KEY_COLLISION, streams_of};
use crate::http::response::json_response;
use crate::http::route_spec::REDRIVE;
use crate::http::state::AppState;

/// The actions that move or give up messages without a change of the group's metadata.
const MESSAGE_ACTIONS: [&str; 3] = ["skip", REDRIVE, "purge_dead_letters"];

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

/// Notes in a confirmed plan who has changed the messages that it covers (protocol: "Confirming a plan").
///
/// Only the audit log tells an operator from an application, and shows a discard that has ended.
pub(super) async fn attribute_changes(state: &AppState, prefix: &str, plan: Option<&mut PlanLimit>) {
    let Some(plan) = plan.filter(|plan| !plan.state.marks.is_empty()) else { return };
    // A broken audit log blocks no change. The plan is still checked against dead letters and requests.
    if let Err(error) = set_changed_by(state, prefix, plan).await {
        tracing::warn!(prefix, %error, "failed to read the audit log for a plan");
    }
}

async fn set_changed_by(state: &AppState, prefix: &str, plan: &mut PlanLimit) -> Result<(), StoreError> {
    let since = plan.state.read_at;
    let mut by_applications = BTreeSet::new();
    // The log of one instance does not prove that no operator has made a change through another.
    if state.audit.is_shared() {
        by_applications = changed_groups(state, AuditList::Applications, prefix, since).await?;
    }
    let by_operators = changed_groups(state, AuditList::Operators, prefix, since).await?;
    for (group, mark) in &mut plan.state.marks {
        if by_operators.contains(group) {
            mark.changed_by = Some(ChangedBy::Operator);
        } else if by_applications.contains(group) {
            mark.changed_by = Some(ChangedBy::Applications);
        }
    }
    Ok(())
}

/// Returns the groups of a stream for which `list` has a skip, redrive or purge after `since`.
async fn changed_groups(
    state: &AppState,
    list: AuditList,
    prefix: &str,
    since: Timestamp,
) -> Result<BTreeSet<String>, StoreError> {
    let mut groups = BTreeSet::new();
    let mut before = None;
    loop {
        let page = state.audit.read(list, before, MAX_LIMIT).await?;
        for row in page.entries {
            if row.id.milliseconds <= since.as_millis().unsigned_abs() {
                return Ok(groups);
            }
            if let Some(entry) = row.entry.filter(may_have_changed_messages)
                && let Ok(GroupPath(group)) = GroupPath::parse(&entry.path)
                && group.stream_prefix() == prefix
            {
                groups.insert(group.consumer_group().to_owned());
            }
        }
        let Some(next) = page.next else { return Ok(groups) };
        before = Some(next);
    }
}

fn may_have_changed_messages(entry: &AuditEntry) -> bool {
    let has_failed = matches!(entry.outcome, AuditOutcome::Refused | AuditOutcome::Failed);
    MESSAGE_ACTIONS.contains(&entry.action.as_str()) && !entry.dry_run && !has_failed
}
