//! Runs admin operations independently of the request that started them.

use tokio::sync::oneshot;

use crate::error::{CoordinatorError, InDoubt, Result};
use crate::runtime::timeout::Progress;
use crate::services::Services;

/// Runs `operation` in its own task, which survives a client disconnect and delays shutdown.
///
/// If the task stalls or panics, the returned error is marked with `in_doubt`.
pub(crate) async fn run_detached<T: Send + 'static>(
    services: &Services,
    in_doubt: Option<InDoubt>,
    operation: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let guard = services.runtime.shutdown.try_guard().ok_or_else(CoordinatorError::terminating)?;
    let (sender, receiver) = oneshot::channel();
    let progress = Progress::new();
    let operation = progress.clone().track(operation);
    services.runtime.arbiters.spawn(async move {
        let _ = sender.send(operation.await);
        drop(guard);
    });
    match progress.with_idle_timeout(services.settings.admin_idle_timeout(), receiver).await {
        Some(Ok(result)) => result,
        Some(Err(_panicked)) => Err(CoordinatorError::internal().with_in_doubt(in_doubt)),
        None => Err(CoordinatorError::store_timeout().with_in_doubt(in_doubt)),
    }
}
