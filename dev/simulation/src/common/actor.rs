//! Runs the production group actor in a world.
//!
//! The world polls the actor's transaction by hand. Each store call becomes a sequence of events,
//! which can be delayed, lost, or interrupted by a crash or pause.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use rsc_actors::manual::{ManualActor, Response, version_poll_interval};
use rsc_actors::{CoordinatorError, CoordinatorSettings};
use rsc_group_core::{Command, Group, WriteKind};
use rsc_protocol::GroupKey;
use rsc_store::{Conflict, RenewOutcome, WriteOutcome};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use super::host::{Call, CallResult, Decided, SimHost, Wait, ceil_millis};
use super::invariants::{check_cache, check_commit, check_round_trip};
use super::plan::Timing;
use super::redis::Redis;
use super::rng::Rng;

/// Identifies an actor within one life of its coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActorId {
    pub(crate) coordinator: usize,
    /// Changes on every crash and restart. Events for older generations are dropped.
    pub(crate) generation: u64,
    pub(crate) group: usize,
}

#[derive(Debug)]
pub(crate) enum ActorEvent {
    /// The actor checks its inbox and timers.
    Wake,
    /// The supervisor polls the store version.
    Poll,
    /// The actor sends a call to Redis.
    Send(StoreCall),
    /// A call reaches Redis.
    Execute(StoreCall),
    /// The wait with this number ends.
    Resume(u64, Box<CallResult>),
}

impl ActorEvent {
    /// Whether the event happens in the coordinator, and therefore waits while it is paused.
    pub(crate) fn is_local(&self) -> bool {
        !matches!(self, Self::Execute(_))
    }
}

#[derive(Debug)]
pub(crate) struct StoreCall {
    number: u64,
    call: Box<Call>,
    /// The decision that the call commits, if it is a write.
    decided: Option<Rc<Decided>>,
}

/// Transaction counts of one or more runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnCounts {
    /// Finished transactions.
    pub total: u64,
    /// Transactions that succeeded on the lease fast path.
    pub fast_path: u64,
}

impl TxnCounts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: TxnCounts) {
        self.total += other.total;
        self.fast_path += other.fast_path;
    }
}

/// A group actor and its unanswered requests. `J` identifies the sender of a request.
pub(crate) struct Actor<J> {
    pub(crate) inner: ManualActor<SimHost>,
    requests: Vec<(J, Receiver<Result<Response, CoordinatorError>>)>,
    pub(crate) last_decision: Option<Rc<Decided>>,
    /// The number of the current wait. Results of earlier ones are ignored.
    wait: u64,
    /// The time of the last scheduled timer.
    wakeup: Option<i64>,
    lease: Duration,
}

impl<J> Actor<J> {
    pub(crate) fn new(id: ActorId, key: &GroupKey, timing: &Timing, now: i64, rng: &mut Rng) -> Self {
        let duration = |millis: i64| Duration::from_millis(millis.unsigned_abs());
        let name = format!("{}.{}", id.generation, id.group);
        let settings = CoordinatorSettings {
            timing: timing.core.clone(),
            tick_interval: duration(timing.heartbeat / 3),
            mutex_ttl: duration(timing.mutex_ttl),
            mutex_acquire_timeout: duration(timing.acquire_timeout),
            ..CoordinatorSettings::new(&name)
        };
        let lease = Duration::from_millis(timing.core.member_lease_ttl_ms);
        let host = SimHost::new(name, now, rng.fork());
        let inner = ManualActor::new(host, settings, key.clone());
        Self { inner, requests: Vec::new(), last_decision: None, wait: 0, wakeup: None, lease }
    }

    pub(crate) fn senders(&self) -> impl Iterator<Item = &J> {
        self.requests.iter().map(|(sender, _)| sender)
    }

    fn lease(&self) -> Duration {
        self.inner.own_lease().unwrap_or(self.lease)
    }

    /// Models the watchdog, which reports a pause of more than a quarter of a lease.
    pub(crate) fn on_pause(&self, length: i64, until: i64) {
        if length > ceil_millis(self.lease()) / 4 {
            let mut exchange = self.inner.host().exchange();
            exchange.last_pause = exchange.last_pause.max(Some(until));
        }
    }

    /// Removes the requests that have been answered. `None` stands for an error.
    fn take_replies(&mut self) -> Vec<(J, Option<Response>)> {
        let mut replies = Vec::new();
        for (sender, mut receiver) in std::mem::take(&mut self.requests) {
            match receiver.try_recv() {
                Err(TryRecvError::Empty) => self.requests.push((sender, receiver)),
                reply => replies.push((sender, reply.ok().and_then(Result::ok))),
            }
        }
        replies
    }
}

/// A world that contains group actors. It provides the faults and checks; the provided methods run
/// the actors.
pub(crate) trait ActorWorld: Sized {
    /// Identifies the sender of a request.
    type Sender;

    fn now(&self) -> i64;
    fn timing(&self) -> &Timing;
    /// Returns `None` if the coordinator has crashed since `id` was issued.
    fn actor(&mut self, id: ActorId) -> Option<&mut Actor<Self::Sender>>;
    fn redis(&mut self, group: usize) -> &mut Redis;
    fn txn_counts(&mut self) -> &mut TxnCounts;
    fn schedule_actor(&mut self, at: i64, id: ActorId, event: ActorEvent);
    /// Logs a violation and keeps the first one.
    fn report_violation(&mut self, message: String);

    /// Returns the delay of a request to Redis, or `None` if it is lost.
    fn request_delay(&mut self) -> Option<i64>;
    /// Returns the delay of a reply from Redis, or `None` if it is lost.
    fn reply_delay(&mut self) -> Option<i64>;
    /// May crash or pause the coordinator. `decided` is set around a write.
    fn interrupt(&mut self, id: ActorId, when: &str, decided: Option<&Decided>);

    /// Observes a decision, which may never be committed.
    fn on_decision(&mut self, id: ActorId, decided: &Decided);
    /// Observes a write that replaced `before`.
    fn on_commit(&mut self, id: ActorId, before: &Group, decided: &Decided);
    /// Delivers a reply. `decided` is the actor's latest decision.
    fn on_reply(&mut self, id: ActorId, to: Self::Sender, reply: Option<Response>, decided: Option<&Decided>);

    /// Queues a command in the actor's inbox.
    fn submit(&mut self, id: ActorId, sender: Self::Sender, command: Command) {
        let Some(actor) = self.actor(id) else { return };
        actor.requests.extend(actor.inner.submit(command).map(|reply| (sender, reply)));
        self.schedule_actor(self.now(), id, ActorEvent::Wake);
    }

    fn handle_actor_event(&mut self, id: ActorId, event: ActorEvent) {
        let now = self.now();
        match self.actor(id) {
            Some(actor) => actor.inner.host().exchange().now = now,
            None if event.is_local() => return,
            None => {}
        }
        match event {
            ActorEvent::Wake => advance(self, id),
            ActorEvent::Poll => poll_version(self, id),
            ActorEvent::Send(call) => send(self, id, call),
            ActorEvent::Execute(call) => execute(self, id, call),
            ActorEvent::Resume(wait, result) => resume(self, id, wait, *result),
        }
    }
}

/// Runs the actor until it is idle or waits for Redis.
fn advance(world: &mut impl ActorWorld, id: ActorId) {
    let now = world.now();
    while let Some(actor) = world.actor(id) {
        if actor.inner.start_txn() {
            actor.inner.host().exchange().txn_started_at = now;
        }
        let Ok(finished) = catch_unwind(AssertUnwindSafe(|| actor.inner.poll_txn())) else {
            return world.report_violation("no-panic: a transaction panicked".to_owned());
        };
        let wakeup = actor.inner.next_wakeup().map(|at| actor.inner.host().time_of(at));
        let is_scheduled = actor.wakeup == wakeup;
        actor.wakeup = wakeup;
        if !is_scheduled && let Some(at) = wakeup {
            world.schedule_actor(at, id, ActorEvent::Wake);
        }
        check_decisions(world, id);
        let Some(actor) = world.actor(id) else { return };
        let replies = actor.take_replies();
        let decided = actor.last_decision.clone();
        start_wait(world, id);
        for (sender, reply) in replies {
            world.on_reply(id, sender, reply, decided.as_deref());
        }
        if !finished {
            return;
        }
        world.txn_counts().total += 1;
    }
}

/// Checks the engine calls that the actor has made since it was last polled.
fn check_decisions(world: &mut impl ActorWorld, id: ActorId) {
    let Some(actor) = world.actor(id) else { return };
    let mut exchange = actor.inner.host().exchange();
    let decisions = std::mem::take(&mut exchange.decisions);
    let panics = std::mem::take(&mut exchange.panics);
    drop(exchange);
    if panics > 0 {
        world.report_violation("no-panic: the engine panicked".to_owned());
    }
    for decided in decisions {
        if let Some(message) =
            world.redis(id.group).stored.as_ref().and_then(|stored| check_cache(&decided.base, stored))
        {
            world.report_violation(message);
        }
        world.on_decision(id, &decided);
        if let Some(actor) = world.actor(id) {
            actor.last_decision = Some(Rc::new(decided));
        }
    }
}

/// Schedules the call or sleep that the transaction has started, if any.
fn start_wait(world: &mut impl ActorWorld, id: ActorId) {
    let now = world.now();
    let Some(actor) = world.actor(id) else { return };
    let Some(wait) = actor.inner.host().exchange().wait.take() else { return };
    let number = actor.wait;
    match wait {
        Wait::Sleep(length) => {
            world.schedule_actor(
                now + length,
                id,
                ActorEvent::Resume(number, Box::new(CallResult::TimedOut)),
            );
        }
        Wait::Call(call) => {
            let is_write = matches!(*call, Call::Commit { .. } | Call::RenewLeases { write: Some(_), .. });
            let decided = actor.last_decision.clone().filter(|_| is_write);
            world.interrupt(id, "before a Redis call", decided.as_deref());
            world.schedule_actor(now, id, ActorEvent::Send(StoreCall { number, call, decided }));
        }
    }
}

/// Sends a call to Redis, which may never receive it, and schedules the call's timeout.
fn send(world: &mut impl ActorWorld, id: ActorId, call: StoreCall) {
    let now = world.now();
    let decided = call.decided.clone();
    let timeout = ActorEvent::Resume(call.number, Box::new(CallResult::TimedOut));
    world.schedule_actor(now + world.timing().redis_timeout, id, timeout);
    if let Some(delay) = world.request_delay() {
        world.schedule_actor(now + delay, id, ActorEvent::Execute(call));
    }
    world.interrupt(id, "during a Redis call", decided.as_deref());
}

/// Runs a script in Redis and checks what it wrote.
fn execute(world: &mut impl ActorWorld, id: ActorId, StoreCall { number, call, decided }: StoreCall) {
    let now = world.now();
    let mutex_ttl = world.timing().mutex_ttl;
    let redis = world.redis(id.group);
    let before = redis.stored.clone();
    let result =
        redis.execute(now, &call, decided.as_ref().map(|decided| &decided.decision.group), mutex_ttl);
    if let CallResult::Committed(WriteOutcome::Conflict(Conflict::VersionMismatch)) = result {
        world.report_violation("mutex-excludes-writers: the group changed while it was locked".to_owned());
    }
    if let Some(before) = before
        && let Some(after) = world.redis(id.group).stored.clone()
        && let Some(decided) = decided
        && !Rc::ptr_eq(&before, &after)
    {
        let timing = world.timing();
        let decision = &decided.decision;
        let before = if before.was_damaged { &decided.base.group } else { &before.group };
        let mut violations = check_commit(before, decision, decided.now, timing.lease);
        // Loading is slow, so only a sample of the lease renewals is checked.
        let is_renewal = decision.write.as_ref().is_some_and(|write| write.kind == WriteKind::LeaseOnly);
        if !after.was_damaged && (!is_renewal || after.version.live_revision.0.is_multiple_of(8)) {
            violations.extend(check_round_trip(decision, &after.fields, &timing.core));
        }
        world.on_commit(id, before, &decided);
        violations.into_iter().for_each(|message| world.report_violation(message));
    }
    if let Some(delay) = world.reply_delay() {
        world.schedule_actor(now + delay, id, ActorEvent::Resume(number, Box::new(result)));
    }
}

/// Ends the actor's wait number `wait` with `result`, unless that wait has ended already.
fn resume(world: &mut impl ActorWorld, id: ActorId, wait: u64, result: CallResult) {
    let Some(actor) = world.actor(id).filter(|actor| actor.wait == wait) else { return };
    actor.wait += 1;
    let took_fast_path = matches!(result, CallResult::Renewed(RenewOutcome::Applied { .. }));
    actor.inner.host().exchange().result = Some(result);
    world.txn_counts().fast_path += u64::from(took_fast_path);
    advance(world, id);
}

/// Models the supervisor. A group without members is polled only when the index is refreshed.
fn poll_version(world: &mut impl ActorWorld, id: ActorId) {
    let stored = world.redis(id.group).stored.as_ref().map(|stored| stored.version.clone());
    let Some(actor) = world.actor(id) else { return };
    if let Some(stored) = stored {
        actor.inner.on_polled(stored);
    }
    let interval = version_poll_interval(actor.lease()) * if actor.inner.has_members() { 1 } else { 2 };
    world.schedule_actor(world.now() + ceil_millis(interval), id, ActorEvent::Poll);
    advance(world, id);
}
