//! Limits the memory that buffered messages use across all shards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::model::ids::{SessionId, Task};

/// How long a read waits for free memory before it may exceed the budget for an idle handler.
const MAX_STALL: Duration = Duration::from_millis(50);
/// A read is sized so that messages of this many bytes would just fit into the budget.
const LARGE_MESSAGE: usize = 512 << 10;
const MIN_READ_SIZE: usize = 8;

/// A reader or a fetcher.
pub(crate) type Loader = (SessionId, Task);

/// The bytes of the reads and fetches that are in progress, and those that wait for memory.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    reservations: BTreeMap<Loader, usize>,
    /// The sum of `reservations`.
    reserved: usize,
    /// In order of arrival.
    waiting: VecDeque<Loader>,
    /// The loaders in `waiting`, which can be thousands.
    is_waiting: BTreeSet<Loader>,
    /// The bytes in use when [`Self::observe`] was last called.
    last_used: usize,
    /// Since when the first waiting loader has seen no memory become free.
    stalled_since: Duration,
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Budget {
            limit,
            reservations: BTreeMap::new(),
            reserved: 0,
            waiting: VecDeque::new(),
            is_waiting: BTreeSet::new(),
            last_used: 0,
            stalled_since: Duration::ZERO,
        }
    }

    /// Returns the most messages of a read that has no limit on its bytes.
    ///
    /// The size of the next messages is unknown, so a small budget needs small reads.
    pub(crate) fn max_read_size(&self) -> usize {
        (self.limit / LARGE_MESSAGE).max(MIN_READ_SIZE)
    }

    /// Returns the number of reads and fetches in progress.
    pub(crate) fn loads(&self) -> usize {
        self.reservations.len()
    }

    /// Returns the bytes in use while the buffers have `buffered` bytes.
    pub(crate) fn used(&self, buffered: usize) -> usize {
        buffered + self.reserved
    }

    /// Reserves `bytes` if it is the loader's turn and the budget is not exhausted. Otherwise the loader
    /// waits in line, and has to ask again or [release](Self::release).
    ///
    /// The reservation may exceed the limit, so that a message larger than the budget is still read. So
    /// may one for which no bytes are freed while a handler is idle. Otherwise a blocked shard that holds
    /// more than its share could starve the others.
    pub(crate) fn try_reserve(&mut self, loader: Loader, bytes: usize, demand: Demand) -> bool {
        if self.waiting.is_empty() {
            self.stalled_since = demand.now;
        }
        if self.is_waiting.insert(loader) {
            self.waiting.push_back(loader);
        }
        if self.next_to_serve(demand) != Some(loader) {
            return false;
        }
        self.waiting.pop_front();
        self.is_waiting.remove(&loader);
        self.stalled_since = demand.now;
        self.reservations.insert(loader, bytes);
        self.reserved += bytes;
        true
    }

    /// Ends a loader's reservation or its wait, if it has either.
    pub(crate) fn release(&mut self, loader: Loader) {
        self.reserved -= self.reservations.remove(&loader).unwrap_or(0);
        if self.is_waiting.remove(&loader) {
            self.waiting.retain(|other| *other != loader);
        }
    }

    /// Returns for how long the line has not moved, although no read or fetch is in progress.
    pub(crate) fn stalled_for(&self, now: Duration) -> Duration {
        let is_stalled = !self.waiting.is_empty() && self.reservations.is_empty();
        if is_stalled { now.saturating_sub(self.stalled_since) } else { Duration::ZERO }
    }

    /// Returns the waiting loader that would get its reservation now.
    pub(crate) fn next_to_serve(&self, demand: Demand) -> Option<Loader> {
        let first = *self.waiting.front()?;
        let is_starving = demand.has_idle_handlers && demand.now >= self.stalled_since + MAX_STALL;
        let may_exceed_limit = is_starving && !mutant!(WaitingMessagesBuffered);
        (self.used(demand.buffered) < self.limit || may_exceed_limit).then_some(first)
    }

    /// Notes whether memory has become free. Returns when a waiting loader may exceed the budget, if it may not yet.
    pub(crate) fn observe(&mut self, demand: Demand) -> Option<Duration> {
        let used = self.used(demand.buffered);
        if used < std::mem::replace(&mut self.last_used, used) {
            self.stalled_since = demand.now;
        }
        let stall_ends_at = self.stalled_since + MAX_STALL;
        (!self.waiting.is_empty() && demand.now < stall_ends_at).then_some(stall_ends_at)
    }
}

/// The state of the consumer on which a reservation depends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) now: Duration,
    /// The bytes of all buffers that count against the limit.
    pub(crate) buffered: usize,
    pub(crate) has_idle_handlers: bool,
}
