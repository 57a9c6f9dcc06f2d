//! Maps the client's errors to the exceptions in `rsc.errors`.

use pyo3::prelude::*;
use rsc_client::consumer::MemberRejected;
use rsc_client::producer::PublishError;
use rsc_client::{ErrorClass, RequestError, StartError};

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
        Failure::new(error.class(), error)
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Failure::new(error.class(), error)
    }
}

impl From<MemberRejected> for Failure {
    fn from(error: MemberRejected) -> Self {
        match error {
            MemberRejected::TaskFailed { .. } => Failure::new("Error", error),
            _ => Failure::new(error.class(), error),
        }
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        Failure { is_retryable: Some(error.is_retryable()), ..Failure::new(error.class(), error) }
    }
}
