//! Limits the memory that buffered messages use across all shards.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

/// How long a reader waits for free space before it checks whether it may exceed the budget.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A read is sized so that messages of this many bytes would just fit into the budget.
const LARGE_MESSAGE: usize = 512 << 10;
const MIN_READ_SIZE: usize = 8;

/// The bytes of all buffers, and of the reads and fetches that are in progress.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: AtomicUsize,
    /// Serves waiting readers in order of arrival.
    queue: Mutex<()>,
    freed: Notify,
}

/// Bytes set aside for a read in progress. Released on drop.
pub(crate) struct Reservation<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Budget { limit, used: 0.into(), queue: Mutex::default(), freed: Notify::new() }
    }

    /// Returns the maximum number of messages per read.
    ///
    /// The size of the next messages is unknown, so a small budget needs small reads.
    pub(crate) fn max_read_size(&self) -> usize {
        (self.limit / LARGE_MESSAGE).max(MIN_READ_SIZE)
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    /// Waits until the budget is not exhausted, then reserves `bytes`.
    ///
    /// The reservation may exceed the limit, so that a message larger than the budget is still read.
    ///
    /// Stops waiting if no bytes are freed and `is_idle` returns `true`. Otherwise a blocked shard
    /// that holds more than its share could starve the others.
    pub(crate) async fn reserve(&self, bytes: usize, is_idle: impl Fn() -> bool) -> Reservation<'_> {
        let _first_in_line = self.queue.lock().await;
        while self.used() >= self.limit {
            if timeout(IDLE_CHECK_INTERVAL, self.freed.notified()).await.is_err() && is_idle() {
                break;
            }
        }
        self.resize(0, bytes);
        Reservation { budget: self, bytes }
    }

    /// Records that a buffer changed its size from `before` to `after` bytes.
    pub(crate) fn resize(&self, before: usize, after: usize) {
        if after > before {
            self.used.fetch_add(after - before, Ordering::AcqRel);
        } else if after < before && self.used.fetch_sub(before - after, Ordering::AcqRel) >= self.limit {
            self.freed.notify_one();
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.budget.resize(self.bytes, 0);
    }
}
