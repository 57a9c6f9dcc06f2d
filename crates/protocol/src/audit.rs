//! Audit log entries, served by `GET /monitoring/audit`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::entry_id::EntryId;
use crate::error::ErrorCode;
use crate::open_enum::open_enum;
use crate::time::Timestamp;

/// The `action` of an entry whose `after.count` is the number of refusals that got no entry of their own.
pub const DROPPED_REFUSALS: &str = "dropped_refusals";

/// An attempted mutation and its outcome.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// Time of the response, by the instance's clock.
    pub at: Timestamp,
    /// The instance that handled the request.
    pub instance_id: String,
    /// The `X-Request-Id`, which also appears in the instance's log.
    pub request_id: String,
    /// The operation name, e.g. `scale_stream`.
    pub action: String,
    /// HTTP method.
    pub method: String,
    /// Path of the request, as it was sent.
    pub path: String,
    /// The authenticated user; `null` if authentication is disabled or failed.
    pub user: Option<String>,
    /// The user's roles.
    #[serde(default)]
    pub roles: Vec<String>,
    /// The client's address, or that of a proxy that is not in `security.trusted-proxies`.
    pub address: Option<String>,
    /// The request's `requestedBy` field.
    pub requested_by: Option<String>,
    /// The request's `reason` field.
    pub reason: Option<String>,
    /// Whether the request was a dry run.
    #[serde(default)]
    pub dry_run: bool,
    /// The outcome.
    pub outcome: AuditOutcome,
    /// HTTP status; 0 if no response was sent.
    pub status: u16,
    /// The error code, if the request failed.
    pub error_code: Option<ErrorCode>,
    /// Human-readable error message.
    pub message: Option<String>,
    /// The state before the mutation, if known.
    pub before: Option<Value>,
    /// The state after the mutation.
    pub after: Option<Value>,
    /// SHA-256 of the body, lower-case hexadecimal; `null` when no body was read, or if it selects by
    /// key or by error.
    pub body_sha256: Option<String>,
}

open_enum! {
    /// The outcome of a mutation.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum AuditOutcome {
        /// The change was committed.
        Done,
        /// The request was accepted, but everything already was as requested.
        Unchanged,
        /// A part of the change was committed, and the rest needs another request.
        Incomplete,
        /// A dry run; nothing changed.
        Planned,
        /// The request was unauthorised or invalid; nothing changed.
        Refused,
        /// A server error (5xx); nothing changed.
        Failed,
        /// The request failed, but the change may have been committed or may still complete. `message`
        /// explains how to check.
        Unknown,
        /// The process stopped or failed before responding. The change may have been committed.
        Unanswered,
    }
}

/// Response of `GET /monitoring/audit`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditResponse {
    /// Where the entries were read from.
    #[cfg_attr(feature = "openapi", schema(value_type = AuditSink))]
    pub sink: String,
    /// Newest first.
    pub entries: Vec<AuditRow>,
    /// The `before` value for the next page, if any.
    pub next: Option<EntryId>,
    /// The refusals beyond the rate limit that this instance has not yet counted in a `dropped_refusals`
    /// entry. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_refusals: Option<u64>,
    /// Whether the caller sees only the entries of some streams.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_filtered: bool,
}

/// Where audit entries go.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditSink {
    /// To the coordinator's log. The API returns the recent entries of one instance.
    Log,
    /// To the log, and to a capped stream in Redis that all instances share.
    Redis,
}

impl AuditSink {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            AuditSink::Log => "log",
            AuditSink::Redis => "redis",
        }
    }
}

/// One row of the audit log.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditRow {
    /// The entry's position in the log.
    pub id: EntryId,
    /// The entry; `null` when it cannot be read.
    pub entry: Option<AuditEntry>,
    /// The raw content, if the entry cannot be parsed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}
