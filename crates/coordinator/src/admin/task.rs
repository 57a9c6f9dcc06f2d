//! Runs admin operations independently of the request that started them.

use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::runtime::Runtime;
use rsc_store::{Progress, confirmed};
use tokio::sync::oneshot;
use tracing::Instrument;

/// Runs admin operations on the arbiters.
#[derive(Clone)]
pub(crate) struct AdminTasks {
    pub(crate) runtime: Arc<Runtime>,
    /// How long a caller waits for an operation that makes no progress.
    pub(crate) idle_timeout: Duration,
}

impl AdminTasks {
    /// Runs `operation` in its own task, which survives a client disconnect and delays shutdown.
    ///
    /// If the task stalls or panics, the returned error is marked with `in_doubt`, which only a dry run
    /// lacks. Any other operation is [`confirmed`] by the replicas.
    pub(crate) async fn run_detached<T: Send + 'static>(
        &self,
        in_doubt: Option<InDoubt>,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let guard = self.runtime.shutdown.try_guard().ok_or_else(CoordinatorError::terminating)?;
        let (sender, receiver) = oneshot::channel();
        let progress = Progress::start();
        let is_change = in_doubt.is_some();
        let operation = Box::pin(operation).in_current_span();
        let operation = progress
            .clone()
            .track(async move { if is_change { confirmed(operation).await } else { operation.await } });
        self.runtime.arbiters.spawn(async move {
            let _ = sender.send(operation.await);
            drop(guard);
        });
        match progress.with_idle_timeout(self.idle_timeout, receiver).await {
            Some(Ok(result)) => result,
            Some(Err(_panicked)) => Err(CoordinatorError::internal().with_in_doubt(in_doubt)),
            None => Err(CoordinatorError::store_timeout().with_in_doubt(in_doubt)),
        }
    }
}
