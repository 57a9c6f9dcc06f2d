//! The thread for work that grows with the number of groups.

use tokio::sync::oneshot;
use tracing::Instrument;

use super::threads::{Thread, Threads};
use crate::error::{CoordinatorError, Result};

/// A thread that serves no heartbeats, and does not use their Redis connections. Dropping it stops it.
pub struct Background(Thread);

impl Background {
    /// Requires a running actix system.
    pub(crate) fn start(threads: Threads) -> Self {
        Background(Thread::start(threads))
    }

    /// Runs a detached task.
    pub fn spawn<F: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> F + Send + 'static) {
        self.0.handle().spawn_fn(move || drop(actix_rt::spawn(task())));
    }

    /// Runs `task` and returns its output. Dropping the returned future cancels the task.
    pub async fn run<F>(&self, task: impl FnOnce() -> F + Send + 'static) -> Result<F::Output>
    where
        F: Future<Output: Send> + 'static,
    {
        let (mut sender, receiver) = oneshot::channel();
        let span = tracing::Span::current();
        self.spawn(move || async move {
            tokio::select! {
                output = task().instrument(span) => drop(sender.send(output)),
                () = sender.closed() => {}
            }
        });
        receiver.await.map_err(|_panicked| CoordinatorError::internal())
    }
}
