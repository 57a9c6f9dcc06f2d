//! Stands in for Redis, and for the requests of a shard's reader, fetcher and acknowledger.
//!
//! As in a session, the tasks look for work after each change to their shard.

use std::collections::{BTreeSet, VecDeque};

use super::workload::{Number, number_of};
use super::world::{Event, World};
use crate::model::ids::ShardId;
use crate::model::retry::Attempts;
use crate::schedule::{FetchPlan, Shard, Slot};

pub(super) struct Tasks {
    pub(super) id: ShardId,
    /// The messages that the reader has yet to read or claim.
    unread: VecDeque<Number>,
    /// The messages that it has read, and that are not acknowledged.
    pub(super) pending: BTreeSet<Number>,
    /// How many of the shard's unacknowledged messages the oracle has been told of.
    checked: usize,
    /// Whether the shard has changed since the tasks last looked.
    is_touched: bool,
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
            checked: 0,
            is_touched: false,
            is_reading: false,
            is_fetching: false,
            is_acknowledging: false,
        }
    }

    pub(super) fn append(&mut self, number: Number) {
        self.is_touched |= self.unread.is_empty();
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
        tasks.is_touched = true;
        self.is_receiver_woken |= self.scheduler.has_work();

        let shard = self.scheduler.shard(tasks.id);
        let finished = shard.unacknowledged();
        for id in &finished[std::mem::replace(&mut tasks.checked, finished.len())..] {
            let number = number_of(*id);
            if self.skipped.remove(&number) {
                self.oracle.remove(number);
            } else {
                self.oracle.finish(number);
            }
        }
        if shard.buffer.parked() > 0 {
            self.first_parked_at.get_or_insert(self.now);
        }
    }

    /// Lets each of the shard's tasks send its next command.
    pub(super) fn run_tasks(&mut self, index: usize) {
        let is_retry_due = self.shard(index).buffer.next_retry().is_some_and(|due| due <= self.now);
        let tasks = &mut self.shards[index];
        if !std::mem::take(&mut tasks.is_touched) && !is_retry_due {
            return;
        }
        if !tasks.is_acknowledging && tasks.checked > 0 {
            tasks.is_acknowledging = true;
            let count = tasks.checked;
            self.after_round_trip(Event::Acknowledged { shard: index, count });
        }
        if self.shard(index).buffer.is_paused() {
            self.drain(index);
        }
        if !self.shard(index).buffer.is_paused() {
            self.advance(index);
            self.start_fetch(index);
            self.start_read(index);
        }
        let turns = &mut self.prime_suspects;
        let has_moved =
            self.scheduler.update(self.shards[index].id, |shard| shard.follow_turns(turns, index));
        if has_moved && let Some(current) = turns.current() {
            self.notice_change(current);
        }
    }

    /// Does what the tasks do regularly, whether or not they are woken.
    pub(super) fn recheck(&mut self, index: usize) {
        self.shards[index].is_touched = true;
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
        if self.now < self.setup.starts_at {
            return;
        }
        let tasks = &mut self.shards[index];
        let plan = self.scheduler.plan_read(tasks.id, self.idle_receivers > 0);
        let may_have_unread = !tasks.unread.is_empty() || self.scheduler.shard(tasks.id).buffer.has_unread();
        if tasks.is_reading || plan.messages == 0 || plan.only_sweeps || !may_have_unread {
            return;
        }
        let numbers: Vec<Number> = tasks.unread.drain(..plan.messages.min(tasks.unread.len())).collect();
        let event = Event::Read { shard: index, has_unread: numbers.len() == plan.messages, numbers };
        tasks.is_reading = true;
        self.after_round_trip(event);
    }

    pub(super) fn finish_read(&mut self, index: usize, numbers: &[Number], has_unread: bool) {
        let slots = self.deliver_to_reader(index, numbers);
        let now = self.now;
        self.update(index, |shard| shard.finish_read(slots, has_unread, now));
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
            self.rules().inherit_attempts(&mut slot, None);
            self.oracle.read(&slot);
            self.shards[index].pending.insert(number);
            slots.push(slot);
        }
        slots
    }

    fn claim(&self, number: Number, attempts: Attempts) -> Slot {
        self.rules().slot(self.messages[number].to_entry(number), attempts)
    }

    fn start_fetch(&mut self, index: usize) {
        let tasks = &mut self.shards[index];
        if tasks.is_fetching {
            return;
        }
        self.scheduler.update(tasks.id, |shard| shard.buffer.take_miscounted());
        let plan = self.scheduler.plan_fetch(tasks.id, self.setup.read_ahead);
        if !plan.messages.is_empty() {
            tasks.is_fetching = true;
            self.fetches.push(plan.messages.len());
            self.after_round_trip(Event::Fetched { shard: index, plan });
        }
    }

    pub(super) fn finish_fetch(&mut self, index: usize, plan: &FetchPlan) {
        self.shards[index].is_fetching = false;
        self.shards[index].is_touched = true;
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
        for id in &self.scheduler.shard(tasks.id).unacknowledged()[..count] {
            tasks.pending.remove(&number_of(*id));
        }
        tasks.is_acknowledging = false;
        tasks.checked -= count;
        self.update(index, |shard| shard.acknowledged(count, None));
    }

    pub(super) fn apply_skips(&mut self, index: usize) {
        let is_in_shard = |number: &Number| self.messages[*number].shard(&self.setup) == index;
        let numbers: Vec<Number> = self.skipped.iter().copied().filter(is_in_shard).collect();
        let id_of = |number: Number| self.messages[number].id(number);
        let requests = numbers.into_iter().map(|number| (id_of(number), String::new())).collect();
        let now = self.now;
        self.update(index, |shard| shard.buffer.set_skip_requests(requests, now));
        for (id, _) in self.shard(index).buffer.next_skipped(usize::MAX) {
            let number = number_of(id);
            let entry = self.messages[number].to_entry(number).into();
            self.update(index, |shard| shard.finish_skipped(&[entry]));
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
        self.update(index, Shard::clear);
        for (id, attempts) in self.update(index, |shard| shard.buffer.take_miscounted()) {
            let number = number_of(id);
            assert!(attempts.count <= self.attempts[number].count, "history: {number} is overcounted");
        }
        self.update(index, |shard| shard.buffer.set_paused(false));
    }
}
