//! Builds the audit entry for a mutation.
//!
//! Keys and errors are message data. The entry of a selection therefore has only the names of its
//! conditions, and no hash of the body.

use std::time::Duration;

use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::StatusCode;
use actix_web::web::Data;
use actix_web::{HttpMessage, HttpRequest, ResponseError};
use ring::digest;
use rsc_process::time::local_time;
use rsc_protocol::ErrorCode;
use rsc_protocol::audit::{AuditEntry, AuditOutcome, DROPPED_REFUSALS};
use rsc_store::AuditList;
use serde::Serialize;
use serde_json::{Value, json};

use super::request_id::RequestId;
use crate::auth::{Caller, Permission};
use crate::http::error::ApiError;
use crate::http::extract::names::canonical_path;
use crate::http::extract::source::client_address;
use crate::http::route_spec::ERASE;
use crate::http::state::AppState;
use crate::services::audit::AuditLog;

/// Client-supplied text is truncated to this length.
const MAX_TEXT_CHARS: usize = 1_024;
/// Holds three names of the maximum length with every byte encoded, so no valid path is truncated.
const MAX_PATH_CHARS: usize = 5_000;

/// The window of the rate limits, so that a flood of refusals adds one entry per window.
const DROPPED_REFUSALS_INTERVAL: Duration = Duration::from_mins(1);

const SELECTING_ACTIONS: &[&str] = &["skip", "retry", "redrive_dead_letters", "purge_dead_letters"];

fn is_misspelt_dry_run(name: &str) -> bool {
    name != "dryRun"
        && ["dryrun", "dry_run", "dry-run"].iter().any(|variant| name.eq_ignore_ascii_case(variant))
}

/// A request extension through which a handler reports its change.
struct Change {
    before: Option<Value>,
    after: Option<Value>,
}

/// Adds the state before and after a change to the request's audit entry.
pub(crate) fn record_change(request: &HttpRequest, before: impl Serialize, after: impl Serialize) {
    let value = |value: serde_json::Result<Value>| {
        let mut value = value.ok().filter(|value| !value.is_null())?;
        // It can list every shard, and says nothing about the change.
        if let Some(fields) = value.as_object_mut() {
            fields.remove("confirmWith");
        }
        Some(value)
    };
    let change =
        Change { before: value(serde_json::to_value(before)), after: value(serde_json::to_value(after)) };
    request.extensions_mut().insert(change);
}

/// A request extension through which a handler reports that its success was not simply `DONE`.
struct Success(AuditOutcome);

/// Gives the audit entry of a successful request the outcome `UNCHANGED`.
pub(crate) fn record_no_change(request: &HttpRequest) {
    request.extensions_mut().insert(Success(AuditOutcome::Unchanged));
}

/// Gives the audit entry of a successful request the outcome `INCOMPLETE`.
pub(crate) fn record_incomplete(request: &HttpRequest) {
    request.extensions_mut().insert(Success(AuditOutcome::Incomplete));
}

/// A pending audit entry. If dropped unfinished (shutdown or panic), it is written as `UNANSWERED`.
pub(crate) struct AuditGuard {
    state: Data<AppState>,
    caller: Caller,
    entry: Option<AuditEntry>,
    /// Whether the body selects by key or by error, which the entry must not reveal.
    has_message_data: bool,
    /// The outcome if the request succeeds and is no dry run.
    success: AuditOutcome,
}

impl AuditGuard {
    pub(crate) fn start(action: &str, request: &ServiceRequest, caller: Caller) -> Result<Self, ApiError> {
        let state = AppState::of(request.request())?.clone();
        let request_id = request.extensions().get::<RequestId>().map(|id| id.0.clone()).unwrap_or_default();
        let entry = AuditEntry {
            at: local_time(),
            instance_id: state.instance_id.clone(),
            request_id,
            action: action.to_owned(),
            method: request.method().to_string(),
            path: canonical_path(request.uri().path()).chars().take(MAX_PATH_CHARS).collect(),
            user: caller.user.clone(),
            roles: caller.roles.iter().map(|role| role.name().to_owned()).collect(),
            address: client_address(request.request(), &state.auth.trusted_proxies)
                .map(|address| address.to_string()),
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
        Ok(AuditGuard {
            state,
            caller,
            entry: Some(entry),
            has_message_data: false,
            success: AuditOutcome::Done,
        })
    }

    /// Records the body's hash and audited fields, even if the rest of it is invalid.
    ///
    /// # Errors
    /// Rejects a misspelling of `dryRun`.
    pub(crate) fn record_body(&mut self, body: &[u8]) -> Result<(), ApiError> {
        let Some(entry) = &mut self.entry else { return Ok(()) };
        // A struct would fail on duplicate keys, which would let a caller hide these fields.
        let fields: Value = serde_json::from_slice(body).unwrap_or_default();
        let is_selection = SELECTING_ACTIONS.contains(&entry.action.as_str())
            && ["key", "error", "exactError"].into_iter().any(|name| !fields[name].is_null());
        self.has_message_data = is_selection || entry.action == ERASE;
        // The rest of the body is in the entry, so its hash would confirm a guessed key.
        if !self.has_message_data {
            let hash = digest::digest(&digest::SHA256, body);
            entry.body_sha256 = Some(hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect());
        }
        entry.requested_by = fields["requestedBy"].as_str().map(truncate);
        entry.reason = fields["reason"].as_str().filter(|reason| !reason.trim().is_empty()).map(truncate);
        entry.dry_run = fields["dryRun"] == true;
        // Some routes ignore unknown fields, so a misspelling would make a real change.
        let mut names = fields.as_object().into_iter().flat_map(|object| object.keys());
        if let Some(name) = names.find(|name| is_misspelt_dry_run(name)) {
            return Err(ApiError::invalid(format!("unknown field `{name}`, expected `dryRun`")));
        }
        Ok(())
    }

    /// Returns whether the [recorded body](Self::record_body) asks for a dry run.
    pub(crate) fn is_dry_run(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.dry_run)
    }

    /// Ends a refusal beyond the rate limit. One later entry counts all of those.
    pub(crate) fn count_as_dropped(mut self) {
        let Some(entry) = self.entry.take() else { return };
        let list = self.list();
        if !self.state.audit.count_dropped(list) {
            return;
        }
        let state = self.state.clone();
        actix_rt::spawn(async move {
            tokio::time::sleep(DROPPED_REFUSALS_INTERVAL).await;
            let count = state.audit.take_dropped(list);
            let summary = AuditEntry {
                at: local_time(),
                action: DROPPED_REFUSALS.to_owned(),
                outcome: AuditOutcome::Refused,
                after: Some(json!({"count": count})),
                // The refusals can be those of many callers.
                method: String::new(),
                path: String::new(),
                user: None,
                roles: Vec::new(),
                address: None,
                requested_by: None,
                reason: None,
                dry_run: false,
                body_sha256: None,
                ..entry
            };
            state.audit.record(list, summary).await;
        });
    }

    pub(crate) async fn finish_with_response(mut self, response: &ServiceResponse) {
        let change = response.request().extensions_mut().remove::<Change>();
        if let (Some(entry), Some(change)) = (&mut self.entry, change) {
            entry.before = change.before;
            entry.after = change.after;
        }
        let success = response.request().extensions_mut().remove::<Success>();
        if let Some(Success(outcome)) = success {
            self.success = outcome;
        }
        let error = response.response().extensions().get::<ApiError>().cloned();
        self.finish(response.status(), error).await;
    }

    /// Finishes the entry of a request that was rejected before its handler ran.
    pub(crate) async fn finish_with_error(mut self, error: &ApiError) {
        self.finish(error.status_code(), Some(error.clone())).await;
    }

    async fn finish(&mut self, status: StatusCode, error: Option<ApiError>) {
        let Some(mut entry) = self.entry.take() else { return };
        entry.at = local_time();
        entry.status = status.as_u16();
        entry.outcome = match status {
            _ if error.as_ref().is_some_and(|error| error.in_doubt_hint.is_some()) => AuditOutcome::Unknown,
            _ if status.is_server_error() => AuditOutcome::Failed,
            _ if !status.is_success() => AuditOutcome::Refused,
            _ if entry.dry_run => AuditOutcome::Planned,
            _ => self.success,
        };
        if let Some(error) = error {
            entry.error_code = Some(error.code);
            // The message about an invalid value can quote it.
            let may_quote = self.has_message_data && error.code == ErrorCode::InvalidRequest;
            entry.message = (!may_quote).then(|| truncate(&error.message));
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            // Redis is probably unavailable, so do not make the caller wait for a second timeout.
            self.record_in_background(entry);
        } else {
            self.state.audit.record(self.list(), entry).await;
        }
    }

    /// Returns the list that the entry belongs to.
    fn list(&self) -> AuditList {
        let caller = &self.caller;
        let is_application = if caller.user.is_none() {
            // An application can leave out its credentials, or go on using revoked ones.
            self.state.auth.is_enabled()
        } else if caller.has_permission(Permission::Write) {
            // `WRITE` alone does not allow a selection by key.
            self.has_message_data
                && caller.has_permission(Permission::Keys)
                && !caller.has_permission(Permission::Messages)
        } else {
            caller.roles.iter().any(|role| role.is_for_applications())
        };
        if is_application { AuditList::Applications } else { AuditList::Operators }
    }

    fn record_in_background(&self, entry: AuditEntry) {
        // Log first: the process may exit before the task runs.
        let state = self.state.clone();
        let text = AuditLog::log(&entry);
        let list = self.list();
        actix_rt::spawn(async move { state.audit.persist(list, entry, text).await });
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.record_in_background(AuditEntry { at: local_time(), ..entry });
        }
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
