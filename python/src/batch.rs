//! Messages, and the deliveries that Python settles together.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};
use rsc_client::consumer::{self, BoxError, Declined, Delivery, Interrupted, Permanent};

use crate::error::Failure;
use crate::logs;
use crate::process::{Local, LogEntry, Process};
use crate::validity::Validity;

/// The stream and group of a consumer, for its log events.
pub(crate) struct GroupName {
    pub(crate) stream: String,
    pub(crate) group: String,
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

    fn entry_id(&self) -> &str {
        self.message.entry_id()
    }

    fn published_at(&self) -> SystemTime {
        self.message.published_at()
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

    fn field(&self, name: &str) -> Option<&[u8]> {
        self.message.field(name)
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
        Ok(self.validity.is_current(&self.message))
    }
}

/// The messages of an unsettled batch.
pub(crate) enum Work {
    /// A message that the application has pulled.
    Pulled(Delivery),
    /// The call of a handler.
    Handler(consumer::Call),
}

impl Work {
    fn messages(&self) -> impl Iterator<Item = &consumer::Message> {
        let (pulled, call) = match self {
            Work::Pulled(delivery) => (Some(&**delivery), None),
            Work::Handler(call) => (None, Some(call)),
        };
        pulled.into_iter().chain(call.into_iter().flat_map(consumer::Call::messages))
    }

    fn control(&self) -> Option<&consumer::CallControl> {
        match self {
            Work::Pulled(_) => None,
            Work::Handler(call) => Some(call.control()),
        }
    }

    fn are_messages_current(&self) -> bool {
        self.messages().all(consumer::Message::is_current)
    }

    fn may_start(&self) -> bool {
        self.are_messages_current() && self.control().is_none_or(|control| control.cancellation().is_none())
    }

    pub(crate) fn end(self, result: Result<(), BoxError>) {
        match self {
            Work::Pulled(delivery) => Delivery::settle_batch(vec![delivery], result),
            Work::Handler(call) => call.end(result),
        }
    }

    fn release(self) {
        match self {
            Work::Pulled(delivery) => delivery.release(),
            Work::Handler(call) => call.release(),
        }
    }
}

/// Messages on their way to Python. If the `receive` is cancelled, they are put back uncounted.
pub(crate) struct Received {
    pub(crate) process: &'static Process,
    pub(crate) name: Arc<GroupName>,
    /// One element for each batch.
    pub(crate) work: Vec<Work>,
}

impl Drop for Received {
    fn drop(&mut self) {
        self.work.drain(..).for_each(Work::release);
    }
}

impl Received {
    /// Returns one batch for a handler, or else one per delivery. The result may be empty.
    fn into_batches(mut self) -> Vec<Batch> {
        // Python may have waited a long time for the GIL.
        if !self.work.iter().all(Work::may_start) {
            return Vec::new();
        }
        std::mem::take(&mut self.work).into_iter().map(|work| Batch::new(&self, work)).collect()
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
    name: Arc<GroupName>,
    /// `None` once the batch is settled.
    unsettled: Local<Arc<Mutex<Option<Work>>>>,
    validity: Arc<Validity>,
}

impl Batch {
    fn new(source: &Received, work: Work) -> Self {
        let validity = Arc::new(Validity::new(work.control().cloned()));
        let unsettled = Arc::new(Mutex::new(Some(work)));
        source.process.exit.add_batch(&unsettled);
        Batch { name: Arc::clone(&source.name), unsettled: Local::new(source.process, unsettled), validity }
    }

    fn take(&self) -> Result<Option<Work>, Failure> {
        Ok(self.unsettled.get()?.lock().take())
    }

    /// Applies `result` and returns `true`, unless the batch was interrupted.
    fn settle(&self, result: Result<(), BoxError>) -> Result<bool, Failure> {
        let Some(work) = self.take()? else { return Ok(false) };
        let Err(interrupted) = self.validity.check(work.are_messages_current()) else {
            work.end(result);
            return Ok(true);
        };
        if let Some(first) = work.messages().next() {
            let is_raised = |error: &BoxError| !error.is::<Declined>() && !error.is::<Interrupted>();
            match result {
                // The application has asked for this, and its handler may end in any way.
                _ if matches!(interrupted, Interrupted::CancelledOnRequest) => {}
                Ok(()) => tracing::warn!(
                    stream = self.name.stream, group = self.name.group, shard = first.stream_key(),
                    key = first.printable_key(), id = first.entry_id(),
                    reason = %interrupted,
                    "acknowledgement rejected"
                ),
                // Unlike a timeout, a cancellation is no failure, so nothing else would log this one.
                Err(error) if is_raised(&error) && matches!(interrupted, Interrupted::Cancelled) => {
                    tracing::warn!(
                        stream = self.name.stream, group = self.name.group, shard = first.stream_key(),
                        key = first.printable_key(), id = first.entry_id(), %error,
                        "handler raised an exception after it was cancelled"
                    )
                }
                Err(_) => {}
            }
        }
        work.end(Err(interrupted.into()));
        Ok(false)
    }
}

#[pymethods]
impl Batch {
    fn messages(&self) -> Result<Vec<Message>, Failure> {
        let convert = |message: &consumer::Message| {
            Message::new(self.unsettled.process, message.clone(), Arc::clone(&self.validity))
        };
        Ok(self.unsettled.get()?.lock().iter().flat_map(Work::messages).map(convert).collect())
    }

    fn is_interrupted(&self) -> Result<bool, Failure> {
        let are_messages_current = self.unsettled.get()?.lock().iter().all(Work::are_messages_current);
        Ok(self.validity.check(are_messages_current).is_err() || self.validity.cancellation().is_some())
    }

    fn confirm_cancellation(&self) -> Result<(), Failure> {
        self.unsettled.process.check()?;
        self.validity.confirm_cancellation();
        Ok(())
    }

    /// Turns false again at the call's timeout, or when its lease ends.
    fn is_only_cancelled_on_request(&self) -> bool {
        matches!(self.validity.cancellation(), Some(Interrupted::CancelledOnRequest))
    }

    fn is_replaced(&self) -> bool {
        self.validity.is_replaced()
    }

    fn is_settled(&self) -> Result<bool, Failure> {
        Ok(self.unsettled.get()?.lock().is_none())
    }

    fn ack(&self) -> Result<bool, Failure> {
        self.settle(Ok(()))
    }

    fn fail(&self, error: String, is_permanent: bool, has_traceback: bool) -> Result<Vec<LogEntry>, Failure> {
        let error: BoxError = if is_permanent { Permanent::new(error).into() } else { error.into() };
        if !has_traceback {
            return self.settle(Err(error)).map(|_| Vec::new());
        }
        let (result, events) = logs::capture(|| self.settle(Err(error)));
        result.map(|_| events)
    }

    fn decline(&self, seconds: Option<f64>) -> Result<bool, Failure> {
        let declined = match seconds {
            Some(seconds) => Declined::after(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)),
            None => Declined,
        };
        self.settle(Err(declined.into()))
    }

    fn cancel(&self) -> Result<bool, Failure> {
        self.settle(Err(Interrupted::Cancelled.into()))
    }

    fn crash(&self, error: String) -> Result<bool, Failure> {
        self.settle(Err(Interrupted::Crashed(error).into()))
    }

    fn release(&self) -> Result<(), Failure> {
        self.validity.interrupt();
        if let Some(work) = self.take()? {
            work.release();
        }
        Ok(())
    }
}
