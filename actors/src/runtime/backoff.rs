//! Retry delays for contended mutexes.

use std::time::{Duration, Instant};

use rand::RngExt;

const INITIAL_DELAY: Duration = Duration::from_millis(2);
const MAX_DELAY: Duration = Duration::from_millis(50);

/// Exponential backoff with jitter.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Self {
        Self(INITIAL_DELAY)
    }

    /// Returns the next delay, jittered by `random` in `0.0..1.0`.
    pub(crate) fn next_delay(&mut self, random: f64) -> Duration {
        let delay = self.0.mul_f64(0.5 + random);
        self.0 = (self.0 * 2).min(MAX_DELAY);
        delay
    }

    /// Sleeps for the next delay. Returns `false` without sleeping if that would pass `deadline`.
    pub(crate) async fn wait(&mut self, deadline: Instant) -> bool {
        let delay = self.next_delay(rand::rng().random());
        if Instant::now() + delay >= deadline {
            return false;
        }
        tokio::time::sleep(delay).await;
        true
    }
}
