//! Decides which kind of key runs next, and how large its batch is (ADR 0051).
//!
//! There is one [`Turns`] per consumer. It does no I/O and reads no clock. Only the first message of a
//! key can run, so nothing here affects key order.

use std::ops::{Index, IndexMut};
use std::time::Duration;

use super::slot::{Isolation, Slot, StoredCount};

/// The most handler time that the keys that are behind can save up, in seconds.
const MAX_CREDIT: f64 = 1.0;
/// How long a free handler waits for a shard's next read, rather than start a slow key that is behind.
const READ_WAIT: Duration = Duration::from_millis(500);
/// It waits only if the fresh keys are owed more handler time than this, in seconds.
const MIN_DEBT_TO_WAIT: f64 = 0.1;

/// The two kinds of keys that share the handlers' time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// Keys that run in the order of their messages' arrival, except that heavy keys go last.
    Fresh,
    /// Keys whose next message is a retry, or whose messages are parked. They share the lane's time.
    Behind,
}

impl Lane {
    pub(super) const ALL: [Lane; 2] = [Lane::Fresh, Lane::Behind];
}

/// One value for each lane.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerLane<T> {
    pub(super) fresh: T,
    pub(super) behind: T,
}

/// The limits that a receiver sets for one batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) messages: usize,
    pub(crate) per_key: usize,
}

/// A batch that is being filled from one lane.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) lane: Lane,
    /// `messages` falls when a message joins that needs a smaller batch.
    pub(super) limits: BatchLimits,
    len: usize,
    /// See [`Turns::retry_size`].
    retry_size: usize,
    has_retries: bool,
    /// Whether its messages have [`StoredCount::Started`].
    is_started: bool,
    may_run_alone: bool,
    /// Whether the first message on offer must run alone. The batch is empty unless it may.
    needs_to_run_alone: bool,
}

/// The turn that a batch was given. Each of its messages passes it to [`Turns::finish`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(super) lane: Lane,
    started_at: Duration,
    /// The number of messages in the batch.
    batch_size: usize,
    /// The number of messages that were with the application when it started, including its own.
    running: usize,
    /// Whether a message of the batch was in one that was not handled.
    pub(crate) has_retries: bool,
    /// Whether nothing else starts until this turn has finished.
    pub(crate) is_alone: bool,
}

impl Turn {
    pub(super) fn elapsed(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started_at)
    }

    /// Returns the time of one of its messages, if the time is divided among all running messages.
    pub(super) fn shared_time(&self, now: Duration) -> Duration {
        self.elapsed(now) / u32::try_from(self.running).unwrap_or(u32::MAX)
    }
}

/// The progress of a message that must run alone. Each wait ends after the handler timeout, so that a
/// handler that never returns cannot stop the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exclusion {
    None,
    /// Nothing has started since this time, so that the running messages finish.
    Awaited {
        since: Duration,
    },
    Running {
        since: Duration,
    },
}

#[derive(Debug)]
pub(super) struct Turns {
    /// The handler time of the fresh keys minus that of the keys that are behind, in seconds.
    ///
    /// A turn counts when it ends. Otherwise one hung handler would use up its lane's half.
    balance: f64,
    /// The messages that are with the application.
    running: PerLane<usize>,
    /// Until this time, a shard's reader is expected to bring more fresh messages.
    read_expected_until: Duration,
    /// The batch size that every retry may have, however small its own limit is. Each handled batch of
    /// retries doubles it, so that a backlog recovers from an outage in full batches.
    retry_size: usize,
    exclusion: Exclusion,
    handler_timeout: Duration,
}

impl Turns {
    pub(super) fn new(handler_timeout: Duration) -> Self {
        Turns {
            balance: 0.0,
            running: PerLane::default(),
            read_expected_until: Duration::ZERO,
            retry_size: 1,
            exclusion: Exclusion::None,
            handler_timeout,
        }
    }

    /// Returns an empty batch for the lane whose turn it is, or `None` if nothing may start now.
    ///
    /// `waiting` says which lanes have a message ready. Fill the batch and pass it to [`Self::start`].
    pub(super) fn next_batch(
        &mut self,
        waiting: PerLane<bool>,
        limits: BatchLimits,
        now: Duration,
    ) -> Option<Batch> {
        let has_timed_out = |since: Duration| now.saturating_sub(since) >= self.handler_timeout;
        let mut may_run_alone = self.running.fresh + self.running.behind == 0 || mutant!(StartBesideOthers);
        let lane = match self.exclusion {
            Exclusion::Running { since } if !has_timed_out(since) => return None,
            Exclusion::Awaited { since } if waiting.behind => {
                may_run_alone |= has_timed_out(since);
                Lane::Behind
            }
            _ => {
                self.exclusion = Exclusion::None;
                self.next_lane(waiting, now)?
            }
        };
        Some(Batch {
            lane,
            limits,
            len: 0,
            retry_size: self.retry_size,
            has_retries: false,
            is_started: false,
            may_run_alone,
            needs_to_run_alone: false,
        })
    }

    fn next_lane(&mut self, waiting: PerLane<bool>, now: Duration) -> Option<Lane> {
        if waiting.fresh && mutant!(FreshFirst) {
            return Some(Lane::Fresh);
        }
        if waiting.fresh {
            return Some(if waiting.behind && self.balance > 0.0 { Lane::Behind } else { Lane::Fresh });
        }
        if self.running.fresh == 0 {
            if now >= self.read_expected_until {
                // The fresh keys have nothing to do, so they are owed nothing.
                self.balance = self.balance.max(0.0);
            } else if self.balance < -MIN_DEBT_TO_WAIT {
                // Fast handlers outrun the reader. If slow keys then took them all, the fresh keys
                // would get one read per timeout.
                return None;
            }
        }
        waiting.behind.then_some(Lane::Behind)
    }

    /// Starts a batch. Returns `None` if it is empty.
    pub(super) fn start(&mut self, batch: &Batch, now: Duration) -> Option<Turn> {
        self.exclusion = match self.exclusion {
            _ if !batch.needs_to_run_alone => Exclusion::None,
            _ if batch.may_run_alone => Exclusion::Running { since: now },
            Exclusion::Awaited { since } => Exclusion::Awaited { since },
            Exclusion::None | Exclusion::Running { .. } => Exclusion::Awaited { since: now },
        };
        self.running[batch.lane] += batch.len;
        (batch.len > 0).then_some(Turn {
            lane: batch.lane,
            started_at: now,
            batch_size: batch.len,
            running: self.running.fresh + self.running.behind,
            has_retries: batch.has_retries,
            is_alone: batch.needs_to_run_alone,
        })
    }

    /// Ends the turn of one message. Returns whether that may let a waiting receiver start.
    pub(super) fn finish(&mut self, turn: Turn, now: Duration) -> bool {
        let elapsed = turn.elapsed(now).as_secs_f64() / turn.batch_size as f64;
        self.balance = match turn.lane {
            Lane::Fresh => (self.balance + elapsed).min(MAX_CREDIT),
            Lane::Behind => {
                // The debt stops at one such turn for every running message, so that it cannot build up
                // while the fresh keys need less than their half.
                let max_debt = elapsed * (self.running.fresh + self.running.behind) as f64;
                (self.balance - elapsed).max(self.balance.min(-max_debt))
            }
        };
        self.running[turn.lane] -= 1;
        let was_excluding = self.exclusion != Exclusion::None;
        if turn.is_alone && self.exclusion == (Exclusion::Running { since: turn.started_at }) {
            self.exclusion = Exclusion::None;
        }
        was_excluding
    }

    /// Lets nothing start before the next message of [`Lane::Behind`], which is to run alone.
    pub(super) fn await_alone(&mut self, now: Duration) {
        self.exclusion = Exclusion::Awaited { since: now };
    }

    /// Notes that a fresh message was taken from a shard that has more to read.
    pub(super) fn expect_read(&mut self, now: Duration) {
        self.read_expected_until = now + READ_WAIT;
    }

    /// Notes that such a shard has been read to its end.
    pub(super) fn stop_expecting_read(&mut self) {
        self.read_expected_until = Duration::ZERO;
    }

    /// Notes that a batch with retries was handled.
    pub(super) fn grow_retry_batches(&mut self) {
        if !mutant!(KeepBatchesSmall) {
            self.retry_size = self.retry_size.saturating_mul(2);
        }
    }

    /// Notes that a batch was not handled. Each retry then keeps to its own limit again, which lets a
    /// faulty message end up in a batch of its own.
    pub(super) fn reset_retry_batches(&mut self) {
        self.retry_size = 1;
    }
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a message, or returns `false` if it has to wait for another batch.
    pub(super) fn try_add(&mut self, slot: &Slot) -> bool {
        let max_size = match slot.isolation {
            // The next message of its key must wait until the dead letter is stored.
            _ if slot.is_final() => 1,
            Isolation::None => usize::MAX,
            Isolation::BatchOf(size) => size.max(self.retry_size),
            Isolation::Alone => 1,
        };
        let max_size = max_size.min(self.limits.messages);
        // A receiver that never waits for Redis gets a started message only if it comes without others.
        let is_started = slot.stored_count == StoredCount::Started;
        if self.len >= max_size || (self.len > 0 && is_started != self.is_started) {
            return false;
        }
        self.needs_to_run_alone = slot.isolation == Isolation::Alone;
        if self.waits_to_run_alone() {
            return false;
        }
        self.len += 1;
        self.limits.messages = max_size;
        self.is_started = is_started;
        self.has_retries |= slot.isolation != Isolation::None;
        true
    }

    /// Returns whether the batch stays empty because its message waits for the running ones.
    pub(super) fn waits_to_run_alone(&self) -> bool {
        self.needs_to_run_alone && !self.may_run_alone
    }
}

impl<T> Index<Lane> for PerLane<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        match lane {
            Lane::Fresh => &self.fresh,
            Lane::Behind => &self.behind,
        }
    }
}

impl<T> IndexMut<Lane> for PerLane<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Fresh => &mut self.fresh,
            Lane::Behind => &mut self.behind,
        }
    }
}
