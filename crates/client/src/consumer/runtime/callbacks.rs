//! Runs application code, isolating the consumer from its panics and from calls to `stop`.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use thiserror::Error;
use tokio::sync::Notify;

use crate::consumer::lease::ShardLease;
use crate::consumer::message::{BoxError, Message};

pub(crate) type Handler = Arc<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// Returns a future that runs the application's callback for an event, if it has one.
pub(crate) type RebalanceListener =
    Box<dyn Fn(RebalanceEvent, &ShardLease) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RebalanceEvent {
    Assigned,
    Revoked,
    Lost,
}

/// The destination of messages that exceed the delivery limit.
#[derive(Clone)]
pub(crate) enum DeadLetterSink {
    Hook(Handler),
    Stream(String),
}

/// The reason application code did not return a result.
#[derive(Debug, Error)]
pub(super) enum Interrupted {
    #[error("panicked: {0}")]
    Panicked(String),
    #[error("detached after calling `Consumer::stop`")]
    Detached,
    #[error("cancelled because the shard was lost or its drain timed out")]
    Cancelled,
}

tokio::task_local! {
    /// Set while a handler or callback runs.
    static DETACH: Arc<Notify>;
}

/// Awaits application code. If it calls [`detach`], it continues as an independent task.
pub(super) async fn run_isolated<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, Interrupted> {
    let detached = Arc::new(Notify::new());
    let mut future = DETACH.scope(Arc::clone(&detached), AssertUnwindSafe(future).catch_unwind()).boxed();
    tokio::select! {
        result = &mut future => result.map_err(|panic| Interrupted::Panicked(panic_message(&*panic))),
        () = detached.notified() => {
            tokio::spawn(future);
            Err(Interrupted::Detached)
        }
    }
}

/// Stops the consumer from waiting for the current handler or callback, if called from one.
///
/// Without this, a handler that awaits `Consumer::stop` would wait for itself.
pub(crate) fn detach() {
    let _ = DETACH.try_with(|detached| detached.notify_one());
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message").to_owned()
}
