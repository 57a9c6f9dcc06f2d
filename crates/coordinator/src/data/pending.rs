//! Stores redrives, purges and repairs while they run.
//!
//! An operation holds the stream mutex until it is removed. One that the next holder of the mutex
//! finds in the settings was therefore interrupted.

use std::sync::Arc;

use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::ErrorCode;
use rsc_store::{MutexToken, PendingOperation, PendingWork, StreamSettings};

use super::stream::failed;
use super::streams::repair;
use super::{DataOperations, dead_letters};
use crate::metrics;
use crate::stream::stream_lock;

/// Stores `operation` and runs `work` under the stream mutex.
///
/// An error is marked with `in_doubt` if the operation may still be stored.
pub(crate) async fn run<T, F: Future<Output = Result<T>>>(
    data: &DataOperations,
    prefix: &str,
    operation: &PendingOperation,
    in_doubt: InDoubt,
    work: impl FnOnce(MutexToken) -> F,
) -> Result<T> {
    let store_and_run = |token: MutexToken| async move {
        let mut settings = load(&data.storage, prefix).await?;
        if settings.deletion.is_some() {
            return Err(CoordinatorError::deleting(prefix));
        }
        settings.pending.retain(|other| other.work != operation.work);
        settings.pending.push(operation.clone());
        stream_lock::renew(&data.storage, prefix, &token).await?;
        let stored = data.storage.store.set_stream_settings(prefix, Some(&settings)).await;
        stored.map_err(|error| in_doubt.clone().unless_rejected(&error))?;
        let result = work(token.clone()).await;
        let ended = end(&data.storage, prefix, &token, operation, result).await;
        ended.map_err(|error| error.with_in_doubt(in_doubt))?
    };
    data.locks.locked(prefix, store_and_run).await
}

/// Finishes the stream's interrupted operations, oldest first.
pub(super) async fn resume(data: &Arc<DataOperations>, prefix: &str, token: MutexToken) -> Result<()> {
    for stored in load(&data.storage, prefix).await?.pending {
        let operation = stored.work.name();
        let requested_by = &stored.requested_by;
        let reason = &stored.reason;
        tracing::info!(prefix, operation, requested_by, reason, "resuming interrupted operation");
        let result = match &stored.work {
            PendingWork::Repair => repair::apply(&data.catalog, prefix, token.clone(), None).await.map(drop),
            PendingWork::DeadLetters(change) => dead_letters::resume(data, prefix, &token, change).await,
        };
        let result = end(&data.storage, prefix, &token, &stored, result).await?;
        metrics::admin_operation(operation, &result);
        match result {
            Ok(()) => tracing::info!(prefix, operation, requested_by, "finished interrupted operation"),
            Err(error) => {
                tracing::warn!(prefix, operation, requested_by, %error, "dropped interrupted operation")
            }
        }
    }
    Ok(())
}

/// Removes an operation that succeeded or definitely failed, and returns its `result`.
///
/// The outer error means that the operation may still be stored.
async fn end<T>(
    storage: &Storage,
    prefix: &str,
    token: &MutexToken,
    operation: &PendingOperation,
    result: Result<T>,
) -> Result<Result<T>> {
    if let Err(error) = &result
        && (error.is_retryable() || error.code == ErrorCode::CoordinatorTerminating)
    {
        // The operation stays stored, so that the worker finishes it.
        return Err(error.clone());
    }
    let mut settings = load(storage, prefix).await?;
    settings.pending.retain(|other| other != operation);
    // Settings that were stored only for pending operations go with the last one.
    let is_needed = !settings.only_pending || !settings.pending.is_empty();
    stream_lock::renew(storage, prefix, token).await?;
    let stored = storage.store.set_stream_settings(prefix, is_needed.then_some(&settings)).await;
    stored.map_err(failed("remove a pending operation", prefix))?;
    Ok(result)
}

async fn load(storage: &Storage, prefix: &str) -> Result<StreamSettings> {
    let settings = storage.store.stream_settings(prefix).await.map_err(failed("read a stream", prefix))?;
    Ok(settings.unwrap_or(StreamSettings { only_pending: true, ..StreamSettings::default() }))
}
