//! An idle timeout, which distinguishes a long admin operation from an unresponsive Redis.
//!
//! Every reply from Redis counts as progress, so an operation may take any number of round trips.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

tokio::task_local! {
    static PROGRESS: Progress;
}

/// The time at which an operation last made progress.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<Instant>>);

impl Default for Progress {
    fn default() -> Self {
        Self::start()
    }
}

impl Progress {
    /// Starts measuring from now.
    pub fn start() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Runs `operation`, directing its calls of [`report_progress`] to this tracker.
    pub async fn track<T>(self, operation: impl Future<Output = T>) -> T {
        PROGRESS.scope(self, operation).await
    }

    /// Returns when the operation last made progress.
    #[must_use]
    pub fn last_at(&self) -> Instant {
        *self.0.lock()
    }

    /// Awaits `reply`. Returns `None` if the operation makes no progress for `idle_timeout`.
    pub async fn with_idle_timeout<T>(
        &self,
        idle_timeout: Duration,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        let mut reply = pin!(reply);
        loop {
            let deadline = self.last_at() + idle_timeout;
            if deadline <= Instant::now() {
                return None;
            }
            if let Ok(value) = tokio::time::timeout_at(deadline, &mut reply).await {
                return Some(value);
            }
        }
    }
}

/// Resets the idle timeout of the current operation, if it has one.
pub fn report_progress() {
    let _ = PROGRESS.try_with(|progress| *progress.0.lock() = Instant::now());
}
