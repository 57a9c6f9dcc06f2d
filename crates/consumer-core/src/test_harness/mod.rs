//! Runs a whole service in virtual time: a process with a consumer for each stream, which a supervisor restarts.
//!
//! The core's own tests use it, and so does the coordinator's simulation of alarms, which samples its shards.

#![allow(clippy::unwrap_used, clippy::panic, reason = "only tests use this module")]

mod shard;

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_protocol::AssignedShard;

pub use self::shard::{Shard, key_text, number_of};
use crate::*;

pub const MILLISECOND: Duration = Duration::from_millis(1);
pub const HOUR: Duration = Duration::from_hours(1);
const ROUND_TRIP: Duration = Duration::from_micros(500);
/// The keys from this one on are those of [`healthy_traffic`].
pub const FIRST_HEALTHY_KEY: usize = 1_000_000;

/// How a call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Success,
    Declined(Duration),
    Failure,
    Crash,
}

#[derive(Clone, Copy, Debug)]
pub struct Message {
    pub stream: usize,
    pub key: usize,
    pub published_at: Duration,
    pub call_time: Duration,
    /// Chooses the end from the call's start and the delivery count.
    pub end: fn(Duration, u64) -> End,
    /// Replaces `end` in the first call. The delivery count does not show a declined one.
    pub first_end: Option<End>,
    /// Whether the call goes on when it is cancelled.
    pub ignores_cancellation: bool,
}

impl Message {
    pub fn healthy(key: usize, call_time: Duration) -> Self {
        let end = |_, _| End::Success;
        Message {
            stream: 0,
            key,
            published_at: Duration::ZERO,
            call_time,
            end,
            first_end: None,
            ignores_cancellation: false,
        }
    }

    pub fn failing(key: usize) -> Self {
        Message { end: |_, _| End::Failure, ..Message::healthy(key, MILLISECOND) }
    }

    pub fn fatal(key: usize, call_time: Duration) -> Self {
        Message { end: |_, _| End::Crash, ..Message::healthy(key, call_time) }
    }

    pub fn hanging(key: usize) -> Self {
        Message { ignores_cancellation: true, ..Message::healthy(key, 1_000 * HOUR) }
    }
}

/// Returns five quick messages a second for each stream, each with a key of its own.
pub fn healthy_traffic(streams: usize, length: Duration) -> impl Iterator<Item = Message> {
    (0..length.as_secs() as usize * 5 * streams).map(move |index| Message {
        stream: index % streams,
        published_at: MILLISECOND * (index * 200 / streams) as u32,
        ..Message::healthy(FIRST_HEALTHY_KEY + index, 5 * MILLISECOND)
    })
}

#[derive(Clone, Debug)]
pub struct Options {
    pub settings: Settings,
    pub shards_per_stream: usize,
    pub limits: BatchLimits,
    pub kind: CallKind,
    /// The time from a crash until the next process has the shards.
    pub restart_time: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            settings: Settings { concurrency: 16, ..Settings::default() },
            shards_per_stream: 1,
            limits: BatchLimits { messages: 1, per_key: 1 },
            kind: CallKind::Handler,
            restart_time: 200 * MILLISECOND,
        }
    }
}

impl Options {
    pub fn with(change: impl FnOnce(&mut Settings)) -> Self {
        let mut options = Options::default();
        change(&mut options.settings);
        options
    }
}

/// Something that happens to one consumer of the running process.
enum Step {
    Tick,
    Tell(Event<'static>),
    HandlerFree,
    WakeHandler,
    Prepared(CallId),
    CallEnded(CallId),
}

struct Consumer {
    core: ConsumerCore,
    name: String,
    /// The position of each session's shard in [`Service::shards`].
    sessions: BTreeMap<SessionId, usize>,
    waiting_handlers: usize,
    wakes_at: Duration,
    /// The tickets and the end of each running call.
    calls: BTreeMap<CallId, (Vec<Ticket>, End)>,
    stubborn_calls: Vec<CallId>,
}

pub struct Service {
    pub options: Options,
    pub now: Duration,
    pub(crate) round_trip: Duration,
    /// Until this time, every request fails because Redis is unreachable.
    pub(crate) outage_ends_at: Duration,
    /// In order of publication. The position of a message here is its number.
    pub messages: Vec<Message>,
    /// The starts of each message's calls.
    pub starts: Vec<Vec<Duration>>,
    pub shards: Vec<Shard>,
    process: Process,
    /// One for each stream.
    consumers: Vec<Consumer>,
    pub lives: usize,
    pub crashes: usize,
    /// By time, and then by the order in which they were scheduled.
    steps: BTreeMap<(Duration, usize), (usize, Step)>,
    scheduled: usize,
}

impl Service {
    pub fn start(options: Options, messages: impl IntoIterator<Item = Message>) -> Self {
        let mut messages = Vec::from_iter(messages);
        messages.sort_by_key(|message| message.published_at);
        let streams = messages.iter().map(|message| message.stream + 1).max().unwrap();
        let mut shards: Vec<Shard> =
            (0..streams * options.shards_per_stream).map(|_| Shard::default()).collect();
        for (number, message) in messages.iter().enumerate() {
            let index = message.key % options.shards_per_stream;
            shards[message.stream * options.shards_per_stream + index].append(number, message);
        }
        let mut service = Service {
            options,
            now: Duration::ZERO,
            round_trip: ROUND_TRIP,
            outage_ends_at: Duration::ZERO,
            starts: vec![Vec::new(); messages.len()],
            messages,
            shards,
            process: Process::default(),
            consumers: Vec::new(),
            lives: 0,
            crashes: 0,
            steps: BTreeMap::new(),
            scheduled: 0,
        };
        service.start_process();
        service
    }

    fn start_process(&mut self) {
        self.lives += 1;
        self.steps.clear();
        self.consumers.clear();
        self.process = Process::default();
        for stream in 0..self.shards.len() / self.options.shards_per_stream {
            let name = format!("life-{}.", self.lives);
            let settings = Settings {
                member_id: self.member_id(),
                consumer_name: name.clone(),
                group_hash: stream as u64,
                ..self.options.settings.clone()
            };
            self.consumers.push(Consumer {
                core: ConsumerCore::new(settings, &mut self.process),
                name,
                sessions: BTreeMap::new(),
                waiting_handlers: 0,
                wakes_at: Duration::MAX,
                calls: BTreeMap::new(),
                stubborn_calls: Vec::new(),
            });
            self.handle(
                stream,
                Event::MembershipChanged(Membership { expires_at: 1_000 * HOUR, ..Membership::default() }),
            );
            for shard_index in 0..self.options.shards_per_stream as u32 {
                let shard = AssignedShard { shard_index, fencing_token: None };
                self.handle(stream, Event::ShardAssigned { shard, watermarks: &Watermarks::default() });
            }
            (0..self.options.settings.concurrency)
                .for_each(|_| self.schedule(Duration::ZERO, stream, Step::HandlerFree));
        }
    }

    /// Returns the member ID of the running process.
    pub fn member_id(&self) -> String {
        format!("{}-{}", self.options.settings.member_id, self.lives)
    }

    pub fn kill(&mut self) {
        self.crashes += 1;
        self.now += self.options.restart_time;
        self.start_process();
    }

    /// Replaces the process once it has drained its shards.
    pub fn deploy(&mut self) {
        for stream in 0..self.consumers.len() {
            self.handle(stream, Event::StopRequested);
            for shard in 0..self.options.shards_per_stream as u32 {
                self.handle(stream, Event::ShardRevoked { shard, obstacle: None });
            }
        }
        self.run_until(|service| {
            service.consumers.iter().all(|consumer| consumer.core.sessions().count() == 0)
        });
        self.start_process();
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(|service| service.now >= end);
    }

    #[track_caller]
    pub fn run_until(&mut self, is_done: impl Fn(&Service) -> bool) {
        while !is_done(self) {
            let ((time, _), (stream, step)) = self.steps.pop_first().unwrap();
            assert!(time < 2 * HOUR, "the condition never comes true");
            self.now = time;
            self.take_step(stream, step);
        }
    }

    fn schedule(&mut self, delay: Duration, stream: usize, step: Step) {
        self.scheduled += 1;
        self.steps.insert((self.now + delay, self.scheduled), (stream, step));
    }

    fn take_step(&mut self, stream: usize, step: Step) {
        match step {
            Step::Tick if self.consumers[stream].wakes_at == self.now => {
                self.handle(stream, Event::Tick);
            }
            Step::Tick => {}
            Step::Tell(event) => {
                self.handle(stream, event);
            }
            Step::HandlerFree => self.ask(stream, false),
            Step::WakeHandler if self.consumers[stream].waiting_handlers > 0 => self.ask(stream, true),
            Step::WakeHandler => {}
            Step::Prepared(call) => {
                if !self.handle(stream, Event::HandlerReady(call)) {
                    self.ask(stream, false);
                }
            }
            Step::CallEnded(call) => self.end_call(stream, call),
        }
    }

    pub(crate) fn ask(&mut self, stream: usize, has_waited: bool) {
        let Options { limits, kind, .. } = self.options;
        self.consumers[stream].waiting_handlers -= usize::from(has_waited);
        if !self.handle(stream, Event::HandlerFree { limits, kind, has_waited }) {
            self.consumers[stream].waiting_handlers += 1;
        }
    }

    fn end_call(&mut self, stream: usize, call: CallId) {
        let Some((tickets, end)) = self.consumers[stream].calls.remove(&call) else { return };
        let outcome = match end {
            End::Success => Outcome::Handled,
            End::Declined(delay) => Outcome::Declined(delay),
            End::Failure => Outcome::Failed { error: "failed".into(), kind: FailureKind::Error },
            End::Crash => return self.kill(),
        };
        self.handle(stream, Event::CallEnded { messages: &tickets, outcome: &outcome });
        if !self.consumers[stream].stubborn_calls.contains(&call) {
            self.ask(stream, false);
        }
    }

    /// Passes an event, executes its actions, and returns whether they have given a handler work.
    pub(crate) fn handle(&mut self, stream: usize, event: Event<'_>) -> bool {
        let mut actions = Vec::new();
        self.consumers[stream].core.handle(self.now, event, &mut self.process, &mut actions);
        let is_reserved = actions.iter().any(|action| matches!(action, Action::Reserve(_)));
        let mut delivered = Vec::new();
        for action in actions {
            match action {
                Action::Deliver(message) => delivered.push(message),
                action => self.execute(stream, action),
            }
        }
        if !delivered.is_empty() {
            self.start_call(stream, &delivered);
        }
        is_reserved || !delivered.is_empty()
    }

    fn start_call(&mut self, stream: usize, delivered: &[Delivered]) {
        let mut call_time = Duration::ZERO;
        let mut end = End::Success;
        let call = delivered[0].ticket.call;
        for delivery in delivered {
            let number = number_of(delivery.entry.position);
            let message = &self.messages[number];
            let first_end = message.first_end.filter(|_| self.starts[number].is_empty());
            self.starts[number].push(self.now);
            call_time = call_time.max(message.call_time);
            end = end.max(first_end.unwrap_or_else(|| (message.end)(self.now, delivery.delivery_count)));
            self.consumers[stream].stubborn_calls.extend(message.ignores_cancellation.then_some(call));
        }
        self.consumers[stream]
            .calls
            .insert(call, (delivered.iter().map(|delivery| delivery.ticket).collect(), end));
        self.schedule(call_time, stream, Step::CallEnded(call));
    }

    fn execute(&mut self, stream: usize, action: Action) {
        let consumer = &mut self.consumers[stream];
        let (delay, step) = match action {
            Action::AddSession { session, shard, .. } => {
                consumer.sessions.insert(session, stream * self.options.shards_per_stream + shard as usize);
                return;
            }
            Action::WakeAt(time) => {
                consumer.wakes_at = time.max(self.now);
                (time.saturating_sub(self.now), Step::Tick)
            }
            Action::WakeConsumer(id) => {
                let other = self.consumers.iter().position(|other| other.core.id() == id).unwrap();
                return self.schedule(Duration::ZERO, other, Step::Tell(Event::Tick));
            }
            Action::RunCallback(session, _) => (Duration::ZERO, Step::Tell(Event::CallbackEnded(session))),
            Action::Send(id, _) if self.now < self.outage_ends_at => {
                let error = RequestError::new(RequestErrorKind::NotSent, "connection refused");
                (self.round_trip, Step::Tell(Event::Answered(id, Err(error))))
            }
            Action::Send(id, request) => {
                let shard = &mut self.shards[consumer.sessions[&id.session]];
                let Some((delay, reply)) = shard.answer(&request, &consumer.name, self.now) else { return };
                (delay + self.round_trip, Step::Tell(Event::Answered(id, Ok(reply))))
            }
            Action::Prepared(call) => (Duration::ZERO, Step::Prepared(call)),
            Action::WakeHandler => (Duration::ZERO, Step::WakeHandler),
            Action::Cancel(call, _) if consumer.stubborn_calls.contains(&call) => {
                (Duration::ZERO, Step::Tell(Event::CancellationDelivered(call)))
            }
            Action::Cancel(call, _) => {
                consumer.calls.entry(call).and_modify(|(_, end)| *end = End::Failure);
                (Duration::ZERO, Step::CallEnded(call))
            }
            Action::ReplaceHandler(_) => (Duration::ZERO, Step::HandlerFree),
            _ => return,
        };
        self.schedule(delay, stream, step);
    }

    /// Returns the keys of the dead letters, in ascending order.
    pub fn dead_keys(&self) -> Vec<usize> {
        let numbers = self.shards.iter().flat_map(|shard| &shard.dead_letters);
        let mut keys: Vec<usize> = numbers.map(|number| self.messages[*number].key).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the number of the first message with this key.
    pub fn number_of_key(&self, key: usize) -> usize {
        self.messages.iter().position(|message| message.key == key).unwrap()
    }

    /// Returns whether the first message with this key is acknowledged.
    pub fn is_finished(&self, key: usize) -> bool {
        let number = self.number_of_key(key);
        self.shards.iter().any(|shard| shard.acknowledged.contains(&number))
    }

    /// Returns the longest wait for the first call, among the healthy messages published at `since` or later.
    pub fn longest_healthy_wait(&self, since: Duration) -> Duration {
        let messages = self.messages.iter().zip(&self.starts);
        let measured =
            messages.filter(|(message, _)| message.key >= FIRST_HEALTHY_KEY && message.published_at >= since);
        let waits = measured.map(|(message, starts)| {
            starts.first().unwrap_or(&self.now).saturating_sub(message.published_at)
        });
        waits.max().unwrap()
    }
}
