//! Passes the end of a lease, or the cancellation of a call, on to Python (protocol: "Overdue calls").

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use rsc_client::consumer::{CallControl, Interrupted, Message};
use tokio::runtime::Handle;

/// Decides whether a batch may still be acknowledged.
pub(crate) struct Validity {
    /// `None` unless the batch belongs to a handler.
    control: Option<CallControl>,
    /// Stays set even if the lease is renewed, because a handler that saw `is_current` fail may
    /// have returned without doing its work.
    is_interrupted: AtomicBool,
}

impl Validity {
    pub(crate) fn new(control: Option<CallControl>) -> Self {
        Validity { control, is_interrupted: AtomicBool::new(false) }
    }

    pub(crate) fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
    }

    /// Fails if the batch's own result no longer counts.
    pub(crate) fn check(&self, are_messages_current: bool) -> Result<(), Interrupted> {
        if are_messages_current && !self.is_interrupted.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.interrupt();
        Err(self.cancellation().unwrap_or(Interrupted::Cancelled))
    }

    /// Answers the application's `is_current`, which is one way to ask a handler to stop.
    pub(crate) fn is_current(&self, message: &Message) -> bool {
        self.confirm_if_cancelled();
        self.check(message.is_current()).is_ok()
    }

    pub(crate) fn cancellation(&self) -> Option<Interrupted> {
        self.control.as_ref()?.cancellation()
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.control.as_ref().is_some_and(CallControl::is_replaced)
    }

    fn confirm_if_cancelled(&self) {
        if let Some(control) = &self.control
            && control.cancellation().is_some()
        {
            self.interrupt();
            control.confirm_cancellation();
        }
    }
}

/// Confirms the cancellation of a call as soon as there is one, whatever Python is doing by then.
///
/// A task for each call would cost a thread switch per message, so only a cancellation starts one.
pub(crate) struct Confirmation {
    /// Keeps the waker registered.
    _cancelled: Pin<Box<dyn Future<Output = ()> + Send>>,
}

struct ConfirmOnWake {
    validity: Arc<Validity>,
    runtime: Handle,
}

impl Confirmation {
    pub(crate) fn new(control: CallControl, validity: &Arc<Validity>, runtime: &Handle) -> Self {
        let waker = ConfirmOnWake { validity: Arc::clone(validity), runtime: runtime.clone() };
        let waker = Waker::from(Arc::new(waker));
        let mut cancelled = Box::pin(async move { drop(control.cancelled().await) });
        if cancelled.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            validity.confirm_if_cancelled();
        }
        Confirmation { _cancelled: cancelled }
    }
}

impl Wake for ConfirmOnWake {
    fn wake(self: Arc<Self>) {
        // The consumer wakes this while it holds the lock that a confirmation needs.
        let validity = Arc::clone(&self.validity);
        self.runtime.spawn(async move { validity.confirm_if_cancelled() });
    }
}
