//! Runs application code, isolating the consumer from its panics.

use std::any::Any;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rsc_consumer_core::{Callback, Cancellation};
use thiserror::Error;

use super::call::Call;
use super::driver::Driver;
use crate::consumer::lease::ShardLease;
use crate::consumer::message::{BoxError, chain};

/// Returns a future that runs the application's callback for an event, if it has one.
pub(crate) type RebalanceListener =
    Box<dyn Fn(Callback, &ShardLease) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// The reason a handler or callback did not return a result.
///
/// An application that runs its own handlers can fail a [`Delivery`](super::delivery::Delivery) with it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Interrupted {
    /// It panicked with this message, which is a failure.
    #[error("panicked: {0}")]
    Panicked(String),
    /// It exceeded this time limit, which is a failure.
    #[error("{}", Cancellation::TimedOut(*.0))]
    TimedOut(Duration),
    /// It was cancelled. The delivery is counted, but is not a failure.
    #[error("{}", Cancellation::LeaseEnded)]
    Cancelled,
    /// A [skip](crate::group::SkipOptions::cancel) has cancelled it, so its result does not count.
    #[error("{}", Cancellation::Requested)]
    CancelledOnRequest,
    /// The process that ran it has died with this error. Other messages may be to blame, so the message
    /// is dead-lettered only after at least five crashes in a row.
    #[error("crashed: {0}")]
    Crashed(String),
}

impl From<Cancellation> for Interrupted {
    fn from(cancellation: Cancellation) -> Self {
        match cancellation {
            Cancellation::TimedOut(timeout) => Interrupted::TimedOut(timeout),
            Cancellation::LeaseEnded => Interrupted::Cancelled,
            Cancellation::Requested => Interrupted::CancelledOnRequest,
        }
    }
}

tokio::task_local! {
    /// The consumer whose handler or callback is running.
    static CALLER: Arc<Driver>;
}

/// Awaits a handler or callback of the consumer with this `driver`.
pub(super) async fn run_isolated<T>(
    driver: Arc<Driver>,
    future: impl Future<Output = T>,
) -> Result<T, Interrupted> {
    let result = CALLER.scope(driver, AssertUnwindSafe(future).catch_unwind()).await;
    result.map_err(|panic| Interrupted::Panicked(panic_message(&*panic)))
}

/// Runs a handler, and drops its future if its call is cancelled.
///
/// If it returns no result, the error is an [`Interrupted`].
pub(super) async fn run_until_cancelled(
    driver: &Arc<Driver>,
    call: &Call,
    future: impl Future<Output = Result<(), BoxError>> + Send + 'static,
) -> Result<(), BoxError> {
    let mut future = pin!(run_isolated(Arc::clone(driver), future));
    let mut interrupted = pin!(call.control().cancelled());
    let result = poll_fn(|cx| {
        // Check before every poll. After a process pause, a new owner may already be handling this
        // message while our heartbeat loop has not yet noticed that the lease expired.
        if !call.has_leases() {
            return Poll::Ready(Err(Interrupted::Cancelled));
        }
        match future.as_mut().poll(cx) {
            Poll::Pending => interrupted.as_mut().poll(cx).map(Err),
            ready => ready,
        }
    });
    result.await?
}

/// Formats an application error with its sources, skipping those that it already includes.
pub(super) fn error_chain(error: &BoxError) -> String {
    let mut text = error.to_string();
    for source in chain(error).skip(1) {
        if !text.contains(&source.to_string()) {
            text = format!("{text}: {source}");
        }
    }
    text
}

/// Returns whether the running code is a handler or callback of the consumer with this `driver`.
pub(crate) fn is_called_by(driver: &Arc<Driver>) -> bool {
    CALLER.try_with(|caller| Arc::ptr_eq(caller, driver)).unwrap_or(false)
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message").to_owned()
}
