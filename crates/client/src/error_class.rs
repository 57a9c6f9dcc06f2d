//! The exception for each error, which the libraries in other languages share.

use std::fmt::Display;

use rsc_protocol::ErrorCode;
use rsc_redis::NameStyle;
use serde::Serialize;

use crate::consumer::testing::InspectionError;
use crate::error::{MemberRejected, RequestError, StartError};
use crate::producer::PublishError;

/// The description of an exception. A child process sends it to its parent as JSON.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// The kind of error, for which each library has a class.
    pub class: &'static str,
    /// The exception's text.
    pub message: String,
    /// Whether this is a failed publish that may succeed later.
    pub is_retryable: bool,
}

impl Failure {
    /// Describes an error that is not retryable.
    pub fn new(class: &'static str, message: impl ToString) -> Self {
        Failure { class, message: message.to_string(), is_retryable: false }
    }

    /// Describes an error of the client.
    pub fn of(error: &impl ErrorClass) -> Self {
        Failure { is_retryable: error.is_retryable(), ..Failure::new(error.class(), error) }
    }

    /// Names the options in `error` as the library spells them.
    pub fn of_start(error: &StartError, style: NameStyle) -> Self {
        Failure::new(error.class(), error.describe(style))
    }
}

impl<E: ErrorClass> From<E> for Failure {
    fn from(error: E) -> Self {
        Failure::of(&error)
    }
}

/// An error that a library in another language throws.
pub trait ErrorClass: Display {
    /// Returns the name of its class in Node, such as `ConfigError`.
    fn class(&self) -> &'static str;

    /// Returns whether this is a failed publish that may succeed later.
    fn is_retryable(&self) -> bool {
        false
    }
}

fn is_access_denied(error: &RequestError) -> bool {
    matches!(error.code(), Some(ErrorCode::Unauthorized | ErrorCode::Forbidden))
}

impl ErrorClass for StartError {
    fn class(&self) -> &'static str {
        match self {
            Self::InvalidSetting { .. }
            | Self::Connection { .. }
            | Self::InvalidName(_)
            | Self::RedisSettings(_) => "ConfigError",
            Self::Rejected(cause) if is_access_denied(cause) => "AuthenticationError",
            Self::Rejected(_) => "RejectedError",
            Self::Terminated(cause) => cause.class(),
            _ => "StartError",
        }
    }
}

impl ErrorClass for RequestError {
    fn class(&self) -> &'static str {
        match self {
            _ if is_access_denied(self) => "AuthenticationError",
            _ if self.is_permanent() => "RejectedError",
            _ => "CoordinatorError",
        }
    }
}

impl ErrorClass for MemberRejected {
    fn class(&self) -> &'static str {
        match self {
            Self::Credentials { .. } => "AuthenticationError",
            Self::TaskFailed { .. } => "SidecarError",
            _ => "RejectedError",
        }
    }
}

impl ErrorClass for InspectionError {
    fn class(&self) -> &'static str {
        match self {
            Self::UnknownStream(_) | Self::UnknownGroup { .. } => "RejectedError",
            Self::Redis(_) | Self::Reply(_) => "RscError",
        }
    }
}

impl ErrorClass for PublishError {
    fn class(&self) -> &'static str {
        match self {
            _ if self.may_be_published() => "IndeterminateError",
            Self::RoutingExpired { .. }
            | Self::RoutingRejected { .. }
            | Self::NoShards { .. }
            | Self::StaleRoute { .. } => "RoutingError",
            Self::OutOfMemory { .. } => "OutOfMemoryError",
            Self::TooLarge { .. } | Self::NoFields | Self::ReservedField { .. } => "InvalidMessageError",
            Self::Unavailable { .. } => "UnavailableError",
            Self::Closed => "ProducerClosedError",
            _ => "PublishError",
        }
    }

    fn is_retryable(&self) -> bool {
        PublishError::is_retryable(self)
    }
}
