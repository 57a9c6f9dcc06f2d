//! Who changed what (protocol 8, `GET /monitoring/audit`).

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::ErrorCode;
use crate::monitoring::EntryId;
use crate::time::Timestamp;

/// One mutation, or one that was refused.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// When it was answered, by the instance's clock.
    pub at: Timestamp,
    /// The instance that answered.
    pub instance_id: String,
    /// `X-Request-Id`; the instance's log has it, too.
    pub request_id: String,
    /// What it was, e.g. `scale_stream`: the operation's name.
    pub action: String,
    /// HTTP method.
    pub method: String,
    /// Path of the request, as it was sent.
    pub path: String,
    /// Who; `null` where nobody has to say who they are, or where they did not prove it.
    pub user: Option<String>,
    /// What they may.
    #[serde(default)]
    pub roles: Vec<String>,
    /// From where: the other end of the connection, which may be a proxy.
    pub address: Option<String>,
    /// On whose behalf, as the request says.
    pub requested_by: Option<String>,
    /// Why, as the request says.
    pub reason: Option<String>,
    /// It was only asked what would happen.
    #[serde(default)]
    pub dry_run: bool,
    /// What came of it.
    pub outcome: AuditOutcome,
    /// HTTP status; 0 when it never came to an answer.
    pub status: u16,
    /// Why it was refused.
    pub error_code: Option<ErrorCode>,
    /// The same for people.
    pub message: Option<String>,
    /// What it was before, as far as the action knows.
    pub before: Option<Value>,
    /// What it has become.
    pub after: Option<Value>,
    /// SHA-256 of the body, lower-case hexadecimal; `null` when no body was read.
    pub body_sha256: Option<String>,
}

/// What came of a mutation.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AuditOutcome {
    /// It is recorded.
    Done,
    /// Nothing was changed, as was asked for.
    Planned,
    /// Nothing was changed: the caller may not, or it cannot be.
    Refused,
    /// Nothing was changed: the server could not (5xx).
    Failed,
    /// The answer was an error, and it may have been recorded all the same, or is still done by itself; `message` says where to
    /// see that.
    Unknown,
    /// It never came to an answer, because the process ended or had a fault: it may have been recorded.
    Unanswered,
    /// What a newer version says.
    #[serde(other)]
    Other,
}

/// Answer of `GET /monitoring/audit`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditResponse {
    /// `redis`: entries of all instances; `log`: the newest ones of this process alone, the rest is in the logs.
    pub sink: String,
    /// Newest first.
    pub entries: Vec<AuditRow>,
    /// `before` of the next page, if there is one.
    pub next: Option<EntryId>,
}

/// One row of the trail.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditRow {
    /// Its place in the trail.
    pub id: EntryId,
    /// The entry; `null` when it cannot be read.
    pub entry: Option<AuditEntry>,
    /// What stands there instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}
