//! Limits the memory that buffered messages use across all shards.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Notify};

/// A byte budget. Each shard may use an equal share, so a stuck shard cannot starve the others.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: AtomicUsize,
    shards: AtomicUsize,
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
        Budget { limit, used: 0.into(), shards: 0.into(), queue: Mutex::default(), freed: Notify::new() }
    }

    pub(crate) fn add_shard(&self) {
        self.shards.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_shard(&self) {
        self.shards.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the bytes that one shard may buffer.
    pub(crate) fn share(&self) -> usize {
        self.limit / self.shards.load(Ordering::Relaxed).max(1)
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    /// Waits until the budget is not exhausted, then reserves `bytes`.
    ///
    /// The reservation may exceed the limit, so that a message larger than the budget is still read.
    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation<'_> {
        let _first_in_line = self.queue.lock().await;
        while self.used() >= self.limit {
            self.freed.notified().await;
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
