//! The state of one shard, shared by its reader, its fetcher, its ack task and the receivers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, MAX_REPORTED_KEYS, ShardReport};
use rsc_protocol::{AssignedShard, envelope};
use rsc_redis::{RedisClientError, ReplicationError};
use tokio::sync::{Notify, watch};

use super::budget::Budget;
use super::buffer::{Buffer, FetchPlan, KeyCounts, QueueId, Removal};
use super::failure_list;
use super::fence::Owner;
use super::key_queue::Disposition;
use super::left_pending::LeftPending;
use super::ready::ReadyQueue;
use super::rotation::{LastCall, Remaining};
use super::skips::{Cause, Skips};
use super::slot::{FailedMessage, FailingTime, Isolation, Slot, StoredCount};
use super::turns::{Batch, Lane, PerLane, Turn};
use crate::consumer::context::Context;
use crate::consumer::entries::Entry;
use crate::consumer::lease::{Phase, ShardLease};
use crate::consumer::options::Order;
use crate::consumer::retry::Attempts;
use crate::state::Watermarks;

/// How long a handoff waits for acknowledgements once no handler is running.
const HANDOFF_ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The message size assumed before the first read, in bytes.
const INITIAL_MESSAGE_SIZE: usize = 1 << 20;
/// Beyond this many messages left pending, redelivery relies only on the idle time in Redis.
const MAX_TRACKED_FAILURES: usize = 10_000;
/// A handler that has run this long blocks its key, if the key's backlog keeps other keys waiting.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How many retried messages, besides the oldest, are checked per second for being still pending.
const CHECKS_PER_ROUND: usize = 256;
/// The set of IDs gives up unused memory only if it has room for more than this many.
const MIN_SHRINK_CAPACITY: usize = 1 << 16;

/// A message that was handed out. It must be passed to [`ShardSession::settle`].
pub(crate) struct Taken {
    pub(crate) session: Arc<ShardSession>,
    pub(crate) queue: QueueId,
    pub(crate) slot: Slot,
    /// Whether no earlier message of the queue was handed out with it.
    pub(crate) is_first: bool,
}

#[derive(Debug)]
struct State {
    buffer: Buffer,
    /// Whether the session is in each lane of the ready queue.
    is_queued: PerLane<bool>,
    last_call: PerLane<LastCall>,
    /// Finished messages that Redis has not yet confirmed, in the order they finished.
    finished: Vec<(EntryId, Disposition)>,
    /// All messages in `buffer`, including the parked ones, and in `finished`.
    tracked_ids: HashSet<EntryId>,
    /// The earliest redelivery time of each message that was left pending.
    retry_at: HashMap<EntryId, Duration>,
    skips: Skips,
    left_pending: LeftPending,
    /// The size of recent messages, in bytes. It rises immediately and falls gradually.
    message_size: usize,
    progress: Progress,
    owner: Owner,
    /// Set from [`ShardSession::start_over`] until the reader has followed. It holds the attempts of the
    /// dropped messages whose record in Redis is out of date.
    restart: Option<Vec<(EntryId, Attempts)>>,
}

/// A session's progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) last_delivered: Option<EntryId>,
    pub(crate) last_acknowledged: Option<EntryId>,
    /// The time of the last successful read, including empty reads.
    pub(crate) read_at: Duration,
    /// The last time a message was handed out or settled.
    pub(crate) handled_at: Duration,
    pub(crate) draining_since: Duration,
    /// The number of messages that the application is processing.
    pub(crate) running: usize,
    /// Whether the reader may have a read in progress.
    pub(crate) is_reading: bool,
}

/// The member's ownership of one shard, from the grant until it is released or lost.
pub(crate) struct ShardSession {
    pub(crate) context: Arc<Context>,
    pub(crate) lease: Arc<ShardLease>,
    /// Whether a rebalance callback for this shard is running.
    pub(crate) in_callback: AtomicBool,
    /// Limits the warning about deleted pending messages to one.
    pub(super) deletion_warning: Once,
    /// Whether the fence's key had the wrong type when its script last ran.
    pub(super) is_fence_damaged: AtomicBool,
    /// Whether the session has found its entry in the fence missing since the reader last looked.
    pub(super) needs_scan: AtomicBool,
    /// Why replicas did not confirm the last read, claim or acknowledgement that Redis executed.
    pub(super) unconfirmed: Mutex<Option<ReplicationError>>,
    pub(super) budget: Arc<Budget>,
    pub(crate) ready: Arc<ReadyQueue>,
    /// Whether the last read or claim stopped before the end of the shard.
    has_unread: AtomicBool,
    state: Mutex<State>,
    /// Signals free buffer space or the progress of a drain.
    pub(super) wake_reader: Notify,
    pub(super) wake_fetcher: Notify,
    pub(super) wake_acks: Notify,
    pub(super) wake_reports: Notify,
    pub(super) started_over: Notify,
    is_finished: watch::Sender<bool>,
    this: Weak<Self>,
}

impl ShardSession {
    pub(crate) fn new(
        context: Arc<Context>,
        lease: ShardLease,
        budget: Arc<Budget>,
        ready: Arc<ReadyQueue>,
        watermarks: Watermarks,
    ) -> Arc<Self> {
        let now = context.clock.now();
        let progress = Progress { read_at: now, handled_at: now, ..Progress::default() };
        let state = State {
            buffer: Buffer::new(watermarks, context.options.read_ahead),
            is_queued: PerLane::default(),
            last_call: PerLane::default(),
            finished: Vec::new(),
            tracked_ids: HashSet::default(),
            retry_at: HashMap::default(),
            skips: Skips::default(),
            left_pending: LeftPending::default(),
            message_size: INITIAL_MESSAGE_SIZE,
            progress,
            owner: Owner::new(),
            restart: None,
        };
        budget.add_shard();
        Arc::new_cyclic(|this| ShardSession {
            context,
            lease: Arc::new(lease),
            in_callback: AtomicBool::new(false),
            deletion_warning: Once::new(),
            is_fence_damaged: AtomicBool::new(false),
            needs_scan: AtomicBool::new(false),
            unconfirmed: Mutex::default(),
            budget,
            ready,
            has_unread: AtomicBool::new(false),
            state: Mutex::new(state),
            wake_reader: Notify::new(),
            wake_fetcher: Notify::new(),
            wake_acks: Notify::new(),
            wake_reports: Notify::new(),
            started_over: Notify::new(),
            is_finished: watch::Sender::new(false),
            this: Weak::clone(this),
        })
    }

    pub(crate) fn key(&self) -> &str {
        &self.lease.stream_key
    }

    /// Applies a change, then updates the budget and wakes the tasks that can proceed.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let bytes = state.buffer.bytes();
        let parked_weight = state.buffer.parked_weight();
        let next_retry = state.buffer.next_retry();
        let result = change(&mut state);
        self.budget.resize(bytes, state.buffer.bytes());
        self.budget.resize_parked(parked_weight, state.buffer.parked_weight());
        let wake_fetcher = state.buffer.needs_fetch()
            || state.buffer.has_miscounted()
            || state.buffer.next_retry() != next_retry;
        let new_lanes = Lane::ALL.map(|lane| {
            let is_new = state.buffer.has_ready(lane) && !std::mem::replace(&mut state.is_queued[lane], true);
            is_new.then_some((lane, state.last_call[lane]))
        });
        let wake_reader = self.capacity_of(&state) > 0
            || (state.progress.running == 0 && self.lease.phase() == Phase::Draining);
        drop(state);
        for (lane, last_call) in new_lanes.into_iter().flatten() {
            self.ready.push(lane, Weak::clone(&self.this), last_call);
        }
        if wake_reader {
            self.wake_reader.notify_one();
        }
        if wake_fetcher {
            self.wake_fetcher.notify_one();
        }
        result
    }

    /// Adopts new watermarks. The lease must already have the fencing token that came with them.
    pub(crate) fn set_watermarks(&self, watermarks: &Watermarks) {
        if self.watermarks() != *watermarks {
            self.update(|state| state.buffer.set_watermarks(watermarks));
        }
    }

    pub(super) fn watermarks(&self) -> Watermarks {
        self.state.lock().buffer.watermarks().clone()
    }

    pub(crate) fn start_draining(&self) {
        if self.lease.transition(&[Phase::Reading], Phase::Draining) {
            self.state.lock().progress.draining_since = self.context.clock.now();
        }
    }

    /// Returns whether a message is being handled, and has not reached `handler_timeout`.
    pub(crate) fn has_running_handler(&self) -> bool {
        let now = self.context.clock.now();
        let running_since = self.state.lock().buffer.newest_running_since();
        running_since.is_some_and(|since| now.saturating_sub(since) < self.context.options.handler_timeout)
    }

    /// Returns when the running drain times out (protocol: "Shard handoff").
    pub(super) fn drain_deadline(&self) -> Duration {
        let options = &self.context.options;
        let member = &self.lease.member;
        let state = self.state.lock();
        let draining_since = state.progress.draining_since;
        let last_progress = draining_since.max(state.progress.handled_at);
        let deadline = if let Some(stopping_since) = member.stopping_since.get() {
            *stopping_since + options.drain_timeout
        } else if let Some(running_since) = state.buffer.newest_running_since() {
            // The extra time covers recording the attempt before the handler starts, and acknowledging
            // the messages that finish beside an overdue one.
            last_progress.max(running_since + options.handler_timeout) + options.command_timeout
        } else if self.unconfirmed.lock().is_some() {
            // The next owner could not work either, and after a failover it would repeat these messages.
            Duration::MAX
        } else {
            last_progress + HANDOFF_ACK_TIMEOUT
        };
        deadline.min(draining_since.saturating_add(member.max_drain_time()))
    }

    /// Resumes reading under a new grant. Returns `false` if the session is no longer draining.
    pub(crate) fn resume(&self, shard: AssignedShard) -> bool {
        let resumed = self.lease.resume(shard);
        self.update(|_| resumed)
    }

    /// Marks the shard as lost, unless it has already been drained.
    pub(crate) fn abandon(&self) {
        self.lease.transition(&[Phase::Reading, Phase::Draining], Phase::Lost);
    }

    /// Ends the session, which stops its ack task and lets the shard's next session start.
    pub(crate) fn finish(&self) {
        self.set_reading(false);
        self.clear_buffer();
        self.budget.remove_shard();
        self.is_finished.send_replace(true);
    }

    pub(crate) async fn finished(&self) {
        let _ = self.is_finished.subscribe().wait_for(|finished| *finished).await;
    }

    /// Returns why the shard waits for replicas, if it does.
    pub(crate) fn replication_error(&self) -> Option<RedisClientError> {
        self.unconfirmed.lock().clone().map(RedisClientError::from)
    }

    pub(super) fn owner(&self) -> Owner {
        self.state.lock().owner
    }

    /// Records that Redis has confirmed this entry in the fence.
    pub(super) fn confirm(&self, confirmed: Owner) {
        let owner = &mut self.state.lock().owner;
        if owner.id == confirmed.id {
            owner.count = owner.count.max(confirmed.count);
        }
    }

    /// Forgets all messages because Redis has lost writes, unless the owner's ID is no longer `owner_id`.
    ///
    /// Redis delivers older messages again. If the newer ones in memory were acknowledged instead of
    /// being repeated after those, their keys would end with an old message.
    pub(super) fn start_over(&self, owner_id: u64) {
        let is_new = self.update(|state| {
            if state.owner.id != owner_id {
                return false;
            }
            state.owner = Owner::new();
            state.restart.get_or_insert_default().extend(state.buffer.start_over());
            state.finished.clear();
            state.tracked_ids.clear();
            state.skips.forget_skipped();
            true
        });
        if is_new {
            log!(
                warn,
                self.context.group,
                shard = self.key(),
                "Redis lost reads or acknowledgements; repeating messages"
            );
            self.started_over.notify_one();
        }
    }

    /// Accepts messages again after [`Self::start_over`]. No earlier read or fetch may be in progress.
    ///
    /// Returns the attempts to record, or `None` if the session has not started over.
    pub(super) fn take_restart(&self) -> Option<Vec<(EntryId, Attempts)>> {
        self.state.lock().restart.take()
    }

    pub(super) fn set_reading(&self, is_reading: bool) {
        self.state.lock().progress.is_reading = is_reading;
    }

    pub(super) fn has_unread(&self) -> bool {
        self.has_unread.load(Ordering::Relaxed)
    }

    pub(super) fn set_has_unread(&self, has_unread: bool) {
        if self.has_unread.swap(has_unread, Ordering::Relaxed) && !has_unread {
            self.ready.stop_expecting_read();
        }
    }

    /// Returns how many messages to read, and the expected size of each in bytes.
    pub(super) fn capacity(&self) -> (usize, usize) {
        let state = self.state.lock();
        (self.capacity_of(&state), state.message_size)
    }

    fn capacity_of(&self, state: &State) -> usize {
        let options = &self.context.options;
        let buffered = state.in_flight().saturating_sub(state.progress.running + state.buffer.fetched());
        // Wait until half a batch is free, to keep reads large. Read past it only to find other
        // keys for idle receivers.
        let messages = if buffered <= options.read_ahead / 2 {
            options.read_ahead - buffered
        } else if self.needs_other_keys_in(state) && self.ready.has_idle_receivers() {
            options.read_ahead.min(options.max_buffered.saturating_sub(buffered))
        } else {
            return 0;
        };
        messages.min(state.buffer.room_for(state.message_size, self.budget.share()))
    }

    /// Returns whether all buffered keys are busy and acknowledgements are keeping up.
    fn needs_other_keys_in(&self, state: &State) -> bool {
        state.buffer.is_blocked_by_keys() && state.finished.len() <= self.context.options.read_ahead / 2
    }

    /// Returns whether the capacity would grow if a receiver became idle, which wakes no reader.
    pub(super) fn needs_other_keys(&self) -> bool {
        self.needs_other_keys_in(&self.state.lock())
    }

    /// See [`Buffer::is_shard_blocked`].
    pub(super) fn is_shard_blocked(&self) -> bool {
        self.state.lock().buffer.is_shard_blocked()
    }

    /// Buffers the result of a read or claim.
    pub(super) fn push(&self, slots: Vec<Slot>) {
        let context = &self.context;
        let largest = slots.iter().map(|slot| slot.entry.size).max().unwrap_or(1);
        let share = self.budget.share();
        let may_crash = slots.iter().any(|slot| slot.isolation == Isolation::Alone);
        self.update(|state| {
            state.progress.read_at = context.clock.now();
            state.message_size = largest.max(state.message_size / 8);
            if let Some(miscounted) = &mut state.restart {
                return miscounted.extend(slots.iter().filter_map(Slot::miscount));
            }
            for slot in slots {
                let entry = Arc::clone(&slot.entry);
                if state.skips.was_skipped(entry.position) || !state.tracked_ids.insert(entry.position) {
                    continue;
                }
                state.retry_at.remove(&entry.position);
                let only_group = entry.reserved(envelope::ONLY_GROUP);
                if only_group.is_some_and(|group| group != context.group.consumer_group().as_bytes()) {
                    state.finished.push((entry.position, Disposition::Ack));
                    self.wake_acks.notify_one();
                } else {
                    state.buffer.push(self.ordering_key(&entry), slot, share);
                }
            }
        });
        // The process may not live until the next regular report.
        if may_crash {
            self.wake_reports.notify_one();
        }
    }

    /// Returns the key that orders a message, or `None` if it is processed in shard order.
    fn ordering_key<'a>(&self, entry: &'a Entry) -> Option<&'a [u8]> {
        let options = &self.context.options;
        if options.order == Order::Shard {
            return None;
        }
        let key = entry.key();
        if key.is_none() && options.concurrency > 1 {
            self.context.keyless_notice.call_once(|| {
                log!(
                    info,
                    self.context.group,
                    shard = self.key(),
                    "messages without a key run one at a time per shard"
                );
            });
        }
        key
    }

    /// See [`Buffer::key_counts`].
    pub(crate) fn key_counts(&self) -> KeyCounts {
        self.state.lock().buffer.key_counts()
    }

    /// Parks the keys that keep others waiting: those with a long backlog, and those whose handler does
    /// not return while their messages keep idle receivers from work. Also limits their own wait.
    ///
    /// `key_counts` is the sum over all of the consumer's shards.
    pub(crate) fn park_slow_keys(&self, key_counts: KeyCounts) {
        let now = self.context.clock.now();
        self.update(|state| {
            let is_full = self.capacity_of(state) == 0 || state.buffer.needs_fetch();
            if let Some(deadline) = now.checked_sub(STUCK_AFTER)
                && is_full
                && self.ready.has_idle_receivers()
            {
                state.buffer.block_stuck_keys(deadline);
            }
            // A full buffer has room for a moment whenever a message finishes.
            state.buffer.park_busy_keys(is_full || self.has_unread(), key_counts, now);
            state.buffer.end_long_round(now);
        });
    }

    /// Starts the retries that are due, and selects up to `max` messages to fetch.
    pub(super) fn start_retries_and_plan_fetch(&self, max: usize) -> FetchPlan {
        let now = self.context.clock.now();
        if self.next_retry().is_some_and(|due| due <= now) {
            self.update(|state| state.buffer.start_retries(now));
        }
        // `update` would wake the fetcher itself. It is not needed, because a plan changes no total.
        let mut state = self.state.lock();
        // Handlers must not get far ahead of the acknowledgements.
        let max = if state.finished.len() > self.context.options.read_ahead { 0 } else { max };
        let plan = state.buffer.plan_fetch(max, self.budget.share());
        if plan.messages.is_empty() {
            state.buffer.finish_fetch(&plan, Vec::new());
        }
        plan
    }

    /// See [`Buffer::take_miscounted`].
    pub(super) fn take_miscounted(&self) -> Vec<(EntryId, Attempts)> {
        self.state.lock().buffer.take_miscounted()
    }

    /// See [`Buffer::restore_miscounted`].
    pub(super) fn restore_miscounted(&self, miscounted: Vec<(EntryId, Attempts)>) {
        self.state.lock().buffer.restore_miscounted(miscounted);
    }

    /// See [`Buffer::finish_fetch`].
    pub(super) fn finish_fetch(&self, plan: &FetchPlan, fetched: Vec<Slot>) {
        self.update(|state| {
            if state.restart.is_some() {
                return;
            }
            for id in state.buffer.finish_fetch(plan, fetched) {
                state.tracked_ids.remove(&id);
            }
        });
    }

    /// See [`Buffer::next_retry`].
    pub(super) fn next_retry(&self) -> Option<Duration> {
        self.state.lock().buffer.next_retry()
    }

    /// See [`Buffer::awaited`].
    pub(super) fn awaited(&self) -> Option<(EntryId, u64)> {
        self.state.lock().buffer.awaited()
    }

    /// See [`Buffer::stop_awaiting`].
    pub(super) fn stop_awaiting(&self, id: EntryId) {
        self.update(|state| state.buffer.stop_awaiting(id));
    }

    /// See [`Buffer::remove_awaited`].
    pub(super) fn remove_awaited(&self, id: EntryId) {
        self.update(|state| {
            if state.buffer.remove_awaited(id) {
                state.tracked_ids.remove(&id);
            }
        });
    }

    /// Returns the messages that were left pending and are due again, in ID order and each once.
    pub(super) fn take_due_redeliveries(&self) -> Vec<EntryId> {
        let now = self.context.clock.now();
        let mut state = self.state.lock();
        let mut due: Vec<EntryId> =
            state.retry_at.extract_if(|_, until| now >= *until).map(|(id, _)| id).collect();
        due.sort_unstable();
        due
    }

    pub(super) fn record_empty_read(&self) {
        self.state.lock().progress.read_at = self.context.clock.now();
    }

    /// Returns whether a pending message is neither in flight, parked nor waiting for `max_retry_delay`.
    pub(super) fn may_claim(&self, id: EntryId) -> bool {
        let state = self.state.lock();
        let now = self.context.clock.now();
        !state.tracked_ids.contains(&id) && state.retry_at.get(&id).is_none_or(|until| now >= *until)
    }

    /// Adds the ready messages that `batch` accepts to `taken`. If nothing remains, the caller must
    /// remove the session from the batch's lane of the ready queue.
    pub(super) fn take(
        self: &Arc<Self>,
        batch: &mut Batch,
        now: Duration,
        taken: &mut Vec<Taken>,
    ) -> Remaining {
        let mut guard = self.state.lock();
        let State { buffer, progress, is_queued, .. } = &mut *guard;
        // Reading the phase under the lock ensures that a drain sees every message handed out.
        let is_reading = self.lease.phase() == Phase::Reading;
        if is_reading {
            buffer.take(batch, now, |queue, slot, is_first| {
                progress.running += 1;
                progress.handled_at = now;
                progress.last_delivered = progress.last_delivered.max(Some(slot.entry.position));
                taken.push(Taken { session: Arc::clone(self), queue, slot, is_first });
            });
        }
        is_queued[batch.lane] = is_reading && buffer.has_ready(batch.lane);
        if buffer.needs_fetch() {
            self.wake_fetcher.notify_one();
        }
        if self.capacity_of(&guard) > 0 {
            self.wake_reader.notify_one();
        }
        if guard.is_queued[batch.lane] {
            Remaining::Messages { last_call: guard.last_call[batch.lane] }
        } else {
            Remaining::Nothing
        }
    }

    /// Returns how long a message has been failing, if this session has left it pending before.
    pub(crate) fn failing_time_of(&self, id: EntryId) -> Option<FailingTime> {
        self.state.lock().left_pending.failing_time(id)
    }

    /// See [`LeftPending::stop_failing_time`].
    pub(crate) fn stop_failing_time_of(&self, id: EntryId, at: Duration) {
        self.state.lock().left_pending.stop_failing_time(id, at);
    }

    /// Records the result for a message from [`Self::take`], and ends its turn.
    pub(crate) fn settle(&self, queue: QueueId, slot: Slot, disposition: Disposition, turn: Turn) {
        let now = self.context.clock.now();
        // Redis records such a message as running alone, so it would be blamed for the next one's crash.
        let keeps_turn = turn.is_alone && slot.stored_count == StoredCount::Started;
        let wake_acks = self.update(|state| {
            state.progress.running -= 1;
            state.progress.handled_at = now;
            state.last_call[turn.lane] =
                LastCall { length: turn.elapsed(now), has_been_heavy: state.buffer.has_been_heavy(queue) };
            let finished_before = state.finished.len();
            state.left_pending.record_result(&slot, disposition);
            state.buffer.settle(queue, slot, disposition, turn.shared_time(now), now, &mut state.finished);
            for (id, cause) in state.skips.take_deferred(queue) {
                state.remove(queue, id, cause);
            }
            for index in finished_before..state.finished.len() {
                if let (id, Disposition::LeavePending) = state.finished[index] {
                    state.back_off(id, now, self.context.options.max_retry_delay);
                }
            }
            finished_before == 0 || self.is_ack_due_in(state)
        });
        if keeps_turn {
            self.ready.repeat_turn(turn, &self.this, now);
        } else {
            self.ready.finish(turn, now);
        }
        if wake_acks {
            self.wake_acks.notify_one();
        }
    }

    /// See [`Buffer::clear`].
    pub(super) fn clear_buffer(&self) -> Vec<(EntryId, Attempts)> {
        self.update(|state| {
            state.tracked_ids = state.finished.iter().map(|(id, _)| *id).collect();
            state.buffer.clear()
        })
    }

    /// Returns whether delaying the acknowledgements would hold up reading or collect no more.
    pub(super) fn is_ack_due(&self) -> bool {
        self.is_ack_due_in(&self.state.lock())
    }

    fn is_ack_due_in(&self, state: &State) -> bool {
        state.finished.len() * 2 >= self.context.options.read_ahead || state.buffer.bytes() == 0
    }

    /// Returns the first `max` finished messages, which stay in flight until [`Self::acknowledged`].
    pub(super) fn unacknowledged(&self, max: usize) -> Vec<(EntryId, Disposition)> {
        self.state.lock().finished.iter().take(max).copied().collect()
    }

    /// Removes the first `count` finished messages. `last` is the highest ID acknowledged, if any.
    ///
    /// Does nothing if the session has started over since the owner's ID was `owner_id`.
    pub(super) fn acknowledged(&self, owner_id: u64, count: usize, last: Option<EntryId>) {
        self.update(|state| {
            if state.owner.id != owner_id {
                return;
            }
            for (id, _) in state.finished.drain(..count) {
                state.tracked_ids.remove(&id);
            }
            if state.tracked_ids.capacity() > MIN_SHRINK_CAPACITY.max(state.tracked_ids.len() * 8) {
                state.tracked_ids.shrink_to_fit();
            }
            state.progress.last_acknowledged = state.progress.last_acknowledged.max(last);
        });
    }

    /// Returns the number of messages that are buffered, being processed or being acknowledged.
    pub(crate) fn in_flight(&self) -> u64 {
        self.state.lock().in_flight() as u64
    }

    /// Returns the number of parked messages, which do not count as in flight.
    pub(crate) fn parked(&self) -> u64 {
        self.state.lock().buffer.parked() as u64
    }

    /// Returns whether the shard is not read because the consumer may park no more of its messages.
    pub(crate) fn is_at_parked_limit(&self) -> bool {
        !self.budget.may_park(self.state.lock().buffer.parked_weight())
    }

    pub(crate) fn progress(&self) -> Progress {
        self.state.lock().progress
    }

    /// See [`Buffer::take_slow`].
    pub(crate) fn take_slow(&self, deadline: Duration) -> Vec<EntryId> {
        self.state.lock().buffer.take_slow(deadline)
    }

    /// Returns whether the session knows of a message that an operator could want to remove.
    pub(super) fn has_unfinished(&self) -> bool {
        let state = self.state.lock();
        let now = self.context.clock.now();
        !state.tracked_ids.is_empty()
            || !state.skips.is_empty()
            || !state.left_pending.is_empty()
            || state.retry_at.values().any(|until| now < *until)
    }

    /// Returns the blocked and the busiest keys.
    pub(super) fn report(&self) -> ShardReport {
        let state = self.state.lock();
        let slow_since = self.context.clock.now().saturating_sub(STUCK_AFTER);
        let (blocked, keys) = state.buffer.report(slow_since, state.left_pending.rows());
        // Only the oldest of the messages that were left pending have a row.
        let with_row = state.left_pending.rows().filter(|row| state.retry_at.contains_key(&row.id)).count();
        let blocked_keys = (blocked + state.retry_at.len() - with_row) as u64;
        ShardReport { blocked_keys, keys, ..self.empty_report() }
    }

    /// See [`failure_list::rows`].
    pub(super) fn failures(&self) -> Vec<KeyReport> {
        let state = self.state.lock();
        failure_list::rows(state.buffer.failures(), state.left_pending.all_rows())
    }

    /// Returns a report that only identifies its author.
    pub(super) fn empty_report(&self) -> ShardReport {
        let member = &self.lease.member;
        ShardReport {
            member_id: member.member_id.clone(),
            instance_id: member.instance_id.lock().clone(),
            ..ShardReport::default()
        }
    }

    /// Returns some of the messages that wait for a retry: the oldest, and other ones in each `round`.
    ///
    /// Each has its queue, unless it was left pending.
    pub(super) fn retried_messages(&self, round: usize) -> BTreeMap<EntryId, Option<QueueId>> {
        let state = self.state.lock();
        let mut retried: Vec<_> = state.buffer.retried().map(|(id, queue)| (id, Some(queue))).collect();
        let left_pending: Vec<_> = state.left_pending.rows().map(|row| (row.id, None)).collect();
        drop(state);
        retried.sort_unstable();
        let (oldest, others) = retried.split_at(retried.len().min(MAX_REPORTED_KEYS));
        let pages = others.len().div_ceil(CHECKS_PER_ROUND).max(1);
        let page = others.chunks(CHECKS_PER_ROUND).nth(round % pages).unwrap_or_default();
        left_pending.iter().chain(oldest).chain(page).copied().collect()
    }

    /// Lets go of [retried messages](Self::retried_messages) that are no longer pending.
    pub(super) fn forget(&self, messages: BTreeMap<EntryId, Option<QueueId>>) {
        self.update(|state| {
            for (id, queue) in messages {
                state.forget_failure(id);
                if let Some(queue) = queue {
                    state.remove(queue, id, Cause::NotPending);
                }
            }
        });
    }

    /// Acknowledges skipped messages. One that is handed out is acknowledged after its attempt.
    pub(super) fn skip(&self, ids: impl Iterator<Item = EntryId>) {
        let now = self.context.clock.now();
        self.update(|state| {
            state.skips.expire(now);
            for id in ids {
                state.forget_failure(id);
                if state.skips.record_skip(id, now) {
                    log!(warn, self.context.group, shard = self.key(), %id, "message skipped by an operator");
                }
                if let Some(queue) = state.buffer.queue_of(id) {
                    state.remove(queue, id, Cause::Skipped);
                } else if state.tracked_ids.insert(id) {
                    state.finished.push((id, Disposition::Ack));
                }
                self.wake_acks.notify_one();
            }
        });
    }

    /// See [`Buffer::oldest_failure`].
    pub(crate) fn oldest_failure(&self) -> Option<FailedMessage> {
        self.state.lock().buffer.oldest_failure()
    }
}

impl State {
    fn in_flight(&self) -> usize {
        self.tracked_ids.len() - self.buffer.parked()
    }

    /// Stops reporting and redelivering a message that was left pending.
    fn forget_failure(&mut self, id: EntryId) {
        self.left_pending.forget(id);
        self.retry_at.remove(&id);
    }

    /// Takes a message out of the buffer, now or when its attempt has ended.
    fn remove(&mut self, queue: QueueId, id: EntryId, cause: Cause) {
        match (self.buffer.remove(queue, id), cause) {
            (Removal::Removed, Cause::Skipped) => self.finished.push((id, Disposition::Ack)),
            // Do not acknowledge: if a failover lost the delivery, Redis delivers the message again, and
            // an `XACK` would drop it.
            (Removal::Removed, Cause::NotPending) => drop(self.tracked_ids.remove(&id)),
            (Removal::HandedOut, _) => self.skips.defer(queue, id, cause),
            (Removal::Absent, _) => {}
        }
    }

    /// Delays the redelivery of a message that is left pending.
    fn back_off(&mut self, id: EntryId, now: Duration, delay: Duration) {
        if self.retry_at.len() >= MAX_TRACKED_FAILURES {
            self.retry_at.retain(|_, until| now < *until);
        }
        if self.retry_at.len() < MAX_TRACKED_FAILURES {
            self.retry_at.insert(id, now.saturating_add(delay));
        }
    }
}
