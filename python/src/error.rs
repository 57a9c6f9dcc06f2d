//! Raises the client's errors as the exceptions in `rsc.errors`.

use pyo3::prelude::*;
use rsc_client::ErrorClass;

/// The description of an exception. Unlike a [`PyErr`], it holds no Python object.
#[derive(Clone, Debug)]
pub(crate) struct Failure(rsc_client::Failure);

impl Failure {
    pub(crate) fn new(class: &'static str, message: impl ToString) -> Self {
        Failure(rsc_client::Failure::new(class, message))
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
        let class = match self.0.class {
            // Python has no child process, and another name for the base class.
            "SidecarError" | "RscError" => "Error",
            class => class,
        };
        let exception = py.import("rsc.errors")?.getattr(class)?.call1((self.0.message,))?;
        if self.0.is_retryable {
            exception.setattr("is_retryable", true)?;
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

impl<E: ErrorClass> From<E> for Failure {
    fn from(error: E) -> Self {
        Failure(rsc_client::Failure::of(&error))
    }
}
