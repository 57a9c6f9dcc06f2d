//! Applies retention and resumes interrupted operations in the background.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_actors::error::Result;
use rsc_protocol::ErrorCode;
use rsc_store::confirmed;

use super::{DataOperations, deletion, pending, retention};
use crate::metrics;

/// A stream with default retention is visited at least once in this many passes.
const MAX_PASSES_PER_VISIT: u32 = 32;

/// When to visit a stream with default retention that had no message outside its window.
///
/// Nearly every stream has default retention, so idle ones must cost little.
#[derive(Clone, Copy)]
struct Backoff {
    passes_per_visit: u32,
    passes_to_skip: u32,
}

impl Backoff {
    fn after(previous: Option<&Backoff>) -> Self {
        let doubled = previous.map_or(1, |previous| previous.passes_per_visit * 2);
        let passes_per_visit = doubled.min(MAX_PASSES_PER_VISIT);
        Backoff { passes_per_visit, passes_to_skip: passes_per_visit - 1 }
    }
}

/// By stream prefix.
type Backoffs = HashMap<String, Backoff>;

/// Runs a pass every index refresh interval, and after a change on this instance, until shutdown.
pub(crate) async fn run(data: Arc<DataOperations>) {
    let mut backoffs = Backoffs::new();
    loop {
        let started = Instant::now();
        // A task of its own, so that a panic ends only this pass.
        backoffs = tokio::spawn(confirmed(pass(Arc::clone(&data), backoffs))).await.unwrap_or_else(|error| {
            tracing::error!(%error, "retention pass panicked");
            Backoffs::new()
        });
        // With very many streams, spend at most half of the time on them.
        let delay = data.storage.settings.index_refresh_interval.max(started.elapsed());
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = data.retention_changed.notified() => backoffs.clear(),
            () = data.runtime.shutdown.terminating() => return,
        }
    }
}

async fn pass(data: Arc<DataOperations>, mut backoffs: Backoffs) -> Backoffs {
    let streams = match data.storage.store.all_stream_settings().await {
        Ok(streams) => streams,
        Err(error) => {
            tracing::warn!(%error, "failed to read stream settings");
            return backoffs;
        }
    };
    data.held.retain(|prefix| streams.get(prefix).is_some_and(|stream| stream.retention_window_ms.is_some()));
    backoffs.retain(|prefix, _| streams.get(prefix).is_some_and(|stream| stream.is_default_retention));
    let mut to_trim = Vec::new();
    for (prefix, settings) in streams {
        let Some(_guard) = data.runtime.shutdown.try_guard() else { return backoffs };
        if !settings.pending.is_empty() {
            let resume = |token| pending::resume(&data, &prefix, token);
            report(&prefix, "pending", data.locks.locked(&prefix, resume).await);
        }
        if settings.deletion.is_some() {
            let finish = |token| deletion::finish(&data, &prefix, token);
            report(&prefix, "delete_stream", data.locks.locked(&prefix, finish).await);
        } else if let Some(backoff) = backoffs.get_mut(&prefix).filter(|backoff| backoff.passes_to_skip > 0) {
            backoff.passes_to_skip -= 1;
        } else if settings.retention_window_ms.is_some() {
            to_trim.push(prefix);
        }
    }
    if !to_trim.is_empty() {
        apply_windows(&data, to_trim, &mut backoffs).await;
    }
    backoffs
}

async fn apply_windows(data: &DataOperations, prefixes: Vec<String>, backoffs: &mut Backoffs) {
    let index = match data.catalog.index.read(Duration::ZERO).await {
        Ok(index) => index,
        Err(error) => return tracing::warn!(%error, "failed to read the group index for retention"),
    };
    for prefix in prefixes {
        let previous = backoffs.remove(&prefix);
        match retention::trim(data, &prefix, &index.candidates_of(&prefix)).await {
            Ok(true) => {}
            Ok(false) => {
                backoffs.insert(prefix, Backoff::after(previous.as_ref()));
            }
            Err(error) => report(&prefix, "trim", Err(error)),
        }
    }
}

pub(super) fn report(prefix: &str, operation: &'static str, result: Result<()>) {
    // A busy mutex usually means that a peer is doing the same work.
    if let Some(error) = result.err().filter(|error| error.code != ErrorCode::MutexUnavailable) {
        metrics::lifecycle(operation, "failed");
        tracing::warn!(prefix, operation, %error, "background stream operation failed; will retry");
    }
}
