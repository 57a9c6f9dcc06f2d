//! Builds the audit entry for a mutation (protocol: "HTTP API").

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use actix_web::body::MessageBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::StatusCode;
use actix_web::web::Data;
use actix_web::{HttpMessage, HttpRequest, HttpResponse};
use ring::digest;
use rsc_protocol::ErrorCode;
use rsc_protocol::Timestamp;
use rsc_protocol::audit::{AuditEntry, AuditOutcome};
use serde::Serialize;
use serde_json::Value;

use super::access::peer_ip;
use super::request_id::RequestId;
use crate::auth::Caller;
use crate::http::error::{ApiError, ErrorInfo};
use crate::http::extract::query::{Query, invalid_parameter};
use crate::http::{AppState, json_response};
use crate::services::audit::AuditLog;

/// Client-supplied text is truncated to this length.
const MAX_TEXT_CHARS: usize = 1_024;

const DRY_RUN_ACTIONS: &[&str] = &["scale_stream", "scale_group"];

/// A request extension through which extractors and handlers add details to the audit entry.
#[derive(Clone, Default)]
pub(crate) struct AuditContext(Rc<RefCell<AuditDetails>>);

#[derive(Default)]
struct AuditDetails {
    supports_dry_run: bool,
    body_sha256: Option<String>,
    fields: BodyFields,
    before: Option<Value>,
    after: Option<Value>,
}

/// The audited fields of a request body, extracted even if the rest is invalid.
#[derive(Default)]
struct BodyFields {
    requested_by: Value,
    reason: Value,
    dry_run: Value,
}

impl AuditContext {
    /// Returns the request's context, or `None` if the request is not audited.
    pub(crate) fn of(request: &HttpRequest) -> Option<AuditContext> {
        request.extensions().get::<AuditContext>().cloned()
    }

    pub(crate) fn record_body(&self, body: &[u8]) {
        let hash = digest::digest(&digest::SHA256, body);
        let hash = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let mut details = self.0.borrow_mut();
        details.body_sha256 = Some(hash);
        // Parse into a map: a struct would fail on duplicate keys, letting a caller hide the
        // fields.
        let fields: Option<serde_json::Map<String, Value>> = serde_json::from_slice(body).ok();
        let mut fields = fields.unwrap_or_default();
        let mut take = |name: &str| fields.remove(name).unwrap_or_default();
        details.fields =
            BodyFields { requested_by: take("requestedBy"), reason: take("reason"), dry_run: take("dryRun") };
    }

    /// Rejects `dryRun` for actions that would ignore it and make a real change.
    pub(crate) fn check_dry_run(&self) -> Result<(), ApiError> {
        let details = self.0.borrow();
        if details.supports_dry_run || matches!(details.fields.dry_run, Value::Null | Value::Bool(false)) {
            return Ok(());
        }
        Err(ApiError::invalid("dryRun is only supported by scale requests; nothing was changed"))
    }
}

/// Adds the state before and after a change to the request's audit entry.
pub(crate) fn record_change(request: &HttpRequest, before: impl Serialize, after: impl Serialize) {
    let Some(context) = AuditContext::of(request) else { return };
    let value = |value: Result<Value, _>| value.ok().filter(|value| !value.is_null());
    let mut details = context.0.borrow_mut();
    details.before = value(serde_json::to_value(before));
    details.after = value(serde_json::to_value(after));
}

/// A pending audit entry. If dropped unfinished (shutdown or panic), it is written as `UNANSWERED`.
pub(crate) struct AuditGuard {
    state: Data<AppState>,
    context: AuditContext,
    entry: Option<AuditEntry>,
}

impl AuditGuard {
    /// Starts an entry and attaches its [`AuditContext`] to the request.
    pub(crate) fn start(
        action: &str,
        request: &ServiceRequest,
        caller: &Caller,
        state: &Data<AppState>,
    ) -> Self {
        let context = AuditContext::default();
        context.0.borrow_mut().supports_dry_run = DRY_RUN_ACTIONS.contains(&action);
        request.extensions_mut().insert(context.clone());
        let request_id = request.extensions().get::<RequestId>().map(|id| id.0.clone()).unwrap_or_default();
        let entry = AuditEntry {
            at: now(),
            instance_id: state.instance_id.clone(),
            request_id,
            action: action.to_owned(),
            method: request.method().to_string(),
            path: request.path_as_sent(),
            user: caller.user.clone(),
            roles: caller.roles.iter().map(|role| role.name().to_owned()).collect(),
            address: peer_ip(request).map(|address| address.to_string()),
            requested_by: None,
            reason: None,
            dry_run: false,
            outcome: AuditOutcome::Unanswered,
            status: 0,
            error_code: None,
            message: None,
            before: None,
            after: None,
            body_sha256: None,
        };
        AuditGuard { state: state.clone(), context, entry: Some(entry) }
    }

    pub(crate) async fn finish_with_response<B: MessageBody>(mut self, response: &ServiceResponse<B>) {
        let error = response.response().extensions().get::<ErrorInfo>().cloned();
        self.finish(response.status(), error).await;
    }

    /// Finishes the entry of a request that was rejected before its handler ran.
    pub(crate) async fn finish_with_error(mut self, error: &ApiError) {
        self.finish(error.status(), Some(error.info())).await;
    }

    async fn finish(&mut self, status: StatusCode, error: Option<ErrorInfo>) {
        let Some(mut entry) = self.take_entry() else { return };
        entry.status = status.as_u16();
        entry.outcome = match status {
            _ if error.as_ref().is_some_and(|error| error.is_in_doubt) => AuditOutcome::Unknown,
            _ if status.is_server_error() => AuditOutcome::Failed,
            _ if !status.is_success() => AuditOutcome::Refused,
            _ if entry.dry_run => AuditOutcome::Planned,
            _ => AuditOutcome::Done,
        };
        if let Some(error) = error {
            entry.error_code = Some(error.code);
            entry.message = Some(error.message);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            // Redis is probably unavailable, so do not make the caller wait for a second timeout.
            let (state, text) = (self.state.clone(), AuditLog::log(&entry));
            actix_rt::spawn(async move { state.audit.persist(entry, text).await });
            return;
        }
        self.state.audit.record(entry).await;
    }

    fn take_entry(&mut self) -> Option<AuditEntry> {
        let mut entry = self.entry.take()?;
        let details = std::mem::take(&mut *self.context.0.borrow_mut());
        entry.at = now();
        entry.requested_by = text(details.fields.requested_by);
        entry.reason = text(details.fields.reason);
        entry.dry_run = details.fields.dry_run == Value::Bool(true);
        entry.before = details.before;
        entry.after = details.after;
        entry.body_sha256 = details.body_sha256;
        Some(entry)
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        let Some(entry) = self.take_entry() else { return };
        // Log first: the process may exit before the task runs.
        let (state, text) = (self.state.clone(), AuditLog::log(&entry));
        actix_rt::spawn(async move { state.audit.persist(entry, text).await });
    }
}

fn text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.chars().take(MAX_TEXT_CHARS).collect()),
        _ => None,
    }
}

fn now() -> Timestamp {
    let millis = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Timestamp::from_millis(i64::try_from(millis).unwrap_or(i64::MAX))
}

trait PathAsSent {
    fn path_as_sent(&self) -> String;
}

impl PathAsSent for ServiceRequest {
    fn path_as_sent(&self) -> String {
        self.uri().path().chars().take(MAX_TEXT_CHARS).collect()
    }
}

/// `GET /monitoring/audit`.
pub(crate) async fn read(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let before = match query.get("before") {
        None => None,
        Some(text) => Some(
            text.parse()
                .map_err(|_| invalid_parameter("before", text, "an entry ID such as 1700000000000-0"))?,
        ),
    };
    let page = state.audit.read(before, query.limit()?).await;
    let page = page.map_err(|error| {
        ApiError::new(ErrorCode::RedisUnavailable, format!("failed to read the audit log: {error}"))
    })?;
    Ok(json_response(HttpResponse::Ok(), &page))
}
