//! Stands in for Redis, and for the I/O of a shard's reader, fetcher and ack task.
//!
//! The scheduler makes every decision. A task acts only when it has been woken, so a lost wake-up stops
//! the run.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::workload::{Number, number_of};
use super::world::{Event, World};
use crate::consumer::core::retry::Attempts;
use crate::consumer::core::schedule::{
    Disposition, FailingTime, Failure, FetchPlan, Isolation, Shard, ShardId, Slot, Wakeups,
};

pub(super) struct Tasks {
    pub(super) id: ShardId,
    /// The messages that the reader has yet to read or claim.
    unread: VecDeque<Number>,
    /// The messages that it has read, and that are neither acknowledged nor left pending.
    pub(super) pending: BTreeSet<Number>,
    left_pending: BTreeSet<Number>,
    /// How many of the shard's unacknowledged messages the oracle has been told of.
    checked: usize,
    woken: Wakeups,
    is_reading: bool,
    is_fetching: bool,
    is_acknowledging: bool,
}

impl Tasks {
    pub(super) fn new(id: ShardId) -> Self {
        Tasks {
            id,
            unread: VecDeque::new(),
            pending: BTreeSet::new(),
            left_pending: BTreeSet::new(),
            checked: 0,
            woken: Wakeups::default(),
            is_reading: false,
            is_fetching: false,
            is_acknowledging: false,
        }
    }

    pub(super) fn append(&mut self, number: Number) {
        self.woken.reader |= self.unread.is_empty();
        self.unread.push_back(number);
    }
}

impl World {
    pub(super) fn shard(&self, index: usize) -> &Shard {
        self.scheduler.shard(self.shards[index].id)
    }

    pub(super) fn update<T>(&mut self, index: usize, change: impl FnOnce(&mut Shard) -> T) -> T {
        let result = self.scheduler.update(self.shards[index].id, change);
        self.notice_change(index);
        result
    }

    /// Wakes the tasks and receivers that can proceed, and checks the messages that have finished.
    pub(super) fn notice_change(&mut self, index: usize) {
        let tasks = &mut self.shards[index];
        let wakeups = self.scheduler.take_wakeups(tasks.id, self.idle_receivers > 0);
        tasks.woken.reader |= wakeups.reader;
        tasks.woken.fetcher |= wakeups.fetcher;
        tasks.woken.acks |= wakeups.acks;
        self.is_receiver_woken |= self.scheduler.has_work();

        let shard = self.scheduler.shard(tasks.id);
        let finished = shard.unacknowledged(usize::MAX);
        for (id, disposition) in &finished[std::mem::replace(&mut tasks.checked, finished.len())..] {
            let number = number_of(*id);
            if *disposition == Disposition::Ack && self.skipped.remove(&number) {
                self.oracle.remove(number);
            } else {
                self.oracle.finish(number, *disposition);
            }
        }
        if shard.buffer.parked() > 0 {
            self.first_parked_at.get_or_insert(self.now);
        }
    }

    /// Lets each of the shard's tasks send its next command.
    pub(super) fn run_tasks(&mut self, index: usize) {
        let tasks = &mut self.shards[index];
        if !tasks.is_acknowledging && std::mem::take(&mut tasks.woken.acks) && tasks.checked > 0 {
            tasks.is_acknowledging = true;
            let count = tasks.checked;
            self.after_round_trip(Event::Acknowledged { shard: index, count });
        }
        if self.shard(index).buffer.is_paused() {
            self.drain(index);
        }
        if !self.shard(index).buffer.is_paused() {
            self.start_fetch(index);
            self.start_read(index);
        }
    }

    /// Does what the tasks do regularly, whether or not they are woken.
    pub(super) fn recheck(&mut self, index: usize) {
        self.shards[index].woken.reader = true;
        self.apply_skips(index);
        if let Some((id, _)) = self.shard(index).buffer.awaited()
            && self.deleted.contains(&number_of(id))
        {
            self.update(index, |shard| shard.remove_awaited(id));
            self.end_deleted(index, number_of(id));
        }
    }

    fn advance(&mut self, index: usize) {
        let now = self.now;
        if self.shard(index).needs_advance(now) {
            self.update(index, |shard| shard.advance(now));
        }
    }

    fn start_read(&mut self, index: usize) {
        let tasks = &mut self.shards[index];
        if tasks.is_reading || !std::mem::take(&mut tasks.woken.reader) {
            return;
        }
        let plan = self.scheduler.plan_read(tasks.id, self.idle_receivers > 0);
        if plan.messages == 0 {
            return self.advance(index);
        }
        // Redelivery goes on while the shard is blocked, but never overtakes the scan after a handoff.
        let shard = self.scheduler.shard(tasks.id);
        let first_unread = tasks.unread.front().copied().unwrap_or(Number::MAX);
        let is_due = |number: &Number| shard.may_claim(self.messages[*number].id(*number), self.now);
        let due: Vec<Number> =
            tasks.left_pending.range(..first_unread).copied().filter(is_due).take(plan.messages).collect();
        let event = if !due.is_empty() {
            tasks.left_pending.retain(|number| !due.contains(number));
            Event::Redelivered { shard: index, numbers: due }
        } else if !plan.only_redelivers && (!tasks.unread.is_empty() || shard.buffer.has_unread()) {
            let numbers: Vec<Number> = tasks.unread.drain(..plan.messages.min(tasks.unread.len())).collect();
            Event::Read { shard: index, has_unread: numbers.len() == plan.messages, numbers }
        } else {
            return;
        };
        tasks.is_reading = true;
        self.after_round_trip(event);
    }

    pub(super) fn finish_read(&mut self, index: usize, numbers: &[Number], has_unread: bool) {
        let slots = self.deliver_to_reader(index, numbers);
        self.update(index, |shard| shard.finish_read(slots, has_unread));
    }

    pub(super) fn finish_redelivery(&mut self, index: usize, numbers: &[Number]) {
        let slots = self.deliver_to_reader(index, numbers);
        self.update(index, |shard| shard.push(slots));
    }

    fn deliver_to_reader(&mut self, index: usize, numbers: &[Number]) -> Vec<Slot> {
        self.shards[index].is_reading = false;
        let mut slots = Vec::new();
        for &number in numbers {
            if self.deleted.contains(&number) {
                self.end_deleted(index, number);
            }
            if !self.oracle.unfinished.contains(&number) {
                continue;
            }
            let mut slot = self.claim(number, self.attempts[number]);
            slot.epoch = self.messages[number].epoch;
            self.inherit_failure(&mut slot);
            self.oracle.read(&slot);
            self.shards[index].pending.insert(number);
            slots.push(slot);
        }
        slots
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
        let is_retry_due = self.shard(index).buffer.next_retry().is_some_and(|due| due <= self.now);
        let tasks = &mut self.shards[index];
        if tasks.is_fetching || !(tasks.woken.fetcher || is_retry_due) {
            return;
        }
        self.advance(index);
        let tasks = &mut self.shards[index];
        tasks.woken.fetcher = false;
        let plan = self.scheduler.update(tasks.id, |shard| {
            shard.buffer.take_miscounted();
            shard.plan_fetch(self.setup.read_ahead)
        });
        if !plan.messages.is_empty() {
            tasks.is_fetching = true;
            self.after_round_trip(Event::Fetched { shard: index, plan });
        }
    }

    pub(super) fn finish_fetch(&mut self, index: usize, plan: &FetchPlan) {
        self.shards[index].is_fetching = false;
        self.shards[index].woken.fetcher = true;
        if self.has_fault(0.1) {
            return;
        }
        let pending = plan.messages.iter().filter(|request| !self.deleted.contains(&number_of(request.id)));
        let slots = pending.map(|request| self.claim(number_of(request.id), request.attempts)).collect();
        self.update(index, |shard| shard.finish_fetch(plan, slots));
        for request in &plan.messages {
            let number = number_of(request.id);
            if self.deleted.contains(&number) && !self.shard(index).tracked_ids.contains(&request.id) {
                self.end_deleted(index, number);
            }
        }
    }

    /// Ends a deleted message that the shard has let go of, unless a skip has ended it before.
    fn end_deleted(&mut self, index: usize, number: Number) {
        if self.oracle.unfinished.contains(&number) {
            self.shards[index].pending.remove(&number);
            self.skipped.remove(&number);
            self.oracle.remove(number);
        }
    }

    pub(super) fn acknowledged(&mut self, index: usize, count: usize) {
        let tasks = &mut self.shards[index];
        for (id, disposition) in self.scheduler.shard(tasks.id).unacknowledged(count) {
            tasks.pending.remove(&number_of(id));
            if disposition == Disposition::LeavePending {
                tasks.left_pending.insert(number_of(id));
            }
        }
        tasks.is_acknowledging = false;
        tasks.checked -= count;
        tasks.woken.acks |= tasks.checked > 0;
        self.update(index, |shard| shard.acknowledged(count, None));
    }

    pub(super) fn apply_skips(&mut self, index: usize) {
        let is_in_shard = |number: &Number| self.messages[*number].shard(&self.setup) == index;
        let numbers: Vec<Number> = self.skipped.iter().copied().filter(is_in_shard).collect();
        let ids: Vec<_> = numbers.into_iter().map(|number| self.messages[number].id(number)).collect();
        if !ids.is_empty() {
            let now = self.now;
            self.update(index, |shard| shard.skip(ids.into_iter(), now));
        }
    }

    /// Clears the shard once nothing is in progress. It is then granted back, and scanned.
    fn drain(&mut self, index: usize) {
        let is_running = self.shard(index).progress.running > 0;
        let tasks = &mut self.shards[index];
        if is_running || tasks.is_reading || tasks.is_fetching || tasks.is_acknowledging {
            return;
        }
        tasks.unread.extend(std::mem::take(&mut tasks.pending));
        tasks.unread.make_contiguous().sort_unstable();
        for (id, attempts) in self.update(index, Shard::clear) {
            let number = number_of(id);
            assert!(attempts.count <= self.attempts[number].count, "history: {number} is overcounted");
        }
        self.update(index, |shard| shard.buffer.set_paused(false));
    }
}
