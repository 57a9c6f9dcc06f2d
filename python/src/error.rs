//! Maps the client's errors to the exceptions in `rsc.errors`.

use pyo3::prelude::*;
use rsc_client::consumer::MemberRejected;
use rsc_client::producer::PublishError;
use rsc_client::{ErrorCode, RequestError, StartError};

/// The description of an exception. Unlike a [`PyErr`], it holds no Python object.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// The name of a class in `rsc.errors`.
    class: &'static str,
    message: String,
    /// Set for subclasses of `PublishError`.
    is_retryable: Option<bool>,
}

impl Failure {
    pub(crate) fn new(class: &'static str, message: impl ToString) -> Self {
        Failure { class, message: message.to_string(), is_retryable: None }
    }

    pub(crate) fn internal() -> Self {
        Failure::new("Error", "internal error: a background task ended without a result")
    }
}

impl<'py> IntoPyObject<'py> for Failure {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let exception = py.import("rsc.errors")?.getattr(self.class)?.call1((self.message,))?;
        if let Some(is_retryable) = self.is_retryable {
            exception.setattr("is_retryable", is_retryable)?;
        }
        Ok(exception)
    }
}

/// Only for functions that Python calls, which already hold the GIL.
impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.into_pyobject(py).map_or_else(|error| error, PyErr::from_value))
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let class = match &error {
            StartError::Terminated(cause) => return cause.clone().into(),
            StartError::InvalidSetting { .. }
            | StartError::InvalidName(_)
            | StartError::CoordinatorUrl(_)
            | StartError::CoordinatorTls(_)
            | StartError::TokenFile(_)
            | StartError::RedisSettings(_) => "ConfigError",
            StartError::Rejected(cause) if is_access_denied(cause) => "AuthenticationError",
            StartError::Rejected(_) => "RejectedError",
            _ => "StartError",
        };
        Failure::new(class, error)
    }
}

fn is_access_denied(error: &RequestError) -> bool {
    matches!(error.code(), Some(ErrorCode::Unauthorized | ErrorCode::Forbidden))
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        let class = match &error {
            cause if is_access_denied(cause) => "AuthenticationError",
            cause if cause.is_permanent() => "RejectedError",
            _ => "CoordinatorError",
        };
        Failure::new(class, error)
    }
}

impl From<MemberRejected> for Failure {
    fn from(error: MemberRejected) -> Self {
        let class = match error {
            MemberRejected::Credentials { .. } => "AuthenticationError",
            MemberRejected::TaskFailed { .. } => "Error",
            _ => "RejectedError",
        };
        Failure::new(class, error)
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        let class = match &error {
            _ if error.may_be_published() => "IndeterminateError",
            PublishError::RoutingExpired { .. }
            | PublishError::RoutingRejected { .. }
            | PublishError::NoShards { .. }
            | PublishError::StaleRoute { .. } => "RoutingError",
            PublishError::OutOfMemory { .. } => "OutOfMemoryError",
            PublishError::TooLarge { .. } | PublishError::NoFields | PublishError::ReservedField { .. } => {
                "InvalidMessageError"
            }
            PublishError::Unavailable { .. } => "UnavailableError",
            PublishError::Closed => "ProducerClosedError",
            _ => "PublishError",
        };
        Failure { is_retryable: Some(error.is_retryable()), ..Failure::new(class, error) }
    }
}
