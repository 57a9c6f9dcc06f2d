//! Passes the end of a lease, or the cancellation of a call, on to Python (protocol: "Overdue calls").

use std::sync::atomic::{AtomicBool, Ordering};

use rsc_client::consumer::{CallControl, Interrupted, Message};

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
        let is_asked_to_stop = self.control.as_ref().is_some_and(CallControl::is_asked_to_stop);
        if are_messages_current && !is_asked_to_stop && !self.is_interrupted.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.interrupt();
        Err(self.cancellation().unwrap_or(Interrupted::Cancelled))
    }

    /// Answers the application's `is_current`, which is one way to ask a handler to stop.
    pub(crate) fn is_current(&self, message: &Message) -> bool {
        if self.cancellation().is_some() {
            self.confirm_cancellation();
        }
        self.check(message.is_current()).is_ok()
    }

    pub(crate) fn cancellation(&self) -> Option<Interrupted> {
        self.control.as_ref()?.cancellation()
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.control.as_ref().is_some_and(CallControl::is_replaced)
    }

    /// See [`CallControl::confirm_cancellation`].
    pub(crate) fn confirm_cancellation(&self) {
        if let Some(control) = &self.control {
            control.confirm_cancellation();
        }
    }
}
