//! Applies retention and resumes interrupted operations in the background.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_actors::error::Result;
use rsc_protocol::ErrorCode;

use super::{DataOperations, deletion, pending, retention};
use crate::metrics;

/// Runs a pass every index refresh interval, and after a change on this instance, until shutdown.
pub(crate) async fn run(data: Arc<DataOperations>) {
    loop {
        let started = Instant::now();
        // A task of its own, so that a panic ends only this pass.
        if let Err(error) = tokio::spawn(pass(Arc::clone(&data))).await {
            tracing::error!(%error, "retention pass panicked");
        }
        // With very many streams, spend at most half of the time on them.
        let delay = data.storage.settings.index_refresh_interval.max(started.elapsed());
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = data.retention_changed.notified() => {}
            () = data.runtime.shutdown.terminating() => return,
        }
    }
}

async fn pass(data: Arc<DataOperations>) {
    let streams = match data.storage.store.all_stream_settings().await {
        Ok(streams) => streams,
        Err(error) => return tracing::warn!(%error, "failed to read stream settings"),
    };
    data.held.retain(|prefix| streams.get(prefix).is_some_and(|stream| stream.retention_window_ms.is_some()));
    let mut index = None;
    if streams.values().any(|settings| settings.retention_window_ms.is_some()) {
        match data.catalog.index.read(Duration::ZERO).await {
            Ok(read) => index = Some(read),
            Err(error) => return tracing::warn!(%error, "failed to read the group index for retention"),
        }
    }
    for (prefix, settings) in streams {
        let Some(_guard) = data.runtime.shutdown.try_guard() else { return };
        if !settings.pending.is_empty() {
            let resume = |token| pending::resume(&data, &prefix, token);
            report(&prefix, "pending", data.locks.locked(&prefix, resume).await);
        }
        if settings.deletion.is_some() {
            let finish = |token| deletion::finish(&data, &prefix, token);
            report(&prefix, "delete_stream", data.locks.locked(&prefix, finish).await);
        } else if settings.retention_window_ms.is_some()
            && let Some(index) = &index
        {
            report(&prefix, "trim", retention::trim(&data, &prefix, &index.candidates_of(&prefix)).await);
        }
    }
}

fn report(prefix: &str, operation: &'static str, result: Result<()>) {
    // A busy mutex usually means that a peer is doing the same work.
    if let Some(error) = result.err().filter(|error| error.code != ErrorCode::MutexUnavailable) {
        metrics::lifecycle(operation, "failed");
        tracing::warn!(prefix, operation, %error, "background stream operation failed; will retry");
    }
}
