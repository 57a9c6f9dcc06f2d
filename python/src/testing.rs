//! The questions of `rsc.testing`.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use rsc_client::consumer::testing::Inspector;

use crate::batch::Message;
use crate::operation::Operation;
use crate::process::Process;
use crate::validity::Validity;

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
        let mut inspector = Inspector::connect(&redis_url, &stream, &group).await?;
        Ok(inspector.wait_until_consumed(timeout).await?)
    }))
}

#[pyfunction]
pub(crate) fn dead_letters(
    py: Python<'_>,
    redis_url: String,
    stream: String,
    group: String,
) -> PyResult<Operation> {
    let process = Process::get(py)?;
    Ok(Operation::spawn(process, async move {
        let mut inspector = Inspector::connect(&redis_url, &stream, &group).await?;
        let wrap = |message| Message::new(process, message, Arc::new(Validity::new(None)));
        Ok(inspector.dead_letters().await?.into_iter().map(wrap).collect::<Vec<_>>())
    }))
}
