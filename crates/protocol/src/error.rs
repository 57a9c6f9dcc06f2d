//! Error codes, with the HTTP status and recommended client action of each (protocol: "HTTP API").

use serde::{Deserialize, Serialize};

/// The recommended client reaction to an error.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ClientAction {
    /// The request is invalid; retrying it unchanged will not help.
    FixRequest,
    /// Log in, or use an account with the needed role.
    Authenticate,
    /// The resource does not exist: check the name, or create it.
    CheckName,
    /// The request conflicts with the current state: read the state before trying again.
    Reread,
    /// Nothing changed, or the outcome is unknown: repeat the request after `Retry-After`.
    Retry,
    /// An operator must fix the cause. Retrying is safe and succeeds afterwards.
    CallOperator,
}

macro_rules! error_codes {
    ($($(#[$doc:meta])* $variant:ident = ($code:literal, $http:literal, $action:ident)),+ $(,)?) => {
        /// A machine-readable error code, documented in `docs/errors/<CODE>.md`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum ErrorCode {
            $($(#[$doc])* #[serde(rename = $code)] $variant),+
        }

        impl ErrorCode {
            /// Every code, in the order of the table.
            pub const ALL: &'static [ErrorCode] = &[$(ErrorCode::$variant),+];

            /// Returns the wire name.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(ErrorCode::$variant => $code),+ }
            }

            /// The HTTP status that carries this code.
            #[must_use]
            pub fn http_status(self) -> u16 {
                match self { $(ErrorCode::$variant => $http),+ }
            }

            /// The recommended client reaction.
            #[must_use]
            pub fn client_action(self) -> ClientAction {
                match self { $(ErrorCode::$variant => ClientAction::$action),+ }
            }
        }
    };
}

error_codes! {
    /// The body, path or query violates the schema or a limit.
    InvalidRequest = ("INVALID_REQUEST", 400, FixRequest),
    /// Missing or invalid credentials.
    Unauthorized = ("UNAUTHORIZED", 401, Authenticate),
    /// The account lacks the role.
    Forbidden = ("FORBIDDEN", 403, Authenticate),
    /// No such route.
    NotFound = ("NOT_FOUND", 404, FixRequest),
    /// The group was never created, or was deleted through the API.
    GroupNotFound = ("GROUP_NOT_FOUND", 404, CheckName),
    /// No group exists on the stream prefix.
    StreamNotFound = ("STREAM_NOT_FOUND", 404, CheckName),
    /// No migration has this ID.
    MigrationNotFound = ("MIGRATION_NOT_FOUND", 404, CheckName),
    /// The route exists, with other methods.
    MethodNotAllowed = ("METHOD_NOT_ALLOWED", 405, FixRequest),
    /// A group of that name exists already.
    GroupAlreadyExists = ("GROUP_ALREADY_EXISTS", 409, Reread),
    /// The stream prefix has groups already.
    StreamPrefixAlreadyExists = ("STREAM_PREFIX_ALREADY_EXISTS", 409, Reread),
    /// Deleting a group with live members needs `force`.
    GroupHasActiveMembers = ("GROUP_HAS_ACTIVE_MEMBERS", 409, Reread),
    /// A migration of the stream prefix is running.
    ActiveMigrationExists = ("ACTIVE_MIGRATION_EXISTS", 409, Reread),
    /// A metadata correction is in progress.
    MetadataSyncInProgress = ("METADATA_SYNC_IN_PROGRESS", 409, Reread),
    /// The requested shard count differs from the stream's.
    ShardCountMismatch = ("SHARD_COUNT_MISMATCH", 409, Reread),
    /// Another (stream prefix, consumer group) pair owns the same Redis key.
    GroupKeyCollision = ("GROUP_KEY_COLLISION", 409, FixRequest),
    /// The mutation repeatedly conflicted with concurrent changes.
    StateVersionConflict = ("STATE_VERSION_CONFLICT", 409, Retry),
    /// The body is larger than `server.max-body`.
    PayloadTooLarge = ("PAYLOAD_TOO_LARGE", 413, FixRequest),
    /// The body is not JSON.
    UnsupportedMediaType = ("UNSUPPORTED_MEDIA_TYPE", 415, FixRequest),
    /// The migration has gone too far to be rolled back.
    RollbackNotAllowed = ("ROLLBACK_NOT_ALLOWED", 422, Reread),
    /// The group has `coordination.max-members-per-group` live members.
    GroupMaxSizeReached = ("GROUP_MAX_SIZE_REACHED", 422, CallOperator),
    /// Too many requests from this caller.
    RateLimitExceeded = ("RATE_LIMIT_EXCEEDED", 429, Retry),
    /// An internal coordinator error. The message contains only the request ID.
    InternalError = ("INTERNAL_ERROR", 500, CallOperator),
    /// This instance is shutting down; use another one.
    CoordinatorTerminating = ("COORDINATOR_TERMINATING", 503, Retry),
    /// Another instance held the group's mutex for too long.
    MutexUnavailable = ("COORDINATOR_STATE_MUTEX_UNAVAILABLE", 503, Retry),
    /// The group's queue is full.
    CoordinatorOverloaded = ("COORDINATOR_OVERLOADED", 503, Retry),
    /// Redis did not reply or rejected the write.
    RedisUnavailable = ("REDIS_UNAVAILABLE", 503, Retry),
    /// A shard's stream or consumer group could not be created.
    ProvisioningFailed = ("REDIS_STREAM_PROVISIONING_FAILED", 503, CallOperator),
    /// The metadata key is missing, although the group was not deleted through the API.
    GroupMetadataMissing = ("GROUP_METADATA_MISSING", 503, CallOperator),
    /// The group metadata cannot be parsed. The coordinator never overwrites it.
    GroupMetadataCorrupt = ("GROUP_METADATA_CORRUPT", 503, CallOperator),
}

impl ErrorCode {
    /// Seconds for the `Retry-After` header; `None` for codes that retrying does not help.
    #[must_use]
    pub fn retry_after_seconds(self) -> Option<u32> {
        match self.http_status() {
            429 | 503 => Some(match self.client_action() {
                ClientAction::CallOperator => 5,
                _ => 1,
            }),
            _ => None,
        }
    }

    /// The HTTP reason phrase in upper snake case, used as the body's `status`.
    #[must_use]
    pub fn status_text(self) -> &'static str {
        match self.http_status() {
            400 => "BAD_REQUEST",
            401 => "UNAUTHORIZED",
            403 => "FORBIDDEN",
            404 => "NOT_FOUND",
            405 => "METHOD_NOT_ALLOWED",
            409 => "CONFLICT",
            413 => "PAYLOAD_TOO_LARGE",
            415 => "UNSUPPORTED_MEDIA_TYPE",
            422 => "UNPROCESSABLE_ENTITY",
            429 => "TOO_MANY_REQUESTS",
            503 => "SERVICE_UNAVAILABLE",
            _ => "INTERNAL_SERVER_ERROR",
        }
    }
}

/// The body of every error response (protocol: "HTTP API").
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorBody {
    /// The HTTP reason in upper snake case, e.g. `CONFLICT`.
    pub status: String,
    /// The machine-readable code.
    pub error_code: ErrorCode,
    /// Human-readable description.
    pub message: String,
    /// Whether the operation may have succeeded or may still complete. `message` explains how to
    /// check. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_doubt: bool,
}

impl ErrorBody {
    /// Creates a body for `code`.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ErrorBody {
            status: code.status_text().to_owned(),
            error_code: code,
            message: message.into(),
            in_doubt: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_serialise_as_written() {
        let mut seen = std::collections::BTreeSet::new();
        for code in ErrorCode::ALL {
            assert!(seen.insert(code.as_str()), "{code:?} twice");
            assert_eq!(serde_json::to_string(code).unwrap(), format!("\"{}\"", code.as_str()));
        }
    }

    #[test]
    fn retry_after_is_set_for_429_and_503() {
        for code in ErrorCode::ALL {
            assert_eq!(
                code.retry_after_seconds().is_some(),
                matches!(code.http_status(), 429 | 503),
                "{code:?}"
            );
        }
    }

    #[test]
    fn every_http_status_has_its_own_reason() {
        for code in ErrorCode::ALL {
            assert_eq!(code.http_status() == 500, code.status_text() == "INTERNAL_SERVER_ERROR", "{code:?}");
        }
    }

    #[test]
    fn serialises_error_body() {
        let body = ErrorBody::new(ErrorCode::GroupAlreadyExists, "group orders:billing exists");
        assert_eq!(
            serde_json::to_string(&body).unwrap(),
            r#"{"status":"CONFLICT","errorCode":"GROUP_ALREADY_EXISTS","message":"group orders:billing exists"}"#
        );
    }
}
