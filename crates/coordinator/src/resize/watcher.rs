//! Drives resizes in the background, with one task per stream.
//!
//! A task starts after a scale or rollback request, when a group actor loads a running migration or may
//! differ from the stream's other groups, and when [`super::fence_check`] finds lost writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use parking_lot::Mutex;
use rsc_actors::WatchStream;
use rsc_actors::error::Result;
use rsc_actors::runtime::time::duration_between;
use rsc_protocol::backoff::Backoff;
use rsc_store::confirmed;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::Resizes;
use super::reconcile::{Expectation, PassResult, reconcile};

const MAX_CONCURRENT_STREAMS: usize = 4;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The streams that have a running resize or whose groups may have diverged.
pub(crate) struct Watches {
    streams: DashMap<String, Arc<Watch>>,
    permits: Semaphore,
}

impl Default for Watches {
    fn default() -> Self {
        Watches { streams: DashMap::new(), permits: Semaphore::new(MAX_CONCURRENT_STREAMS) }
    }
}

#[derive(Default)]
struct Watch {
    /// Another pass was requested after the current one started.
    rerun: AtomicBool,
    wake: Notify,
    last_blocker: Mutex<String>,
}

impl Resizes {
    /// Serves the group actors' `requests` until shutdown.
    pub(crate) async fn serve(self: Arc<Self>, mut requests: mpsc::UnboundedReceiver<WatchStream>) {
        loop {
            tokio::select! {
                Some(request) = requests.recv() => self.watch(request),
                () = self.runtime.shutdown.terminating() => return,
            }
        }
    }

    /// Starts driving a stream, unless it is already watched.
    pub(crate) fn watch(self: &Arc<Self>, WatchStream { prefix, immediately }: WatchStream) {
        match self.watches.streams.entry(prefix) {
            Entry::Occupied(entry) if immediately => {
                entry.get().rerun.store(true, Ordering::SeqCst);
                entry.get().wake.notify_one();
            }
            Entry::Occupied(_) => {}
            Entry::Vacant(entry) => {
                let prefix = entry.key().clone();
                let watch = entry.insert(Arc::default()).clone();
                self.runtime.arbiters.spawn(Arc::clone(self).run(prefix, watch));
            }
        }
    }

    /// Describes what blocked the stream's last pass in this process. Empty if unknown.
    pub(super) fn last_blocker(&self, prefix: &str) -> String {
        self.watches.streams.get(prefix).map(|watch| watch.last_blocker.lock().clone()).unwrap_or_default()
    }

    /// Reconciles the stream until it has settled or shutdown starts.
    async fn run(self: Arc<Self>, prefix: String, watch: Arc<Watch>) {
        let settings = &self.storage.settings;
        let shutdown = &self.runtime.shutdown;
        let poll_interval = settings.tick_interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        // Do not sleep through a long wait: a peer may start a rollback and then die.
        let max_sleep = settings.index_refresh_interval.max(MIN_POLL_INTERVAL);
        let mut backoff = Backoff::new(poll_interval * 2, MAX_RETRY_DELAY);
        let mut expected = Expectation::Settled;
        while let Some(guard) = shutdown.try_guard() {
            watch.rerun.store(false, Ordering::SeqCst);
            let result = self.try_pass(&prefix, expected).await;
            drop(guard);
            let delay = match result {
                Ok(Some(pass)) if pass.next.is_settled() => {
                    // Check under the entry lock, so that a concurrent request is not lost.
                    let removed = self
                        .watches
                        .streams
                        .remove_if(&prefix, |_, watch| !watch.rerun.load(Ordering::SeqCst));
                    if removed.is_some() {
                        return;
                    }
                    MIN_POLL_INTERVAL
                }
                Ok(Some(pass)) => {
                    expected = Expectation::Work;
                    backoff.reset();
                    watch.set_blocker(&prefix, pass.next.waits_for);
                    pass.next.wake_at.map_or(poll_interval, |at| {
                        duration_between(pass.now, at).clamp(MIN_POLL_INTERVAL, max_sleep)
                    })
                }
                Ok(None) => poll_interval,
                Err(error) => {
                    expected = Expectation::Work;
                    watch.set_blocker(&prefix, error.with_in_doubt(None).to_string());
                    backoff.next_delay()
                }
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = watch.wake.notified() => {}
                () = shutdown.terminating() => {}
            }
        }
        self.watches.streams.remove(&prefix);
    }

    /// Runs one pass. Returns `None` if the stream mutex is taken.
    async fn try_pass(&self, prefix: &str, expected: Expectation) -> Result<Option<PassResult>> {
        let Ok(_permit) = self.watches.permits.acquire().await else { return Ok(None) };
        let Some(token) = self.locks.try_lock(prefix).await? else { return Ok(None) };
        let result = confirmed(reconcile(self, prefix, &token, expected)).await;
        self.locks.unlock(prefix, token).await;
        result.map(Some)
    }
}

impl Watch {
    fn set_blocker(&self, prefix: &str, blocker: String) {
        let mut last = self.last_blocker.lock();
        if *last != blocker {
            tracing::info!(prefix, waits_for = blocker, "resize is waiting");
            *last = blocker;
        }
    }
}
