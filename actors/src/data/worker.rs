//! Applies retention and resumes interrupted operations in the background.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_protocol::ErrorCode;

use super::{deletion, pending, retention};
use crate::error::Result;
use crate::metrics;
use crate::services::Services;
use crate::storage::stream_lock::locked;

/// Runs a pass every index refresh interval, and after a change on this instance, until shutdown.
pub(crate) async fn run(services: Arc<Services>) {
    loop {
        let started = Instant::now();
        // A task of its own, so that a panic ends only this pass.
        if let Err(error) = tokio::spawn(pass(Arc::clone(&services))).await {
            tracing::error!(%error, "retention pass panicked");
        }
        // With very many streams, spend at most half of the time on them.
        let delay = services.settings.index_refresh_interval.max(started.elapsed());
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = services.data_changed.notified() => {}
            () = services.runtime.shutdown.terminating() => return,
        }
    }
}

async fn pass(services: Arc<Services>) {
    let streams = match services.store.all_stream_settings().await {
        Ok(streams) => streams,
        Err(error) => return tracing::warn!(%error, "failed to read stream settings"),
    };
    let mut index = None;
    if streams.values().any(|settings| settings.retention_window_ms.is_some()) {
        match services.catalog.index.read(Duration::ZERO).await {
            Ok(read) => index = Some(read),
            Err(error) => return tracing::warn!(%error, "failed to read the group index for retention"),
        }
    }
    for (prefix, settings) in streams {
        let Some(_guard) = services.runtime.shutdown.try_guard() else { return };
        if !settings.pending.is_empty() {
            let resume = |token| pending::resume(&services, &prefix, token);
            report(&prefix, "pending", locked(&services, &prefix, resume).await);
        }
        if settings.deletion.is_some() {
            let finish = |token| deletion::finish(&services, &prefix, token);
            report(&prefix, "delete_stream", locked(&services, &prefix, finish).await);
        } else if settings.retention_window_ms.is_some()
            && let Some(index) = &index
        {
            report(&prefix, "trim", retention::trim(&services, &prefix, &index.candidates_of(&prefix)).await);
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
