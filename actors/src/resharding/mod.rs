//! Migrations (protocol 6): who drives them. Every instance that serves a group of a stream watches that stream
//! while a migration is on record; the stream's mutex lets one of them work at a time, and all they know is in the
//! records. So it does not matter which instance began, nor how many die on the way.

mod commands;
mod dry_run;
mod reconcile;
mod stall;
mod status;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use tokio::sync::{Notify, Semaphore};

use crate::error::CoordinatorError;
use crate::services::Services;
use crate::storage::stream_lock;
use reconcile::PassResult;
use stall::StallTracker;

pub use commands::ScaleOutcome;
pub(crate) use commands::{roll_back, scale};
pub(crate) use status::{DrainCheckCache, drain_wait, migration, migrations};

/// Streams that one process works on at a time.
const MAX_CONCURRENT_STREAMS: usize = 4;
/// The longest pause between two looks at a stream that only members or records can move on.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause after failures.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The streams that this process watches.
pub(crate) struct Resharder {
    watched: DashMap<String, Arc<Watch>>,
    permits: Semaphore,
    pub(crate) drain_checks: DrainCheckCache,
    stalls: StallTracker,
}

impl Default for Resharder {
    fn default() -> Self {
        let permits = Semaphore::new(MAX_CONCURRENT_STREAMS);
        Resharder {
            watched: DashMap::new(),
            permits,
            drain_checks: DrainCheckCache::default(),
            stalls: StallTracker::default(),
        }
    }
}

#[derive(Default)]
struct Watch {
    /// Somebody has asked for a look since the last one began.
    asked: AtomicBool,
    wake: Notify,
    /// What the last look came to.
    reported: Mutex<String>,
}

impl Resharder {
    /// Watches a stream until its groups agree and no migration runs. `now`: look at once, also if it is watched.
    pub(crate) fn watch(&self, services: &Arc<Services>, prefix: &str, now: bool) {
        if !now && self.watched.contains_key(prefix) {
            return;
        }
        match self.watched.entry(prefix.to_owned()) {
            Entry::Occupied(entry) => {
                entry.get().asked.store(true, Ordering::SeqCst);
                if now {
                    entry.get().wake.notify_one();
                }
            }
            Entry::Vacant(entry) => {
                let watch = Arc::new(Watch::default());
                entry.insert(Arc::clone(&watch));
                let (shared_by_task, prefix) = (Arc::clone(services), prefix.to_owned());
                services.arbiters.spawn(async move {
                    watching(&shared_by_task, &prefix, &watch).await;
                });
            }
        }
    }

    /// What this process was last held up by on the stream; empty when it was not, or does not watch it.
    pub(crate) fn last_blocker(&self, prefix: &str) -> String {
        let watch = self.watched.get(prefix).map(|entry| Arc::clone(entry.value()));
        watch
            .map(|watch| watch.reported.lock().unwrap_or_else(PoisonError::into_inner).clone())
            .unwrap_or_default()
    }

    /// Wakes every watcher: the gate has closed.
    pub(crate) fn stop(&self) {
        for watch in &self.watched {
            watch.wake.notify_one();
        }
    }
}

async fn watching(services: &Arc<Services>, prefix: &str, watch: &Watch) {
    let mut failures = 0;
    loop {
        watch.asked.store(false, Ordering::SeqCst);
        let Some(running) = services.shutdown.enter() else { break };
        let result = one_pass(services, prefix).await;
        drop(running);
        let pause = match result {
            Ok(Some(pass)) if pass.next.is_settled() => {
                // Asked meanwhile: look again. Under the entry's lock, so that nobody's question is lost.
                let ended = |_: &String, watch: &Arc<Watch>| !watch.asked.load(Ordering::SeqCst);
                if services.resharding.watched.remove_if(prefix, ended).is_some() {
                    return;
                }
                MIN_POLL_INTERVAL
            }
            Ok(Some(pass)) => {
                failures = 0;
                tell(prefix, watch, &pass.next.waits_for);
                pause_until(services, &pass)
            }
            // Another instance works on it.
            Ok(None) => poll(services),
            Err(error) => {
                failures += 1;
                tell(prefix, watch, &error.message);
                (poll(services) * 2_u32.saturating_pow(failures.min(10))).min(MAX_RETRY_DELAY)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = watch.wake.notified() => {}
        }
    }
    services.resharding.watched.remove(prefix);
}

/// The same news once.
fn tell(prefix: &str, watch: &Watch, news: &str) {
    let mut reported = watch.reported.lock().unwrap_or_else(PoisonError::into_inner);
    if *reported != news {
        tracing::info!(prefix, waits_for = news, "a migration waits");
        news.clone_into(&mut reported);
    }
}

fn poll(services: &Services) -> Duration {
    services.settings.tick_interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Until an instant that is known, but no longer than it takes at most to notice what other instances do: they may have
/// been asked to take the migration back, and died.
fn pause_until(services: &Services, pass: &PassResult) -> Duration {
    let Some(wake_at) = pass.next.wake_at else { return poll(services) };
    let left = u64::try_from(wake_at.since(pass.now)).unwrap_or(0);
    let longest = services.settings.index_refresh_interval.max(MIN_POLL_INTERVAL);
    Duration::from_millis(left).clamp(MIN_POLL_INTERVAL, longest)
}

/// One look at a stream, and everything that can be done now; `None` while somebody else does it.
async fn one_pass(services: &Arc<Services>, prefix: &str) -> Result<Option<PassResult>, CoordinatorError> {
    let Ok(_permit) = services.resharding.permits.acquire().await else { return Ok(None) };
    let Some(token) = stream_lock::try_lock(services, prefix).await? else { return Ok(None) };
    let result = reconcile::reconcile(services, prefix, &token).await;
    stream_lock::unlock(services, prefix, token).await;
    result.map(Some)
}
