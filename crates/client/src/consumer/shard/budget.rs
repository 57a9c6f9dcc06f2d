//! Limits the memory that buffered and parked messages use across all shards.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

/// How long a reader waits for free space before it checks whether it may exceed the budget.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A read is sized so that messages of this many bytes would just fit into the budget.
const LARGE_MESSAGE: usize = 512 << 10;
const MIN_READ_SIZE: usize = 8;
/// The limit on the parked messages of a consumer. Each shard can exceed it by one read.
const MAX_PARKED: usize = 1_000_000;
/// The part of that limit that is divided equally among the shards. Any shard may use the rest.
const RESERVED_PARKED: usize = MAX_PARKED / 10;

/// A byte budget. Each shard may use an equal share, so a stuck shard cannot starve the others.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: AtomicUsize,
    shards: AtomicUsize,
    parked: AtomicUsize,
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
        Budget {
            limit,
            used: 0.into(),
            shards: 0.into(),
            parked: 0.into(),
            queue: Mutex::default(),
            freed: Notify::new(),
        }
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

    /// Returns the maximum number of messages per read.
    ///
    /// The size of the next messages is unknown, so a small budget needs small reads.
    pub(crate) fn max_read_size(&self) -> usize {
        (self.limit / LARGE_MESSAGE).max(MIN_READ_SIZE)
    }

    /// Returns whether a shard that has parked `own` messages may park more.
    pub(crate) fn may_park(&self, own: usize) -> bool {
        let shards = self.shards.load(Ordering::Relaxed).max(1);
        let reserved = (RESERVED_PARKED / shards).max(1);
        own < reserved || self.parked.load(Ordering::Relaxed) + reserved * (shards - 1) < MAX_PARKED
    }

    /// Records that the number of a shard's parked messages changed from `before` to `after`.
    pub(crate) fn resize_parked(&self, before: usize, after: usize) {
        if after > before {
            self.parked.fetch_add(after - before, Ordering::Relaxed);
        } else if after < before {
            self.parked.fetch_sub(before - after, Ordering::Relaxed);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_cannot_use_up_the_limit_on_parked_messages() {
        let budget = Budget::new(1);
        (0..10).for_each(|_| budget.add_shard());
        let fill = || {
            let mut own = 0;
            while budget.may_park(own) {
                budget.resize_parked(own, own + 100);
                own += 100;
            }
            own
        };
        assert_eq!(fill(), 910_000);
        assert_eq!([(); 9].map(|()| fill()), [10_000; 9]);
    }
}
