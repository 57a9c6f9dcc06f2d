//! Applies retention and resumes interrupted operations in the background.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::Job;
use rsc_actors::storage::index_cache::Index;
use rsc_protocol::ErrorCode;
use rsc_store::{StoreError, StreamSettings, confirmed};
use tokio::time::Instant;

use super::retention::idle_streams::IdleStreams;
use super::retention::trim_pass::{self, Visit};
use super::streams::deletion;
use super::{DataOperations, pending};
use crate::metrics;
use crate::stream::samples::IdleShards;

/// [`trim_in_turn`] visits no further stream once it has read this many shards and groups.
///
/// Nearly every stream has default retention, so its load on Redis must not grow with their number.
/// They can be trimmed late, because [`super::retention::pressure`] frees a node that nears `maxmemory`.
const DEFAULT_RETENTION_READS_PER_PASS: usize = 100;
/// Such a stream is visited once in this many index refresh intervals at most, unless it is held back.
const MIN_INTERVALS_PER_VISIT: u32 = 30;

/// When this instance last visited each stream with default retention, by prefix.
type LastVisits = HashMap<String, Instant>;

/// Runs a pass every index refresh interval, and after a change on this instance.
pub(crate) struct RetentionWorker {
    data: Arc<DataOperations>,
    last_visits: LastVisits,
    idle: IdleStreams,
}

impl RetentionWorker {
    /// `idle_shards` returns the lag samples of a stream if it is idle.
    pub(crate) fn new(
        data: Arc<DataOperations>,
        idle_shards: impl Fn(&str) -> Option<IdleShards> + Send + Sync + 'static,
    ) -> Self {
        let idle = IdleStreams::new(Box::new(idle_shards), data.storage.settings.index_refresh_interval);
        RetentionWorker { data, last_visits: LastVisits::new(), idle }
    }
}

impl Job for RetentionWorker {
    const NAME: &'static str = "retention";
    const RUNS_AT_START: bool = true;

    async fn run_once(&mut self) {
        confirmed(pass(&self.data, &mut self.last_visits, &mut self.idle)).await;
    }

    async fn wait(&self, last_pass: Duration) {
        // With very many streams, spend at most half of the time on them.
        let delay = self.data.storage.settings.index_refresh_interval.max(last_pass);
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.data.retention_changed.notified() => {}
        }
    }
}

async fn pass(data: &Arc<DataOperations>, last_visits: &mut LastVisits, idle: &mut IdleStreams) {
    let streams = match readable_settings(data).await {
        Ok(streams) => streams,
        Err(error) => {
            tracing::warn!(%error, "failed to read stream settings");
            return;
        }
    };
    let has_retention =
        |prefix: &str| streams.get(prefix).is_some_and(|stream| stream.retention_window_ms.is_some());
    data.held.retain(has_retention);
    data.trim_progress.retain(has_retention);
    idle.retain(has_retention);
    last_visits.retain(|prefix, _| streams.get(prefix).is_some_and(|stream| stream.is_default_retention));
    let min_gap = data.storage.settings.index_refresh_interval.saturating_mul(MIN_INTERVALS_PER_VISIT);
    let mut held_back = Vec::new();
    let mut due = Vec::new();
    let mut with_operator_window = Vec::new();
    for (prefix, settings) in streams {
        let Some(_guard) = data.runtime.shutdown.try_guard() else { return };
        if !settings.pending.is_empty() {
            let resume = |token| pending::resume(data, &prefix, token);
            report(&prefix, "pending", data.locks.locked(&prefix, resume).await);
        }
        if settings.deletion.is_some() {
            let finish = |token| deletion::finish(data, &prefix, token);
            report(&prefix, "delete_stream", data.locks.locked(&prefix, finish).await);
        } else if idle.has_nothing_to_trim(&prefix, &settings) && data.held.of(&prefix).is_empty() {
            tracing::trace!(prefix, "no message is outside the window");
        } else if settings.has_operator_window() {
            with_operator_window.push(prefix);
        } else if settings.is_default_retention {
            if !data.held.of(&prefix).is_empty() {
                held_back.push(prefix);
            } else if last_visits.get(&prefix).is_none_or(|visit| visit.elapsed() >= min_gap) {
                due.push(prefix);
            }
        }
    }
    if held_back.is_empty() && due.is_empty() && with_operator_window.is_empty() {
        return;
    }
    match data.catalog.index.read(Duration::ZERO).await {
        Ok(index) => {
            // Streams that are held back take turns of their own, so that their alerts clear soon.
            trim_in_turn(data, &index, held_back, last_visits, idle).await;
            trim_in_turn(data, &index, due, last_visits, idle).await;
            for prefix in with_operator_window {
                let result = visit(data, &index, &prefix, idle).await;
                report(&prefix, "trim", result.map(drop));
            }
        }
        Err(error) => tracing::warn!(%error, "failed to read the group index for retention"),
    }
}

/// Reads the settings of all streams. Those that are unreadable become a problem of the stream's groups.
async fn readable_settings(data: &DataOperations) -> Result<BTreeMap<String, StreamSettings>, StoreError> {
    let mut readable = BTreeMap::new();
    let mut unreadable = BTreeMap::new();
    for (prefix, decoded) in data.storage.store.decode_stream_settings().await? {
        match decoded {
            Ok(settings) => {
                readable.insert(prefix, settings);
            }
            Err(error) => {
                report(&prefix, "trim", Err(CoordinatorError::store(&error)));
                unreadable.insert(prefix, error.to_string());
            }
        }
    }
    data.storage.trackers.unreadable_settings.replace(unreadable);
    Ok(readable)
}

/// Trims the streams that have waited longest, within [`DEFAULT_RETENTION_READS_PER_PASS`].
async fn trim_in_turn(
    data: &DataOperations,
    index: &Index,
    mut prefixes: Vec<String>,
    last_visits: &mut LastVisits,
    idle: &mut IdleStreams,
) {
    // In a fixed order, an instance that restarts often would never reach the last streams.
    prefixes.shuffle(&mut rand::rng());
    prefixes.sort_by_cached_key(|prefix| last_visits.get(prefix).copied());
    let mut total_reads = 0;
    for prefix in prefixes {
        if total_reads >= DEFAULT_RETENTION_READS_PER_PASS {
            return;
        }
        match visit(data, index, &prefix, idle).await {
            // The stream keeps its place, and does not use up the turn of the others.
            Ok(Visit::Unfinished) => continue,
            Ok(Visit::Finished { reads, .. }) => total_reads += reads.max(1),
            Err(error) => {
                report(&prefix, "trim", Err(error));
                total_reads += 1;
            }
        }
        last_visits.insert(prefix, Instant::now());
    }
}

async fn visit(data: &DataOperations, index: &Index, prefix: &str, idle: &mut IdleStreams) -> Result<Visit> {
    let visit = trim_pass::trim(data, prefix, &index.candidates_of(prefix)).await?;
    if let Visit::Finished { visited, .. } = &visit {
        idle.record_visit(prefix, visited.clone());
    }
    Ok(visit)
}

pub(super) fn report(prefix: &str, operation: &'static str, result: Result<()>) {
    // A busy mutex usually means that a peer is doing the same work.
    if let Some(error) = result.err().filter(|error| error.code != ErrorCode::MutexUnavailable) {
        metrics::lifecycle(operation, "failed");
        tracing::warn!(prefix, operation, %error, "background stream operation failed; will retry");
    }
}
