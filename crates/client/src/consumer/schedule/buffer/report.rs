//! Describes a buffer's keys for its shard's report (protocol: "Reports"), health and log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, KeyState, MAX_REPORTED_KEYS, shorten_error, shorten_key};

use super::{Buffer, QueueId};
use crate::consumer::entries::Entry;
use crate::consumer::message::Decline;
use crate::consumer::schedule::key_queue::{KeyQueue, Status};
use crate::consumer::schedule::slot::{FailedMessage, StoredCount};

/// A key that is not blocked is reported if it has at least this many messages.
const MIN_REPORTED_LENGTH: usize = 10;
/// A handler is reported once it has run this long.
const REPORT_RUNNING_AFTER: Duration = Duration::from_secs(2);
/// The rows that go to the longest queues. The others go to the most urgent blocked keys.
const ROWS_BY_QUEUE_LENGTH: usize = 5;
/// The rows that go to running handlers before any failing key, so that those cannot hide a hung one.
const ROWS_FOR_RUNNING: usize = 10;

impl Buffer {
    /// Returns the messages that were handed out by `deadline` and are still unsettled, each once.
    pub(crate) fn take_slow(&mut self, deadline: Duration) -> Vec<Arc<Entry>> {
        let mut slow = Vec::new();
        for queue in self.queues.values_mut() {
            if let Status::Running { since, is_reported } = &mut queue.status
                && *since <= deadline
                && !*is_reported
            {
                *is_reported = true;
                slow.extend(queue.first_entry().cloned());
            }
        }
        slow
    }

    /// Returns when the last of the messages that are still running was handed out.
    pub(in crate::consumer::schedule) fn newest_running_since(&self) -> Option<Duration> {
        let running_since = self.queues.values().filter_map(|queue| match queue.status {
            Status::Running { since, .. } => Some(since),
            _ => None,
        });
        running_since.max()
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
        let is_queued = matches!(oldest.status, Status::Ready(_))
            && is_untouched
            && oldest.decline.is_none()
            && first.failure.is_none();
        is_queued.then_some(first.entry.position)
    }

    /// Returns each key's first message if it has failed, with the length of its queue.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (FailedMessage, usize)> {
        self.queues.values().filter_map(|queue| Some((queue.failed()?, queue.len())))
    }

    /// Returns for how long each key has been failing, if its last attempt has failed.
    pub(in crate::consumer::schedule) fn failing_times(
        &self,
        now: Duration,
    ) -> impl Iterator<Item = Duration> {
        self.queues.values().filter_map(last_failure).map(move |failed| failed.failure.failing_time.at(now))
    }

    /// Returns the first message of each key that has failed or waits for another attempt.
    pub(crate) fn retried(&self) -> impl Iterator<Item = (EntryId, QueueId)> {
        let is_retried = |queue: &KeyQueue| queue.status == Status::Blocked || queue.failed().is_some();
        let queues = self.queues.iter().filter(move |(_, queue)| is_retried(queue));
        queues.filter_map(|(queue_id, queue)| Some((queue.first_id()?, *queue_id)))
    }

    /// Returns the number of blocked keys, and rows for the most urgent of them plus the longest
    /// remaining queues. `left_pending` competes for the same rows.
    pub(in crate::consumer::schedule) fn report<'a>(
        &'a self,
        left_pending: impl IntoIterator<Item = &'a KeyReport>,
        now: Duration,
    ) -> (usize, Vec<KeyReport>) {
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
            let state = state_of(queue, now);
            // A message without a key delays all later ones.
            let length = queue.len() + if queue_id.is_none() { self.arrivals.len() } else { 0 };
            if state != KeyState::Busy || length >= MIN_REPORTED_LENGTH {
                let attempts = queue.attempts();
                let source = Source::Queue(queue);
                candidates.push(Candidate { id, state, attempts, queue_length: length as u64, source });
            }
        }
        candidates.extend(retained.into_values());
        for row in left_pending {
            // The message may be in the buffer again, for its next attempt.
            if candidates.iter().all(|candidate| candidate.id != row.id) {
                candidates.push(Candidate::left_pending(row));
            }
        }
        select(candidates, now)
    }
}

/// Returns why a queue's first message is not finished.
fn state_of(queue: &KeyQueue, now: Duration) -> KeyState {
    match queue.status {
        _ if running_ms(queue, now).is_some() => KeyState::Running,
        _ if last_failure(queue).is_some() => KeyState::Failing,
        Status::Held => KeyState::Held,
        _ if queue.decline == Some(Decline::KeyIsRunning) => KeyState::Running,
        _ if queue.decline == Some(Decline::ByHandler) => KeyState::Delayed,
        Status::Blocked => KeyState::Delayed,
        Status::Unscheduled | Status::Fetching | Status::Ready(_) | Status::Running { .. } => KeyState::Busy,
    }
}

/// Returns a queue's first message if it has failed, and the handler has not declined it since.
fn last_failure(queue: &KeyQueue) -> Option<FailedMessage> {
    queue.failed().filter(|_| queue.decline != Some(Decline::ByHandler))
}

/// Returns the milliseconds for which a queue's first message has been in a long call.
fn running_ms(queue: &KeyQueue, now: Duration) -> Option<u64> {
    let Status::Running { since, .. } = queue.status else { return None };
    let elapsed = now.saturating_sub(since);
    (elapsed >= REPORT_RUNNING_AFTER).then(|| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

/// A key that could be reported. Its texts are copied only if it is selected.
struct Candidate<'a> {
    id: EntryId,
    state: KeyState,
    attempts: u64,
    queue_length: u64,
    source: Source<'a>,
}

/// Where a candidate's key and error are.
enum Source<'a> {
    Queue(&'a KeyQueue),
    LeftPending(&'a KeyReport),
    /// Only the former owner has them.
    Retained,
}

impl<'a> Candidate<'a> {
    fn left_pending(row: &'a KeyReport) -> Self {
        Candidate {
            id: row.id,
            state: row.state,
            attempts: row.attempts,
            queue_length: row.queue_length,
            source: Source::LeftPending(row),
        }
    }

    fn retained(id: EntryId) -> Self {
        Candidate { id, state: KeyState::Running, attempts: 1, queue_length: 0, source: Source::Retained }
    }

    fn to_row(&self, now: Duration) -> KeyReport {
        let queue = match self.source {
            Source::Queue(queue) => Some(queue),
            Source::LeftPending(row) => return row.clone(),
            Source::Retained => None,
        };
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
    let failing = candidates.partition_point(|candidate| candidate.state == KeyState::Failing);
    let running = candidates[failing..].partition_point(|candidate| candidate.state == KeyState::Running);
    let blocked = candidates.partition_point(|candidate| candidate.state < KeyState::Busy);

    let reserved = running.min(ROWS_FOR_RUNNING);
    candidates[..failing + reserved].rotate_right(reserved);
    let urgent = blocked.min(MAX_REPORTED_KEYS - ROWS_BY_QUEUE_LENGTH);
    candidates[urgent..].sort_by_key(|candidate| Reverse(candidate.queue_length));
    (blocked, candidates.iter().take(MAX_REPORTED_KEYS).map(|candidate| candidate.to_row(now)).collect())
}
