//! Describes a buffer's keys for its shard's report (protocol: "Reports"), health and log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::key_list::{ListedKey, page_of};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{self, BlockedMessages, KeyReport, MAX_REPORTED_KEYS, shorten_error};

use super::{Arrival, Buffer, QueueId};
use crate::interface::request::KeyPages;
use crate::schedule::key_queue::KeyQueue;
use crate::schedule::key_state::{HeldBy, KeyState, LastAttempt};
use crate::schedule::slot::FailedMessage;

/// A key that is not blocked is reported if it has at least this many messages.
const MIN_REPORTED_LENGTH: usize = 10;
/// A handler is reported once it has run this long.
const REPORT_RUNNING_AFTER: Duration = Duration::from_secs(2);
/// The rows that go to the longest queues. The others go to the most urgent blocked keys.
const ROWS_BY_QUEUE_LENGTH: usize = 5;
/// The rows that go to running handlers before any failing key, so that those cannot hide a hung one.
const ROWS_FOR_RUNNING: usize = 10;
/// More rows would not fit into a page of the key list, so they are not built.
const MAX_KEYS_PER_PAGE: usize = 100;

/// The result of [`Buffer::waiting_messages`].
pub(crate) struct WaitingMessages {
    pub(crate) blocked: Option<BlockedMessages>,
    /// The oldest message that waits only for its turn, or is in a short call.
    pub(crate) queued_id: Option<EntryId>,
}

impl Buffer {
    /// Returns when the last of the messages that are still running was handed out.
    pub(in crate::schedule) fn newest_running_since(&self) -> Option<Duration> {
        self.queues.values().filter_map(|queue| queue.state().in_call_since()).max()
    }

    /// Returns the oldest message that has failed and blocks its queue.
    pub(crate) fn oldest_failure(&self) -> Option<FailedMessage> {
        self.queues.values().filter_map(KeyQueue::failed).min_by_key(|failed| failed.id)
    }

    /// Divides the messages into those that wait for a blocked key, and those that wait only for their turn.
    /// The keys of long calls are in neither part.
    ///
    /// `has_failed` says whether the key with this hash has failed in an earlier message, and not succeeded since.
    pub(crate) fn waiting_messages(
        &self,
        now: Duration,
        has_failed: impl Fn(Option<u32>) -> bool,
    ) -> WaitingMessages {
        let mut waiting = WaitingMessages { blocked: None, queued_id: None };
        for queue in self.queues.values() {
            let Some(id) = queue.first_id() else { continue };
            let state = reported_state(queue, now);
            let is_moving = matches!(state, pending::KeyState::Busy | pending::KeyState::Running)
                && queue.last_attempt() == LastAttempt::Inconclusive
                && !has_failed(queue.first_key_hash());
            if !is_moving {
                let blocked = waiting.blocked.get_or_insert(BlockedMessages { count: 0, oldest_id: id });
                blocked.count += queue.len() as u64;
                blocked.oldest_id = blocked.oldest_id.min(id);
            } else if state == pending::KeyState::Busy {
                waiting.queued_id = Some(waiting.queued_id.map_or(id, |oldest| oldest.min(id)));
            }
        }
        waiting
    }

    /// Returns for how long each key has been failing, if its last attempt has failed.
    pub(in crate::schedule) fn failing_times(&self, now: Duration) -> impl Iterator<Item = Duration> {
        self.queues.values().filter_map(last_failure).map(move |failed| failed.failure.failing_time.at(now))
    }

    /// Returns the first message of each key that has failed or waits for another attempt.
    pub(crate) fn retried(&self) -> impl Iterator<Item = (EntryId, QueueId)> {
        // The message of a discarded call may be in its queue a second time, and that copy has to stay.
        let is_retried = |queue: &KeyQueue| {
            queue.state().waits_for_time() || (queue.failed().is_some() && !queue.discards_results)
        };
        let queues = self.queues.iter().filter(move |(_, queue)| is_retried(queue));
        queues.filter_map(|(queue_id, queue)| Some((queue.first_id()?, *queue_id)))
    }

    /// Returns the number of blocked keys, and rows for the most urgent of them plus the longest
    /// remaining queues.
    pub(crate) fn report(&self, now: Duration) -> (usize, Vec<KeyReport>) {
        select(self.candidates(now), now)
    }

    /// Returns the pages of the shard's key list. `clock_origin` is the time since 1970 at which `now` was zero.
    pub(crate) fn list_keys(&self, now: Duration, clock_origin: Duration) -> KeyPages {
        let due_times: HashMap<QueueId, Duration> =
            self.timers.iter().map(|Reverse(timer)| (timer.queue_id, timer.due)).collect();
        let mut pages = KeyPages::new();
        for candidate in self.candidates(now) {
            let page = pages.entry(page_of(candidate.key_hash)).or_default();
            if page.keys.len() == MAX_KEYS_PER_PAGE {
                page.is_cut_short = true;
                continue;
            }
            let due = candidate.queue.and_then(|(queue_id, _)| due_times.get(&queue_id).copied());
            page.keys.push(candidate.to_listed_key(due, clock_origin));
        }
        pages
    }

    /// Returns whether any key of the shard may be waiting for a message of another key.
    pub(crate) fn blocks_all_keys(&self, now: Duration) -> bool {
        let is_blocked = |queue| reported_state(queue, now) != pending::KeyState::Busy;
        self.is_whole_shard_waiting() || self.queues.get(&None).is_some_and(is_blocked)
    }

    /// Returns the blocked and the busy keys, by state and age.
    fn candidates(&self, now: Duration) -> Vec<Candidate<'_>> {
        let mut retained: BTreeMap<u32, Candidate<'_>> = BTreeMap::new();
        for (id, key_hash) in self.running_elsewhere() {
            retained.entry(*key_hash).or_insert(Candidate::retained(*id, *key_hash)).queue_length += 1;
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
                let key_hash = queue.first_key_hash();
                let queue = Some((*queue_id, queue));
                candidates.push(Candidate {
                    id,
                    key_hash,
                    state,
                    attempts,
                    queue_length: length as u64,
                    queue,
                });
            }
        }
        candidates.extend(retained.into_values());
        candidates.extend(self.shard_behind_overdue_call());
        candidates.sort_unstable_by_key(|candidate| (candidate.state, candidate.id));
        candidates
    }

    /// Returns the first message, if it has no queue yet because the whole shard waits for an overdue call.
    fn shard_behind_overdue_call(&self) -> Option<Candidate<'_>> {
        let Some((_, Arrival::Parked(first))) = self.arrivals.front() else { return None };
        let is_waiting =
            self.queues.is_empty() && self.gate.held_by(first.key_hash, first.epoch) == HeldBy::OverdueCall;
        is_waiting.then(|| Candidate {
            id: first.id,
            key_hash: first.key_hash,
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
        KeyState::Queued(_) | KeyState::Skipping => pending::KeyState::Busy,
        KeyState::Running { .. } if running_ms(queue, now).is_some() => pending::KeyState::Running,
        KeyState::Running { .. } => match queue.last_attempt() {
            LastAttempt::Failed => pending::KeyState::Failing,
            LastAttempt::Declined => pending::KeyState::Delayed,
            LastAttempt::Inconclusive => pending::KeyState::Busy,
        },
        KeyState::Overdue { .. } | KeyState::Held(HeldBy::OverdueCall) => pending::KeyState::Overdue,
        KeyState::Failing(_) => pending::KeyState::Failing,
        KeyState::Delayed(_) => pending::KeyState::Delayed,
        KeyState::Held(HeldBy::OlderMessages | HeldBy::FormerOwner) => pending::KeyState::Held,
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
    is_reported.then(|| to_millis(elapsed))
}

/// A key that could be reported. Its texts are copied only if it is selected.
struct Candidate<'a> {
    id: EntryId,
    key_hash: Option<u32>,
    state: pending::KeyState,
    attempts: u64,
    queue_length: u64,
    /// Has its key and error. For a retained key, only the former owner has them.
    queue: Option<(QueueId, &'a KeyQueue)>,
}

impl Candidate<'_> {
    fn retained(id: EntryId, key_hash: u32) -> Self {
        let state = pending::KeyState::Running;
        Candidate { id, key_hash: Some(key_hash), state, attempts: 1, queue_length: 0, queue: None }
    }

    fn to_row(&self, now: Duration) -> KeyReport {
        let queue = self.queue.map(|(_, queue)| queue);
        KeyReport {
            id: self.id,
            state: self.state,
            key: queue.and_then(KeyQueue::first_key),
            attempts: self.attempts,
            last_error: queue.and_then(KeyQueue::failed).as_ref().map(short_error),
            queue_length: self.queue_length,
            running_ms: queue.and_then(|queue| running_ms(queue, now)),
        }
    }

    /// `due` is the end of the key's delay, if it has one. The row has no value that changes with time alone.
    fn to_listed_key(&self, due: Option<Duration>, clock_origin: Duration) -> ListedKey {
        let queue = self.queue.map(|(_, queue)| queue);
        let failed = queue.and_then(KeyQueue::failed);
        let retry_at = queue.map(KeyQueue::retry_at).unwrap_or_default();
        // A retry that waits for a free handler was due in the past.
        let due = due.or((self.state == pending::KeyState::Failing).then_some(retry_at));
        ListedKey {
            hash: self.key_hash,
            key: queue.and_then(KeyQueue::first_key),
            id: self.id,
            state: self.state,
            attempts: self.attempts,
            waiting: match self.queue {
                // The keys of a shard that runs in order share one queue.
                Some((None, queue)) => queue.len_of_first_key() as u64,
                _ => self.queue_length,
            },
            error: failed.as_ref().map(short_error),
            failing_ms: failed.map(|failed| to_millis(failed.failure.failing_time.at(retry_at))),
            due_at: due.map(|due| to_millis(clock_origin.saturating_add(due))),
            is_in_streak: false,
        }
    }
}

fn short_error(failed: &FailedMessage) -> String {
    shorten_error(&failed.failure.error).to_owned()
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the number of blocked candidates, and the rows to report, the most urgent first.
fn select(mut candidates: Vec<Candidate<'_>>, now: Duration) -> (usize, Vec<KeyReport>) {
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
