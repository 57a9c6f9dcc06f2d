//! The class of exception for each error, which the libraries in other languages share.

use rsc_protocol::ErrorCode;

use crate::error::{MemberRejected, RequestError, StartError};
use crate::producer::PublishError;

/// An error that a library in another language throws.
pub trait ErrorClass {
    /// Returns the name of its class in Python and Node, such as `ConfigError`.
    fn class(&self) -> &'static str;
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
            _ => "RejectedError",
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
}
