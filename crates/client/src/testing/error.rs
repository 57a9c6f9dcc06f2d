//! The error of the test helpers.

use std::fmt;

use thiserror::Error;

use crate::consumer::testing::InspectionError;
use crate::consumer::{BoxError, MemberRejected};
use crate::error::StartError;
use crate::producer::PublishError;

/// Why a test helper has failed.
#[derive(Error)]
#[non_exhaustive]
pub enum TestError {
    /// A program is missing or has failed. The text includes its output.
    #[error("failed to start the servers: {0}")]
    Servers(String),
    /// The stream exists, or a name is invalid.
    #[error("failed to create stream {stream}: {reason}")]
    Creation {
        /// The stream's name.
        stream: String,
        /// The coordinator's response, or why there was none.
        reason: String,
    },
    /// A consumer or producer has not started.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A message was not published.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The consumer has ended by itself.
    #[error(transparent)]
    Consumer(#[from] MemberRejected),
    /// Messages are left at the timeout. The text names the waiting keys and their last errors.
    #[error("{0}")]
    Timeout(String),
    /// The handler is not idempotent: it has returned this error, or has panicked, for a repeat.
    #[error("the handler failed for a message that it had already handled: {0}")]
    Repeat(#[source] BoxError),
    /// The state of the group could not be read.
    #[error(transparent)]
    Inspection(BoxError),
}

impl From<InspectionError> for TestError {
    fn from(error: InspectionError) -> Self {
        TestError::Inspection(error.into())
    }
}

/// Prints the message, because a test that fails with `?` or `unwrap` shows this form.
impl fmt::Debug for TestError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}
