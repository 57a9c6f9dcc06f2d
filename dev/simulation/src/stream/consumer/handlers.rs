//! The application: workers that ask the core for messages, and handlers that succeed, fail or hang.

use std::time::Duration;

use rsc_consumer_core::{CallId, Cancellation, Delivered, Event, FailureKind, Outcome, SessionId, Ticket};

use super::ConsumerEvent;
use super::options::HandlerKind;
use crate::common::clock::{millis, to_millis};
use crate::stream::world::StreamWorld;

/// The longest job, in member leases. No `handler_timeout` of a run with such jobs is longer.
const MAX_JOB_LEASES: i64 = 3;
/// The longest time for which a handler hangs after its timeout, in member leases.
const MAX_HANG_LEASES: i64 = 4;
/// The longest call, in member leases.
pub(crate) const MAX_CALL_LEASES: i64 = MAX_JOB_LEASES + MAX_HANG_LEASES;
/// With a limit on retries, each message whose ID is a multiple of this fails while faults last.
const BAD_MESSAGE_INTERVAL: u64 = 29;
/// A shorter call would rarely hear of a request to cancel it.
const CANCELLABLE_CALL_MS: i64 = 500;

/// The workers of a consumer that have no call.
#[derive(Debug, Default)]
pub(super) struct Workers {
    waiting: usize,
    /// Whether the next worker that would wait asks again instead, because a wake-up found none.
    has_permit: bool,
    /// The calls that are being prepared for a worker.
    reserved: Vec<CallId>,
}

/// A call whose handler is running.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) messages: Vec<CallMessage>,
    /// The time on the process's clock at which it has run for `handler_timeout`, even if it is pulled.
    pub(crate) times_out_at: Duration,
    pub(crate) first_cancellation: Option<Cancellation>,
    /// Whether the handler has been asked to stop because of its timeout or lease, and ignores that.
    pub(crate) is_overdue: bool,
    /// Whether another worker has taken its place.
    is_replaced: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CallMessage {
    pub(crate) id: u64,
    pub(crate) shard: u32,
    pub(crate) session: SessionId,
    ticket: Ticket,
}

impl StreamWorld {
    pub(super) fn start_worker(&mut self, consumer: usize) {
        self.schedule_for(consumer, 0, ConsumerEvent::WorkerAsks { has_waited: false });
    }

    pub(super) fn wake_worker(&mut self, consumer: usize) {
        let workers = &mut self.consumers[consumer].workers;
        if workers.waiting == 0 {
            workers.has_permit = true;
        } else {
            workers.waiting -= 1;
            self.schedule_for(consumer, 0, ConsumerEvent::WorkerAsks { has_waited: true });
        }
    }

    pub(super) fn wake_all_workers(&mut self, consumer: usize) {
        (0..self.consumers[consumer].workers.waiting).for_each(|_| self.wake_worker(consumer));
    }

    pub(super) fn replace_worker(&mut self, consumer: usize, id: CallId) {
        if let Some(call) = self.consumers[consumer].calls.get_mut(&id) {
            call.is_replaced = true;
            self.counts.overdue_calls += 1;
            self.start_worker(consumer);
        }
    }

    pub(super) fn ask_for_messages(&mut self, consumer: usize, has_waited: bool) {
        let options = &self.consumers[consumer].options;
        let event = Event::HandlerFree { limits: options.limits, kind: options.call_kind(), has_waited };
        let handout = self.ask_core(consumer, event);
        if !handout.messages.is_empty() {
            return self.start_call(consumer, &handout.messages);
        }
        // An application that pulls may give up waiting, and ask again later.
        let may_give_up =
            self.faults_enabled && self.consumers[consumer].options.handler == HandlerKind::Pull;
        let gives_up = may_give_up && self.rng.chance(0.1);
        let is_closed = self.consumers[consumer].core.is_closed();
        let workers = &mut self.consumers[consumer].workers;
        match handout.reservation {
            Some(call) if gives_up => self.tell_core(consumer, Event::ReservationDropped(call)),
            Some(call) => workers.reserved.push(call),
            None if gives_up || is_closed => self.tell_core(consumer, Event::HandlerLeft),
            None => {
                workers.waiting += 1;
                if std::mem::take(&mut workers.has_permit) {
                    self.wake_worker(consumer);
                }
            }
        }
        if gives_up {
            let delay = self.rng.between(1, 200);
            self.schedule_for(consumer, delay, ConsumerEvent::WorkerAsks { has_waited: false });
        }
    }

    pub(super) fn on_prepared(&mut self, consumer: usize, call: CallId) {
        let reserved = &mut self.consumers[consumer].workers.reserved;
        let Some(position) = reserved.iter().position(|other| *other == call) else { return };
        reserved.swap_remove(position);
        let handout = self.ask_core(consumer, Event::HandlerReady(call));
        if handout.messages.is_empty() {
            self.start_worker(consumer);
        } else {
            self.start_call(consumer, &handout.messages);
        }
    }

    fn start_call(&mut self, consumer: usize, delivered: &[Delivered]) {
        let sessions = &self.consumers[consumer].sessions;
        let to_message = |delivered: &Delivered| CallMessage {
            id: delivered.entry.position.milliseconds,
            shard: sessions[&delivered.session].shard,
            session: delivered.session,
            ticket: delivered.ticket,
        };
        let messages: Vec<CallMessage> = delivered.iter().map(to_message).collect();
        let id = messages[0].ticket.call;
        let duration =
            if self.has_poison(&messages) { self.rng.between(1, 20) } else { self.call_duration(consumer) };
        self.log(|world| format!("consumer {consumer} starts {} for {duration}", world.describe(&messages)));
        self.observe_start(consumer, &messages);
        let times_out_at = self.local_time(consumer) + self.consumers[consumer].options.core.handler_timeout;
        self.consumers[consumer].calls.insert(
            id,
            Call { messages, times_out_at, first_cancellation: None, is_overdue: false, is_replaced: false },
        );
        self.schedule_for(consumer, duration, ConsumerEvent::CallEnds(id));
        if self.faults_enabled && duration > CANCELLABLE_CALL_MS && self.rng.chance(0.1) {
            let delay = self.rng.between(0, duration);
            self.schedule_for(consumer, delay, ConsumerEvent::CancelRequested(id));
        }
        // Move shards beside long calls, unless lost metadata would soon keep leases from protecting them.
        let is_long = self.plan.has_long_jobs() && duration > self.params.timing.lease;
        if is_long && !self.params.loses_writes && self.rng.chance(0.3) {
            self.schedule_for(consumer, 1, ConsumerEvent::Deploy);
        }
    }

    fn call_duration(&mut self, consumer: usize) -> i64 {
        let options = &self.consumers[consumer].options;
        let lease = self.params.timing.lease;
        if self.faults_enabled && self.plan.has_long_jobs() {
            if options.handler == HandlerKind::Unstoppable && self.rng.chance(0.03) {
                return to_millis(options.core.handler_timeout)
                    + self.rng.between(1, MAX_HANG_LEASES * lease);
            }
            if self.rng.chance(0.08) {
                return self.rng.between(1, MAX_JOB_LEASES * lease);
            }
        }
        let slowdown = if self.faults_enabled && options.is_slow { 8 } else { 1 };
        self.rng.between(1, options.healthy_call_ms() * slowdown)
    }

    fn has_poison(&self, messages: &[CallMessage]) -> bool {
        messages.iter().any(|message| self.poison_message == Some(message.id))
    }

    pub(super) fn on_cancelled(&mut self, consumer: usize, id: CallId, reason: Cancellation) {
        let Some(call) = self.consumers[consumer].calls.get(&id) else { return };
        let messages = call.messages.clone();
        self.log(|world| format!("consumer {consumer} cancels {}: {reason}", world.describe(&messages)));
        if self.consumers[consumer].options.handler == HandlerKind::Stoppable {
            self.end_call(consumer, id, |_, _| reason.into());
        } else if reason == Cancellation::Requested {
            // The handler either returns early, or ignores the signal.
            if self.rng.chance(0.5) {
                self.end_call(consumer, id, Self::random_outcome);
            }
        } else {
            self.observe_outcome(consumer, &messages, &reason.into());
            self.consumers[consumer].calls.entry(id).and_modify(|call| call.is_overdue = true);
            self.tell_core(consumer, Event::CancellationDelivered(id));
        }
    }

    /// Lets a handler return, or crash its process.
    pub(super) fn finish_call(&mut self, consumer: usize, id: CallId) {
        let state = &self.consumers[consumer];
        let Some(call) = state.calls.get(&id) else { return };
        // After a pause, the runtime checks the leases before it polls a handler.
        let has_leases =
            call.messages.iter().all(|message| self.has_lease(consumer, message.session, message.id));
        if state.options.handler == HandlerKind::Stoppable && !has_leases {
            self.end_call(consumer, id, |_, _| Cancellation::LeaseEnded.into());
        } else if self.has_poison(&call.messages) {
            self.counts.poison_crashes += 1;
            self.crash_process(consumer);
        } else {
            self.end_call(consumer, id, Self::random_outcome);
        }
    }

    fn end_call(
        &mut self,
        consumer: usize,
        id: CallId,
        outcome_of: impl Fn(&mut Self, &[CallMessage]) -> Outcome,
    ) {
        let Some(call) = self.consumers[consumer].calls.remove(&id) else { return };
        let is_pulled = self.consumers[consumer].options.handler == HandlerKind::Pull;
        for messages in call.messages.chunks(if is_pulled { 1 } else { call.messages.len() }) {
            let outcome = outcome_of(self, messages);
            self.log(|world| format!("consumer {consumer} ends {}: {outcome:?}", world.describe(messages)));
            // The outcome of a handler that was asked to stop counts for nothing.
            if !call.is_overdue && call.first_cancellation != Some(Cancellation::Requested) {
                self.observe_outcome(consumer, messages, &outcome);
            }
            let tickets: Vec<Ticket> = messages.iter().map(|message| message.ticket).collect();
            self.tell_core(consumer, Event::CallEnded { messages: &tickets, outcome: &outcome });
        }
        if !call.is_replaced {
            self.start_worker(consumer);
        }
    }

    fn random_outcome(&mut self, messages: &[CallMessage]) -> Outcome {
        let failure = |kind| Outcome::Failed { error: "the handler has failed".into(), kind };
        let has_bad_messages = self.faults_enabled && self.params.has_retry_limit();
        let always_fails = |message: &CallMessage| {
            self.failing_message == Some(message.id)
                || self.fails_with_blocked_key(message.id)
                || (has_bad_messages && message.id.is_multiple_of(BAD_MESSAGE_INTERVAL))
        };
        if messages.iter().any(always_fails) {
            return failure(FailureKind::Error);
        }
        match self.rng.below(200) {
            _ if !self.faults_enabled => Outcome::Handled,
            0 => failure(FailureKind::Permanent),
            1 | 2 => Outcome::Released,
            3..=6 => Outcome::Declined(millis(self.rng.between(0, self.params.timing.heartbeat))),
            7..=16 => failure(FailureKind::Error),
            _ => Outcome::Handled,
        }
    }

    fn describe(&self, messages: &[CallMessage]) -> String {
        let describe = |message: &CallMessage| {
            let key = self.streams.partition_keys.get(&message.id).map(|key| String::from_utf8_lossy(key));
            format!("message {} ({}, shard {})", message.id, key.unwrap_or("no key".into()), message.shard)
        };
        messages.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}
