//! Messages, and the deliveries that Python settles together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};
use rsc_client::consumer::{self, BoxError, Declined, Delivery, Interrupted, Permanent};

use crate::error::Failure;
use crate::process::{Local, Process};
use crate::running_keys::{KeyGuard, Owner};

/// Decides whether a batch may still be acknowledged.
#[derive(Default)]
pub(crate) struct Validity {
    /// The start of the handler and its timeout.
    timeout: Option<(Instant, Duration)>,
    /// Stays set even if the lease is renewed, because a handler that saw `is_current` fail may
    /// have returned without doing its work.
    is_cancelled: AtomicBool,
}

impl Validity {
    fn check<'m>(
        &self,
        mut messages: impl Iterator<Item = &'m consumer::Message>,
    ) -> Result<(), Interrupted> {
        if self.is_cancelled.load(Ordering::Relaxed) || !messages.all(consumer::Message::is_current) {
            self.is_cancelled.store(true, Ordering::Relaxed);
            return Err(Interrupted::Cancelled);
        }
        match self.timeout {
            Some((started, timeout)) if started.elapsed() >= timeout => Err(Interrupted::TimedOut(timeout)),
            _ => Ok(()),
        }
    }
}

/// Its data stays readable in a forked child. Dropping it only releases memory.
#[derive(Clone)]
#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Message {
    process: &'static Process,
    message: consumer::Message,
    validity: Arc<Validity>,
}

impl Message {
    pub(crate) fn new(
        process: &'static Process,
        message: consumer::Message,
        validity: Arc<Validity>,
    ) -> Self {
        Message { process, message, validity }
    }
}

#[pymethods]
impl Message {
    fn id(&self) -> &str {
        self.message.id()
    }

    fn key(&self) -> Option<&[u8]> {
        self.message.key()
    }

    fn shard(&self) -> u32 {
        self.message.shard()
    }

    fn stream_key(&self) -> &str {
        self.message.stream_key()
    }

    fn member_id(&self) -> &str {
        self.message.member_id()
    }

    fn delivery_count(&self) -> u64 {
        self.message.delivery_count()
    }

    fn last_error(&self) -> Option<&str> {
        self.message.last_error()
    }

    fn trace_context(&self) -> (Option<&str>, Option<&str>) {
        (self.message.traceparent(), self.message.tracestate())
    }

    fn fields<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let fields = PyDict::new(py);
        for (name, value) in self.message.fields() {
            let name = match std::str::from_utf8(name) {
                Ok(name) => PyString::new(py, name).into_any(),
                Err(_) => PyBytes::new(py, name).call_method1("decode", ("utf-8", "surrogateescape"))?,
            };
            fields.set_item(name, PyBytes::new(py, value))?;
        }
        Ok(fields)
    }

    fn fencing_token(&self) -> Result<Option<u64>, Failure> {
        self.process.check()?;
        Ok(self.message.fencing_token().map(|token| token.0))
    }

    fn lease_remaining(&self) -> Result<f64, Failure> {
        self.process.check()?;
        Ok(self.message.lease_remaining().as_secs_f64())
    }

    fn is_current(&self) -> Result<bool, Failure> {
        self.process.check()?;
        Ok(self.validity.check([&self.message].into_iter()).is_ok())
    }
}

/// Deliveries on their way to Python. If the `receive` is cancelled, they are put back uncounted.
pub(crate) struct Received {
    pub(crate) process: &'static Process,
    pub(crate) deliveries: Vec<Delivery>,
    /// The consumer and its handler timeout, unless the application pulls the messages itself.
    pub(crate) handler: Option<(Owner, Duration)>,
}

impl Drop for Received {
    fn drop(&mut self) {
        self.deliveries.drain(..).for_each(Delivery::release);
    }
}

impl Received {
    /// Returns one batch for a handler, or else one per delivery. The result may be empty.
    fn into_batches(mut self) -> Vec<Batch> {
        // Python may have waited a long time for the GIL.
        if !self.deliveries.iter().all(|delivery| delivery.is_current()) {
            return Vec::new();
        }
        let (process, deliveries) = (self.process, std::mem::take(&mut self.deliveries));
        let batch = |deliveries, keys, timeout| Batch {
            unsettled: Local::new(process, Mutex::new(Unsettled { keys, deliveries })),
            validity: Arc::new(Validity { timeout, ..Validity::default() }),
        };
        let Some((owner, timeout)) = self.handler else {
            return deliveries.into_iter().map(|delivery| batch(vec![delivery], None, None)).collect();
        };
        if let Some(keys) = process.running_keys.acquire(owner, &deliveries) {
            return vec![batch(deliveries, Some(keys), Some((Instant::now(), timeout)))];
        }
        // Splitting a batch lets its other keys proceed.
        let reason = "a handler of another consumer in this process is running the same key";
        let error = if deliveries.len() > 1 { reason.into() } else { Declined.into() };
        Delivery::settle_batch(deliveries, Err(error));
        Vec::new()
    }
}

impl<'py> IntoPyObject<'py> for Received {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        self.into_batches().into_pyobject(py)
    }
}

/// Dropping it unsettled counts as a failure.
#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Batch {
    unsettled: Local<Mutex<Unsettled>>,
    validity: Arc<Validity>,
}

#[derive(Default)]
struct Unsettled {
    keys: Option<KeyGuard>,
    deliveries: Vec<Delivery>,
}

impl Batch {
    fn take(&self) -> Result<Vec<Delivery>, Failure> {
        let Unsettled { keys, deliveries } = std::mem::take(&mut *self.unsettled.get()?.lock());
        drop(keys);
        Ok(deliveries)
    }

    /// Applies `result` and returns `true`, unless the batch was interrupted.
    fn settle(&self, result: Result<(), BoxError>) -> Result<bool, Failure> {
        let deliveries = self.take()?;
        let Err(interrupted) = self.validity.check(deliveries.iter().map(|it| &**it)) else {
            Delivery::settle_batch(deliveries, result);
            return Ok(true);
        };
        if let (Ok(()), Some(first)) = (result, deliveries.first()) {
            let (stream, id) = (first.stream_key(), first.id());
            tracing::warn!(stream, id, reason = %interrupted, "acknowledgement rejected");
        }
        Delivery::settle_batch(deliveries, Err(interrupted.into()));
        Ok(false)
    }
}

#[pymethods]
impl Batch {
    fn messages(&self) -> Result<Vec<Message>, Failure> {
        let convert = |delivery: &Delivery| {
            Message::new(self.unsettled.process, (**delivery).clone(), Arc::clone(&self.validity))
        };
        Ok(self.unsettled.get()?.lock().deliveries.iter().map(convert).collect())
    }

    fn is_interrupted(&self) -> Result<bool, Failure> {
        Ok(self.validity.check(self.unsettled.get()?.lock().deliveries.iter().map(|it| &**it)).is_err())
    }

    fn ack(&self) -> Result<bool, Failure> {
        self.settle(Ok(()))
    }

    fn fail(&self, error: String, is_permanent: bool) -> Result<bool, Failure> {
        self.settle(Err(if is_permanent { Permanent::new(error).into() } else { error.into() }))
    }

    fn decline(&self) -> Result<bool, Failure> {
        self.settle(Err(Declined.into()))
    }

    fn cancel(&self) -> Result<bool, Failure> {
        self.settle(Err(Interrupted::Cancelled.into()))
    }

    fn release(&self) -> Result<(), Failure> {
        self.validity.is_cancelled.store(true, Ordering::Relaxed);
        self.take()?.into_iter().for_each(Delivery::release);
        Ok(())
    }
}
