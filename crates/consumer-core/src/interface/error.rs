//! The failure of a request, as far as the core's decisions depend on it.

use std::error::Error;
use std::sync::Arc;

use thiserror::Error;

/// A request that has failed. It displays as its cause.
#[derive(Clone, Debug, Error)]
#[error("{cause}")]
pub struct RequestError {
    /// How far the request has come.
    pub kind: RequestErrorKind,
    /// The driver's own error. The core only hands it back in notices and statuses.
    pub cause: Arc<dyn Error + Send + Sync>,
}

/// How far a failed request has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestErrorKind {
    /// It was never sent.
    NotSent,
    /// Redis has replied with an error of this code, such as `OOM`.
    Rejected(String),
    /// It may have been executed, but no usable reply has arrived.
    Unanswered,
    /// Redis has executed it, but the required replicas have not confirmed it.
    Unconfirmed,
}

impl RequestError {
    /// Creates an error with a cause, which may be a text.
    pub fn new(kind: RequestErrorKind, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        RequestError { kind, cause: cause.into().into() }
    }

    /// Returns the error for a reply of another kind than its request names.
    pub(crate) fn wrong_reply() -> Self {
        RequestError::new(RequestErrorKind::Unanswered, "the reply from redis does not match its request")
    }

    /// Returns the code of Redis's error reply, if it has sent one.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match &self.kind {
            RequestErrorKind::Rejected(code) => Some(code),
            _ => None,
        }
    }

    /// Returns whether Redis works but lacks the shard or its consumer group.
    #[must_use]
    pub fn is_shard_missing(&self) -> bool {
        matches!(self.code(), Some("NOGROUP" | "WRONGTYPE"))
    }

    /// Returns whether a dead letter has to wait, because its shard is full and another group needs the
    /// message.
    #[must_use]
    pub fn is_shard_full(&self) -> bool {
        self.code() == Some("SHARDFULL")
    }

    pub(crate) fn is_out_of_memory(&self) -> bool {
        self.code() == Some("OOM")
    }

    pub(crate) fn may_have_run(&self) -> bool {
        matches!(self.kind, RequestErrorKind::Unanswered | RequestErrorKind::Unconfirmed)
    }
}
