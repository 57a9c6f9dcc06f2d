//! Describes a buffer's keys for its shard's report (protocol: "Reports"), health and log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{self, KeyReport, MAX_REPORTED_KEYS, shorten_error, shorten_key};

use super::{Arrival, Buffer, QueueId};
use crate::consumer::core::schedule::key_queue::KeyQueue;
use crate::consumer::core::schedule::key_state::{KeyState, LastAttempt};
use crate::consumer::core::schedule::slot::{FailedMessage, StoredCount};

/// A key that is not blocked is reported if it has at least this many messages.
const MIN_REPORTED_LENGTH: usize = 10;
/// A handler is reported once it has run this long.
const REPORT_RUNNING_AFTER: Duration = Duration::from_secs(2);
/// The rows that go to the longest queues. The others go to the most urgent blocked keys.
const ROWS_BY_QUEUE_LENGTH: usize = 5;
/// The rows that go to running handlers before any failing key, so that those cannot hide a hung one.
const ROWS_FOR_RUNNING: usize = 10;

impl Buffer {
    /// Returns when the last of the messages that are still running was handed out.
    pub(in crate::consumer::core::schedule) fn newest_running_since(&self) -> Option<Duration> {
        self.queues.values().filter_map(|queue| queue.state().in_call_since()).max()
    }

    /// Returns the oldest message that has failed and blocks its queue.
    pub(crate) fn oldest_failure(&self) -> Option<FailedMessage> {
        self.queues.values().filter_map(KeyQueue::failed).min_by_key(|failed| failed.id)
    }

    /// Returns the oldest message, if all that it waits for is its turn.
    pub(crate) fn oldest_queued(&self) -> Option<EntryId> {
        let oldest = self.queues.values().min_by_key(|queue| queue.first_id())?;
        let first = oldest.slots.front()?;
        // One that has been handed out since it was read is not waiting, but being put back.
        let is_untouched = matches!(first.stored_count, StoredCount::Exact | StoredCount::Ahead);
        let is_queued = matches!(oldest.state(), KeyState::Queued(_)) && is_untouched;
        is_queued.then_some(first.entry.position)
    }

    /// Returns each key's first message if it has failed, with the length of its queue.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (FailedMessage, usize)> {
        self.queues.values().filter_map(|queue| Some((queue.failed()?, queue.len())))
    }

    /// Returns for how long each key has been failing, if its last attempt has failed.
    pub(in crate::consumer::core::schedule) fn failing_times(
        &self,
        now: Duration,
    ) -> impl Iterator<Item = Duration> {
        self.queues.values().filter_map(last_failure).map(move |failed| failed.failure.failing_time.at(now))
    }

    /// Returns the first message of each key that has failed or waits for another attempt.
    pub(crate) fn retried(&self) -> impl Iterator<Item = (EntryId, QueueId)> {
        let is_retried = |queue: &KeyQueue| queue.state().waits_for_time() || queue.failed().is_some();
        let queues = self.queues.iter().filter(move |(_, queue)| is_retried(queue));
        queues.filter_map(|(queue_id, queue)| Some((queue.first_id()?, *queue_id)))
    }

    /// Returns the number of blocked keys, and rows for the most urgent of them plus the longest
    /// remaining queues.
    pub(crate) fn report(&self, now: Duration) -> (usize, Vec<KeyReport>) {
        let mut retained: BTreeMap<u32, Candidate<'_>> = BTreeMap::new();
        for (id, key_hash) in self.running_elsewhere() {
            retained.entry(*key_hash).or_insert(Candidate::retained(*id)).queue_length += 1;
        }
        let mut candidates = Vec::new();
        for (queue_id, queue) in &self.queues {
            let Some(id) = queue.first_id() else { continue };
            if let Some(key_hash) = queue.parked.front().and_then(|parked| parked.key_hash)
                && let Some(running) = retained.get_mut(&key_hash)
            {
                running.queue_length += queue.len() as u64;
                continue;
            }
            let state = reported_state(queue, now);
            // A message without a key delays all later ones.
            let length = queue.len() + if queue_id.is_none() { self.arrivals.len() } else { 0 };
            if state != pending::KeyState::Busy || length >= MIN_REPORTED_LENGTH {
                let attempts = queue.attempts();
                let queue = Some(queue);
                candidates.push(Candidate { id, state, attempts, queue_length: length as u64, queue });
            }
        }
        candidates.extend(retained.into_values());
        candidates.extend(self.shard_behind_overdue_call());
        select(candidates, now)
    }

    /// Returns the first message, if it has no queue yet because the whole shard waits for an overdue call.
    fn shard_behind_overdue_call(&self) -> Option<Candidate<'_>> {
        let Some((_, Arrival::Parked(first))) = self.arrivals.front() else { return None };
        let is_waiting =
            self.queues.is_empty() && self.gate.waits_only_for_overdue_call(first.key_hash, first.epoch);
        is_waiting.then(|| Candidate {
            id: first.id,
            state: pending::KeyState::Overdue,
            attempts: first.attempts().count,
            queue_length: self.arrivals.len() as u64,
            queue: None,
        })
    }
}

/// Returns a key's state as its report has it.
///
/// A report is stored once a second, so it leaves out what passes sooner. A key keeps its earlier state
/// during a short call, and one that only waits for its turn is `Busy`, and listed only if its queue is long.
fn reported_state(queue: &KeyQueue, now: Duration) -> pending::KeyState {
    match queue.state() {
        KeyState::Queued(_) => pending::KeyState::Busy,
        KeyState::Running { .. } if running_ms(queue, now).is_some() => pending::KeyState::Running,
        KeyState::Running { .. } => match queue.last_attempt() {
            LastAttempt::Failed => pending::KeyState::Failing,
            LastAttempt::Declined => pending::KeyState::Delayed,
            LastAttempt::Inconclusive => pending::KeyState::Busy,
        },
        KeyState::Overdue { .. } => pending::KeyState::Overdue,
        KeyState::Failing(_) => pending::KeyState::Failing,
        KeyState::Delayed(_) => pending::KeyState::Delayed,
        KeyState::Held => pending::KeyState::Held,
    }
}

/// Returns a queue's first message if it has failed, and the handler has not declined it since.
fn last_failure(queue: &KeyQueue) -> Option<FailedMessage> {
    queue.failed().filter(|_| queue.last_attempt() == LastAttempt::Failed)
}

/// Returns the milliseconds for which a queue's first message has been in a long or overdue call.
fn running_ms(queue: &KeyQueue, now: Duration) -> Option<u64> {
    let elapsed = now.saturating_sub(queue.state().in_call_since()?);
    let is_reported = elapsed >= REPORT_RUNNING_AFTER || matches!(queue.state(), KeyState::Overdue { .. });
    is_reported.then(|| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

/// A key that could be reported. Its texts are copied only if it is selected.
struct Candidate<'a> {
    id: EntryId,
    state: pending::KeyState,
    attempts: u64,
    queue_length: u64,
    /// Has its key and error. For a retained key, only the former owner has them.
    queue: Option<&'a KeyQueue>,
}

impl Candidate<'_> {
    fn retained(id: EntryId) -> Self {
        Candidate { id, state: pending::KeyState::Running, attempts: 1, queue_length: 0, queue: None }
    }

    fn to_row(&self, now: Duration) -> KeyReport {
        let queue = self.queue;
        let key = queue.and_then(|queue| queue.slots.front()?.entry.key());
        let failed = queue.and_then(KeyQueue::failed);
        KeyReport {
            id: self.id,
            state: self.state,
            key: key.map(shorten_key).or_else(|| failed.as_ref()?.key_field_value.clone()),
            attempts: self.attempts,
            last_error: failed.map(|failed| shorten_error(&failed.failure.error).to_owned()),
            queue_length: self.queue_length,
            running_ms: queue.and_then(|queue| running_ms(queue, now)),
        }
    }
}

/// Returns the number of blocked candidates, and the rows to report, the most urgent first.
fn select(mut candidates: Vec<Candidate<'_>>, now: Duration) -> (usize, Vec<KeyReport>) {
    candidates.sort_unstable_by_key(|candidate| (candidate.state, candidate.id));
    let failing = candidates.partition_point(|candidate| candidate.state == pending::KeyState::Failing);
    let running =
        candidates[failing..].partition_point(|candidate| candidate.state <= pending::KeyState::Overdue);
    let blocked = candidates.partition_point(|candidate| candidate.state < pending::KeyState::Busy);

    let reserved = running.min(ROWS_FOR_RUNNING);
    candidates[..failing + reserved].rotate_right(reserved);
    let urgent = blocked.min(MAX_REPORTED_KEYS - ROWS_BY_QUEUE_LENGTH);
    candidates[urgent..].sort_by_key(|candidate| Reverse(candidate.queue_length));
    (blocked, candidates.iter().take(MAX_REPORTED_KEYS).map(|candidate| candidate.to_row(now)).collect())
}
