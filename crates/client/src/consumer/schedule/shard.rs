//! One shard's messages, from their read to their acknowledgement, and the work that is due for its
//! reader, its fetcher and its ack task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{FailingKeys, KeyReport, MAX_REPORTED_KEYS};

use super::batch::Batch;
use super::buffer::{Buffer, FetchPlan, QueueId, Removal};
use super::gate::RetainedMessages;
use super::key_queue::{Disposition, Settlement};
use super::lane::{Lane, PerLane};
use super::left_pending::LeftPending;
use super::retained_call::RetainedCall;
use super::skips::{Cause, Skips};
use super::slot::Slot;
use crate::consumer::options::{Options, Order};
use crate::consumer::retry::Attempts;
use crate::state::Watermarks;

/// The message size assumed before the first read, in bytes.
const INITIAL_MESSAGE_SIZE: usize = 1 << 20;
/// Beyond this many messages left pending, redelivery relies only on the idle time in Redis.
const MAX_TRACKED_FAILURES: usize = 10_000;
/// How many retried messages, besides the oldest, are checked per second for being still pending.
const CHECKS_PER_ROUND: usize = 256;
/// The set of IDs gives up unused memory only if it has room for more than this many.
const MIN_SHRINK_CAPACITY: usize = 1 << 16;
/// The least time between two searches for long calls, each of which visits every key.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a read or fetch is expected, before Redis is assumed to have stalled.
const REPLY_WAIT: Duration = Duration::from_millis(500);

/// The consumer's options that affect scheduling. See [`Options`].
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(super) consumer_group: String,
    pub(super) concurrency: usize,
    pub(super) order: Order,
    pub(super) read_ahead: usize,
    pub(super) max_buffered: usize,
    pub(crate) max_buffer_bytes: usize,
    pub(super) handler_timeout: Duration,
    pub(super) max_retry_delay: Duration,
}

impl Settings {
    pub(crate) fn new(options: &Options, consumer_group: &str) -> Self {
        Settings {
            consumer_group: consumer_group.to_owned(),
            concurrency: options.concurrency as usize,
            order: options.order,
            read_ahead: options.read_ahead,
            max_buffered: options.max_buffered,
            max_buffer_bytes: options.max_buffer_bytes,
            handler_timeout: options.handler_timeout,
            max_retry_delay: options.max_retry_delay,
        }
    }
}

/// The tasks of a shard that can proceed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wakeups {
    /// There is room to read, a drain has no handler left to wait for, or a retained call may
    /// have ended.
    pub(crate) reader: bool,
    pub(crate) fetcher: bool,
    pub(crate) acks: bool,
}

/// How far the application has come in a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) last_delivered: Option<EntryId>,
    pub(crate) last_acknowledged: Option<EntryId>,
    /// The last time a message was handed out or settled.
    pub(crate) handled_at: Duration,
    /// The number of messages that the application is processing.
    pub(crate) running: usize,
}

#[derive(Debug)]
pub(crate) struct Shard {
    settings: Arc<Settings>,
    pub(crate) buffer: Buffer,
    pub(crate) left_pending: LeftPending,
    pub(crate) progress: Progress,
    /// The calls that go on while the shard moves. Once there are any, the shard gets no more messages.
    pub(crate) retained_calls: HashMap<QueueId, RetainedCall>,
    /// Finished messages that Redis has not yet confirmed, in the order they finished.
    finished: Vec<(EntryId, Disposition)>,
    /// All messages in `buffer`, including the parked ones, and in `finished`.
    pub(super) tracked_ids: HashSet<EntryId>,
    /// The earliest redelivery time of each message that was left pending.
    redeliver_at: HashMap<EntryId, Duration>,
    skips: Skips,
    /// The size of recent messages, in bytes. It rises immediately and falls gradually.
    pub(super) message_size: usize,
    /// Set from [`Self::start_over`] until the reader has followed. It holds the attempts of the dropped
    /// messages whose record in Redis is out of date.
    restart: Option<Vec<(EntryId, Attempts)>>,
    /// Until these times, the next read or fetch is expected to bring a lane more messages.
    expected_until: PerLane<Duration>,
    /// The time of the next search for long calls.
    search_at: Duration,
    /// The next retry that the fetcher has been woken for.
    announced_retry: Option<Duration>,
    /// Whether the ack task has been woken for the first of `finished`.
    has_announced_acks: bool,
}

impl Shard {
    pub(super) fn new(settings: Arc<Settings>, watermarks: Watermarks, now: Duration) -> Self {
        Shard {
            buffer: Buffer::new(watermarks, settings.max_buffer_bytes, settings.read_ahead),
            settings,
            left_pending: LeftPending::default(),
            progress: Progress { handled_at: now, ..Progress::default() },
            retained_calls: HashMap::default(),
            finished: Vec::new(),
            tracked_ids: HashSet::default(),
            redeliver_at: HashMap::default(),
            skips: Skips::default(),
            message_size: INITIAL_MESSAGE_SIZE,
            restart: None,
            expected_until: PerLane::default(),
            search_at: Duration::ZERO,
            announced_retry: None,
            has_announced_acks: false,
        }
    }

    /// Returns the tasks that can proceed after the changes since the last call.
    pub(super) fn take_wakeups(&mut self, has_idle_handlers: bool) -> Wakeups {
        let next_retry = self.buffer.next_retry();
        let has_new_retry = std::mem::replace(&mut self.announced_retry, next_retry) != next_retry;
        let has_acks = !self.finished.is_empty();
        let knows_of_acks = std::mem::replace(&mut self.has_announced_acks, has_acks);
        let is_drained = self.buffer.is_paused() && self.progress.running == 0;
        Wakeups {
            reader: is_drained || !self.retained_calls.is_empty() || self.room_to_read(has_idle_handlers) > 0,
            fetcher: has_new_retry || self.buffer.needs_fetch() || !self.buffer.ledger.miscounted.is_empty(),
            acks: has_acks && (!knows_of_acks || self.is_ack_due()),
        }
    }

    /// Returns whether [`Self::advance`] may have something to do.
    pub(crate) fn needs_advance(&self, now: Duration) -> bool {
        self.is_search_due(now) || self.buffer.next_retry().is_some_and(|due| due <= now)
    }

    fn is_search_due(&self, now: Duration) -> bool {
        self.progress.running > 0 && now >= self.search_at
    }

    /// Applies the passing of time: starts the retries that are due, and parks behind long calls.
    pub(crate) fn advance(&mut self, now: Duration) {
        self.buffer.start_retries(now);
        if self.is_search_due(now) {
            self.search_at = now + SEARCH_INTERVAL;
            self.buffer.park_behind_long_calls(now);
        }
    }

    /// Returns how many messages may be read.
    pub(super) fn room_to_read(&self, has_idle_handlers: bool) -> usize {
        let Settings { read_ahead, max_buffered, .. } = *self.settings;
        let buffered =
            self.in_flight().saturating_sub(self.progress.running + self.buffer.ledger.windows.messages);
        let acks_keep_up = self.finished.len() <= read_ahead / 2;
        // Wait until half a batch is free, to keep reads large. Read past it only to find other
        // keys for idle handlers.
        let messages = if buffered <= read_ahead / 2 {
            read_ahead - buffered
        } else if has_idle_handlers && acks_keep_up && self.buffer.needs_other_keys() {
            read_ahead.min(max_buffered.saturating_sub(buffered))
        } else {
            return 0;
        };
        messages.min(self.buffer.room_for(self.message_size))
    }

    /// Buffers the result of a read or claim. `has_unread` says that it stopped before the shard's end.
    pub(crate) fn finish_read(&mut self, slots: Vec<Slot>, has_unread: bool) {
        self.expected_until[Lane::Fresh] = Duration::ZERO;
        self.push(slots);
        self.buffer.set_has_unread(has_unread);
    }

    /// Buffers messages that were read or claimed.
    pub(crate) fn push(&mut self, slots: Vec<Slot>) {
        if let Some(largest) = slots.iter().map(|slot| slot.entry.size).max() {
            self.message_size = largest.max(self.message_size / 8);
        }
        if let Some(miscounted) = &mut self.restart {
            return miscounted.extend(slots.iter().filter_map(Slot::miscount));
        }
        for slot in slots {
            let entry = Arc::clone(&slot.entry);
            if self.skips.was_skipped(entry.position) || !self.tracked_ids.insert(entry.position) {
                continue;
            }
            self.redeliver_at.remove(&entry.position);
            let only_group = entry.reserved(envelope::ONLY_GROUP);
            if only_group.is_some_and(|group| group != self.settings.consumer_group.as_bytes()) {
                self.finished.push((entry.position, Disposition::Ack));
                continue;
            }
            let key = match self.settings.order {
                Order::Key => entry.key(),
                Order::Shard => None,
            };
            self.buffer.push(key, slot);
        }
    }

    /// Returns whether a pending message is neither in flight, parked, retained nor waiting for
    /// `max_retry_delay`.
    pub(crate) fn may_claim(&self, id: EntryId, now: Duration) -> bool {
        !self.tracked_ids.contains(&id)
            && !self.is_retained(id)
            && self.redeliver_at.get(&id).is_none_or(|until| now >= *until)
    }

    /// Returns whether a handler outside the buffer may be running for the message.
    fn is_retained(&self, id: EntryId) -> bool {
        self.buffer.running_elsewhere().contains_key(&id)
            || self.retained_calls.values().flat_map(RetainedCall::ids).any(|retained| retained == id)
    }

    /// Holds the keys that former owners have retained. The `running` messages are neither claimed nor
    /// skipped. The `ended` ones may be, but their keys wait until a later call omits them.
    pub(crate) fn set_retained(&mut self, running: &RetainedMessages, ended: &RetainedMessages) {
        self.buffer.set_retained(running, ended, self.settings.order);
    }

    /// Like [`Self::clear`], but the running messages become [`Self::retained_calls`].
    pub(crate) fn retain_running(&mut self) -> Vec<(EntryId, Attempts)> {
        self.retained_calls = self.buffer.retain_handed_out();
        self.clear()
    }

    /// Returns when the last of the messages that are still running was handed out.
    pub(crate) fn newest_running_since(&self) -> Option<Duration> {
        let retained = self.retained_calls.values().filter(|call| call.is_running());
        retained.map(|call| call.running_since).chain(self.buffer.newest_running_since()).max()
    }

    /// Returns the messages that were left pending and are due again, in ID order and each once.
    pub(crate) fn take_due_redeliveries(&mut self, now: Duration) -> Vec<EntryId> {
        let mut due: Vec<EntryId> =
            self.redeliver_at.extract_if(|_, until| now >= *until).map(|(id, _)| id).collect();
        due.sort_unstable();
        due
    }

    /// Selects up to `max` parked messages to fetch. Pass the result to [`Self::finish_fetch`].
    pub(crate) fn plan_fetch(&mut self, max: usize) -> FetchPlan {
        // Handlers must not get far ahead of the acknowledgements.
        let max = if self.finished.len() > self.settings.read_ahead { 0 } else { max };
        let plan = self.buffer.plan_fetch(max);
        self.buffer.ledger.is_fetch_waiting = plan.lacks_memory;
        if plan.messages.is_empty() {
            self.buffer.finish_fetch(&plan, Vec::new());
        }
        plan
    }

    /// Takes in the messages of `plan` that are still pending, in its order.
    pub(crate) fn finish_fetch(&mut self, plan: &FetchPlan, fetched: Vec<Slot>) {
        self.expected_until[Lane::Backlog] = Duration::ZERO;
        if self.restart.is_some() {
            return;
        }
        for id in self.buffer.finish_fetch(plan, fetched) {
            self.tracked_ids.remove(&id);
        }
    }

    /// Passes the messages of a ready queue to `hand_out`, with whether each is the first one, for as
    /// long as `batch` accepts them. Returns whether there were any.
    pub(super) fn take(
        &mut self,
        queue_id: QueueId,
        batch: &mut Batch,
        now: Duration,
        mut hand_out: impl FnMut(Slot, bool),
    ) -> bool {
        let progress = &mut self.progress;
        let mut is_first = true;
        self.buffer.take(queue_id, batch, now, |slot| {
            progress.running += 1;
            progress.handled_at = now;
            progress.last_delivered = progress.last_delivered.max(Some(slot.entry.position));
            hand_out(slot, std::mem::take(&mut is_first));
        })
    }

    /// Records the result for a message from [`Self::take`].
    pub(super) fn settle(&mut self, queue_id: QueueId, settlement: Settlement, now: Duration) {
        self.progress.running -= 1;
        self.progress.handled_at = now;
        if let Some(call) = self.retained_calls.get_mut(&queue_id) {
            return call.settle(settlement.slot, settlement.disposition);
        }
        let finished_before = self.finished.len();
        self.left_pending.record_result(&settlement.slot, settlement.disposition);
        self.buffer.settle(queue_id, settlement, now, &mut self.finished);
        for (id, cause) in self.skips.take_deferred(queue_id) {
            self.remove(queue_id, id, cause);
        }
        for index in finished_before..self.finished.len() {
            if let (id, Disposition::LeavePending) = self.finished[index] {
                self.delay_redelivery(id, now);
            }
        }
    }

    /// Notes that a call of `lane` has ended, and that Redis may have the lane's next messages.
    pub(super) fn expect_more(&mut self, lane: Lane, now: Duration) {
        let is_expected = match lane {
            Lane::Fresh => self.buffer.has_unread(),
            Lane::Backlog => self.buffer.needs_fetch(),
            Lane::Retry => false,
        };
        if is_expected {
            self.expected_until[lane] = now + REPLY_WAIT;
        }
    }

    /// Returns whether the next messages of `lane` are about to arrive from Redis.
    pub(super) fn expects(&self, lane: Lane, now: Duration) -> bool {
        let can_ask = || match lane {
            // Acknowledgements that are in flight make room.
            Lane::Fresh => self.room_to_read(true) > 0 || !self.finished.is_empty(),
            Lane::Backlog | Lane::Retry => !self.buffer.ledger.is_fetch_waiting,
        };
        now < self.expected_until[lane] && can_ask()
    }

    /// Delays the redelivery of a message that is left pending.
    fn delay_redelivery(&mut self, id: EntryId, now: Duration) {
        if self.redeliver_at.len() >= MAX_TRACKED_FAILURES {
            self.redeliver_at.retain(|_, until| now < *until);
        }
        if self.redeliver_at.len() < MAX_TRACKED_FAILURES {
            self.redeliver_at.insert(id, now.saturating_add(self.settings.max_retry_delay));
        }
    }

    /// Returns whether delaying the acknowledgements would hold up reading or collect no more.
    pub(crate) fn is_ack_due(&self) -> bool {
        self.finished.len() * 2 >= self.settings.read_ahead || self.buffer.bytes() == 0
    }

    /// Returns the first `max` finished messages, which stay in flight until [`Self::acknowledged`].
    pub(crate) fn unacknowledged(&self, max: usize) -> Vec<(EntryId, Disposition)> {
        self.finished.iter().take(max).copied().collect()
    }

    /// Removes the first `count` finished messages. `last` is the highest ID acknowledged, if any.
    pub(crate) fn acknowledged(&mut self, count: usize, last: Option<EntryId>) {
        for (id, _) in self.finished.drain(..count) {
            self.tracked_ids.remove(&id);
        }
        if self.tracked_ids.capacity() > MIN_SHRINK_CAPACITY.max(self.tracked_ids.len() * 8) {
            self.tracked_ids.shrink_to_fit();
        }
        self.progress.last_acknowledged = self.progress.last_acknowledged.max(last);
    }

    /// Returns the number of messages that are buffered, being processed or being acknowledged.
    pub(crate) fn in_flight(&self) -> usize {
        self.tracked_ids.len() - self.buffer.parked()
    }

    /// Forgets the unfinished messages. Returns the attempts of those whose record is out of date.
    pub(crate) fn clear(&mut self) -> Vec<(EntryId, Attempts)> {
        self.tracked_ids = self.finished.iter().map(|(id, _)| *id).collect();
        self.expected_until = PerLane::default();
        self.buffer.clear()
    }

    /// Forgets all messages, and accepts none until [`Self::take_restart`]. Running ones keep their keys
    /// waiting, but their results are discarded.
    pub(crate) fn start_over(&mut self) {
        self.restart.get_or_insert_default().extend(self.buffer.start_over());
        self.finished.clear();
        self.tracked_ids.clear();
        self.skips.forget_skipped();
        for call in self.retained_calls.values_mut() {
            call.discards_results = true;
        }
    }

    /// Accepts messages again after [`Self::start_over`]. No earlier read or fetch may be in progress.
    ///
    /// Returns the attempts to record, or `None` if the shard has not started over.
    pub(crate) fn take_restart(&mut self) -> Option<Vec<(EntryId, Attempts)>> {
        self.restart.take()
    }

    /// Forgets the [awaited](Buffer::awaited) message, if it still is `id`.
    pub(crate) fn remove_awaited(&mut self, id: EntryId) {
        if self.buffer.remove_awaited(id) {
            self.tracked_ids.remove(&id);
        }
    }

    /// Has skipped messages acknowledged, and returns those whose skip is new. One that is handed out is
    /// acknowledged after its attempt. A retained one is ignored, so it has to be passed again.
    pub(crate) fn skip(&mut self, ids: impl Iterator<Item = EntryId>, now: Duration) -> Vec<EntryId> {
        self.skips.expire(now);
        let mut new_skips = Vec::new();
        for id in ids {
            if self.is_retained(id) {
                continue;
            }
            self.forget_failure(id);
            if self.skips.record_skip(id, now) {
                new_skips.push(id);
            }
            if let Some(queue_id) = self.buffer.queue_of(id) {
                self.remove(queue_id, id, Cause::Skipped);
            } else if self.tracked_ids.insert(id) {
                self.finished.push((id, Disposition::Ack));
            }
        }
        new_skips
    }

    /// Returns some of the messages that wait for a retry: the oldest, and other ones in each `round`.
    ///
    /// Each has its queue, unless it was left pending.
    pub(crate) fn retried_messages(&self, round: usize) -> BTreeMap<EntryId, Option<QueueId>> {
        let mut retried: Vec<_> = self.buffer.retried().map(|(id, queue_id)| (id, Some(queue_id))).collect();
        retried.sort_unstable();
        let (oldest, others) = retried.split_at(retried.len().min(MAX_REPORTED_KEYS));
        let pages = others.len().div_ceil(CHECKS_PER_ROUND).max(1);
        let page = others.chunks(CHECKS_PER_ROUND).nth(round % pages).unwrap_or_default();
        let left_pending = self.left_pending.rows().map(|row| (row.id, None));
        left_pending.chain(oldest.iter().chain(page).copied()).collect()
    }

    /// Lets go of [retried messages](Self::retried_messages) that are no longer pending.
    pub(crate) fn forget(&mut self, messages: BTreeMap<EntryId, Option<QueueId>>) {
        for (id, queue_id) in messages {
            self.forget_failure(id);
            if let Some(queue_id) = queue_id {
                self.remove(queue_id, id, Cause::NotPending);
            }
        }
    }

    /// Stops reporting and redelivering a message that was left pending.
    fn forget_failure(&mut self, id: EntryId) {
        self.left_pending.forget(id);
        self.redeliver_at.remove(&id);
    }

    /// Takes a message out of the buffer, now or when its attempt has ended.
    fn remove(&mut self, queue_id: QueueId, id: EntryId, cause: Cause) {
        match (self.buffer.remove(queue_id, id), cause) {
            (Removal::Removed, Cause::Skipped) => self.finished.push((id, Disposition::Ack)),
            // Do not acknowledge: if a failover lost the delivery, Redis delivers the message again, and
            // an `XACK` would drop it.
            (Removal::Removed, Cause::NotPending) => drop(self.tracked_ids.remove(&id)),
            (Removal::HandedOut, _) => self.skips.defer(queue_id, id, cause),
            (Removal::Absent, _) => {}
        }
    }

    /// Returns whether the shard has a message that an operator could want to remove.
    pub(crate) fn has_unfinished(&self, now: Duration) -> bool {
        !self.tracked_ids.is_empty()
            || !self.buffer.running_elsewhere().is_empty()
            || !self.skips.is_empty()
            || !self.left_pending.is_empty()
            || self.redeliver_at.values().any(|until| now < *until)
    }

    /// Counts the failing keys, if there are any. Each message that was left pending counts as one.
    pub(crate) fn failing_keys(&self, now: Duration) -> Option<FailingKeys> {
        let times: Vec<Duration> =
            self.buffer.failing_times(now).chain(self.left_pending.failing_times(now)).collect();
        let longest_ms = u64::try_from(times.iter().max()?.as_millis()).unwrap_or(u64::MAX);
        Some(FailingKeys { count: times.len() as u64, longest_ms })
    }

    /// Returns the number of blocked keys, and rows for the most urgent and the busiest keys.
    pub(crate) fn report(&self, now: Duration) -> (usize, Vec<KeyReport>) {
        let (blocked, rows) = self.buffer.report(self.left_pending.rows(), now);
        // Only the oldest of the messages that were left pending have a row.
        let with_row = self.left_pending.rows().filter(|row| self.redeliver_at.contains_key(&row.id)).count();
        (blocked + self.redeliver_at.len() - with_row, rows)
    }
}
