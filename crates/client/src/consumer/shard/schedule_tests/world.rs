//! One consumer in virtual time: its events, its ready queue and the random faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::audit;
use super::handler::{Attempt, Call, Taken};
use super::oracle::Oracle;
use super::shard::Shard;
use super::workload::{EpochLimits, Message, Number, Setup, id_of, millis, pick, seconds};
use crate::consumer::retry::Attempts;
use crate::consumer::shard::buffer::FetchPlan;
use crate::consumer::shard::rotation::{Remaining, Rotation};
use crate::consumer::shard::turns::{Batch, Lane, PerLane, Turn, Turns};

const ROUND_TRIP: Duration = millis(1);
const WATCHDOG_INTERVAL: Duration = millis(250);
/// Longer than any run, because the oracle allows nothing beside a message that runs alone.
const HANDLER_TIMEOUT: Duration = seconds(3_600);
/// Every run with a finite workload ends well before this time.
const DEADLINE: Duration = seconds(600);

pub(super) enum Event {
    Published,
    Read { shard: usize, numbers: Vec<Number>, has_unread: bool },
    Fetched { shard: usize, plan: FetchPlan },
    Acknowledged { shard: usize, count: usize },
    Returned(Vec<Attempt>),
    ReceiverIdle,
    DeadLetterAnswered(Attempt),
    Watchdog,
    Fault,
}

pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    /// Ordered by their time, and then by when they were scheduled.
    events: BTreeMap<(Duration, usize), Event>,
    scheduled: usize,

    pub(super) messages: Vec<Message>,
    published: usize,
    /// The attempts of each message, as Redis records them.
    pub(super) attempts: Vec<Attempts>,
    pub(super) deleted: BTreeSet<Number>,

    pub(super) shards: Vec<Shard>,
    pub(super) turns: Turns,
    pub(super) lanes: PerLane<Rotation<usize>>,
    pub(super) idle_receivers: usize,
    pub(super) is_receiver_woken: bool,

    pub(super) oracle: Oracle,
    pub(super) calls: Vec<Call>,
    pub(super) dead_letters: Vec<Number>,
    pub(super) first_parked_at: Option<Duration>,
}

impl World {
    pub(super) fn new(setup: Setup, mut messages: Vec<Message>, rng: StdRng) -> Self {
        messages.sort_by_key(|message| message.published_at);
        let mut world = World {
            setup,
            rng,
            now: Duration::ZERO,
            events: BTreeMap::new(),
            scheduled: 0,
            published: 0,
            attempts: messages.iter().map(|message| message.inherited).collect(),
            deleted: BTreeSet::new(),
            shards: (0..setup.shards).map(|_| Shard::new(&setup)).collect(),
            turns: Turns::new(HANDLER_TIMEOUT),
            lanes: PerLane::default(),
            idle_receivers: setup.concurrency,
            is_receiver_woken: false,
            oracle: Oracle::new(setup, &messages),
            calls: Vec::new(),
            dead_letters: Vec::new(),
            first_parked_at: None,
            messages,
        };
        world.schedule(Duration::ZERO, Event::Published);
        world.schedule(WATCHDOG_INTERVAL, Event::Watchdog);
        if world.has_faults() {
            world.schedule(Duration::ZERO, Event::Fault);
        }
        world
    }

    pub(super) fn run_until(&mut self, end: Duration) {
        while self.now < end {
            self.step();
        }
        self.audit();
    }

    /// Runs until every message has ended.
    pub(super) fn run_to_end(&mut self) {
        while let Some(number) = self.oracle.unfinished.first() {
            let buffer = &self.shards[self.messages[*number].shard(&self.setup)].buffer;
            assert!(self.now < DEADLINE, "progress: {number} never ends\n{buffer:?}");
            self.step();
        }
        self.audit();
    }

    /// Advances to the next event or retry, and lets every task react.
    fn step(&mut self) {
        let retries = self.shards.iter().filter_map(|shard| shard.buffer.next_retry());
        let next_retry = retries.filter(|due| *due > self.now).min().unwrap_or(Duration::MAX);
        let next_event = self.events.first_entry().unwrap();
        self.now = next_retry.min(next_event.key().0);
        if self.now == next_event.key().0 {
            let event = next_event.remove();
            self.apply(event);
        }
        self.receive();
        (0..self.shards.len()).for_each(|index| self.run_shard_tasks(index));
        if self.shards.iter().any(|shard| shard.buffer.parked() > 0) {
            self.first_parked_at.get_or_insert(self.now);
        }
        // The other workloads are too large to recount so often.
        if self.has_faults() {
            self.audit();
        }
    }

    fn audit(&self) {
        self.shards.iter().for_each(|shard| shard.audit(&self.setup));
        // Only a message that must run alone may keep a fresh one from an idle receiver.
        let is_fresh_ready = |shard: &Shard| !shard.is_draining && shard.buffer.has_ready(Lane::Fresh);
        let is_work_left = self.idle_receivers > 0 && self.shards.iter().any(is_fresh_ready);
        assert!(self.setup.has_crashes || !is_work_left, "wake-up: a receiver is idle beside work");
    }

    pub(super) fn schedule(&mut self, time: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((time, self.scheduled), event);
    }

    /// Schedules a reply from Redis.
    pub(super) fn after_round_trip(&mut self, event: Event) {
        let latency = if self.has_fault(0.1) { millis(self.rng.random_range(1..500)) } else { ROUND_TRIP };
        self.schedule(self.now + latency, event);
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Published => self.publish(),
            Event::Read { shard, numbers, has_unread } => self.finish_read(shard, &numbers, has_unread),
            Event::Fetched { shard, plan } => self.finish_fetch(shard, &plan),
            Event::Acknowledged { shard, count } => self.acknowledged(shard, count),
            Event::Returned(attempts) => self.settle_batch(attempts),
            Event::ReceiverIdle => {
                self.idle_receivers += 1;
                self.is_receiver_woken = true;
            }
            Event::DeadLetterAnswered(attempt) => self.finish_dead_letter(attempt),
            Event::Watchdog => self.watch(),
            Event::Fault => self.inject_fault(),
        }
    }

    fn publish(&mut self) {
        while let Some(message) = self.messages.get(self.published) {
            if message.published_at > self.now {
                return self.schedule(message.published_at, Event::Published);
            }
            self.shards[message.shard(&self.setup)].unread.push_back(self.published);
            self.published += 1;
        }
    }

    fn watch(&mut self) {
        self.is_receiver_woken = true;
        for index in 0..self.shards.len() {
            self.park_slow_keys(index);
            self.check_awaited(index);
        }
        if self.has_faults() && self.now >= self.setup.faults_until {
            self.follow_oldest_epoch();
        }
        self.schedule(self.now + WATCHDOG_INTERVAL, Event::Watchdog);
    }

    /// Hands out batches if a receiver was woken, like `ReadyQueue::next`.
    fn receive(&mut self) {
        if !std::mem::take(&mut self.is_receiver_woken) {
            return;
        }
        while self.idle_receivers > 0
            && let Some((turn, taken)) = self.take()
        {
            self.deliver(turn, taken);
        }
    }

    fn take(&mut self) -> Option<(Turn, Vec<Taken>)> {
        loop {
            let is_waiting = |lane: Lane| !self.lanes[lane].shards.is_empty();
            let waiting = PerLane { fresh: is_waiting(Lane::Fresh), behind: is_waiting(Lane::Behind) };
            let mut batch = self.turns.next_batch(waiting, self.setup.limits, self.now)?;
            let taken = self.fill(&mut batch);
            if let Some(turn) = self.turns.start(&batch, self.now) {
                if batch.lane == Lane::Fresh && taken.iter().any(|taken| self.shards[taken.shard].has_unread)
                {
                    self.turns.expect_read(self.now);
                }
                return Some((turn, taken));
            }
            if batch.waits_to_run_alone() {
                return None;
            }
            assert!(self.lanes[batch.lane].shards.is_empty(), "progress: an empty batch takes nothing");
        }
    }

    fn fill(&mut self, batch: &mut Batch) -> Vec<Taken> {
        let mut taken = Vec::new();
        self.lanes[batch.lane].fill(batch, self.now, |&index, batch| {
            let shard = &mut self.shards[index];
            if !shard.is_draining {
                shard.buffer.take(batch, self.now, |queue, slot, is_first| {
                    shard.running += 1;
                    taken.push(Taken { shard: index, queue, slot, is_first });
                });
            }
            shard.is_fetcher_woken |= shard.buffer.needs_fetch();
            shard.is_queued[batch.lane] = !shard.is_draining && shard.buffer.has_ready(batch.lane);
            if shard.is_queued[batch.lane] {
                Remaining::Messages { last_call: shard.last_call[batch.lane] }
            } else {
                Remaining::Nothing
            }
        });
        taken
    }

    fn has_faults(&self) -> bool {
        !self.setup.faults_until.is_zero()
    }

    /// Returns `true` with this probability, for as long as faults happen.
    pub(super) fn has_fault(&mut self, probability: f64) -> bool {
        self.now < self.setup.faults_until && self.rng.random_bool(probability)
    }

    fn inject_fault(&mut self) {
        let index = self.rng.random_range(0..self.shards.len());
        let buffered = Vec::from_iter(self.shards[index].buffered.iter().copied());
        match self.rng.random_range(0..20) {
            0 => self.shards[index].is_draining = true,
            1..6 => self.draw_epoch_limits(),
            _ if buffered.is_empty() => {}
            6..10 => {
                self.deleted.insert(pick(&mut self.rng, &buffered));
            }
            _ => {
                let number = pick(&mut self.rng, &buffered);
                let queue = self.shards[index].buffer.queue_of(id_of(number)).unwrap();
                self.skip(index, queue, number);
            }
        }
        let next = self.now + millis(self.rng.random_range(1..400));
        if next < self.setup.faults_until {
            self.schedule(next, Event::Fault);
        }
    }

    /// Raises or lowers the watermarks.
    fn draw_epoch_limits(&mut self) {
        let rng = &mut self.rng;
        let plain: u64 = rng.random_range(1..5);
        let held = (0..3).map(|_| (rng.random_range(0..6), plain + rng.random_range(0..2_u64))).collect();
        let keyed = pick(rng, &[None, Some(plain + 1), Some(plain + 2)]);
        let plain = rng.random_bool(0.8).then_some(plain);
        self.set_epoch_limits(EpochLimits { plain, keyed, held });
    }

    /// Sets the watermarks as the coordinator does: they rise only when the older messages have ended.
    fn follow_oldest_epoch(&mut self) {
        let unfinished = self.oracle.unfinished.iter().map(|number| &self.messages[*number]);
        let Some(oldest) = unfinished.clone().next().map(|message| message.epoch) else { return };
        let oldest_keys =
            unfinished.filter(|message| message.epoch == oldest).filter_map(|message| message.key);
        let held = oldest_keys.map(|key| (key, oldest)).collect();
        let keyed = self.oracle.epoch_limits.keyed.map(|_| oldest + 1);
        self.set_epoch_limits(EpochLimits { plain: Some(oldest), keyed, held });
    }

    fn set_epoch_limits(&mut self, limits: EpochLimits) {
        let watermarks = limits.to_watermarks();
        self.oracle.epoch_limits = limits;
        for index in 0..self.shards.len() {
            if *self.shards[index].buffer.watermarks() != watermarks {
                self.update(index, |buffer| {
                    audit::in_fixed_order(buffer, |buffer| buffer.set_watermarks(&watermarks));
                });
            }
        }
    }
}
