//! Error codes, with the HTTP status and recommended client action of each (protocol: "HTTP API").

use serde::{Deserialize, Serialize};

use crate::UnknownName;

/// The recommended client reaction to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    ($($(#[doc = $doc:literal])* $variant:ident = ($code:literal, $http:literal, $action:ident)),+ $(,)?) => {
        /// A machine-readable error code, documented in `docs/reference/errors.md`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum ErrorCode {
            $($(#[doc = $doc])* #[serde(rename = $code)] $variant,)+
            /// A code from a newer version, as it was sent. It counts as an internal error.
            #[serde(untagged)]
            Other(UnknownName),
        }

        impl ErrorCode {
            /// Every known code, in the order of the table.
            pub const ALL: &'static [ErrorCode] = &[$(ErrorCode::$variant),+];

            /// Returns the wire name, or `OTHER` for a code from a newer version.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(ErrorCode::$variant => $code,)+ ErrorCode::Other(_) => "OTHER" }
            }

            /// The HTTP status that carries this code.
            #[must_use]
            pub fn http_status(self) -> u16 {
                match self { $(ErrorCode::$variant => $http,)+ ErrorCode::Other(_) => 500 }
            }

            /// The recommended client reaction.
            #[must_use]
            pub fn client_action(self) -> ClientAction {
                match self {
                    $(ErrorCode::$variant => ClientAction::$action,)+
                    ErrorCode::Other(_) => ClientAction::CallOperator,
                }
            }

            /// Returns the lines of the variant's doc comment, the source of `docs/reference/errors.md`.
            #[cfg(test)]
            fn doc_lines(self) -> &'static [&'static str] {
                match self { $(ErrorCode::$variant => &[$($doc),*],)+ ErrorCode::Other(_) => &[] }
            }
        }
    };
}

error_codes! {
    /// The path, query or body violates the schema or a limit.
    ///
    /// The message names the field. Routes under `/coord/v1` reject unknown query parameters;
    /// `dryRun` belongs in the body. Input that is not valid HTTP/1.x gets a 400 or 431 without a
    /// body or request ID, for example when a client uses TLS on a plaintext port.
    InvalidRequest = ("INVALID_REQUEST", 400, FixRequest),
    /// The request needs messages, and the coordinator runs with the memory store, which has none.
    ///
    /// This applies to resizes, seeks, retention, repairs, skips, dead letters, offsets and deleting
    /// data. Run the coordinator with `--store redis`.
    StoreHasNoMessages = ("STORE_HAS_NO_MESSAGES", 400, FixRequest),
    /// The credentials are missing, wrong or expired.
    ///
    /// Log in again. If tokens stop working after a restart or on another instance, set the same
    /// `security.token-secret` everywhere. A server without configured users logs a generated
    /// password at startup.
    Unauthorized = ("UNAUTHORIZED", 401, Authenticate),
    /// The user lacks the role or access to the stream, or a foreign web page may be the sender.
    ///
    /// For a missing role, the message lists the user's roles and those that would be sufficient.
    Forbidden = ("FORBIDDEN", 403, Authenticate),
    /// The route, shard, member or dead letter does not exist.
    ///
    /// Check the path. Names must be percent-encoded: write `/` as `%2F`.
    NotFound = ("NOT_FOUND", 404, FixRequest),
    /// The group was never created, or was deleted through the API.
    ///
    /// Groups are never created implicitly. If it should exist, check the Redis address, the
    /// database and `store.key-prefix`. Heartbeats get HTTP 200 with `UNKNOWN_MEMBER_ID` instead.
    GroupNotFound = ("GROUP_NOT_FOUND", 404, CheckName),
    /// No group exists for the stream prefix.
    ///
    /// Check the prefix, or create the stream.
    StreamNotFound = ("STREAM_NOT_FOUND", 404, CheckName),
    /// The group has no migration with this ID.
    ///
    /// A group keeps its last 50 finished migrations, and none from before its creation. `GET
    /// …/migrations` lists them.
    MigrationNotFound = ("MIGRATION_NOT_FOUND", 404, CheckName),
    /// The route does not support this method.
    ///
    /// The `Allow` header lists the supported methods.
    MethodNotAllowed = ("METHOD_NOT_ALLOWED", 405, FixRequest),
    /// The group already exists.
    ///
    /// Its shard count was not changed. This error is harmless when several deployments create the
    /// same group at startup.
    GroupAlreadyExists = ("GROUP_ALREADY_EXISTS", 409, Reread),
    /// The stream already has at least one group.
    ///
    /// To add a group, use `POST /coord/v1/streams/{p}/groups/{g}`.
    StreamPrefixAlreadyExists = ("STREAM_PREFIX_ALREADY_EXISTS", 409, Reread),
    /// The group cannot be deleted because it has active members.
    ///
    /// Stop the consumers, or repeat the request with `"force": true`. A crashed member counts as
    /// active until its lease expires.
    GroupHasActiveMembers = ("GROUP_HAS_ACTIVE_MEMBERS", 409, Reread),
    /// A shard has a Redis consumer group that the coordinator does not manage.
    ///
    /// Another application may be using it. Check that nothing reads it any more, then repeat the
    /// deletion with `"force": true`.
    UnmanagedConsumerGroup = ("UNMANAGED_CONSUMER_GROUP", 409, Reread),
    /// A shard's owner has not promised to follow requests, so it can neither retry nor skip a message.
    ///
    /// The owner uses another project's client. Remove the message with `XACK`, which keeps no copy.
    SkipNotSupported = ("SKIP_NOT_SUPPORTED", 409, Reread),
    /// Too many requests are waiting for the shard's owner.
    ///
    /// The shard is probably paused or has no owner. Resume it, or start a consumer.
    SkipListFull = ("SKIP_LIST_FULL", 409, Reread),
    /// The stream is being resized.
    ///
    /// Until the migration finishes, deleting a group requires `"force": true`. A group cannot be created
    /// while the shard count is changing or keys are being deleted. The stream can be scaled to another
    /// target once the migration only waits for removed shards to drain. Wait, or roll it back. In
    /// `GET …/migrations`, `waitsFor` and `drain` show what remains.
    ActiveMigrationExists = ("ACTIVE_MIGRATION_EXISTS", 409, Reread),
    /// After the resize or rollback, blocked keys would stop a group until someone repairs them. Nothing
    /// was changed.
    ///
    /// Fix or skip the messages that `rsc pending` shows. To go ahead anyway, pass `--force`, or leave
    /// `rejectIfBlocked` out of the request.
    GroupWouldStop = ("GROUP_WOULD_STOP", 409, Reread),
    /// A group is moving its cursors.
    ///
    /// Until then it cannot start another seek, and its stream cannot be scaled. `rsc describe` shows
    /// what the seek is waiting for, and `rsc seek --cancel` ends it.
    SeekInProgress = ("SEEK_IN_PROGRESS", 409, Reread),
    /// The group is not waiting for the resize that the request names. Nothing was changed.
    ///
    /// The wait may have ended, or an earlier request ended it. `rsc describe` shows whether the
    /// group is waiting for another resize.
    GroupNotWaiting = ("GROUP_NOT_WAITING", 409, Reread),
    /// The request confirms a plan that has expired, or would now change something else or destroy more.
    ///
    /// Nothing was changed. Repeat the dry run, check the new plan, and send its `confirmWith`.
    PlanOutdated = ("PLAN_OUTDATED", 409, Reread),
    /// The stream is being deleted.
    ///
    /// Retry when `rsc streams` no longer lists it. If the deletion does not finish, the
    /// coordinator's log names the cause.
    StreamDeletionInProgress = ("STREAM_DELETION_IN_PROGRESS", 409, Reread),
    /// The group's metadata is being corrected after a restore or lost writes.
    ///
    /// Retry after one or two leases. Find the cause of the loss: a failover, a restore, or a
    /// restart without persistence.
    MetadataSyncInProgress = ("METADATA_SYNC_IN_PROGRESS", 409, Reread),
    /// The request would give a group a different shard count from the rest of its stream.
    ///
    /// Omit `initialShardCount` when adding a group. To change the count for all groups, use `POST
    /// /coord/v1/streams/{p}/scale`.
    ShardCountMismatch = ("SHARD_COUNT_MISMATCH", 409, Reread),
    /// Another group already uses the same Redis key.
    ///
    /// Stream `a:b` with group `c` and stream `a` with group `b:c` both map to `{a:b:c}`. Choose
    /// another name; names without colons cannot collide.
    GroupKeyCollision = ("GROUP_KEY_COLLISION", 409, FixRequest),
    /// The request conflicted with a concurrent change.
    ///
    /// If this is frequent, two coordinators are competing for a busy group or another program is
    /// writing its key. Heartbeats get HTTP 200 with `RETRY` instead.
    StateVersionConflict = ("STATE_VERSION_CONFLICT", 409, Retry),
    /// A last will may have arrived through a proxy, which can close the connection while the member lives.
    ///
    /// The member works as usual, but after a crash its shards wait for the lease. Let it connect
    /// to the coordinators directly, and exempt their port from a service mesh. If the message names
    /// TCP timestamps, set `net.ipv4.tcp_timestamps` to 1 on both hosts. The check for a proxy needs them.
    ConnectionNotDirect = ("CONNECTION_NOT_DIRECT", 409, CallOperator),
    /// The body exceeds 1 MiB per 10,000 of `streams.max-shard-count`, or 16 KiB for a login.
    ///
    /// Omit the optional `shardProgress` from heartbeats.
    PayloadTooLarge = ("PAYLOAD_TOO_LARGE", 413, FixRequest),
    /// The body is compressed or not declared as JSON.
    ///
    /// Send it uncompressed, with `Content-Type: application/json`.
    UnsupportedMediaType = ("UNSUPPORTED_MEDIA_TYPE", 415, FixRequest),
    /// The migration cannot be rolled back.
    ///
    /// It has finished, is deleting removed shards, or was started automatically to repair lost
    /// writes. Scale to the previous count once it finishes. To extend the rollback window of a
    /// future migration, set `deprecatedAfter`.
    RollbackNotAllowed = ("ROLLBACK_NOT_ALLOWED", 422, Reread),
    /// The group already has `coordination.max-members-per-group` active members.
    ///
    /// Existing members are unaffected. A deployment that uses a new `memberId` for every restart
    /// can fill a group until the old leases expire.
    GroupMaxSizeReached = ("GROUP_MAX_SIZE_REACHED", 422, CallOperator),
    /// The stream was not created, because Redis would lose its messages.
    ///
    /// A master has no append-only file, or has `maxmemory` with an `allkeys-*` policy. A replica makes up
    /// for the file only behind a single address, and on a provider's cluster. Follow the hint in the
    /// message, and repeat the request. For data that you can throw away, set `redis.allow-data-loss`. A
    /// stream that has a shard in Redis is never refused.
    RedisNotDurable = ("REDIS_NOT_DURABLE", 422, CallOperator),
    /// The deployment's first stream was not created, because its Redis passwords open another deployment's
    /// streams.
    ///
    /// The other deployment uses database 0 of the same server, which every Redis user can reach. First delete
    /// this deployment's Redis users. Then give it a server of its own, or move the other deployment to another
    /// database. A deployment that has a group is never refused, and neither is a stream that has a shard in
    /// Redis.
    RedisNotIsolated = ("REDIS_NOT_ISOLATED", 422, CallOperator),
    /// There were too many failed logins from this address, or mutations by this user.
    ///
    /// The limits are under `security.rate-limit`. Behind a proxy all callers share one address,
    /// unless the proxy is listed in `security.trusted-proxies`.
    RateLimitExceeded = ("RATE_LIMIT_EXCEEDED", 429, Retry),
    /// The coordinator hit a bug.
    ///
    /// Heartbeats can be retried. For other mutations, check the current state first. Please report
    /// the bug with the log lines for the request ID in the message.
    InternalError = ("INTERNAL_ERROR", 500, CallOperator),
    /// This instance is shutting down.
    ///
    /// This is expected during restarts; retry on another instance. A process that outlasts
    /// `server.shutdown-timeout` is safe to kill.
    CoordinatorTerminating = ("COORDINATOR_TERMINATING", 503, Retry),
    /// The mutex was not acquired within `coordination.mutex-acquire-timeout`.
    ///
    /// A crashed instance's mutex expires after `coordination.mutex-ttl`. If the error persists,
    /// run `rsc doctor`. Heartbeats get HTTP 200 with `RETRY` instead.
    MutexUnavailable = ("COORDINATOR_STATE_MUTEX_UNAVAILABLE", 503, Retry),
    /// A group is still being created, or has not taken the next step of a resize.
    ///
    /// This normally passes within a second. Otherwise `rsc describe` shows what it is waiting for.
    GroupNotReady = ("GROUP_NOT_READY", 503, Retry),
    /// The coordinator lacks CPU time, the group's queue is full, or there are too many admin requests.
    ///
    /// Heartbeats, routing requests and logins get this code with HTTP 429, so that their clients stay
    /// with this instance. `rsc health` says whether it lacks CPU time. A full queue usually means that
    /// Redis is slow; check `inboxDepth` and `lastTransactionMs` in `GET …/actor`. The queue holds one
    /// request per allowed member, and at least 10,000.
    CoordinatorOverloaded = ("COORDINATOR_OVERLOADED", 503, Retry),
    /// Redis is unreachable, timed out, or is not serving requests (`READONLY`, `LOADING`, `MISCONF`).
    ///
    /// Consumers continue until their lease expires, and producers until their routing expires. Run
    /// `rsc doctor`. Groups recover automatically once Redis does.
    RedisUnavailable = ("REDIS_UNAVAILABLE", 503, Retry),
    /// Redis has reached `maxmemory`, and rejects new messages, groups and shards.
    ///
    /// Raise `maxmemory`, or let consumers catch up and turn on retention. A group whose handler
    /// publishes cannot catch up until memory is free.
    RedisOutOfMemory = ("REDIS_OUT_OF_MEMORY", 503, CallOperator),
    /// A command that the coordinator requires is denied by an ACL, or disabled.
    ///
    /// The message names the command if Redis does. `rsc doctor` shows the rule that grants it.
    RedisCommandDenied = ("REDIS_COMMAND_DENIED", 503, CallOperator),
    /// A key has the wrong type, a shard fence is damaged, or a stream's settings are unreadable.
    ///
    /// Another program has probably written it. Rename or delete the key, as the message says. If a
    /// newer version has written the settings, upgrade the coordinator.
    RedisKeyInvalid = ("REDIS_KEY_INVALID", 503, CallOperator),
    /// A shard's stream or Redis consumer group could not be created.
    ///
    /// Usually the key in the message has another type, or the ACL lacks `XGROUP CREATE` on
    /// `{prefix}:*`. Fix that and retry. A failed group creation is rolled back if possible; a
    /// migration stays in `PREPARING` and retries automatically.
    ProvisioningFailed = ("REDIS_STREAM_PROVISIONING_FAILED", 503, CallOperator),
    /// The group's metadata key is missing, but the group was not deleted through the API.
    ///
    /// The coordinator fails closed, because it cannot know which members are still reading. Find
    /// the cause (`FLUSHDB`, eviction, a restore), then run `rsc restore`, or delete and recreate
    /// the group. Neither affects the messages.
    GroupMetadataMissing = ("GROUP_METADATA_MISSING", 503, CallOperator),
    /// The group's metadata is invalid or has an unsupported format version.
    ///
    /// An instance that finds it corrupt never overwrites it. For a newer format, upgrade the
    /// coordinator. Otherwise save it with `rsc backup`, then run `rsc restore --force` with an
    /// older backup, or force-delete and recreate the group.
    GroupMetadataCorrupt = ("GROUP_METADATA_CORRUPT", 503, CallOperator),
}

impl ErrorCode {
    /// Returns the code with this wire name, or `None` if this version does not know it.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// Seconds for the `Retry-After` header; `None` for codes that retrying does not help.
    #[must_use]
    pub fn retry_after_seconds(self) -> Option<u32> {
        match self {
            Self::ProvisioningFailed | Self::GroupMetadataMissing | Self::GroupMetadataCorrupt => Some(5),
            // A heartbeat has to get through within its lease once the cause is gone.
            _ => matches!(self.http_status(), 429 | 503).then_some(1),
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

    const PAGE_HEADER: &str = r#"# Error codes

<!-- Generated from `ErrorCode`. To update: UPDATE_DOCS=1 cargo test -p rsc-protocol errors_page -->

API errors have a JSON body. Match on `errorCode`; the wording of `message` may change.

```json
{"status": "CONFLICT", "errorCode": "GROUP_ALREADY_EXISTS", "message": "..."}
```

If the body has `"inDoubt": true`, the operation may have succeeded or may still complete, for
example because a reply from Redis was lost. The message says what to check before retrying.

Responses with status 429 or 503 have a `Retry-After` header.
"#;

    #[test]
    fn errors_page_is_current() {
        let mut page = PAGE_HEADER.to_owned();
        for code in ErrorCode::ALL {
            let action = match code.client_action() {
                ClientAction::FixRequest => "fix the request",
                ClientAction::Authenticate => "authenticate",
                ClientAction::CheckName => "check the name",
                ClientAction::Reread => "check the current state",
                ClientAction::Retry => "retry",
                ClientAction::CallOperator => "alert an operator",
            };
            page += &format!(
                "\n## {}\n\nHTTP {}. Client action: {action}.\n\n",
                code.as_str(),
                code.http_status()
            );
            page.extend(code.doc_lines().iter().flat_map(|line| [line.trim(), "\n"]));
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/errors.md"); // a symbolic link
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let current = std::fs::read_to_string(path).unwrap();
        assert!(current == page, "docs/reference/errors.md is stale; rerun with UPDATE_DOCS=1");
    }
}
