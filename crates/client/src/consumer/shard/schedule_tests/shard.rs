//! Stands in for a session, its reader, its fetcher and Redis. Methods make the same calls to the
//! buffer as their namesakes in `ShardSession`.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::envelope;
use rsc_protocol::monitoring::EntryId;

use super::audit;
use super::workload::{Number, Setup, id_of, number_of, seconds};
use super::world::{Event, World};
use crate::consumer::retry::Attempts;
use crate::consumer::shard::buffer::{Buffer, FetchPlan, QueueId, Removal};
use crate::consumer::shard::key_queue::Disposition;
use crate::consumer::shard::rotation::LastCall;
use crate::consumer::shard::slot::{FailingTime, Failure, Isolation, Slot};
use crate::consumer::shard::turns::{Lane, PerLane};
use crate::state::Watermarks;

const STUCK_AFTER: Duration = seconds(2);

pub(super) struct Shard {
    pub(super) buffer: Buffer,
    pub(super) is_queued: PerLane<bool>,
    pub(super) last_call: PerLane<LastCall>,
    pub(super) running: usize,
    /// The messages in the buffer.
    pub(super) buffered: BTreeSet<Number>,
    /// Finished messages that Redis has not yet confirmed.
    pub(super) finished: Vec<(EntryId, Disposition)>,
    /// The messages to skip when their attempt has ended.
    pub(super) deferred_skips: Vec<(QueueId, Number)>,
    /// The messages that the reader has yet to read or claim.
    pub(super) unread: VecDeque<Number>,
    left_pending: BTreeSet<Number>,
    pub(super) has_unread: bool,
    message_size: usize,
    /// The buffer's bytes and parked weight, as the budget knows them.
    budgeted: (usize, usize),
    pub(super) is_draining: bool,
    pub(super) is_fetcher_woken: bool,
    is_reading: bool,
    is_fetching: bool,
    is_acknowledging: bool,
}

impl Shard {
    pub(super) fn new(setup: &Setup) -> Self {
        Shard {
            buffer: Buffer::new(Watermarks::default(), setup.read_ahead),
            is_queued: PerLane::default(),
            last_call: PerLane::default(),
            running: 0,
            buffered: BTreeSet::new(),
            finished: Vec::new(),
            deferred_skips: Vec::new(),
            unread: VecDeque::new(),
            left_pending: BTreeSet::new(),
            has_unread: false,
            message_size: 1 << 20,
            budgeted: (0, 0),
            is_draining: false,
            is_fetcher_woken: false,
            is_reading: false,
            is_fetching: false,
            is_acknowledging: false,
        }
    }

    fn capacity(&self, setup: &Setup, has_idle_receivers: bool) -> usize {
        let in_flight = self.buffered.len() + self.finished.len() - self.buffer.parked();
        let buffered = in_flight.saturating_sub(self.running + self.buffer.fetched());
        let needs_other_keys =
            self.buffer.is_blocked_by_keys() && self.finished.len() <= setup.read_ahead / 2;
        let messages = if buffered <= setup.read_ahead / 2 {
            setup.read_ahead - buffered
        } else if needs_other_keys && has_idle_receivers {
            setup.read_ahead.min(setup.max_buffered.saturating_sub(buffered))
        } else {
            0
        };
        messages.min(self.buffer.room_for(self.message_size, setup.share))
    }

    /// Checks the buffer, and that it has not changed behind the session's back.
    pub(super) fn audit(&self, setup: &Setup) {
        let numbers = audit::check(&self.buffer, setup.share);
        assert!(numbers.iter().eq(&self.buffered), "contents: {numbers:?} instead of {:?}", self.buffered);
        assert_eq!((self.buffer.bytes(), self.buffer.parked_weight()), self.budgeted, "counter: budget");
        for lane in Lane::ALL {
            let is_known = self.is_queued[lane] || self.is_draining;
            assert!(is_known || !self.buffer.has_ready(lane), "wake-up: {lane:?} is ready unnoticed");
        }
    }
}

impl World {
    /// Applies a change to a shard's buffer, and wakes the tasks that can proceed.
    pub(super) fn update<T>(&mut self, index: usize, change: impl FnOnce(&mut Buffer) -> T) -> T {
        let shard = &mut self.shards[index];
        let next_retry = shard.buffer.next_retry();
        let result = change(&mut shard.buffer);
        let buffer = &shard.buffer;
        shard.budgeted = (buffer.bytes(), buffer.parked_weight());
        shard.is_fetcher_woken |=
            buffer.needs_fetch() || buffer.has_miscounted() || buffer.next_retry() != next_retry;
        for lane in Lane::ALL {
            if buffer.has_ready(lane) && !std::mem::replace(&mut shard.is_queued[lane], true) {
                self.lanes[lane].push(index, shard.last_call[lane]);
                self.is_receiver_woken = true;
            }
        }
        result
    }

    /// Lets each of the shard's tasks send its next command.
    pub(super) fn run_shard_tasks(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        if !shard.finished.is_empty() && !std::mem::replace(&mut shard.is_acknowledging, true) {
            let count = shard.finished.len();
            self.after_round_trip(Event::Acknowledged { shard: index, count });
        }
        if self.shards[index].is_draining {
            self.drain(index);
        }
        if !self.shards[index].is_draining {
            self.start_read(index);
            self.start_fetch(index);
        }
    }

    fn start_read(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        let count = shard.capacity(&self.setup, self.idle_receivers > 0);
        if shard.is_reading || count == 0 {
            return;
        }
        // Redelivery goes on while the shard is blocked, but never overtakes the scan after a handoff.
        let first_unread = shard.unread.front().copied().unwrap_or(Number::MAX);
        let is_due = |number: &Number| self.attempts[*number].retry_at <= self.now;
        let due = shard.left_pending.range(..first_unread).copied().filter(is_due);
        let mut numbers: Vec<Number> = due.take(count).collect();
        shard.left_pending.retain(|number| !numbers.contains(number));
        let mut has_unread = shard.has_unread;
        if numbers.is_empty() && !shard.buffer.is_shard_blocked() {
            numbers.extend(shard.unread.drain(..count.min(shard.unread.len())));
            has_unread = numbers.len() == count;
        }
        if !numbers.is_empty() || has_unread != shard.has_unread {
            shard.is_reading = true;
            self.after_round_trip(Event::Read { shard: index, numbers, has_unread });
        }
    }

    pub(super) fn finish_read(&mut self, index: usize, numbers: &[Number], has_unread: bool) {
        let shard = &mut self.shards[index];
        shard.is_reading = false;
        if std::mem::replace(&mut shard.has_unread, has_unread) && !has_unread {
            self.turns.stop_expecting_read();
            self.is_receiver_woken = true;
        }
        if let Some(largest) = numbers.iter().map(|number| self.messages[*number].size).max() {
            shard.message_size = largest.max(shard.message_size / 8);
        }
        for &number in numbers {
            if self.deleted.contains(&number) {
                self.oracle.remove(number);
                continue;
            }
            let mut slot = self.claim(number, self.attempts[number]);
            slot.epoch = self.messages[number].epoch;
            self.inherit_failure(&mut slot);
            self.oracle.read(&slot);
            self.shards[index].buffered.insert(number);
            let entry = Arc::clone(&slot.entry);
            let share = self.setup.share;
            self.update(index, |buffer| buffer.push(entry.reserved(envelope::KEY), slot, share));
        }
    }

    fn claim(&self, number: Number, attempts: Attempts) -> Slot {
        let mut slot = self.messages[number].to_slot(number, attempts);
        slot.is_early = attempts.retry_at > self.now;
        slot
    }

    fn inherit_failure(&self, slot: &mut Slot) {
        let retries = &self.setup.retries;
        let failing_for = retries.min_failing_time(slot.attempts.failures());
        if retries.must_run_alone(&slot.attempts) {
            slot.blame_for_crash("crashed".into(), failing_for, retries);
        } else if slot.attempts.failures() > 0 {
            let failing_time = FailingTime::stopped_at(failing_for);
            slot.failure = Some(Arc::new(Failure { error: "failed".into(), is_final: false, failing_time }));
            slot.isolation = Isolation::BatchOf(1);
        }
    }

    fn start_fetch(&mut self, index: usize) {
        let now = self.now;
        let shard = &mut self.shards[index];
        let is_retry_due = shard.buffer.next_retry().is_some_and(|due| due <= now);
        if shard.is_fetching || !(std::mem::take(&mut shard.is_fetcher_woken) || is_retry_due) {
            return;
        }
        if is_retry_due {
            self.update(index, |buffer| audit::in_fixed_order(buffer, |buffer| buffer.start_retries(now)));
        }
        let shard = &mut self.shards[index];
        let max = if shard.finished.len() > self.setup.read_ahead { 0 } else { self.setup.read_ahead };
        let plan = shard.buffer.plan_fetch(max, self.setup.share);
        if plan.messages.is_empty() {
            shard.buffer.finish_fetch(&plan, Vec::new());
        } else {
            shard.is_fetching = true;
            self.after_round_trip(Event::Fetched { shard: index, plan });
        }
        self.shards[index].buffer.take_miscounted();
    }

    pub(super) fn finish_fetch(&mut self, index: usize, plan: &FetchPlan) {
        self.shards[index].is_fetching = false;
        self.shards[index].is_fetcher_woken = true;
        if self.has_fault(0.1) {
            return;
        }
        let pending = plan.messages.iter().filter(|request| !self.deleted.contains(&number_of(request.id)));
        let slots = pending.map(|request| self.claim(number_of(request.id), request.attempts)).collect();
        for id in self.update(index, |buffer| buffer.finish_fetch(plan, slots)) {
            self.forget_deleted(index, number_of(id));
        }
    }

    fn forget_deleted(&mut self, index: usize, number: Number) {
        assert!(self.deleted.contains(&number), "exactly once: {number} is forgotten while it is pending");
        self.shards[index].buffered.remove(&number);
        self.oracle.remove(number);
    }

    pub(super) fn acknowledged(&mut self, index: usize, count: usize) {
        let shard = &mut self.shards[index];
        shard.is_acknowledging = false;
        for (id, disposition) in shard.finished.drain(..count) {
            if disposition == Disposition::LeavePending {
                shard.left_pending.insert(number_of(id));
            }
        }
        self.update(index, |_| {});
    }

    pub(super) fn skip(&mut self, index: usize, queue: QueueId, number: Number) {
        let removal = self.update(index, |buffer| buffer.remove(queue, id_of(number)));
        let shard = &mut self.shards[index];
        match removal {
            Removal::Removed => {
                shard.buffered.remove(&number);
                shard.finished.push((id_of(number), Disposition::Ack));
                self.oracle.remove(number);
            }
            Removal::HandedOut => shard.deferred_skips.push((queue, number)),
            Removal::Absent => assert!(!shard.buffered.contains(&number), "contents: {number} is not found"),
        }
    }

    pub(super) fn park_slow_keys(&mut self, index: usize) {
        let now = self.now;
        let has_idle_receivers = self.idle_receivers > 0;
        let shard = &self.shards[index];
        let is_full = shard.capacity(&self.setup, has_idle_receivers) == 0 || shard.buffer.needs_fetch();
        let has_unread = shard.has_unread;
        let key_counts = self.shards.iter().map(|shard| shard.buffer.key_counts()).sum();
        let park = |buffer: &mut Buffer| {
            if let Some(deadline) = now.checked_sub(STUCK_AFTER)
                && is_full
                && has_idle_receivers
            {
                buffer.block_stuck_keys(deadline);
            }
            buffer.park_busy_keys(is_full || has_unread, key_counts, now);
            buffer.end_long_round(now);
        };
        self.update(index, |buffer| audit::in_fixed_order(buffer, park));
    }

    /// Ends the shard's wait for a message that was deleted.
    pub(super) fn check_awaited(&mut self, index: usize) {
        if let Some((id, _)) = self.shards[index].buffer.awaited()
            && self.deleted.contains(&number_of(id))
            && self.update(index, |buffer| buffer.remove_awaited(id))
        {
            self.forget_deleted(index, number_of(id));
        }
    }

    /// Clears the buffer once nothing is in progress. The shard is then granted back, and scanned.
    fn drain(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        if shard.running > 0 || shard.is_reading || shard.is_fetching || shard.is_acknowledging {
            return;
        }
        shard.is_draining = false;
        shard.deferred_skips.clear();
        shard.unread.extend(std::mem::take(&mut shard.buffered));
        shard.unread.make_contiguous().sort_unstable();
        for (id, attempts) in self.update(index, Buffer::clear) {
            let number = number_of(id);
            assert!(attempts.count <= self.attempts[number].count, "history: {number} is overcounted");
        }
    }
}
