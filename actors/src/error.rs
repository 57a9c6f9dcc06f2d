//! Error types.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use rsc_group_core::{CommandError, LoadError, Tombstone};
use rsc_protocol::{Epoch, ErrorCode, GroupKey};
use rsc_store::{StoreError, unavailable_commands};

/// The result of a coordinator request.
pub type Result<T, E = CoordinatorError> = std::result::Result<T, E>;

/// A failed coordinator request.
///
/// `Display` gives a message and a hint that are safe to show to API clients. The
/// [`source`](Error::source) may contain server addresses and is meant for logs.
#[derive(Clone, Debug, thiserror::Error)]
pub struct CoordinatorError {
    /// The kind of error. Determines the HTTP status.
    pub code: ErrorCode,
    message: String,
    hint: Option<Hint>,
    in_doubt: Option<Box<InDoubt>>,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

#[derive(Clone, Debug)]
enum Hint {
    Retry,
    Text(String),
}

impl fmt::Display for CoordinatorError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.hint {
            Some(Hint::Text(hint)) => write!(f, "; {hint}")?,
            // An operation in doubt should be checked before it is retried.
            Some(Hint::Retry) if self.in_doubt.is_none() => f.write_str("; try again")?,
            Some(Hint::Retry) | None => {}
        }
        self.in_doubt.iter().try_for_each(|operation| write!(f, "; {operation}"))
    }
}

impl CoordinatorError {
    /// Returns the error for requests that arrive during shutdown (protocol: "Shutdown").
    #[must_use]
    pub fn terminating() -> Self {
        Self::new(ErrorCode::CoordinatorTerminating, "this coordinator is shutting down")
            .with_hint("use another instance")
    }

    /// Returns the admin operation that may have taken effect despite this error, if any.
    #[must_use]
    pub fn in_doubt(&self) -> Option<&InDoubt> {
        self.in_doubt.as_deref()
    }

    /// Returns what failed, without the hint.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the advice on how to fix the error, if there is more to do than to try again.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match &self.hint {
            Some(Hint::Text(hint)) => Some(hint),
            Some(Hint::Retry) | None => None,
        }
    }

    /// Creates an error without a hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: None, in_doubt: None, source: None }
    }

    /// Adds advice on how to fix the error.
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(Hint::Text(hint.into())), ..self }
    }

    /// Marks the cause as temporary.
    pub fn with_retry_hint(self) -> Self {
        Self { hint: Some(Hint::Retry), ..self }
    }

    /// Adds the cause, for logs.
    pub fn with_source(self, source: impl Error + Send + Sync + 'static) -> Self {
        Self { source: Some(Arc::new(source)), ..self }
    }

    /// Replaces the operation in doubt. `None` means that the operation definitely had no effect.
    pub fn with_in_doubt(self, operation: impl Into<Option<InDoubt>>) -> Self {
        Self { in_doubt: operation.into().map(Box::new), ..self }
    }

    /// Returns whether the cause is temporary, such as a timeout or a lost mutex.
    pub fn is_retryable(&self) -> bool {
        matches!(self.hint, Some(Hint::Retry))
    }

    /// Prefixes the message with the operation that failed.
    pub fn context(self, code: ErrorCode, context: &str) -> Self {
        Self { code, message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns `INVALID_REQUEST`.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidRequest, message)
    }

    /// Returns `INVALID_REQUEST` with the message of `error`.
    pub fn from_validation(error: impl Error + Send + Sync + 'static) -> Self {
        Self::invalid(error.to_string()).with_source(error)
    }

    /// Returns the error for a request that needs messages on the memory store.
    pub fn no_messages() -> Self {
        Self::new(ErrorCode::StoreHasNoMessages, "the memory store has no messages")
            .with_hint("run the coordinator with --store redis")
    }

    /// Returns `STREAM_NOT_FOUND`.
    pub fn no_stream(prefix: &str) -> Self {
        let hint = if prefix.contains('/') {
            "if that is STREAM/GROUP, name only the stream; otherwise create it first"
        } else {
            "create it first, or check its name"
        };
        Self::new(ErrorCode::StreamNotFound, format!("no group exists on stream {prefix}")).with_hint(hint)
    }

    /// Returns `STREAM_DELETION_IN_PROGRESS`.
    pub fn deleting(prefix: &str) -> Self {
        Self::new(ErrorCode::StreamDeletionInProgress, format!("stream {prefix} is being deleted"))
            .with_hint("wait for the deletion to finish")
    }

    /// Returns `GROUP_NOT_FOUND`.
    pub fn not_found(group: &GroupKey) -> Self {
        Self::new(ErrorCode::GroupNotFound, format!("group {group} does not exist"))
            .with_hint("create it first, or check its name")
    }

    /// Returns `GROUP_ALREADY_EXISTS`.
    pub fn already_exists(group: &GroupKey) -> Self {
        Self::new(ErrorCode::GroupAlreadyExists, format!("group {group} already exists"))
    }

    /// Returns `GROUP_METADATA_MISSING`.
    pub fn missing(group: &GroupKey) -> Self {
        let message = format!("the metadata key of group {group} is missing, but the group was not deleted");
        Self::new(ErrorCode::GroupMetadataMissing, message)
            .with_hint("restore the key, or delete and recreate the group")
    }

    /// Returns `GROUP_METADATA_CORRUPT`.
    pub fn corrupt(group: &GroupKey, cause: Corruption) -> Self {
        let message = format!("the metadata of group {group} is corrupt: {cause}");
        let hint = match &cause {
            Corruption::Decode(error)
                if matches!(**error, LoadError::Schema { .. } | LoadError::StorageFormat { .. }) =>
            {
                "upgrade the coordinator"
            }
            Corruption::Decode(error) if matches!(**error, LoadError::Oversized { .. }) => {
                "force the deletion of the group, and create it again"
            }
            _ => "repair it, or force the deletion of the group",
        };
        Self::new(ErrorCode::GroupMetadataCorrupt, message).with_hint(hint).with_source(cause)
    }

    /// Returns `METADATA_SYNC_IN_PROGRESS`.
    pub fn in_correction(group: &GroupKey) -> Self {
        let message =
            format!("the metadata of group {group} is being corrected after a restore or lost writes");
        Self::new(ErrorCode::MetadataSyncInProgress, message).with_hint("try again after one lease period")
    }

    /// Returns the error for a group whose mutex key has the Redis type `key_type`.
    pub fn invalid_mutex(group: &GroupKey, key_type: &str) -> Self {
        let message = format!("cannot lock group {group}: its mutex key holds a {key_type}, not a mutex");
        Self::new(ErrorCode::RedisKeyInvalid, message)
            .with_hint("run `rsc doctor` to find the key, then remove it")
    }

    /// Returns the error for a `key` that should be a stream, but has the Redis type `key_type`.
    pub fn not_a_stream(key: &str, key_type: &str) -> Self {
        Self::new(ErrorCode::RedisKeyInvalid, format!("key {key} holds a {key_type}, not a stream"))
            .with_hint("rename or delete the key")
    }

    /// Returns the error for a group whose mutex another instance holds.
    pub fn busy(group: &GroupKey) -> Self {
        let message = format!("group {group} is locked by another coordinator");
        Self::new(ErrorCode::MutexUnavailable, message).with_retry_hint()
    }

    pub(crate) fn overloaded(group: &GroupKey, capacity: usize) -> Self {
        let message = format!("{capacity} requests are already queued for group {group}");
        Self::new(ErrorCode::CoordinatorOverloaded, message).with_hint("try again later")
    }

    /// Returns the error for a request that is refused because the process lacks CPU time.
    pub fn shed() -> Self {
        Self::new(ErrorCode::CoordinatorOverloaded, "the coordinator is overloaded")
            .with_hint("try again later")
    }

    /// Returns `INTERNAL_ERROR`. The caller logs the cause.
    pub fn internal() -> Self {
        Self::new(ErrorCode::InternalError, "internal error").with_hint("see the coordinator's log")
    }

    /// Returns the error for a store that has not replied.
    pub fn store_timeout() -> Self {
        Self::new(ErrorCode::RedisUnavailable, "Redis did not reply in time").with_retry_hint()
    }

    /// Returns the error for a change or a read that too few replicas have confirmed.
    pub fn unreplicated() -> Self {
        let message = "too few Redis replicas have confirmed the latest writes in time";
        Self::new(ErrorCode::RedisUnavailable, message).with_retry_hint()
    }

    /// Wraps a store error, leaving details that may contain addresses out of the message.
    pub fn store(error: &StoreError) -> Self {
        if let Some(commands) = unavailable_commands(error) {
            return Self::command_denied(&commands).with_source(error.clone());
        }
        let unavailable = |message: &str| Self::new(ErrorCode::RedisUnavailable, message);
        match error {
            StoreError::Unavailable(_) if error.replication_error().is_some() => Self::unreplicated(),
            StoreError::Unavailable(_) => {
                unavailable("Redis is unreachable or did not reply in time").with_retry_hint()
            }
            StoreError::WrongType(wrong_type) => {
                Self::new(ErrorCode::RedisKeyInvalid, wrong_type.to_string())
            }
            StoreError::Rejected(reply) if reply.code == "WRONGTYPE" => {
                let key = reply.key().map(|key| format!(" in a command on {key}")).unwrap_or_default();
                Self::new(ErrorCode::RedisKeyInvalid, format!("Redis found a key of the wrong type{key}"))
                    .with_hint("run `rsc doctor` to find the key")
            }
            StoreError::Rejected(reply) if reply.is_out_of_memory() => {
                Self::new(ErrorCode::RedisOutOfMemory, "Redis is full")
                    .with_hint("free memory, for example with retention, or raise maxmemory")
            }
            StoreError::Rejected(reply) if error.is_slot_moving() => {
                let slot = reply.moving_slot().map_or("a slot".to_owned(), |slot| format!("slot {slot}"));
                unavailable(&format!(
                    "{slot} of the Redis cluster is being moved between nodes ({})",
                    reply.code
                ))
                .with_hint(
                    "if no reshard is running, finish the move with `redis-cli --cluster fix HOST:PORT`",
                )
            }
            StoreError::Rejected(reply) => {
                unavailable(&format!("Redis rejected the command with {}", reply.code))
                    .with_hint("see the coordinator's health report or log")
            }
            StoreError::Misconfigured(_) => unavailable("Redis cannot be used as configured")
                .with_hint("see the coordinator's log, or run `rsc doctor`"),
            StoreError::Unreadable(message) => Self::new(ErrorCode::RedisKeyInvalid, message.clone())
                .with_hint("use the version that has written them, or run `rsc doctor`"),
            StoreError::Unexpected(_) => {
                unavailable("unexpected reply from Redis").with_hint("see the coordinator's log")
            }
        }
        .with_source(error.clone())
    }

    /// Returns `REDIS_COMMAND_DENIED`. `commands` is empty if they are not known.
    pub fn command_denied(commands: &[String]) -> Self {
        let message = match commands {
            [] => "Redis denies the coordinator a key or a command".to_owned(),
            _ => format!("Redis does not let the coordinator run {}", commands.join(", ")),
        };
        Self::new(ErrorCode::RedisCommandDenied, message)
            .with_hint("run `rsc doctor`, or compare the user's ACL with deploy/redis/users.acl")
    }

    /// Logs and wraps a store error. `name` is the affected group or stream, if any.
    pub fn store_logged(error: &StoreError, operation: &'static str, name: &str) -> Self {
        match error {
            // An outage would repeat this for every request.
            StoreError::Unavailable(_) => tracing::debug!(operation, name, %error, "Redis is unavailable"),
            _ => tracing::warn!(operation, name, %error, "Redis request failed"),
        }
        Self::store(error)
    }

    /// Logs that an admin operation on the group or stream `name` ended with this error.
    pub fn log_admin_failure(&self, operation: &str, name: impl fmt::Display, requested_by: &str) {
        let code = self.code.as_str();
        match self.in_doubt {
            None => {
                tracing::info!(operation, %name, requested_by, code, error = %self, "admin operation failed")
            }
            Some(_) => {
                tracing::warn!(operation, %name, requested_by, code, error = %self, "admin operation in doubt")
            }
        }
    }
}

impl From<CommandError> for CoordinatorError {
    fn from(error: CommandError) -> Self {
        Self {
            hint: error.hint().map(|hint| Hint::Text(hint.to_owned())),
            ..Self::new(error.code(), error.to_string())
        }
        .with_source(error)
    }
}

/// An admin operation that returned an error but may have taken effect, or may still complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InDoubt {
    /// Creating this group.
    #[error("group {0} may have been created, or may still be; check whether it exists")]
    GroupCreation(GroupKey),
    /// Creating several groups on the stream with this prefix.
    #[error("stream {0} may have been created, or may still be; check which of its groups exist")]
    StreamCreation(String),
    /// Deleting this group.
    #[error("group {0} may have been deleted; check whether it exists")]
    Deletion(GroupKey),
    /// Deleting this group and its Redis consumer group.
    #[error("group {0} may have been deleted and partly removed from Redis; repeat the request")]
    Removal(GroupKey),
    /// Changing this group's timing, pauses or seek.
    #[error("group {0} may have been changed; check its status")]
    Control(GroupKey),
    /// Giving up a group's key order for one resize.
    #[error("group {0} may have given up key order; repeat the request with the same epoch")]
    GiveUpOrder(GroupKey),
    /// Evicting the member with this ID.
    #[error("member {0} may have been evicted; check whether it is listed as FENCED")]
    Eviction(String),
    /// Starting a resize of the stream with this prefix.
    #[error("a resize of stream {0} may have started; check the stream's migrations")]
    ResizeStart(String),
    /// Advancing the migration with this ID, which has definitely started.
    #[error("migration {0} has started and continues in the background; check its status")]
    MigrationProgress(String),
    /// Committing one step of the migration with this ID.
    #[error("a step of migration {0} may have been committed; check its status")]
    MigrationStep(String),
    /// Rolling back the migration with this ID.
    #[error("the rollback of migration {0} may have started; check its status")]
    Rollback(String),
    /// Changing the retention of the stream with this prefix.
    #[error("the retention of stream {0} may have changed; check it")]
    Retention(String),
    /// Deleting the stream with this prefix.
    #[error(
        "the deletion of stream {0} may have started, and then continues in the background; list the streams"
    )]
    StreamDeletion(String),
    /// Redriving or purging the dead letters of this group.
    #[error(
        "some dead letters of group {0} may have been processed, or may still be; list the remaining ones"
    )]
    DeadLetters(GroupKey),
    /// Asking the shards' owners for a retry or a skip.
    #[error("the request may have been stored for some shards; it is safe to repeat it")]
    KeyRequest,
    /// Erasing the messages of a key or a prefix.
    #[error("some of the messages may have been erased; it is safe to repeat the erasure")]
    Erasure,
    /// Repairing the shards of the stream with this prefix.
    #[error(
        "some shards of stream {0} may have been repaired, or may still be; it is safe to repeat the request"
    )]
    Repair(String),
}

impl InDoubt {
    /// Wraps the error of the write that starts this operation.
    pub fn unless_rejected(self, error: &StoreError) -> CoordinatorError {
        let in_doubt = may_have_executed(error).then_some(self);
        CoordinatorError::store_logged(error, "write stream settings", "").with_in_doubt(in_doubt)
    }

    /// Describes the creation of `groups`, which share a stream. Returns `None` if there are none.
    pub fn creation(groups: &[GroupKey]) -> Option<Self> {
        match groups {
            [] => None,
            [group] => Some(Self::GroupCreation(group.clone())),
            [first, ..] => Some(Self::StreamCreation(first.stream_prefix().to_owned())),
        }
    }
}

/// The reason why a metadata key cannot be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Corruption {
    /// The key has this Redis type.
    #[error("the key holds a {0}, not a hash")]
    WrongType(String),
    /// The fields of the hash are invalid.
    #[error(transparent)]
    Decode(Arc<LoadError>),
}

impl From<LoadError> for Corruption {
    fn from(error: LoadError) -> Self {
        Self::Decode(Arc::new(error))
    }
}

/// The reason why a group does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Absence {
    /// The group was never created, or its creation was rolled back.
    #[error("no such group exists")]
    Unknown,
    /// The group has the tombstone of a deletion.
    #[error("the group was deleted")]
    Deleted,
    /// Another group has the same metadata key.
    #[error("no such group exists: its key belongs to another group")]
    KeyCollision,
}

impl Absence {
    /// Returns why the group of `tombstone` is absent. That of a rolled-back creation has no epoch.
    pub fn of(tombstone: &Tombstone) -> Self {
        if tombstone.group_epoch == Epoch(0) { Self::Unknown } else { Self::Deleted }
    }
}

/// A failed transaction, or a failed attempt at one.
#[derive(Clone, Debug)]
pub(crate) enum TxnError {
    /// Another instance held the group mutex until the acquire timeout.
    LockTimeout,
    /// The metadata changed, or the mutex expired, between load and commit.
    Conflict,
    /// The store failed and nothing was written.
    Store(StoreError),
    /// A write got no reply and may have been applied.
    OutcomeUnknown(StoreError),
    /// The metadata key is missing although the group was not deleted.
    Missing,
    Corrupt(Corruption),
    Absent(Absence),
    EnginePanicked,
}

impl TxnError {
    pub(crate) fn to_api_error(&self, group: &GroupKey) -> CoordinatorError {
        match self {
            Self::LockTimeout => CoordinatorError::busy(group),
            Self::Conflict => {
                let message = format!("too many concurrent changes to group {group}");
                CoordinatorError::new(ErrorCode::StateVersionConflict, message).with_retry_hint()
            }
            Self::Store(error) | Self::OutcomeUnknown(error) => CoordinatorError::store(error),
            Self::Missing => CoordinatorError::missing(group),
            Self::Corrupt(cause) => CoordinatorError::corrupt(group, cause.clone()),
            Self::Absent(_) => CoordinatorError::not_found(group),
            Self::EnginePanicked => CoordinatorError::internal(),
        }
    }

    /// Returns the error to show in the actor's status, or `None` if only one batch is affected.
    pub(crate) fn to_health_error(&self, group: &GroupKey) -> Option<CoordinatorError> {
        match self {
            Self::Missing | Self::Corrupt(_) | Self::Store(_) | Self::OutcomeUnknown(_) => {
                Some(self.to_api_error(group))
            }
            Self::LockTimeout => {
                let message = format!("timed out acquiring the mutex of group {group}");
                let hint = "if this persists, run `rsc doctor` to check for a stale mutex";
                Some(CoordinatorError::new(ErrorCode::MutexUnavailable, message).with_hint(hint))
            }
            Self::Conflict | Self::Absent(_) | Self::EnginePanicked => None,
        }
    }

    /// Returns the store's own error, if the store has failed.
    pub(crate) fn store_error(&self) -> Option<&StoreError> {
        match self {
            Self::Store(error) | Self::OutcomeUnknown(error) => Some(error),
            _ => None,
        }
    }

    /// Returns the `outcome` label of the transaction metric.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::LockTimeout => "busy",
            Self::Conflict => "conflict",
            Self::Store(_) | Self::OutcomeUnknown(_) => "unavailable",
            Self::Missing => "missing",
            Self::Corrupt(_) => "corrupt",
            Self::Absent(_) => "not_found",
            Self::EnginePanicked => "panicked",
        }
    }
}

/// Returns whether a failed store request may still have been executed.
pub fn may_have_executed(error: &StoreError) -> bool {
    matches!(error, StoreError::Unavailable(_) | StoreError::Unexpected(_))
}
