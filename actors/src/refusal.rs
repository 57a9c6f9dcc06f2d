//! Why something was refused, and how each failure of a turn answers each kind of command.

use rsc_core::Command;
use rsc_protocol::{ErrorCode, GroupKey, Status};
use rsc_store::StoreError;

use crate::doubt;
use crate::inbox::{Reply, Request, Response};

/// A refusal: HTTP status and `Retry-After` follow from the code ([`ErrorCode`]).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
pub struct CoordinatorError {
    /// The code to act upon.
    pub code: ErrorCode,
    /// What happened, to what, and what to do, for people. Names nothing internal.
    pub message: String,
    /// What was asked for may have been done all the same, or is still done by itself: what that may be, and where to see
    /// it. `None`: certainly not.
    pub in_doubt: Option<String>,
}

impl CoordinatorError {
    /// A refusal with a sentence for people.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        CoordinatorError { code, message: message.into(), in_doubt: None }
    }

    /// The same where what was asked for may have been done; a doubt that is there already stands.
    pub(crate) fn in_doubt(mut self, in_doubt: Option<&str>) -> Self {
        self.in_doubt = self.in_doubt.or_else(|| in_doubt.map(str::to_owned));
        self
    }

    /// The whole sentence for people.
    #[must_use]
    pub fn text(&self) -> String {
        match &self.in_doubt {
            None => self.message.clone(),
            Some(in_doubt) => {
                // To try again is no advice before one has looked.
                let what = self.message.strip_suffix(": try again").unwrap_or(&self.message);
                format!("{what}; {in_doubt}")
            }
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        CoordinatorError::new(ErrorCode::InvalidRequest, message)
    }

    pub(crate) fn not_found(group: &GroupKey) -> Self {
        let message = format!("group {group} does not exist: create it first, or check its name");
        CoordinatorError::new(ErrorCode::GroupNotFound, message)
    }

    pub(crate) fn missing(group: &GroupKey) -> Self {
        let message = format!(
            "the metadata key of group {group} is gone although nobody deleted the group: restore the key, or delete the group and create it anew"
        );
        CoordinatorError::new(ErrorCode::GroupMetadataMissing, message)
    }

    pub(crate) fn corrupt(group: &GroupKey, what: &str) -> Self {
        let message = format!(
            "the record of group {group} cannot be used: {what}; nothing is written over it: repair it, or delete the group with \"force\": true"
        );
        CoordinatorError::new(ErrorCode::GroupMetadataCorrupt, message)
    }

    /// The group's mutex key holds something else: it can be read, and nothing can be done with it.
    pub(crate) fn invalid_mutex(group: &GroupKey, found: &str) -> Self {
        let message = format!(
            "the mutex key of group {group} holds a {found}, not a mutex: heartbeats and changes are refused until it is removed (rsc doctor names the key)"
        );
        CoordinatorError::new(ErrorCode::RedisUnavailable, message)
    }

    /// Redis takes no writes of the group; `said`: with what it refused the last one, and what to do.
    pub(crate) fn writes_rejected(group: &GroupKey, said: &str) -> Self {
        let message =
            format!("nothing can be recorded of group {group}, heartbeats and changes are refused: {said}");
        CoordinatorError::new(ErrorCode::RedisUnavailable, message)
    }

    /// Turn after turn somebody else had the mutex.
    pub(crate) fn mutex_stuck(group: &GroupKey) -> Self {
        let message = format!(
            "somebody else keeps the mutex of group {group}, heartbeats and changes are refused: if that lasts, rsc doctor names the key \
             and what to do"
        );
        CoordinatorError::new(ErrorCode::MutexUnavailable, message)
    }

    pub(crate) fn lost_writes(group: &GroupKey) -> Self {
        let message = format!(
            "redis has lost writes of group {group}, a correction round begins: try again after a member lease"
        );
        CoordinatorError::new(ErrorCode::MetadataSyncInProgress, message)
    }

    /// What the store said stays in the log: it may name addresses. That a key holds something else is said: trying again
    /// does not help.
    pub(crate) fn store(error: &StoreError) -> Self {
        let message = match error {
            StoreError::Unavailable(_) => "redis did not answer in time: try again",
            StoreError::WrongType(what) => what.as_str(),
            StoreError::Rejected(_) => {
                "redis refused the command: GET /coord/v1/monitoring/health says why, and so does the coordinator's log"
            }
            StoreError::Misconfigured(_) => {
                "redis cannot be used as configured: see the coordinator's log, and rsc doctor"
            }
            StoreError::Unexpected(_) => {
                "redis answered something unexpected: try again, and see the coordinator's log"
            }
        };
        CoordinatorError::new(ErrorCode::RedisUnavailable, message)
    }

    /// As [`Refusal::store`], and tells the log what the store said: an outage is the same news each time, the
    /// rest needs somebody.
    pub(crate) fn store_logged(error: &StoreError, operation: &'static str, name: &str) -> Self {
        match error {
            StoreError::Unavailable(_) => tracing::debug!(operation, name, %error, "redis did not answer"),
            StoreError::Rejected(_)
            | StoreError::WrongType(_)
            | StoreError::Misconfigured(_)
            | StoreError::Unexpected(_) => {
                tracing::warn!(operation, name, %error, "redis did not do what was asked");
            }
        }
        CoordinatorError::store(error)
    }

    /// This instance is shutting down (protocol 9).
    #[must_use]
    pub fn terminating() -> Self {
        CoordinatorError::new(
            ErrorCode::CoordinatorTerminating,
            "this coordinator is shutting down: ask another instance",
        )
    }

    pub(crate) fn overloaded(group: &GroupKey, capacity: usize) -> Self {
        let message = format!("{capacity} commands are already waiting for group {group}: try again later");
        CoordinatorError::new(ErrorCode::CoordinatorOverloaded, message)
    }

    pub(crate) fn busy(group: &GroupKey) -> Self {
        let message = format!("another coordinator is working on group {group}: try again");
        CoordinatorError::new(ErrorCode::MutexUnavailable, message)
    }

    pub(crate) fn internal() -> Self {
        CoordinatorError::new(ErrorCode::InternalError, "the coordinator failed on this request; see its log")
    }
}

/// Why nothing came of a turn. Nothing was written, or nobody knows; never a success.
#[derive(Clone, Debug)]
pub(crate) enum TxnError {
    /// The mutex stayed with somebody else for as long as a turn waits.
    Busy,
    /// The state moved again and again between *enter* and *commit*.
    Conflict,
    /// The store did not answer, refused, or its answer to a write was lost and could not be looked up.
    Store(StoreError),
    /// As `Store`, and a write of this turn may have been carried out: its answer was lost and could not be looked up.
    Lost(StoreError),
    /// The key is gone and nobody deleted the group.
    Missing,
    /// The record is there and unreadable.
    Corrupt(String),
    /// The group was never created, or was deleted, or the record is that of the pair with the same key.
    NoGroup(&'static str),
    /// The command itself made the state machine panic.
    Panicked,
}

impl TxnError {
    /// The same in a turn in which the answer to a write was lost before: what became of that is not known any better.
    pub(crate) fn after(self, lost: Option<&StoreError>) -> Self {
        match (self, lost) {
            (TxnError::Store(error), Some(_)) => TxnError::Lost(error),
            (TxnError::Busy | TxnError::Conflict, Some(lost)) => TxnError::Lost(lost.clone()),
            (failure, _) => failure,
        }
    }

    /// How a command that met this failure is answered: a heartbeat that only lost a race gets `RETRY`
    /// (protocol 8), one to no group `UNKNOWN_MEMBER_ID` (protocol 3).
    pub(crate) fn answer(&self, request: &Request, group: &GroupKey, timing: &rsc_core::Settings) -> Reply {
        let error = self.error(group);
        let Request::Command(Command::Heartbeat { request, .. }) = request else {
            let in_doubt = if matches!(self, TxnError::Lost(_)) { doubt::of(request, group) } else { None };
            return Err(error.in_doubt(in_doubt.as_deref()));
        };
        let without_group = |status, reason: &str| {
            Ok(Response::Heartbeat(Box::new(rsc_core::response_without_group(
                request, status, reason, timing,
            ))))
        };
        match self {
            TxnError::Busy | TxnError::Conflict => without_group(Status::Retry, &error.message),
            TxnError::NoGroup(reason) => without_group(Status::UnknownMemberId, reason),
            TxnError::Store(_)
            | TxnError::Lost(_)
            | TxnError::Missing
            | TxnError::Corrupt(_)
            | TxnError::Panicked => Err(error),
        }
    }

    /// The refusal that everything but a heartbeat gets.
    pub(crate) fn error(&self, group: &GroupKey) -> CoordinatorError {
        match self {
            TxnError::Busy => CoordinatorError::busy(group),
            TxnError::Conflict => {
                let message = format!("group {group} changed again and again meanwhile: try again");
                CoordinatorError::new(ErrorCode::StateVersionConflict, message)
            }
            TxnError::Store(error) | TxnError::Lost(error) => CoordinatorError::store(error),
            TxnError::Missing => CoordinatorError::missing(group),
            TxnError::Corrupt(what) => CoordinatorError::corrupt(group, what),
            TxnError::NoGroup(_) => CoordinatorError::not_found(group),
            TxnError::Panicked => CoordinatorError::internal(),
        }
    }

    /// What `/actor` shows about a group that this failure keeps from working; `None` for what only
    /// concerns one turn.
    pub(crate) fn health(&self, group: &GroupKey) -> Option<CoordinatorError> {
        match self {
            TxnError::Missing | TxnError::Corrupt(_) | TxnError::Store(_) | TxnError::Lost(_) => {
                Some(self.error(group))
            }
            TxnError::Busy => Some(CoordinatorError::mutex_stuck(group)),
            TxnError::Conflict | TxnError::NoGroup(_) | TxnError::Panicked => None,
        }
    }

    /// The label of the metric that counts turns by how they ended.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            TxnError::Busy => "busy",
            TxnError::Conflict => "conflict",
            TxnError::Store(_) | TxnError::Lost(_) => "unavailable",
            TxnError::Missing => "missing",
            TxnError::Corrupt(_) => "corrupt",
            TxnError::NoGroup(_) => "gone",
            TxnError::Panicked => "panicked",
        }
    }
}

impl From<rsc_core::CommandError> for CoordinatorError {
    fn from(error: rsc_core::CommandError) -> Self {
        let message = error.hint().map_or_else(|| error.to_string(), |hint| format!("{error}; {hint}"));
        CoordinatorError::new(error.code(), message)
    }
}
