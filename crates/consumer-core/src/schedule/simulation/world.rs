//! One consumer in virtual time: its events, its receivers and the random faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::handler::Call;
use super::oracle::Oracle;
use super::tasks::Tasks;
use super::workload::{EpochLimits, Message, Number, Setup, millis, pick, seconds};
use crate::model::retry::Attempts;
use crate::model::watermarks::Watermarks;
use crate::schedule::buffer::audit;
use crate::schedule::lane::Lane;
use crate::schedule::{FetchPlan, Scheduler, WaitingLine};
use crate::shared::attempt::Attempt;

/// The interval at which receivers and readers ask again without having been woken.
const TICK_INTERVAL: Duration = millis(100);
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
    Tick,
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
    pub(super) skipped: BTreeSet<Number>,

    pub(super) scheduler: Scheduler,
    pub(super) shards: Vec<Tasks>,
    /// The positions of the shards that have a prime suspect to run.
    pub(super) prime_suspects: WaitingLine<usize>,
    pub(super) idle_receivers: usize,
    pub(super) is_receiver_woken: bool,

    pub(super) oracle: Oracle,
    pub(super) calls: Vec<Call>,
    pub(super) dead_letters: Vec<Number>,
    pub(super) first_parked_at: Option<Duration>,
    /// The most memory that the loaded messages have used at a tick.
    pub(super) peak_bytes: usize,
    /// The number of messages in each fetch.
    pub(super) fetches: Vec<usize>,
}

impl World {
    pub(super) fn new(setup: Setup, mut messages: Vec<Message>, rng: StdRng) -> Self {
        messages.sort_by_key(|message| message.published_at);
        let mut scheduler = Scheduler::new(setup.to_settings().into());
        let add_shard =
            |index| Tasks::new(scheduler.add_shard(index as u32, Watermarks::default(), Duration::ZERO));
        let shards = (0..setup.shards).map(add_shard).collect();
        let mut world = World {
            setup,
            rng,
            now: Duration::ZERO,
            events: BTreeMap::new(),
            scheduled: 0,
            published: 0,
            attempts: messages.iter().map(|message| message.inherited).collect(),
            deleted: BTreeSet::new(),
            skipped: BTreeSet::new(),
            scheduler,
            shards,
            prime_suspects: WaitingLine::default(),
            idle_receivers: setup.concurrency,
            is_receiver_woken: false,
            oracle: Oracle::new(setup, &messages),
            calls: Vec::new(),
            dead_letters: Vec::new(),
            first_parked_at: None,
            peak_bytes: 0,
            fetches: Vec::new(),
            messages,
        };
        world.schedule(Duration::ZERO, Event::Published);
        world.schedule(TICK_INTERVAL, Event::Tick);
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
            let shard = self.shard(self.messages[*number].shard(&self.setup));
            assert!(self.now < DEADLINE, "progress: {number} never ends\n{shard:?}");
            self.step();
        }
        self.audit();
    }

    /// Advances to the next event or retry, and lets every task react.
    fn step(&mut self) {
        let retries = (0..self.shards.len()).filter_map(|index| self.shard(index).buffer.next_retry());
        let next_retry = retries.filter(|due| *due > self.now).min().unwrap_or(Duration::MAX);
        let next_event = self.events.first_entry().unwrap();
        self.now = next_retry.min(next_event.key().0);
        if self.now == next_event.key().0 {
            let event = next_event.remove();
            self.apply(event);
        }
        self.receive();
        (0..self.shards.len()).for_each(|index| self.run_tasks(index));
        self.receive();
        // The other workloads are too large to recount so often.
        if self.has_faults() {
            self.audit();
        }
    }

    fn audit(&self) {
        let mut is_fresh_ready = false;
        for (index, tasks) in self.shards.iter().enumerate() {
            let shard = self.shard(index);
            let waiting_in = |lane: Lane| {
                self.scheduler.lanes[lane]
                    .keys()
                    .filter(|key| key.shard == tasks.id)
                    .map(|key| key.queue)
                    .collect()
            };
            let mut ids = audit::check(&shard.buffer, waiting_in);
            ids.extend(shard.unacknowledged());
            let is_tracked =
                ids.len() == shard.tracked_ids.len() && ids.iter().all(|id| shard.tracked_ids.contains(id));
            assert!(is_tracked, "contents: {ids:?} instead of {:?}", shard.tracked_ids);
            is_fresh_ready |= shard.buffer.next_fresh().is_some();
        }
        let is_work_left = self.idle_receivers > 0 && is_fresh_ready;
        assert!(!is_work_left, "wake-up: a receiver is idle beside work");
    }

    pub(super) fn schedule(&mut self, time: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((time, self.scheduled), event);
    }

    /// Schedules a reply from Redis.
    pub(super) fn after_round_trip(&mut self, event: Event) {
        let latency =
            if self.has_fault(0.1) { millis(self.rng.random_range(1..500)) } else { self.setup.round_trip };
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
            Event::Tick => self.tick(),
            Event::Fault => self.inject_fault(),
        }
    }

    fn publish(&mut self) {
        while let Some(message) = self.messages.get(self.published) {
            if message.published_at > self.now {
                return self.schedule(message.published_at, Event::Published);
            }
            self.shards[message.shard(&self.setup)].append(self.published);
            self.published += 1;
        }
    }

    fn tick(&mut self) {
        self.peak_bytes = self.peak_bytes.max(self.scheduler.bytes());
        self.is_receiver_woken = true;
        for index in 0..self.shards.len() {
            self.recheck(index);
            if self.has_faults() {
                let now = self.now;
                self.scheduler
                    .update(self.shards[index].id, |shard| audit::check_index(&mut shard.buffer, now));
            }
        }
        if self.has_faults() && self.now >= self.setup.faults_until {
            self.follow_oldest_epoch();
        }
        self.schedule(self.now + TICK_INTERVAL, Event::Tick);
    }

    /// Hands out batches if a receiver was woken.
    fn receive(&mut self) {
        while self.idle_receivers > 0 && std::mem::take(&mut self.is_receiver_woken) {
            let mut messages = Vec::new();
            let hand_out = |taken| messages.push(taken);
            let Some(call) = self.scheduler.take(self.setup.limits, self.idle_receivers, self.now, hand_out)
            else {
                return;
            };
            let mut shards: Vec<_> = messages.iter().map(|taken| taken.shard()).collect();
            shards.dedup();
            self.deliver(call, messages);
            for id in shards {
                self.notice_change(self.shards.iter().position(|tasks| tasks.id == id).unwrap());
            }
        }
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
        let ids = audit::ids(&self.shard(index).buffer);
        let is_buffered = |number: &&Number| ids.contains(&self.messages[**number].id(**number));
        let buffered = Vec::from_iter(self.shards[index].pending.iter().filter(is_buffered).copied());
        match self.rng.random_range(0..20) {
            0 => self.update(index, |shard| shard.buffer.set_paused(true)),
            1..6 => self.draw_epoch_limits(),
            _ if buffered.is_empty() => {}
            6..10 => {
                self.deleted.insert(pick(&mut self.rng, &buffered));
            }
            _ => {
                self.skipped.insert(pick(&mut self.rng, &buffered));
                self.apply_skips(index);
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

    pub(super) fn set_epoch_limits(&mut self, limits: EpochLimits) {
        let watermarks = limits.to_watermarks(&self.messages);
        self.oracle.epoch_limits = limits;
        for index in 0..self.shards.len() {
            self.update(index, |shard| shard.buffer.set_watermarks(&watermarks));
        }
    }
}
