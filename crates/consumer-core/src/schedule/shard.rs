//! One shard's messages, from their read to their acknowledgement.

use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;

use super::batch::Batch;
use super::buffer::{Buffer, FetchPlan, QueueId, Removal};
use super::gate::{Gate, OverdueKeys};
use super::key_queue::Settlement;
use super::lane::{Lane, PerLane};
use super::ledger::Room;
use super::pace::Pace;
use super::retained_call::RetainedCall;
use super::slot::{Disposition, Pool, Slot, StoredCount};
use super::waiting_line::WaitingLine;
use crate::model::entry::Entry;
use crate::model::settings::{Order, Settings};
use crate::model::watermarks::Watermarks;

/// The message size assumed before the first read, in bytes.
const INITIAL_MESSAGE_SIZE: usize = 1 << 20;
/// The set of IDs gives up unused memory only if it has room for more than this many.
const MIN_SHRINK_CAPACITY: usize = 1 << 16;
/// The least time between two searches for long calls, each of which visits every running key.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a read or fetch is expected, before Redis is assumed to have stalled.
const REPLY_WAIT: Duration = Duration::from_millis(500);
/// A window that has grown may fill one part in this many of the consumer's memory. Large messages fill a round
/// trip without it.
const MEMORY_PER_GROWN_WINDOW: usize = 8;

/// How far the application has come in a shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    pub last_delivered: Option<EntryId>,
    pub last_acknowledged: Option<EntryId>,
    /// The last time a message was handed out or settled.
    pub handled_at: Duration,
    /// The number of messages that the application is processing.
    pub running: usize,
}

#[derive(Debug)]
pub(crate) struct Shard {
    settings: Arc<Settings>,
    /// The shard's index in its stream.
    pub(crate) index: u32,
    pub(crate) buffer: Buffer,
    pub(crate) progress: Progress,
    /// The calls that go on while the shard moves. Once there are any, the shard gets no more messages.
    pub(crate) retained_calls: HashMap<QueueId, RetainedCall>,
    /// The retained calls that have ended since their handoff last took this list.
    pub(crate) ended_retained_calls: Vec<QueueId>,
    /// Finished messages that Redis has not yet confirmed, in the order they finished.
    finished: Vec<EntryId>,
    /// All messages in `buffer`, including the parked ones, and in `finished`.
    pub(super) tracked_ids: HashSet<EntryId>,
    /// Whether the shard has the process's turn for prime suspects.
    has_suspect_turn: bool,
    /// The prime suspect whose attempt keeps the turn. It can outlive the buffer's messages.
    running_suspect: Option<EntryId>,
    /// The size of recent messages, in bytes. It rises immediately and falls gradually.
    pub(super) message_size: usize,
    /// The messages that the handlers finish.
    pace: Pace,
    /// The messages that are read only to get past them, because they wait behind others of their keys.
    passing: Pace,
    /// Until these times, the next read or fetch is expected to bring a lane more messages.
    expected_until: PerLane<Duration>,
    /// The time of the next search for long calls.
    search_at: Duration,
}

impl Shard {
    pub(super) fn new(settings: Arc<Settings>, index: u32, watermarks: Watermarks, now: Duration) -> Self {
        let gate = Gate::new(watermarks, settings.order);
        let mut buffer = Buffer::new(
            gate,
            settings.max_buffer_bytes,
            settings.read_ahead,
            settings.tenant_separator.clone(),
        );
        buffer.ledger.key_batch = Room::for_key_batch(&settings);
        Shard {
            buffer,
            settings,
            index,
            progress: Progress { handled_at: now, ..Progress::default() },
            retained_calls: HashMap::default(),
            ended_retained_calls: Vec::new(),
            finished: Vec::new(),
            tracked_ids: HashSet::default(),
            has_suspect_turn: false,
            running_suspect: None,
            message_size: INITIAL_MESSAGE_SIZE,
            pace: Pace::default(),
            passing: Pace::default(),
            expected_until: PerLane::default(),
            search_at: Duration::ZERO,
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

    /// Notes the consumer's [round trip](super::RoundTrip).
    pub(crate) fn set_round_trip(&mut self, round_trip: Duration, now: Duration) {
        self.pace.set_round_trip(round_trip, now);
        self.passing.set_round_trip(round_trip, now);
        self.resize_window();
    }

    /// Returns the [demand](super::pace), as far as the settings and the memory allow it.
    fn demand(&self, pace: &Pace) -> usize {
        let max_bytes = self.settings.max_buffer_bytes / MEMORY_PER_GROWN_WINDOW;
        let fitting = max_bytes.min(self.buffer.ledger.window_share()) / self.message_size;
        pace.demand().min(fitting).min(self.settings.max_buffered)
    }

    fn resize_window(&mut self) {
        self.buffer.ledger.max_window = self.settings.read_ahead.max(self.demand(&self.pace));
    }

    /// Returns how many messages the shard normally has in flight: `read_ahead`, or the demand if that is higher.
    pub(super) fn window(&self) -> usize {
        self.buffer.ledger.max_window
    }

    /// Returns how many messages a read must bring to meet the demand.
    pub(super) fn demand_per_read(&self) -> usize {
        let demand = self.demand(&self.pace).max(self.demand(&self.passing));
        if self.buffer.has_unread() { demand / 2 } else { 0 }
    }

    /// Returns the most messages that any read asks for.
    pub(crate) fn largest_read(&self) -> usize {
        self.window().max(self.demand_per_read())
    }

    /// Returns how many messages may be read.
    pub(super) fn room_to_read(&self, has_idle_handlers: bool) -> usize {
        let Settings { read_ahead, max_buffered, .. } = *self.settings;
        let window = self.window();
        let buffered =
            self.in_flight().saturating_sub(self.progress.running + self.buffer.ledger.window_messages());
        let acks_keep_up = self.finished.len() <= window / 2;
        let looks_for_keys = has_idle_handlers && acks_keep_up && self.buffer.needs_other_keys();
        let spare = max_buffered.saturating_sub(buffered);
        // Wait until half a batch is free, to keep reads large. Read past it only to find other
        // keys for idle handlers, or the later messages of batches per key.
        let messages = if buffered + read_ahead.div_ceil(2) <= window {
            // Parked messages take no room, so the window is free while a burst is being passed.
            let to_pass = if looks_for_keys { self.demand(&self.passing) / 2 } else { 0 };
            (window - buffered).max(to_pass.min(spare))
        } else if looks_for_keys {
            self.largest_read().min(spare)
        } else if acks_keep_up && buffered + window <= max_buffered && self.buffer.may_read_for_batches() {
            window
        } else {
            return 0;
        };
        messages.min(self.buffer.room_for(self.message_size))
    }

    /// Buffers the result of a read or claim. `has_unread` says that it stopped before the shard's end.
    pub(crate) fn finish_read(&mut self, slots: Vec<Slot>, has_unread: bool, now: Duration) {
        self.expected_until[Lane::Fresh] = Duration::ZERO;
        let messages = slots.len();
        let ready_before = self.buffer.fresh_keys();
        self.push(slots);
        let became_ready = self.buffer.fresh_keys().saturating_sub(ready_before);
        self.passing.add(messages.saturating_sub(became_ready), now);
        self.buffer.set_has_unread(has_unread);
    }

    /// Buffers messages that were read or claimed.
    pub(crate) fn push(&mut self, slots: Vec<Slot>) {
        if let Some(largest) = slots.iter().map(|slot| slot.entry.size).max() {
            self.message_size = largest.max(self.message_size / 8);
            self.resize_window();
        }
        for slot in slots {
            let entry = Arc::clone(&slot.entry);
            if !self.tracked_ids.insert(entry.position) {
                continue;
            }
            let only_group = entry.reserved(envelope::ONLY_GROUP);
            if only_group.is_some_and(|group| group != self.settings.consumer_group.as_bytes()) {
                self.finished.push(entry.position);
                continue;
            }
            let key = match self.settings.order {
                Order::Key => entry.key(),
                Order::Shard => None,
            };
            self.buffer.push(key, slot);
        }
    }

    /// Returns whether a pending message is neither in flight, parked nor retained.
    pub(crate) fn may_claim(&self, id: EntryId) -> bool {
        !self.tracked_ids.contains(&id) && !self.is_retained(id)
    }

    /// Returns whether a handler outside the buffer may be running for the message.
    fn is_retained(&self, id: EntryId) -> bool {
        self.buffer.running_elsewhere().contains_key(&id)
            || self.retained_calls.values().flat_map(RetainedCall::ids).any(|retained| retained == id)
    }

    /// See [`Buffer::set_overdue`].
    pub(crate) fn set_overdue(&mut self, overdue: &Arc<OverdueKeys>, added: &[Arc<[u8]>]) {
        self.buffer.set_overdue(overdue, self.index, added);
    }

    /// Like [`Self::clear`], but the running messages become [`Self::retained_calls`].
    pub(crate) fn retain_running(&mut self) {
        self.retained_calls = self.buffer.retain_handed_out();
        self.clear();
    }

    /// Returns when the last of the messages that are still running was handed out.
    pub(crate) fn newest_running_since(&self) -> Option<Duration> {
        let retained = self.retained_calls.values().filter(|call| call.is_running());
        retained.map(|call| call.running_since).chain(self.buffer.newest_running_since()).max()
    }

    /// See [`Scheduler::plan_fetch`](super::Scheduler::plan_fetch).
    pub(super) fn plan_fetch(&mut self, max: usize, has_room_for_large_retry: bool) -> FetchPlan {
        // Handlers must not get far ahead of the acknowledgements.
        let max = if self.finished.len() > self.window() { 0 } else { max.min(self.window()) };
        self.buffer.plan_fetch(max, has_room_for_large_retry)
    }

    /// Takes in the messages of `plan` that are still pending, in its order.
    pub(crate) fn finish_fetch(&mut self, plan: &FetchPlan, fetched: Vec<Slot>) {
        match plan.pool {
            Pool::Backlog => self.expected_until[Lane::Backlog] = Duration::ZERO,
            Pool::Tenant => self.expected_until[Lane::Tenant] = Duration::ZERO,
            Pool::ReadAhead | Pool::Retry | Pool::LongCall => {}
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
        let running_suspect = &mut self.running_suspect;
        let mut is_first = true;
        self.buffer.take(queue_id, batch, now, |slot| {
            progress.running += 1;
            progress.handled_at = now;
            progress.last_delivered = progress.last_delivered.max(Some(slot.entry.position));
            if slot.is_prime_suspect() {
                *running_suspect = Some(slot.entry.position);
            }
            hand_out(slot, std::mem::take(&mut is_first));
        })
    }

    /// Applies the result for a message from [`Self::take`], whose call has taken `call_time`.
    pub(super) fn settle(
        &mut self,
        queue_id: QueueId,
        settlement: Settlement,
        call_time: Duration,
        now: Duration,
    ) {
        if matches!(settlement.disposition, Disposition::Ack) {
            self.pace.count(call_time, now);
            self.resize_window();
        }
        self.progress.running -= 1;
        let is_suspect = self.running_suspect.take_if(|id| *id == settlement.slot.entry.position).is_some();
        // A suspect whose receiver was cancelled keeps its turn, because Redis has it as running.
        if is_suspect && settlement.slot.stored_count != StoredCount::Started {
            self.buffer.end_admission();
        }
        self.progress.handled_at = now;
        if let Some(call) = self.retained_calls.get_mut(&queue_id) {
            call.settle(settlement.slot, settlement.disposition);
            return self.ended_retained_calls.extend((!call.is_running()).then_some(queue_id));
        }
        self.buffer.settle(queue_id, settlement, now, &mut self.finished);
    }

    /// Lets the next prime suspect start without waiting for the attempt of this message, if it has the turn.
    pub(crate) fn stop_waiting_for_suspect(&mut self, id: EntryId) {
        self.running_suspect.take_if(|running| *running == id);
    }

    /// Asks for, takes or passes on the process's turn for prime suspects, as the member `own` of `turns`.
    ///
    /// Returns whether the turn has moved, so that the shard which has it now may have something to do.
    pub(crate) fn follow_turns<T: Copy + Eq>(&mut self, turns: &mut WaitingLine<T>, own: T) -> bool {
        if self.has_suspect_turn {
            if self.running_suspect.is_some() || self.buffer.is_suspect_about_to_start() {
                return false;
            }
            self.has_suspect_turn = false;
            self.buffer.end_admission();
            turns.leave(own);
            if self.buffer.has_waiting_suspect() {
                turns.join(own);
            }
            return true;
        }
        if !self.buffer.has_waiting_suspect() {
            return turns.leave(own);
        }
        turns.join(own);
        self.has_suspect_turn = turns.current() == Some(own);
        if self.has_suspect_turn {
            self.buffer.admit_next_suspect();
        }
        self.has_suspect_turn
    }

    /// Notes that a call of `lane` has ended, and that Redis may have the lane's next messages.
    pub(super) fn expect_more(&mut self, lane: Lane, now: Duration) {
        let is_expected = match lane {
            Lane::Fresh => self.buffer.has_unread(),
            Lane::Tenant => self.buffer.needs_fetch_into(Pool::Tenant),
            Lane::Backlog => self.buffer.needs_fetch_into(Pool::Backlog),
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
            Lane::Tenant => !self.buffer.ledger.pools[Pool::Tenant].is_fetch_waiting,
            Lane::Backlog | Lane::Retry => !self.buffer.ledger.pools[Pool::Backlog].is_fetch_waiting,
        };
        now < self.expected_until[lane] && can_ask()
    }

    /// Returns whether delaying the acknowledgements would collect no more, or more than one read brings.
    ///
    /// Each acknowledgement makes room for a read of its own size, so an earlier one makes both smaller.
    pub(crate) fn is_ack_due(&self) -> bool {
        self.finished.len() >= self.settings.read_ahead || self.buffer.bytes() == 0
    }

    /// Returns the finished messages, which stay in flight until [`Self::acknowledged`].
    pub(crate) fn unacknowledged(&self) -> &[EntryId] {
        &self.finished
    }

    /// Removes the first `count` finished messages. `last` is the highest ID acknowledged, if any.
    pub(crate) fn acknowledged(&mut self, count: usize, last: Option<EntryId>) {
        for id in self.finished.drain(..count) {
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

    /// Forgets the unfinished messages.
    pub(crate) fn clear(&mut self) {
        self.tracked_ids = self.finished.iter().copied().collect();
        self.expected_until = PerLane::default();
        self.buffer.clear();
    }

    /// Forgets all messages. Running ones keep their keys waiting, but their results are discarded.
    pub(crate) fn start_over(&mut self) {
        self.buffer.start_over();
        self.finished.clear();
        self.tracked_ids.clear();
        for call in self.retained_calls.values_mut() {
            call.discards_results = true;
        }
    }

    /// Forgets the [awaited](Buffer::awaited) message, if it still is `id`.
    pub(crate) fn remove_awaited(&mut self, id: EntryId) {
        if self.buffer.remove_awaited(id) {
            self.tracked_ids.remove(&id);
        }
    }

    /// Returns the oldest skipped messages that are neither in flight, parked nor running, and that probably
    /// fit into `max_bytes`. They may not be pending.
    pub(crate) fn unclaimed_skips(&self, max_bytes: usize) -> Vec<EntryId> {
        let unclaimed = self.buffer.skipped_elsewhere().filter(|id| self.may_claim(*id));
        unclaimed.take((max_bytes / self.message_size).max(1)).collect()
    }

    /// Has skipped messages acknowledged. Any dead letters must be stored.
    pub(crate) fn finish_skipped(&mut self, entries: &[Arc<Entry>]) {
        for entry in entries {
            let id = entry.position;
            self.buffer.end_skip_request(id);
            let removal = self.buffer.remove(self.buffer.queue_for(entry.key()), id);
            if removal == Removal::Removed || (removal == Removal::Absent && self.tracked_ids.insert(id)) {
                self.finished.push(id);
            }
        }
    }

    /// Lets go of a skipped message that is no longer pending.
    pub(crate) fn forget_skipped(&mut self, id: EntryId) {
        let queue_id = self.buffer.queue_of_skipped(id);
        self.buffer.end_skip_request(id);
        self.forget(queue_id.map(|queue_id| (id, queue_id)));
    }

    /// Returns how many messages Redis has pending, unless another client has changed that or a reply is on its
    /// way.
    pub(crate) fn expected_pending(&self) -> usize {
        self.tracked_ids.len() + self.buffer.running_elsewhere().len()
    }

    /// Lets go of messages that are no longer pending, unless they are handed out.
    ///
    /// They are not acknowledged. If a failover has lost the delivery, Redis delivers them again, and an `XACK`
    /// would drop them.
    pub(crate) fn forget(&mut self, messages: impl IntoIterator<Item = (EntryId, QueueId)>) {
        for (id, queue_id) in messages {
            if self.buffer.remove(queue_id, id) == Removal::Removed {
                self.tracked_ids.remove(&id);
            }
        }
    }

    /// Returns whether the shard has a message that an operator could want to remove.
    pub(crate) fn has_unfinished(&self) -> bool {
        !self.tracked_ids.is_empty() || !self.buffer.running_elsewhere().is_empty()
    }
}
