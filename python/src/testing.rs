//! The wait of `rsc.testing`.

use std::time::Duration;

use pyo3::prelude::*;
use rsc_client::consumer::testing::{self, NotConsumed};

use crate::error::Failure;
use crate::operation::Operation;
use crate::process::Process;

#[pyfunction]
pub(crate) fn wait_until_consumed(
    py: Python<'_>,
    redis_url: String,
    stream: String,
    group: String,
    seconds: f64,
) -> PyResult<Operation> {
    let timeout = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
    Ok(Operation::spawn(Process::get(py)?, async move {
        match testing::wait_until_consumed(&redis_url, &stream, &group, timeout).await {
            Ok(()) => Ok(None),
            Err(NotConsumed::TimedOut(text)) => Ok(Some(text)),
            Err(error @ (NotConsumed::UnknownStream(_) | NotConsumed::UnknownGroup { .. })) => {
                Err(Failure::new("RejectedError", error))
            }
            Err(error) => Err(Failure::new("Error", error)),
        }
    }))
}
