//! A fixed-window rate limiter. A key's window starts with its first request.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use moka::sync::Cache;

const WINDOW: Duration = Duration::from_mins(1);
/// An evicted key starts a new window.
const MAX_TRACKED_KEYS: u64 = 100_000;

/// Limits the requests per key within [`WINDOW`].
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

/// The rate limit was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RateLimited {
    /// Allowed requests per minute.
    pub(crate) limit: u32,
    /// Time until the window ends.
    pub(crate) retry_after: Duration,
    /// Whether this is the first rejection in the window.
    pub(crate) is_first: bool,
}

impl<Key: Hash + Eq + Send + Sync + 'static> RateLimiter<Key> {
    /// Creates a limiter. A limit of 0 disables it.
    pub(crate) fn per_minute(limit: u32) -> Self {
        RateLimiter {
            limit,
            windows: Cache::builder().max_capacity(MAX_TRACKED_KEYS).time_to_live(WINDOW).build(),
        }
    }

    /// Counts one request.
    ///
    /// # Errors
    /// Fails if the request exceeds the limit.
    pub(crate) fn acquire(&self, key: Key) -> Result<(), RateLimited> {
        if self.limit == 0 {
            return Ok(());
        }
        let window = self
            .windows
            .get_with(key, || Arc::new(Window { since: Instant::now(), count: AtomicU32::new(0) }));
        // Saturate, because wrapping would reset the limit.
        let before = window
            .count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |count| Some(count.saturating_add(1)))
            .unwrap_or(u32::MAX);
        if before < self.limit { Ok(()) } else { Err(window.exceeded(self.limit, before == self.limit)) }
    }

    /// Checks the limit without counting a request.
    ///
    /// # Errors
    /// Fails if another request would exceed the limit.
    pub(crate) fn check(&self, key: &Key) -> Result<(), RateLimited> {
        match self.windows.get(key) {
            Some(window) if self.limit > 0 && window.count.load(Ordering::Relaxed) >= self.limit => {
                Err(window.exceeded(self.limit, false))
            }
            _ => Ok(()),
        }
    }
}

impl Window {
    fn exceeded(&self, limit: u32, is_first: bool) -> RateLimited {
        RateLimited { limit, retry_after: WINDOW.saturating_sub(self.since.elapsed()), is_first }
    }
}

/// Masks an IPv6 address to its /64, because one client usually controls the whole prefix.
pub(super) fn rate_limit_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_each_key_separately() {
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
    fn zero_disables_limit() {
        let limit = RateLimiter::per_minute(0);
        assert!((0..1_000).all(|_| limit.acquire(1).is_ok() && limit.check(&1).is_ok()));
    }
}
