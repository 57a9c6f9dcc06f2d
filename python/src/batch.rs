//! Messages, and the deliveries that Python settles together.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};
use rsc_client::consumer::{self, BoxError, Declined, Delivery, Interrupted, KeyGuard, KeyOwner, Permanent};

use crate::error::Failure;
use crate::logs;
use crate::process::{Local, LogEntry, Process};

/// A handler that is still running this many leases after losing its shard is overdue. The coordinator
/// counts a slightly longer lease than the consumer, so one would not be enough.
const LEASES_UNTIL_OVERDUE: u32 = 2;

/// The stream and group of a consumer, for its log events.
pub(crate) struct GroupName {
    pub(crate) stream: String,
    pub(crate) group: String,
}

/// Decides whether a batch may still be acknowledged.
#[derive(Default)]
pub(crate) struct Validity {
    /// `None` unless the batch belongs to a handler.
    timer: Option<HandlerTimer>,
    /// Stays set even if the lease is renewed, because a handler that saw `is_current` fail may
    /// have returned without doing its work.
    is_cancelled: AtomicBool,
}

#[derive(Clone, Copy)]
struct HandlerTimer {
    started_at: Instant,
    timeout: Duration,
}

impl Validity {
    /// Returns the handler's timeout if it has been exceeded.
    fn exceeded_timeout(&self) -> Option<Duration> {
        self.timer.filter(|timer| timer.started_at.elapsed() >= timer.timeout).map(|timer| timer.timeout)
    }

    fn check<'m>(
        &self,
        mut messages: impl Iterator<Item = &'m consumer::Message>,
    ) -> Result<(), Interrupted> {
        if self.is_cancelled.load(Ordering::Relaxed) || !messages.all(consumer::Message::is_current) {
            self.is_cancelled.store(true, Ordering::Relaxed);
            return Err(Interrupted::Cancelled);
        }
        match self.exceeded_timeout() {
            Some(timeout) => Err(Interrupted::TimedOut(timeout)),
            None => Ok(()),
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
        Ok(self.validity.check([&self.message].into_iter()).is_ok())
    }
}

/// Deliveries on their way to Python. If the `receive` is cancelled, they are put back uncounted.
pub(crate) struct Received {
    pub(crate) process: &'static Process,
    pub(crate) name: Arc<GroupName>,
    pub(crate) deliveries: Vec<Delivery>,
    /// The consumer and its handler timeout, unless the application pulls the messages itself.
    pub(crate) handler: Option<(KeyOwner, Duration)>,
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
        let deliveries = std::mem::take(&mut self.deliveries);
        let Some((owner, timeout)) = self.handler else {
            return deliveries.into_iter().map(|delivery| Batch::pulled(&self, delivery)).collect();
        };
        if let Some(keys) = self.process.running_keys.acquire(owner, deliveries.iter().map(Deref::deref)) {
            return vec![Batch::for_handler(&self, deliveries, keys, timeout)];
        }
        // Splitting a batch lets its other keys proceed.
        let reason = "another handler in this process is running the same key";
        let error = if deliveries.len() > 1 { reason.into() } else { Declined.while_key_is_running().into() };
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
    name: Arc<GroupName>,
    unsettled: Local<Arc<Mutex<Unsettled>>>,
    validity: Arc<Validity>,
    /// Whether the handler's worker has been replaced.
    is_overdue: AtomicBool,
}

#[derive(Default)]
pub(crate) struct Unsettled {
    /// Set until the handler returns, even if the deliveries are abandoned before that.
    keys: Option<KeyGuard>,
    deliveries: Vec<Delivery>,
    /// When a check first found that a shard of the deliveries was lost.
    lost_at: Option<Instant>,
}

impl Unsettled {
    /// Gives up the deliveries of a handler that has not returned. Its keys stay blocked in this process.
    pub(crate) fn abandon(&mut self) {
        if let Some(keys) = &mut self.keys {
            keys.block_for_all();
        }
        let deliveries = std::mem::take(&mut self.deliveries);
        Delivery::settle_batch(deliveries, Err(Interrupted::Cancelled.into()));
    }

    /// Returns whether a shard was lost so long ago that the coordinator no longer holds it back.
    ///
    /// Until then, a rejoin would let another consumer start the running handler's key earlier.
    fn is_long_lost(&mut self) -> bool {
        let Some(lost) = self.deliveries.iter().find(|delivery| delivery.lease_remaining().is_zero()) else {
            self.lost_at = None;
            return false;
        };
        self.lost_at.get_or_insert_with(Instant::now).elapsed()
            >= lost.lease_duration() * LEASES_UNTIL_OVERDUE
    }
}

impl Batch {
    fn pulled(source: &Received, delivery: Delivery) -> Self {
        Batch::new(source, Unsettled { deliveries: vec![delivery], ..Unsettled::default() }, None)
    }

    fn for_handler(source: &Received, deliveries: Vec<Delivery>, keys: KeyGuard, timeout: Duration) -> Self {
        let timer = HandlerTimer { started_at: Instant::now(), timeout };
        Batch::new(source, Unsettled { keys: Some(keys), deliveries, lost_at: None }, Some(timer))
    }

    fn new(source: &Received, unsettled: Unsettled, timer: Option<HandlerTimer>) -> Self {
        let unsettled = Arc::new(Mutex::new(unsettled));
        source.process.exit.add_batch(&unsettled);
        Batch {
            name: Arc::clone(&source.name),
            unsettled: Local::new(source.process, unsettled),
            validity: Arc::new(Validity { timer, ..Validity::default() }),
            is_overdue: AtomicBool::new(false),
        }
    }

    fn take(&self) -> Result<Vec<Delivery>, Failure> {
        let Unsettled { keys, deliveries, .. } = std::mem::take(&mut *self.unsettled.get()?.lock());
        drop(keys);
        Ok(deliveries)
    }

    /// Applies `result` and returns `true`, unless the batch was interrupted.
    fn settle(&self, result: Result<(), BoxError>) -> Result<bool, Failure> {
        let deliveries = self.take()?;
        let Err(interrupted) = self.validity.check(deliveries.iter().map(Deref::deref)) else {
            Delivery::settle_batch(deliveries, result);
            return Ok(true);
        };
        if let Some(first) = deliveries.first() {
            let is_raised = |error: &BoxError| !error.is::<Declined>() && !error.is::<Interrupted>();
            match result {
                Ok(()) => tracing::warn!(
                    stream = self.name.stream, group = self.name.group, shard = first.stream_key(),
                    key = first.printable_key(), id = first.id(),
                    reason = %interrupted,
                    "acknowledgement rejected"
                ),
                // Unlike a timeout, a cancellation is no failure, so nothing else would log this one.
                Err(error) if is_raised(&error) && matches!(interrupted, Interrupted::Cancelled) => {
                    tracing::warn!(
                        stream = self.name.stream, group = self.name.group, shard = first.stream_key(),
                        key = first.printable_key(), id = first.id(), %error,
                        "handler raised an exception after it was cancelled"
                    )
                }
                Err(_) => {}
            }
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
        let unsettled = self.unsettled.get()?.lock();
        Ok(self.validity.check(unsettled.deliveries.iter().map(Deref::deref)).is_err())
    }

    fn is_running(&self) -> Result<bool, Failure> {
        Ok(self.unsettled.get()?.lock().keys.is_some())
    }

    fn mark_overdue(&self) -> Result<bool, Failure> {
        // Settling takes the same lock, so a worker that checks `is_overdue` afterwards sees the mark.
        let mut unsettled = self.unsettled.get()?.lock();
        if self.validity.exceeded_timeout().is_none() && !unsettled.is_long_lost() {
            return Ok(false);
        }
        let Some(first) = unsettled.deliveries.first() else { return Ok(false) };
        self.is_overdue.store(true, Ordering::Relaxed);
        tracing::warn!(
            stream = self.name.stream,
            group = self.name.group,
            shard = first.stream_key(),
            key = first.printable_key(),
            id = first.id(),
            "handler is overdue and cannot be stopped; its key is blocked and its worker is replaced"
        );
        Ok(true)
    }

    fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    fn abandon_if_lost(&self) -> Result<(), Failure> {
        let mut unsettled = self.unsettled.get()?.lock();
        if !unsettled.deliveries.iter().all(|delivery| delivery.is_current()) {
            unsettled.abandon();
        }
        Ok(())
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

    fn release(&self) -> Result<(), Failure> {
        self.validity.is_cancelled.store(true, Ordering::Relaxed);
        self.take()?.into_iter().for_each(Delivery::release);
        Ok(())
    }
}
