//! Growing delays: for contended mutexes, and for polls that find no change.

use std::time::Duration;

use rsc_protocol::backoff::{Backoff, jitter};
use tokio::time::Instant;

const INITIAL_DELAY: Duration = Duration::from_millis(2);
const MAX_DELAY: Duration = Duration::from_millis(50);

/// The delays between attempts to acquire or release a mutex.
pub struct MutexBackoff(Backoff);

impl MutexBackoff {
    /// Starts at the shortest delay.
    #[expect(clippy::new_without_default, reason = "a backoff is never a default value")]
    pub fn new() -> Self {
        Self(Backoff::new(INITIAL_DELAY, MAX_DELAY))
    }

    /// Returns the next delay, jittered by `random` in `0.0..1.0`.
    pub(crate) fn next_delay(&mut self, random: f64) -> Duration {
        jitter(self.0.next_delay(), random)
    }

    /// Sleeps for the next delay. Returns `false` without sleeping if that would pass `deadline`.
    pub async fn wait(&mut self, deadline: Instant) -> bool {
        let delay = self.next_delay(rand::random());
        if Instant::now() + delay >= deadline {
            return false;
        }
        tokio::time::sleep(delay).await;
        true
    }
}

/// Returns how long to wait before looking again at something that has not changed for `quiet`.
///
/// The result is at least `shortest`, and otherwise at most `longest`.
#[must_use]
pub fn quiet_delay(quiet: Duration, shortest: Duration, longest: Duration) -> Duration {
    (quiet / 2).min(longest).max(shortest)
}
