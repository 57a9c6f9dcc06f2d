//! How often somebody may do something (`security.rate-limit`): so many times within a minute, which begins with the first.

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use moka::sync::Cache;

/// What a limit counts over.
const WINDOW: Duration = Duration::from_secs(60);
/// Callers that are remembered at most. Whoever is forgotten under a flood of others begins anew.
const MAX_TRACKED_KEYS: u64 = 100_000;

/// How often each of many may do something within [`WINDOW`].
#[derive(Debug)]
pub(crate) struct RateLimiter<Key: Hash + Eq + Send + Sync + 'static> {
    limit: u32,
    windows: Cache<Key, Arc<Window>>,
}

#[derive(Debug)]
struct Window {
    since: Instant,
    count: AtomicU32,
}

/// Too often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RateLimited {
    /// When the minute is over.
    pub(crate) retry_after: Duration,
    /// This is the first time in this minute.
    pub(crate) is_first: bool,
}

impl<Key: Hash + Eq + Send + Sync + 'static> RateLimiter<Key> {
    /// `most` times a minute; 0: as often as they like.
    pub(crate) fn per_minute(limit: u32) -> Self {
        RateLimiter {
            limit,
            windows: Cache::builder().max_capacity(MAX_TRACKED_KEYS).time_to_live(WINDOW).build(),
        }
    }

    /// How often a minute.
    pub(crate) fn limit(&self) -> u32 {
        self.limit
    }

    /// Counts one more time.
    ///
    /// # Errors
    /// When that is too often.
    pub(crate) fn acquire(&self, key: Key) -> Result<(), RateLimited> {
        if self.limit == 0 {
            return Ok(());
        }
        let window = self
            .windows
            .get_with(key, || Arc::new(Window { since: Instant::now(), count: AtomicU32::new(0) }));
        // It ends at a number that no minute reaches, and not at the largest one, where it would begin anew.
        let before = window
            .count
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| Some(count.saturating_add(1)))
            .unwrap_or(u32::MAX);
        if before < self.limit { Ok(()) } else { Err(window.exceeded(before == self.limit)) }
    }

    /// Whether one more time would be too often; counts nothing.
    ///
    /// # Errors
    /// When it would.
    pub(crate) fn check(&self, key: &Key) -> Result<(), RateLimited> {
        match self.windows.get(key) {
            Some(window) if self.limit > 0 && window.count.load(Ordering::Relaxed) >= self.limit => {
                Err(window.exceeded(false))
            }
            _ => Ok(()),
        }
    }
}

impl Window {
    fn exceeded(&self, is_first: bool) -> RateLimited {
        RateLimited { retry_after: WINDOW.saturating_sub(self.since.elapsed()), is_first }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_a_count_of_its_own_and_is_told_how_long_to_wait() {
        let limit = RateLimiter::per_minute(2);
        assert!(limit.check(&"a").is_ok());
        assert!(limit.acquire("a").is_ok() && limit.check(&"a").is_ok() && limit.acquire("a").is_ok());
        assert!(limit.check(&"a").is_err() && limit.check(&"b").is_ok());
        let rejected = limit.acquire("a").unwrap_err();
        assert!(rejected.is_first && rejected.retry_after <= WINDOW && rejected.retry_after > Duration::ZERO);
        assert!(!limit.acquire("a").unwrap_err().is_first);
        assert!(limit.acquire("b").is_ok());
    }

    #[test]
    fn zero_is_no_limit() {
        let limit = RateLimiter::per_minute(0);
        assert!((0..1_000).all(|_| limit.acquire(1).is_ok() && limit.check(&1).is_ok()));
    }
}
