//! The two forms of an unfinished message: in memory and parked.

use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{cut_with_mark, shorten_key};

use super::gate::Gate;
use super::queue_state::LastAttempt;
use crate::model::entry::Entry;
use crate::model::ids::TenantId;
use crate::model::retry::{Attempts, RetryPolicy};
use crate::model::watermarks::Admission;

/// The length in bytes to which the error of a parked message is cut. An error may quote the payload.
const MAX_PARKED_ERROR: usize = 1_024;

/// A message in memory and its delivery history.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) entry: Arc<Entry>,
    /// The epoch that the watermark must reach before the message starts.
    pub(crate) epoch: u64,
    pub(crate) attempts: Attempts,
    /// Whether the message was claimed before its [retry](Attempts::retry_at) was due.
    pub(crate) is_early: bool,
    /// Whether the message cannot stay in memory, because it lacks its payload or was read without room for it.
    pub(crate) must_park: bool,
    pub(crate) stored_count: StoredCount,
    pub(crate) failure: Option<Arc<Failure>>,
    /// Whether the handler declined the last attempt, or the former owner has listed the message as delayed.
    pub(crate) is_declined: bool,
    pub(crate) isolation: Isolation,
    pub(super) pool: Pool,
    pub(super) tenant: Option<TenantId>,
}

/// The next step for a message that was handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Acknowledge it.
    Ack,
    /// Hand it out again after this delay. Its key waits.
    Retry(Duration),
}

/// The company in which a message may have its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    None,
    /// It was in a batch that was not handled, so its next one has at most this size, unless other
    /// retries have been handled since.
    BatchOf(usize),
}

impl Isolation {
    fn batch_limit(self) -> Option<usize> {
        match self {
            Isolation::None => None,
            Isolation::BatchOf(size) => Some(size),
        }
    }
}

/// How the delivery count in Redis relates to [`Slot::attempts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredCount {
    /// It covers only the attempts that have ended.
    Exact,
    /// It already includes the next attempt, because reading the message has raised it to 1.
    Ahead,
    /// It includes the next attempt, because that has been stored as running. If the receiver
    /// is cancelled, the message returns to the buffer in this state.
    Started,
    /// It may include an attempt that does not count.
    Unknown,
}

/// The last error of a message.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: Arc<str>,
    /// Whether the message is to be dead-lettered instead of handled again.
    pub(crate) is_final: bool,
    pub(crate) failing_time: FailingTime,
}

/// Measures how long a message has been failing. It is stopped while the message waits for
/// something other than its own retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailingTime {
    /// The time that was measured before `running_since`.
    before: Duration,
    running_since: Option<Duration>,
}

/// A message whose last attempt failed.
#[derive(Clone, Debug)]
pub struct FailedMessage {
    /// The message's ID.
    pub id: EntryId,
    /// The number of its attempts that have ended.
    pub attempts: u64,
    pub(crate) failure: Arc<Failure>,
}

impl FailedMessage {
    /// Returns the error of the last attempt.
    #[must_use]
    pub fn error(&self) -> &str {
        &self.failure.error
    }

    /// Returns for how long the message has been failing.
    #[must_use]
    pub fn failing_for(&self, now: Duration) -> Duration {
        self.failure.failing_time.at(now)
    }
}

/// The part of a shard's memory that a message counts towards.
///
/// Like [bulkheads](https://learn.microsoft.com/en-us/azure/architecture/patterns/bulkhead), the pools limit
/// what one kind of key takes. Their sizes depend on which are in use, and none has memory reserved for it.
/// Each pool may always hold one message, so none can starve another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pool {
    /// The messages that the reader waits for before it reads more.
    #[default]
    ReadAhead,
    /// The messages that were fetched again, or whose key is not fresh. The reader goes on past these.
    Backlog,
    /// The same for the keys that wait for a retry. There can be thousands, and their turns are far apart.
    Retry,
    /// The same for the keys of tenants, unless they are busy. A flood thus takes no memory from busy keys.
    Tenant,
    /// The messages of long calls. Nothing waits for their bytes to become free.
    LongCall,
}

impl Pool {
    /// The pools into which parked messages are fetched.
    pub(super) const FETCHED: [Pool; 3] = [Pool::Backlog, Pool::Retry, Pool::Tenant];
}

/// One value for each pool.
#[derive(Debug, Default)]
pub(super) struct PerPool<T>([T; 5]);

impl<T> Index<Pool> for PerPool<T> {
    type Output = T;

    fn index(&self, pool: Pool) -> &T {
        &self.0[pool as usize]
    }
}

impl<T> IndexMut<Pool> for PerPool<T> {
    fn index_mut(&mut self, pool: Pool) -> &mut T {
        &mut self.0[pool as usize]
    }
}

/// A message that is pending in Redis but not in memory.
#[derive(Debug)]
pub(super) struct Parked {
    pub(super) id: EntryId,
    pub(super) epoch: u64,
    pub(super) key_hash: Option<u32>,
    pub(super) tenant: Option<TenantId>,
    size: u32,
    /// `None` for most messages, which have never been handed out.
    history: Option<Box<History>>,
}

#[derive(Debug)]
struct History {
    attempts: Attempts,
    failure: Option<Arc<Failure>>,
    is_declined: bool,
    isolation: Isolation,
    /// The start of its key, for the reports.
    key: Option<FieldText>,
}

impl FailingTime {
    pub(crate) fn stopped_at(total: Duration) -> Self {
        FailingTime { before: total, running_since: None }
    }

    pub(crate) fn running_from(total: Duration, now: Duration) -> Self {
        FailingTime { before: total, running_since: Some(now) }
    }

    pub(crate) fn at(&self, now: Duration) -> Duration {
        let running = self.running_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        self.before.saturating_add(running)
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_since.is_some()
    }

    /// Returns the nanoseconds that it would have shown at the time zero. Two times that both run, or are both
    /// stopped, keep this order for ever.
    pub(super) fn nanos_at_zero(&self) -> i64 {
        let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        nanos(self.before) - self.running_since.map_or(0, nanos)
    }
}

impl Slot {
    /// Wraps a message that was just read or claimed.
    pub(crate) fn new(entry: Entry, attempts: Attempts, stored_count: StoredCount) -> Self {
        Slot {
            must_park: !entry.has_payload,
            entry: Arc::new(entry),
            epoch: 0,
            attempts,
            is_early: false,
            stored_count,
            failure: None,
            is_declined: false,
            isolation: Isolation::None,
            pool: Pool::ReadAhead,
            tenant: None,
        }
    }

    pub(super) fn admission(&self, gate: &Gate) -> Admission {
        if gate.passes_all_keys(self.epoch) {
            return Admission::Start;
        }
        gate.admit_hash(self.entry.key().map(key_hash), self.epoch)
    }

    /// Returns whether the message has failed, or was in a batch that was not handled.
    pub(super) fn is_retry(&self) -> bool {
        self.failure.is_some() || self.isolation != Isolation::None
    }

    /// Returns whether the message has had no call.
    pub(crate) fn is_untried(&self) -> bool {
        self.attempts.count == 0 && !self.is_repeated()
    }

    /// Returns whether the message is a [retry](Self::is_retry), or was declined.
    pub(super) fn is_repeated(&self) -> bool {
        self.is_retry() || self.is_declined
    }

    pub(super) fn last_attempt(&self) -> LastAttempt {
        last_attempt(self.is_declined, self.failure.as_deref())
    }

    /// Returns the largest batch in which the message may have its next attempt, if that is limited.
    pub(super) fn batch_limit(&self) -> Option<usize> {
        self.isolation.batch_limit()
    }

    /// Returns whether the message is to be dead-lettered instead of handled.
    pub(crate) fn is_final(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.is_final)
    }

    /// Returns whether the message needs the process's turn for [prime suspects](Attempts::is_prime_suspect).
    /// A dead letter needs none.
    pub(crate) fn is_prime_suspect(&self) -> bool {
        self.attempts.is_prime_suspect() && !self.is_final()
    }

    /// Applies the policy to a message whose attempts end with a crash.
    pub(crate) fn blame_for_crash(&mut self, error: Arc<str>, failing_for: Duration, policy: &RetryPolicy) {
        let is_final = policy.gives_up_after_crash(&self.attempts);
        let failing_time = FailingTime::stopped_at(failing_for);
        self.failure = Some(Arc::new(Failure { error, is_final, failing_time }));
        self.isolation = Isolation::BatchOf(1);
    }

    /// Returns the ID and the attempts, if those in Redis may be out of date.
    pub(crate) fn miscount(&self) -> Option<(EntryId, Attempts)> {
        (self.stored_count != StoredCount::Exact).then_some((self.entry.position, self.attempts))
    }

    pub(super) fn failed(&self) -> Option<FailedMessage> {
        let failure = self.failure.clone()?;
        Some(FailedMessage { id: self.entry.position, attempts: self.attempts.count, failure })
    }
}

impl Parked {
    /// Keeps what the consumer must know of a message without its payload.
    pub(super) fn new(slot: &Slot) -> Self {
        let history = (!slot.is_untried()).then(|| History {
            attempts: slot.attempts,
            failure: slot.failure.as_ref().map(shorten),
            is_declined: slot.is_declined,
            isolation: slot.isolation,
            key: slot.entry.key().map(shorten_key),
        });
        Parked {
            id: slot.entry.position,
            epoch: slot.epoch,
            key_hash: slot.entry.key().map(key_hash),
            tenant: slot.tenant,
            size: u32::try_from(slot.entry.size).unwrap_or(u32::MAX),
            history: history.map(Box::new),
        }
    }

    /// Combines the message with the result of fetching it.
    pub(super) fn restore(self, mut fetched: Slot, pool: Pool) -> Slot {
        fetched.epoch = self.epoch;
        fetched.pool = pool;
        fetched.tenant = self.tenant;
        if let Some(history) = self.history {
            fetched.failure = history.failure;
            fetched.is_declined = history.is_declined;
            fetched.isolation = history.isolation;
        }
        fetched
    }

    pub(super) fn admission(&self, gate: &Gate) -> Admission {
        gate.admit_hash(self.key_hash, self.epoch)
    }

    /// Returns the memory that the message needs once it is fetched, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size as usize
    }

    /// See [`Slot::batch_limit`].
    pub(super) fn batch_limit(&self) -> Option<usize> {
        self.history.as_ref()?.isolation.batch_limit()
    }

    /// See [`Slot::is_untried`].
    pub(super) fn is_untried(&self) -> bool {
        self.history.is_none()
    }

    /// See [`Slot::is_repeated`].
    pub(super) fn is_repeated(&self) -> bool {
        self.history.as_ref().is_some_and(|history| {
            history.failure.is_some() || history.isolation != Isolation::None || history.is_declined
        })
    }

    pub(super) fn last_attempt(&self) -> LastAttempt {
        match &self.history {
            Some(history) => last_attempt(history.is_declined, history.failure.as_deref()),
            None => LastAttempt::Inconclusive,
        }
    }

    /// Returns the start of its key, if it has had an attempt.
    pub(super) fn key(&self) -> Option<&FieldText> {
        self.history.as_ref()?.key.as_ref()
    }

    /// Lets its next attempt start from `now` on.
    pub(super) fn make_due(&mut self, now: Duration) {
        if let Some(history) = &mut self.history {
            history.attempts.make_due(now);
        }
    }

    pub(super) fn attempts(&self) -> Attempts {
        self.history.as_ref().map(|history| history.attempts).unwrap_or_default()
    }

    pub(super) fn failed(&self) -> Option<FailedMessage> {
        let history = self.history.as_ref()?;
        Some(FailedMessage {
            id: self.id,
            attempts: history.attempts.count,
            failure: history.failure.clone()?,
        })
    }
}

fn last_attempt(is_declined: bool, failure: Option<&Failure>) -> LastAttempt {
    match failure {
        _ if is_declined => LastAttempt::Declined,
        Some(_) => LastAttempt::Failed,
        None => LastAttempt::Inconclusive,
    }
}

fn shorten(failure: &Arc<Failure>) -> Arc<Failure> {
    if failure.error.len() <= MAX_PARKED_ERROR {
        return Arc::clone(failure);
    }
    Arc::new(Failure { error: cut_with_mark(&failure.error, MAX_PARKED_ERROR).into(), ..**failure })
}
