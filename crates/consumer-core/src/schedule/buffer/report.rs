//! Describes a buffer's keys for its shard's report (protocol: "Reports"), health and log.
//!
//! Most descriptions come from the [index](super::index), and are as old as its last
//! [refresh](Buffer::refresh_index).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::key_list::{KeyPage, ListedKey};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{
    BlockedMessages, FailingKeys, KeyReport, KeyState, MAX_REPORTED_KEYS, shorten_error,
};

use super::index::{Counted, PageChange, Row, RowId};
use super::{Arrival, Buffer, QueueId};
use crate::schedule::history::{Harm, Verdict};
use crate::schedule::key_queue::KeyQueue;
use crate::schedule::queue_state::{HeldBy, LastAttempt, QueueState, Wait};
use crate::schedule::slot::FailedMessage;

/// A key that is not blocked is reported if it has at least this many messages.
pub(super) const MIN_REPORTED_LENGTH: usize = 10;
/// A handler is reported once it has run this long.
const REPORT_RUNNING_AFTER: Duration = Duration::from_secs(2);
/// The rows that go to the longest queues. The others go to the most urgent blocked keys.
const ROWS_BY_QUEUE_LENGTH: usize = 5;
/// The rows that go to running handlers before any failing key, so that those cannot hide a hung one.
const ROWS_FOR_RUNNING: usize = 10;
/// More rows would not fit into a page of the key list, so they are not built.
const MAX_KEYS_PER_PAGE: usize = 100;
const UNFINISHED_WORK: &str = "the last attempt was interrupted, and its work may still be running";

/// How many blocked keys, besides the oldest, are checked per round for being still pending.
const CHECKS_PER_ROUND: usize = 256;

/// The parts of a shard's report that describe its keys. See
/// [`ShardReport`](rsc_protocol::pending::ShardReport).
pub(crate) struct KeySummary {
    pub(crate) blocked_keys: u64,
    pub(crate) held_keys: u64,
    pub(crate) failing: Option<FailingKeys>,
    pub(crate) blocked: Option<BlockedMessages>,
    pub(crate) keeps_declining: bool,
    pub(crate) catching_up_id: Option<EntryId>,
    /// The oldest message that waits only for its turn, or is in a short call.
    pub(crate) queued_id: Option<EntryId>,
    pub(crate) keys: Vec<KeyReport>,
}

/// The result of [`Buffer::retried_messages`].
pub(crate) struct RetriedMessages {
    pub(crate) messages: BTreeMap<EntryId, QueueId>,
    /// Where the next round goes on.
    pub(crate) next: EntryId,
}

impl Buffer {
    /// Brings the index up to date, by visiting the keys that have changed and those that are running.
    ///
    /// `has_failed` says whether the key with this hash has failed in an earlier message, and not succeeded since.
    pub(crate) fn refresh_index(
        &mut self,
        now: Duration,
        clock_origin: Duration,
        has_failed: impl Fn(Option<u32>) -> bool,
    ) {
        let mut retained = self.retained_rows();
        let mut behind_retained: HashMap<QueueId, (u32, u64)> = HashMap::default();
        let former_volatile = std::mem::take(&mut self.index.volatile);
        let mut to_visit = std::mem::take(&mut self.changed);
        to_visit.extend(former_volatile.iter().filter_map(queue_of_row));
        // The row of a call changes with time, and that of the messages without a key with the arrivals.
        to_visit.extend(self.in_call.iter().chain([&None]));
        for queue_id in to_visit {
            let Some(queue) = self.queues.get_mut(&queue_id) else {
                self.index.set(RowId::Queue(queue_id), None);
                continue;
            };
            queue.records.is_changed = false;
            // A message without a key delays all later ones.
            let waiting_outside = if queue_id.is_none() { self.arrivals.len() } else { 0 };
            let mut row = queue_row(queue, waiting_outside, now, clock_origin, &has_failed);
            if let Some(key_hash) = queue.parked().front().and_then(|parked| parked.key_hash)
                && retained.contains_key(&key_hash)
            {
                behind_retained.insert(queue_id, (key_hash, queue.len() as u64));
                row = row.map(|row| Row { is_listed: false, ..row });
            }
            self.index.set(RowId::Queue(queue_id), row);
        }

        for (queue_id, (key_hash, messages)) in behind_retained {
            retained.entry(key_hash).and_modify(|row| row.length += messages);
            self.index.volatile.push(RowId::Queue(queue_id));
        }
        for row_id in former_volatile {
            if matches!(row_id, RowId::Retained(key_hash) if !retained.contains_key(&key_hash)) {
                self.index.set(row_id, None);
            }
        }
        for (key_hash, row) in retained {
            self.index.set(RowId::Retained(key_hash), Some(row));
            self.index.volatile.push(RowId::Retained(key_hash));
        }
        self.index.set(RowId::FirstArrival, self.shard_behind_overdue_call());
    }

    /// Returns a row for each key that runs in a former owner, by its hash.
    fn retained_rows(&self) -> HashMap<u32, Row> {
        let mut rows: HashMap<u32, Row> = HashMap::default();
        for (id, key_hash) in self.running_elsewhere() {
            let first = Row { attempts: 1, ..plain_row(*id, Some(*key_hash), KeyState::Running) };
            rows.entry(*key_hash).or_insert(first).length += 1;
        }
        rows
    }

    /// Returns the first message, if it has no queue yet because the whole shard waits for an overdue call.
    fn shard_behind_overdue_call(&self) -> Option<Row> {
        let Some((_, Arrival::Parked(first))) = self.arrivals.front() else { return None };
        let is_waiting =
            self.queues.is_empty() && self.gate.held_by(first.key_hash, first.epoch) == HeldBy::OverdueCall;
        is_waiting.then(|| Row {
            attempts: first.attempts().count,
            length: self.arrivals.len() as u64,
            ..plain_row(first.id, first.key_hash, KeyState::Overdue)
        })
    }

    /// Returns the queue that has a row's key and error. For a retained key, only the former owner has them.
    pub(super) fn queue_for_row(&self, row_id: RowId) -> Option<&KeyQueue> {
        self.queues.get(&queue_of_row(&row_id)?)
    }

    /// Returns when the last of the messages that are still running was handed out.
    pub(in crate::schedule) fn newest_running_since(&self) -> Option<Duration> {
        self.queues_in_call().filter_map(|(_, queue)| queue.state().in_call_since()).max()
    }

    /// Returns whether every call that has messages of the shard is overdue.
    pub(crate) fn are_all_calls_overdue(&self) -> bool {
        self.queues_in_call().all(|(_, queue)| matches!(queue.state(), QueueState::Overdue { .. }))
    }

    /// Returns the oldest message that has failed, and is running or waits for its retry.
    pub(crate) fn oldest_failure(&self) -> Option<FailedMessage> {
        let failing = KeyState::Failing;
        let waiting = self.index.by_state(failing).take_while(|(_, row)| row.state == failing);
        let waiting = waiting.filter_map(|(row_id, _)| self.queue_for_row(row_id));
        let oldest_unchanged = waiting.filter(|queue| !queue.records.is_changed).take(1);
        // The index does not know yet what has become of these.
        let changed = self.changed.iter().chain(&self.in_call).filter_map(|id| self.queues.get(id));
        oldest_unchanged.chain(changed).filter_map(KeyQueue::failed).min_by_key(|failed| failed.id)
    }

    /// Returns some of the messages that have failed or wait for another attempt: the oldest ones, and a page
    /// of others from `first` on.
    pub(crate) fn retried_messages(&self, first: EntryId) -> RetriedMessages {
        let oldest = self.index.blocked_from(EntryId::MIN).take(MAX_REPORTED_KEYS);
        let mut others = self.index.blocked_from(first);
        let mut messages = BTreeMap::new();
        for (id, row_id) in oldest.chain(others.by_ref().take(CHECKS_PER_ROUND)) {
            let Some(queue_id) = queue_of_row(&row_id) else { continue };
            // The message of a discarded call may be in its queue a second time, and that copy has to stay.
            let is_retried = |queue: &KeyQueue| {
                queue.state().is_blocked() || (queue.failed().is_some() && !queue.discards_results())
            };
            if self.queues.get(&queue_id).is_some_and(is_retried) {
                messages.insert(id, queue_id);
            }
        }
        RetriedMessages { messages, next: others.next().map_or(EntryId::MIN, |(id, _)| id) }
    }

    /// Returns the first message of the oldest key that waits for the watermark.
    pub(crate) fn oldest_held(&self) -> Option<(EntryId, QueueId)> {
        let rows = self.index.by_state(KeyState::Held);
        rows.take_while(|(_, row)| row.state == KeyState::Held).find_map(|(row_id, _)| {
            let queue_id = queue_of_row(&row_id)?;
            let queue = self.queues.get(&queue_id).filter(|queue| queue.stays_held(&self.gate))?;
            Some((queue.parked().front()?.id, queue_id))
        })
    }

    /// Judges whether a key is harmed. It does not depend on the index.
    pub(crate) fn verdict(&self, queue_id: QueueId, now: Duration) -> Verdict {
        self.queues.get(&queue_id).map_or(Verdict::Unharmed, |queue| queue.verdict(now))
    }

    fn verdict_of_oldest_blocked(&self, now: Duration) -> Option<Verdict> {
        let (_, row_id) = self.index.blocked_from(EntryId::MIN).next()?;
        Some(self.queue_for_row(row_id)?.verdict(now))
    }

    /// Returns whether any message waits for a blocked key.
    pub(crate) fn has_blocked_messages(&self) -> bool {
        self.index.blocked_messages().is_some()
    }

    /// Counts the blocked keys, and describes the most urgent of them plus the longest remaining queues.
    pub(crate) fn summary(&self, now: Duration) -> KeySummary {
        // No other row could be selected.
        let most_urgent = self.index.by_state(KeyState::Failing).take(MAX_REPORTED_KEYS);
        let running = self.index.by_state(KeyState::Running).take(ROWS_FOR_RUNNING);
        let longest = self.index.by_length().take(MAX_REPORTED_KEYS);
        let mut rows: Vec<(RowId, &Row)> = most_urgent.chain(running).chain(longest).collect();
        rows.sort_unstable_by_key(|(row_id, row)| (row.state, row.id, *row_id));
        rows.dedup_by_key(|(row_id, _)| *row_id);
        select(&mut rows);
        let deferred = self.tenants.first_deferred().map(|parked| parked.id);
        KeySummary {
            blocked_keys: self.index.blocked_keys(),
            held_keys: self.index.held_keys(),
            failing: self.index.failing_keys(now),
            blocked: self.index.blocked_messages(),
            keeps_declining: self.verdict_of_oldest_blocked(now) == Some(Verdict::Harmed(Harm::Declined)),
            catching_up_id: self.index.oldest_catching_up(),
            queued_id: deferred.chain(self.index.oldest_queued()).min(),
            keys: rows.into_iter().map(|(row_id, row)| self.to_key_report(row_id, row, now)).collect(),
        }
    }

    fn to_key_report(&self, row_id: RowId, row: &Row, now: Duration) -> KeyReport {
        let queue = self.queue_for_row(row_id);
        KeyReport {
            id: row.id,
            state: row.state,
            key: queue.and_then(KeyQueue::first_key),
            attempts: row.attempts,
            last_error: queue.and_then(|queue| reported_error(queue, row)),
            queue_length: row.length,
            running_ms: queue.and_then(|queue| running_ms(queue, now)),
        }
    }

    /// Returns the pages of the key list that have changed since the last call.
    pub(crate) fn take_changed_pages(&mut self) -> BTreeMap<u8, PageChange> {
        self.index.take_changed_pages()
    }

    /// Returns one page of the shard's key list. `clock_origin` is the time since 1970 at which the consumer's
    /// clock read zero.
    pub(crate) fn key_page(&self, number: u8, clock_origin: Duration) -> KeyPage {
        let mut rows: Vec<(RowId, &Row)> = self.index.page(number).collect();
        rows.sort_unstable_by_key(|(_, row)| (row.state, row.id));
        let is_cut_short = rows.len() > MAX_KEYS_PER_PAGE;
        let listed = rows.into_iter().take(MAX_KEYS_PER_PAGE);
        let keys = listed.map(|(row_id, row)| self.to_listed_key(row_id, row, clock_origin)).collect();
        KeyPage { keys, is_cut_short }
    }

    fn to_listed_key(&self, row_id: RowId, row: &Row, clock_origin: Duration) -> ListedKey {
        let queue = self.queue_for_row(row_id);
        let failed = queue.and_then(KeyQueue::failed);
        let retry_at = queue.map(KeyQueue::retry_at).unwrap_or_default();
        ListedKey {
            hash: row.key_hash,
            key: queue.and_then(KeyQueue::first_key),
            id: row.id,
            state: row.state,
            attempts: row.attempts,
            waiting: match (row_id, queue) {
                // The keys of a shard that runs in order share one queue.
                (RowId::Queue(None), Some(queue)) => queue.len_of_first_key() as u64,
                _ => row.length,
            },
            error: queue.and_then(|queue| reported_error(queue, row)),
            failing_ms: failed.map(|failed| to_millis(failed.failing_for(retry_at))),
            due_at: row.due.map(|due| to_millis(clock_origin.saturating_add(due))),
        }
    }

    /// Returns the oldest message that waits for its turn or is in a short call, and whose key may be missing
    /// from the key list.
    ///
    /// A short call counts because the report outlasts it. Its key's next message then waits, or its own retry.
    pub(crate) fn oldest_unlisted(&self) -> Option<EntryId> {
        let with_own_queue = self.index.unlisted().next().map(|(id, _)| id);
        let deferred = self.tenants.first_deferred().map(|parked| parked.id);
        deferred.chain(with_own_queue).chain(self.oldest_of_any_key()).min()
    }

    /// Returns the oldest of the waiting messages that are not sorted by key.
    pub(super) fn oldest_of_any_key(&self) -> Option<EntryId> {
        // The keys of a shard that runs in order share one row.
        let in_shard_order = self.queues.get(&None).and_then(|queue| queue.ids().nth(1));
        let arriving = self.arrivals.front().map(|(_, arrival)| arrival.id());
        in_shard_order.into_iter().chain(arriving).min()
    }

    /// Returns whether any key of the shard may be waiting for a message of another key.
    pub(crate) fn blocks_all_keys(&self, now: Duration) -> bool {
        let is_blocked = |queue| reported_state(queue, now) != KeyState::Busy;
        self.is_whole_shard_waiting() || self.queues.get(&None).is_some_and(is_blocked)
    }
}

fn queue_of_row(row_id: &RowId) -> Option<QueueId> {
    match row_id {
        RowId::Queue(queue_id) => Some(*queue_id),
        RowId::Retained(_) | RowId::FirstArrival => None,
    }
}

/// Returns a listed row without attempts or messages.
fn plain_row(id: EntryId, key_hash: Option<u32>, state: KeyState) -> Row {
    Row {
        id,
        key_hash,
        state,
        attempts: 0,
        length: 0,
        due: None,
        failing_time: None,
        counts_as: Counted::Neither,
        is_listed: true,
    }
}

/// Describes a queue for which this many messages are `waiting_outside` it.
fn queue_row(
    queue: &KeyQueue,
    waiting_outside: usize,
    now: Duration,
    clock_origin: Duration,
    has_failed: impl Fn(Option<u32>) -> bool,
) -> Option<Row> {
    let key_hash = queue.first_key_hash();
    let state = reported_state(queue, now);
    let length = queue.len() + waiting_outside;
    let is_healthy = queue.last_attempt() == LastAttempt::Inconclusive && !has_failed(key_hash);
    let is_unblocked = is_healthy && matches!(state, KeyState::Busy | KeyState::Running);
    let last_failure = queue.failed().filter(|_| queue.last_attempt() == LastAttempt::Failed);
    Some(Row {
        id: queue.first_id()?,
        key_hash,
        state,
        attempts: queue.attempts(),
        length: length as u64,
        due: match queue.state().wait() {
            Some(Wait::Time(due)) => Some(due),
            // A retry that waits for a free handler was due in the past.
            _ => (state == KeyState::Failing).then(|| queue.retry_at()),
        },
        failing_time: last_failure.map(|failed| failed.failure.failing_time),
        counts_as: match queue.is_catching_up(now, clock_origin) {
            _ if !is_unblocked => Counted::Blocked(queue.len() as u64),
            Some(true) => Counted::CatchingUp,
            // One long call is a job, but a key can also fall behind with a series of them.
            None if state == KeyState::Running => Counted::Neither,
            Some(false) | None => Counted::Queued,
        },
        is_listed: state != KeyState::Busy || length >= MIN_REPORTED_LENGTH,
    })
}

/// Returns a key's state as its report has it.
///
/// A report is stored once a second, so it leaves out what passes sooner. A key keeps its earlier state
/// during a short call, and one that only waits for its turn is `Busy`, and listed only if its queue is long.
fn reported_state(queue: &KeyQueue, now: Duration) -> KeyState {
    match queue.state() {
        QueueState::Queued(_) | QueueState::Skipping => KeyState::Busy,
        QueueState::Running { .. } if running_ms(queue, now).is_some() => KeyState::Running,
        QueueState::Running { .. } => match queue.last_attempt() {
            LastAttempt::Failed => KeyState::Failing,
            LastAttempt::Declined => KeyState::Delayed,
            LastAttempt::Inconclusive => KeyState::Busy,
        },
        QueueState::Overdue { .. } | QueueState::Held(HeldBy::OverdueCall) => KeyState::Overdue,
        QueueState::Failing(_) => KeyState::Failing,
        QueueState::Delayed(_) => KeyState::Delayed,
        QueueState::Held(HeldBy::OlderMessages | HeldBy::FormerOwner) => KeyState::Held,
    }
}

/// Returns the milliseconds for which a queue's first message has been in a long or overdue call.
fn running_ms(queue: &KeyQueue, now: Duration) -> Option<u64> {
    let elapsed = now.saturating_sub(queue.state().in_call_since()?);
    let is_reported = elapsed >= REPORT_RUNNING_AFTER || matches!(queue.state(), QueueState::Overdue { .. });
    is_reported.then(|| to_millis(elapsed))
}

/// Returns the last error of a queue's first message, or else why it waits although it has never failed.
fn reported_error(queue: &KeyQueue, row: &Row) -> Option<String> {
    if let Some(failed) = queue.failed() {
        return Some(shorten_error(failed.error()).to_owned());
    }
    // Without a failure, only unfinished work sets the time of the retry. A decline does not.
    let awaits_work = row.state == KeyState::Delayed && row.due.is_some_and(|due| due <= queue.retry_at());
    awaits_work.then(|| UNFINISHED_WORK.to_owned())
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Keeps the rows to report, the most urgent first. They must be sorted by state and age.
fn select(rows: &mut Vec<(RowId, &Row)>) {
    let failing = rows.partition_point(|(_, row)| row.state == KeyState::Failing);
    let running = rows[failing..].partition_point(|(_, row)| row.state <= KeyState::Overdue);
    let blocked = rows.partition_point(|(_, row)| row.state < KeyState::Busy);

    let reserved = running.min(ROWS_FOR_RUNNING);
    rows[..failing + reserved].rotate_right(reserved);
    let urgent = blocked.min(MAX_REPORTED_KEYS - ROWS_BY_QUEUE_LENGTH);
    rows[urgent..].sort_by_key(|(_, row)| Reverse(row.length));
    rows.truncate(MAX_REPORTED_KEYS);
}
