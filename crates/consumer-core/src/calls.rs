//! The calls of the application, from the moment that a free handler takes messages until it returns.
//!
//! A call that Redis does not count yet is *prepared* first: a crash suspect waits for its turn, and the
//! attempts are stored. A handler's call is cancelled at `handler_timeout` or with its lease. Until it ends,
//! it is then *overdue* (protocol: "Overdue calls").
//!
//! A request can cancel it earlier (protocol: "Cancelling a call"). That is no sign of trouble, so the call
//! keeps its stage, its handler and its time limit. Only its outcome no longer counts.
//!
//! With 1,000 overdue calls, a consumer leaves its group until one ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::interface::action::{Action, Cancellation, Delivered};
use crate::interface::event::{CallKind, FailureKind, Outcome};
use crate::interface::notice::{HandlerOutcome, Notice, Work};
use crate::interface::request::{Answer, Request};
use crate::model::ids::{CallId, ShardId, Task, Ticket};
use crate::model::lease::Phase;
use crate::model::settings::BatchLimits;
use crate::model::stored_attempts::StoredAttempts;
use crate::schedule::{Disposition, StoredCount};
use crate::session::{self, Session, Sessions};
use crate::shared::attempt::{
    Attempt, CANCELLATION_GRACE, IMMEDIATELY, Next, OutcomeScope, REQUEUE_DELAY, StartedAttempt,
};
use crate::shared::process::OverdueMessage;
use crate::shared::step::Step;

#[derive(Debug, Default)]
pub(crate) struct Calls {
    calls: BTreeMap<CallId, Call>,
    /// The earliest time at which a call may need to be [reviewed](Self::review).
    pub(crate) review_at: Option<Duration>,
    /// Whether a suspect waited for its turn at the last review or since.
    pub(crate) has_waiting_suspect: bool,
    /// The number of overdue calls whose handlers were replaced.
    replaced: usize,
}

/// Most calls have one message, which then needs no allocation.
type CallAttempts = SmallVec<Option<Attempt>, 1>;

#[derive(Debug)]
struct Call {
    kind: CallKind,
    stage: CallStage,
    /// By the index of their tickets. An element is `None` once its message has left the call.
    attempts: CallAttempts,
    /// The tickets that the application has yet to return.
    open_tickets: usize,
    /// False if the reserved handler no longer waits for the call.
    has_handler: bool,
    is_cancelled_on_request: bool,
}

/// The stages follow each other in this order. Most calls are only ever `Running`.
#[derive(Clone, Copy, Debug)]
enum CallStage {
    /// The call has one suspect, which waits for at most this long until no other is running.
    AwaitingTurn {
        until: Duration,
    },
    /// The attempts are being stored, so that they count even if they crash the process.
    Storing {
        requests: usize,
    },
    Prepared,
    Running {
        since: Duration,
        is_reported_slow: bool,
    },
    Overdue(Overdue),
}

/// A call that was cancelled, and has not ended.
#[derive(Clone, Copy, Debug)]
struct Overdue {
    reason: Cancellation,
    times_out_at: Duration,
    /// When the handler was asked to stop. One that blocks its thread or event loop has not been, so its
    /// own outcome still counts, and nothing else changes for it.
    asked_at: Option<Duration>,
    is_replaced: bool,
}

impl Calls {
    /// Returns whether the consumer has so many overdue calls that it must not start another.
    pub(crate) fn is_at_overdue_limit(&self, max_overdue: usize) -> bool {
        self.replaced >= max_overdue
    }

    /// Returns the number of calls that occupy a handler.
    pub(crate) fn taken_handlers(&self) -> usize {
        self.calls.len().saturating_sub(self.replaced)
    }

    /// Returns whether the consumer may start a call, if the scheduler has one.
    pub(crate) fn may_start(&self, step: &Step<'_>) -> bool {
        let consumer = &step.consumer;
        // After a process pause, a handler may ask before the membership notices the expiry.
        step.now < consumer.membership.expires_at
            && !consumer.is_closed()
            && !self.is_at_overdue_limit(consumer.settings.max_overdue)
    }

    /// Returns, for each shard, the messages whose attempt Redis may count as running.
    pub(crate) fn started_attempts(&self, step: &Step<'_>) -> BTreeMap<ShardId, Vec<StartedAttempt>> {
        let settings = &step.consumer.settings;
        let mut by_shard: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
        for call in self.calls.values() {
            let times_out_at = match call.stage {
                CallStage::AwaitingTurn { .. } => continue,
                CallStage::Storing { .. } | CallStage::Prepared => step.now + settings.handler_timeout,
                CallStage::Running { since, .. } => since + settings.handler_timeout,
                CallStage::Overdue(overdue) => overdue.times_out_at,
            };
            // A call that has outlived its timeout gets a whole one again.
            let may_run_until =
                if times_out_at > step.now { times_out_at } else { step.now + settings.handler_timeout };
            for attempt in call.attempts() {
                by_shard.entry(attempt.taken.shard()).or_default().push(StartedAttempt {
                    id: attempt.id(),
                    earlier: attempt.taken.slot.attempts,
                    outlives_process_until: settings.has_remote_handlers.then_some(may_run_until),
                });
            }
        }
        by_shard
    }

    /// Starts or reserves a call for a free handler, and returns whether there was one.
    pub(crate) fn take(
        &mut self,
        step: &mut Step<'_>,
        sessions: &mut Sessions,
        limits: BatchLimits,
        kind: CallKind,
    ) -> bool {
        while self.may_start(step)
            && let Some((id, mut attempts)) = take_from_scheduler(step, limits)
        {
            // A dead letter is alone in its batch, and needs no handler.
            if let Some(attempt) = attempts[0].take_if(|attempt| attempt.taken.slot.is_final()) {
                complete(step, sessions, attempt, Next::DeadLetter);
                continue;
            }
            let mut call = Call {
                kind,
                stage: CallStage::Prepared,
                attempts,
                open_tickets: 0,
                has_handler: true,
                is_cancelled_on_request: false,
            };
            if call.attempts().all(Attempt::is_stored) {
                call.start(step, sessions, id);
            } else {
                step.actions.push(Action::Reserve(id));
                call.prepare(step, sessions, id);
            }
            self.watch(&call, step);
            self.calls.insert(id, call);
            return true;
        }
        false
    }

    /// Applies the answer to the storing of a call's attempts in one shard. If that has failed, the shard's
    /// messages are put back.
    pub(crate) fn on_stored(
        &mut self,
        step: &mut Step<'_>,
        sessions: &mut Sessions,
        id: CallId,
        shard: ShardId,
        answer: Answer,
    ) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let CallStage::Storing { requests } = call.stage else { return };
        let in_shard = call
            .attempts
            .iter_mut()
            .filter(|attempt| attempt.as_ref().is_some_and(|attempt| attempt.taken.shard() == shard));
        match answer {
            Ok(_) => {
                in_shard.flatten().for_each(|attempt| attempt.taken.slot.stored_count = StoredCount::Started)
            }
            Err(failure) => {
                if let Some(session) = sessions.by_shard_id_mut(shard) {
                    session.context(step).report_failure(Work::StoreAttempts, failure, false);
                }
                for attempt in in_shard.filter_map(Option::take) {
                    complete(step, sessions, attempt, Next::Settle(Disposition::Retry(REQUEUE_DELAY)));
                }
            }
        }
        if requests > 1 {
            call.stage = CallStage::Storing { requests: requests - 1 };
        } else if call.has_handler {
            call.stage = CallStage::Prepared;
            step.actions.push(Action::Prepared(id));
        } else {
            self.put_back(step, sessions, id);
        }
    }

    /// Starts a prepared call with those of its messages that may still be processed.
    pub(crate) fn on_handler_ready(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId) {
        let must_wait = |attempt: &Attempt| {
            step.consumer.scheduler.shard(attempt.taken.shard()).buffer.must_not_start(&attempt.taken.slot)
        };
        if self.calls.get(&id).is_some_and(|call| call.attempts().any(must_wait)) {
            return self.put_back(step, sessions, id);
        }
        let Some(mut call) = self.calls.remove(&id) else { return };
        for attempt in std::mem::take(&mut call.attempts).into_iter().flatten() {
            let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) else { continue };
            let mut context = session.context(step);
            if context.may_process(attempt.id()) {
                call.attempts.push(Some(attempt));
            } else {
                session::settle(&mut context, attempt, IMMEDIATELY);
            }
        }
        if !call.attempts.is_empty() {
            call.start(step, sessions, id);
            self.watch(&call, step);
            self.calls.insert(id, call);
        }
    }

    /// A call goes on being prepared without its handler, so that the next one need not wait for Redis.
    /// Otherwise a handler that never waits would never get these messages.
    pub(crate) fn on_reservation_dropped(
        &mut self,
        step: &mut Step<'_>,
        sessions: &mut Sessions,
        id: CallId,
    ) {
        match self.calls.get_mut(&id) {
            Some(Call { stage: CallStage::Prepared, .. }) => self.put_back(step, sessions, id),
            Some(call) => call.has_handler = false,
            None => {}
        }
    }

    /// Ends the calls that have not started, because no answer from Redis may arrive any more.
    pub(crate) fn drop_unstarted(&mut self, step: &mut Step<'_>, sessions: &mut Sessions) {
        let unstarted = self.calls.iter().filter(|(_, call)| call.open_tickets == 0);
        for id in unstarted.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.put_back(step, sessions, id);
            step.actions.push(Action::Prepared(id));
        }
    }

    /// Ends a call that has not started, and returns its messages to their queues uncounted.
    fn put_back(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId) {
        let Some(call) = self.calls.remove(&id) else { return };
        for attempt in call.attempts.into_iter().flatten() {
            if let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) {
                session::settle(&mut session.context(step), attempt, IMMEDIATELY);
            }
        }
    }

    /// Stops the call's keys in the whole process, because the call may outlive its shard.
    pub(crate) fn on_cancellation_delivered(
        &mut self,
        step: &mut Step<'_>,
        sessions: &mut Sessions,
        id: CallId,
    ) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let CallStage::Overdue(overdue) = &mut call.stage else { return };
        if overdue.asked_at.is_some() {
            return;
        }
        overdue.asked_at = Some(step.now);
        let reason = overdue.reason;
        if let Cancellation::TimedOut(timeout) = reason {
            step.consumer.saturation.add_unsuccessful_call(timeout, step.now);
            // A batch's timeout is a failure of none of its messages.
            if let [Some(attempt)] = &call.attempts[..] {
                let failure =
                    attempt.expected_failure(reason.to_string().into(), &step.consumer.rules(step.now));
                step.consumer.scheduler.show_failure(&attempt.taken, failure);
                if let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) {
                    let slot = &attempt.taken.slot;
                    session.context(step).note_failure(&slot.entry, slot.failure.is_none());
                }
            }
        }
        let settings = &step.consumer.settings;
        let messages = call.attempts().filter_map(|attempt| {
            Some(OverdueMessage {
                group_hash: settings.group_hash,
                shard: sessions.by_shard_id(attempt.taken.shard())?.state.index,
                id: attempt.id(),
                key: attempt.taken.slot.entry.key().map(Arc::from),
                order: settings.order,
                is_prime_suspect: attempt.call.has_prime_suspect,
            })
        });
        let messages = messages.filter(|_| !mutant!(OverdueKeyFreed)).collect();
        step.process.add_overdue((step.consumer.id, id), messages);
        self.review_no_later_than(step.now + CANCELLATION_GRACE);
    }

    /// Applies the application's outcome to the messages of these tickets.
    pub(crate) fn end(
        &mut self,
        step: &mut Step<'_>,
        sessions: &mut Sessions,
        tickets: &[Ticket],
        outcome: &Outcome,
    ) {
        let attempt_of = |ticket: &Ticket| self.calls.get(&ticket.call)?.attempts.get(ticket.index)?.as_ref();
        let mut scope = match tickets {
            [_] => OutcomeScope { messages: 1, keys: 1, is_first: true },
            // Some messages of an overdue batch may have left it, but its outcome is still that of a batch.
            _ => OutcomeScope {
                messages: tickets.len(),
                ..OutcomeScope::of(tickets.iter().filter_map(attempt_of))
            },
        };
        for ticket in tickets {
            let Some(call) = self.calls.get_mut(&ticket.call) else { continue };
            if let Some(mut attempt) = call.attempts.get_mut(ticket.index).and_then(Option::take) {
                if let Outcome::Unfinished { remaining, .. } = outcome {
                    attempt.remaining_work = *remaining;
                }
                // A handler that was asked to stop may have returned without doing its work.
                let imposed = call.imposed_outcome();
                let outcome = match (&imposed, outcome) {
                    // An interruption would free the key beside the work that goes on.
                    (None, _) | (Some(Outcome::Interrupted(_)), Outcome::Unfinished { .. }) => outcome,
                    (Some(imposed), _) => imposed,
                };
                end_attempt(step, sessions, attempt, outcome, scope);
                scope.is_first = false;
            }
            call.open_tickets = call.open_tickets.saturating_sub(1);
            if call.open_tickets == 0 {
                self.remove(step, ticket.call);
            }
        }
    }

    fn remove(&mut self, step: &mut Step<'_>, id: CallId) {
        let Some(Call { stage: CallStage::Overdue(overdue), .. }) = self.calls.remove(&id) else { return };
        if overdue.asked_at.is_some() {
            step.process.remove_overdue((step.consumer.id, id), step.actions);
        }
        if overdue.is_replaced {
            self.set_replaced(step, self.replaced - 1);
        }
    }

    fn set_replaced(&mut self, step: &mut Step<'_>, replaced: usize) {
        let max_overdue = step.consumer.settings.max_overdue;
        let was_at_limit = self.is_at_overdue_limit(max_overdue);
        self.replaced = replaced;
        if self.is_at_overdue_limit(max_overdue) != was_at_limit {
            step.actions.push(Action::StayOut(!was_at_limit));
        }
    }

    /// Moves each call on as far as the time, the leases, the requests and the other suspects allow.
    pub(crate) fn review(&mut self, step: &mut Step<'_>, sessions: &mut Sessions) {
        self.review_at = None;
        self.has_waiting_suspect = false;
        let mut calls = std::mem::take(&mut self.calls);
        for (id, call) in &mut calls {
            call.follow_cancel_requests(step, sessions, *id);
            match call.stage {
                CallStage::AwaitingTurn { until } => call.await_turn(step, sessions, *id, until),
                CallStage::Storing { .. } | CallStage::Prepared => {}
                CallStage::Running { since, .. } => call.check_running(step, sessions, *id, since),
                CallStage::Overdue(_) => self.check_overdue(step, sessions, *id, call),
            }
            self.watch(call, step);
        }
        self.calls = calls;
    }

    /// Replaces the handler of an overdue call, and lets go of the messages whose keys it can no longer keep.
    fn check_overdue(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId, call: &mut Call) {
        let CallStage::Overdue(overdue) = &mut call.stage else { return };
        if overdue.asked_at.is_none_or(|asked_at| step.now < asked_at + CANCELLATION_GRACE) {
            return;
        }
        if !std::mem::replace(&mut overdue.is_replaced, true) {
            step.actions.push(Action::ReplaceHandler(id));
            self.set_replaced(step, self.replaced + 1);
            if let Some(first) = call.attempts.iter().flatten().next() {
                report(step, sessions, first, Notice::OverdueCall(Arc::clone(&first.taken.slot.entry)));
                // The call may never end, and a healthy message can be a prime suspect too.
                if let Some(session) = sessions.by_shard_id_mut(first.taken.shard()) {
                    session.context(step).update_shard(|shard| shard.stop_waiting_for_suspect(first.id()));
                }
            }
        }
        let overdue = *overdue;
        let Some(let_go_at) = call.keeps_shards_until(step, sessions, overdue.times_out_at) else { return };
        if step.now < let_go_at {
            return self.review_no_later_than(let_go_at);
        }
        let mut scope = OutcomeScope { messages: call.open_tickets, ..OutcomeScope::of(call.attempts()) };
        let Some(outcome) = call.imposed_outcome() else { return };
        let may_retain = !mutant!(OverdueKeyNotRetained);
        for slot in &mut call.attempts {
            let Some(attempt) = slot.take_if(|attempt| !(may_retain && is_protected(sessions, attempt)))
            else {
                continue;
            };
            end_attempt(step, sessions, attempt, &outcome, scope);
            scope.is_first = false;
        }
    }

    /// Schedules the next review that `call` needs because of the time.
    fn watch(&mut self, call: &Call, step: &Step<'_>) {
        let settings = &step.consumer.settings;
        match call.stage {
            CallStage::AwaitingTurn { until } => {
                self.has_waiting_suspect = true;
                self.review_no_later_than(until);
            }
            CallStage::Running { since, is_reported_slow } => {
                if !is_reported_slow {
                    self.review_no_later_than(since + settings.stalled_after);
                }
                if call.kind == CallKind::Handler {
                    self.review_no_later_than(since + settings.handler_timeout);
                }
            }
            CallStage::Overdue(Overdue { asked_at: Some(asked_at), is_replaced: false, .. }) => {
                self.review_no_later_than(asked_at + CANCELLATION_GRACE);
            }
            CallStage::Storing { .. } | CallStage::Prepared | CallStage::Overdue(_) => {}
        }
    }

    fn review_no_later_than(&mut self, time: Duration) {
        self.review_at = Some(self.review_at.map_or(time, |earlier| earlier.min(time)));
    }
}

impl Call {
    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().flatten()
    }

    fn sessions<'a>(&'a self, sessions: &'a Sessions) -> impl Iterator<Item = (&'a Attempt, &'a Session)> {
        self.attempts().filter_map(|attempt| Some((attempt, sessions.by_shard_id(attempt.taken.shard())?)))
    }

    /// Returns whether the leases of all its messages let the application go on.
    fn may_go_on(&self, sessions: &Sessions) -> bool {
        self.sessions(sessions).all(|(attempt, session)| session.state.lease().may_process(attempt.id()))
    }

    /// Returns when the shards of an overdue call move on without it, or `None` while they do not.
    fn keeps_shards_until(
        &self,
        step: &Step<'_>,
        sessions: &Sessions,
        times_out_at: Duration,
    ) -> Option<Duration> {
        // A stopping consumer needs no shards, and the call will end with its process.
        if step.consumer.stopping_since.is_some() || self.may_go_on(sessions) {
            return None;
        }
        if self.sessions(sessions).any(|(_, session)| session.state.lease().phase == Phase::Lost) {
            // A rejoin would let the coordinator reassign the shard earlier.
            Some(step.consumer.coordinator_expiry.min(times_out_at))
        } else {
            Some(step.now)
        }
    }

    fn prepare(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId) {
        // A suspect that takes turns is alone in its batch.
        let limit =
            self.attempts().map(|attempt| attempt.taken.slot.attempts.takes_turns_for(step.now)).max();
        match limit.filter(|limit| !limit.is_zero()) {
            Some(limit) => {
                step.process.ask_for_turn((step.consumer.id, id));
                self.await_turn(step, sessions, id, step.now + limit);
            }
            None => self.store_attempts(step, sessions, id),
        }
    }

    fn await_turn(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId, until: Duration) {
        let call = (step.consumer.id, id);
        if step.process.has_turn(call) {
            self.store_attempts(step, sessions, id);
        } else if step.now >= until {
            step.process.leave_turns(call, step.actions);
            self.store_attempts(step, sessions, id);
        } else {
            self.stage = CallStage::AwaitingTurn { until };
        }
    }

    fn store_attempts(&mut self, step: &mut Step<'_>, sessions: &mut Sessions, id: CallId) {
        let rules = step.consumer.rules(step.now);
        let mut by_shard: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
        for attempt in self.attempts.iter_mut().flatten().filter(|attempt| !attempt.is_stored()) {
            if let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) {
                let context = session.context(step);
                attempt.weigh_evidence(
                    &rules,
                    &context.process.evidence,
                    context.process_message(attempt.id()),
                );
            }
            // A crash could be that of the overdue call.
            if attempt.call.has_prime_suspect && step.process.has_overdue_prime_suspect() {
                attempt.taken.slot.attempts.forget_crashes_as_prime_suspect();
            }
            attempt.taken.slot.stored_count = StoredCount::Unknown;
            let attempts = &attempt.taken.slot.attempts;
            // A suspect can get its turn after a stop was requested.
            let stored = if rules.is_stop_requested {
                StoredAttempts::stopping(attempts, &rules.policy)
            } else {
                StoredAttempts::running(attempts, &rules.policy)
            };
            by_shard.entry(attempt.taken.shard()).or_default().push((attempt.id(), stored));
        }
        self.stage = CallStage::Storing { requests: by_shard.len() };
        for (shard, stored) in by_shard {
            if let Some(session) = sessions.by_shard_id_mut(shard) {
                session.context(step).send(Task::Call(id), Request::StoreAttempts(stored));
            }
        }
    }

    /// Gives the messages to the handler.
    fn start(&mut self, step: &mut Step<'_>, sessions: &Sessions, id: CallId) {
        self.stage = CallStage::Running { since: step.now, is_reported_slow: false };
        for (index, attempt) in self.attempts.iter_mut().flatten().enumerate() {
            let Some(session) = sessions.by_shard_id(attempt.taken.shard()) else { continue };
            let slot = &attempt.taken.slot;
            if slot.is_untried() && session.state.counts_first_call(&slot.entry) {
                let consumer = &mut *step.consumer;
                consumer.recent_keys.add(attempt.taken.shard(), &slot.entry, &consumer.scheduler, step.now);
            }
            attempt.start(index == 0, step.now);
            self.open_tickets += 1;
            step.consumer.touch(session.state.id);
            let slot = &attempt.taken.slot;
            step.actions.push(Action::Deliver(Delivered {
                ticket: Ticket { call: id, index },
                kind: self.kind,
                session: session.state.id,
                entry: Arc::clone(&slot.entry),
                fencing_token: session.state.lease().fencing_token,
                delivery_count: slot.attempts.count.saturating_add(1),
                last_error: slot.failure.as_ref().map(|failure| Arc::clone(&failure.error)),
            }));
        }
    }

    /// Cancels a handler's call if a request covers one of its messages, and it has no other key.
    fn follow_cancel_requests(&mut self, step: &mut Step<'_>, sessions: &Sessions, id: CallId) {
        let may_cancel = self.kind == CallKind::Handler && !step.consumer.settings.has_remote_handlers;
        let has_started = self.open_tickets > 0;
        if !may_cancel || !has_started || self.is_cancelled_on_request || mutant!(CancelIgnored) {
            return;
        }
        let is_requested = |attempt: &&Attempt| {
            step.consumer
                .scheduler
                .shard(attempt.taken.shard())
                .buffer
                .is_cancel_requested(&attempt.taken.slot.entry)
        };
        let Some(covered) = self.attempts().find(is_requested) else { return };
        let entry = &covered.taken.slot.entry;
        let has_key = |attempt: &Attempt| attempt.taken.slot.entry.key() == entry.key();
        // A message leaves a running call early only if its shard has moved. The covered message has not
        // left, so a missing one was in another shard, and had another key.
        let has_one_key = self.attempts.iter().all(|attempt| attempt.as_ref().is_some_and(has_key));
        if !has_one_key && !mutant!(CancelsOtherKeys) {
            return;
        }
        // An overdue call has had its signal.
        if matches!(self.stage, CallStage::Running { .. }) {
            report(step, sessions, covered, Notice::CallCancelled(Arc::clone(entry)));
            step.actions.push(Action::Cancel(id, Cancellation::Requested));
        }
        self.is_cancelled_on_request = true;
    }

    /// Reports a slow call, and cancels one that has timed out or lost a lease.
    fn check_running(&mut self, step: &mut Step<'_>, sessions: &Sessions, id: CallId, since: Duration) {
        let stalled_after = step.consumer.settings.stalled_after;
        let timeout = step.consumer.settings.handler_timeout;
        let is_unreported = matches!(self.stage, CallStage::Running { is_reported_slow: false, .. });
        if is_unreported && step.now >= since + stalled_after {
            self.stage = CallStage::Running { since, is_reported_slow: true };
            let are_all_handlers_taken = step.consumer.saturation.are_all_taken(step.now);
            for attempt in self.attempts().filter(|attempt| attempt.taken.is_first) {
                let entry = Arc::clone(&attempt.taken.slot.entry);
                report(step, sessions, attempt, Notice::SlowCall { entry, are_all_handlers_taken });
            }
        }
        let times_out_at = since + timeout;
        let reason = match self.kind {
            CallKind::Handler if !self.may_go_on(sessions) => Cancellation::LeaseEnded,
            CallKind::Handler if step.now >= times_out_at => Cancellation::TimedOut(timeout),
            CallKind::Handler | CallKind::Pull => return,
        };
        let overdue = Overdue { reason, times_out_at, asked_at: None, is_replaced: false };
        self.stage = CallStage::Overdue(overdue);
        self.attempts().for_each(|attempt| step.consumer.scheduler.mark_overdue(&attempt.taken));
        step.actions.push(Action::Cancel(id, reason));
    }

    /// Returns the outcome that counts instead of the handler's, if it was asked to stop.
    fn imposed_outcome(&self) -> Option<Outcome> {
        if self.is_cancelled_on_request && !mutant!(CancelledSuccessCounts) {
            return Some(Outcome::CancelledOnRequest);
        }
        match self.stage {
            CallStage::Overdue(Overdue { reason, asked_at: Some(_), .. }) => Some(reason.into()),
            _ => None,
        }
    }
}

impl From<Cancellation> for Outcome {
    fn from(reason: Cancellation) -> Self {
        let error = reason.to_string().into();
        match reason {
            Cancellation::TimedOut(_) => Outcome::Failed { error, kind: FailureKind::Timeout },
            Cancellation::LeaseEnded => Outcome::Interrupted(error),
            Cancellation::Requested => Outcome::CancelledOnRequest,
        }
    }
}

/// Takes the next batch from the scheduler. It has at least one attempt.
fn take_from_scheduler(step: &mut Step<'_>, limits: BatchLimits) -> Option<(CallId, CallAttempts)> {
    let mut messages = SmallVec::<_, 1>::new();
    let free_handlers = step.consumer.idle_handlers + 1;
    let call = step.consumer.scheduler.take(limits, free_handlers, step.now, |taken| messages.push(taken))?;
    Some((CallId(call.number), messages.into_iter().map(|taken| Some(Attempt::new(taken, call))).collect()))
}

fn end_attempt(
    step: &mut Step<'_>,
    sessions: &mut Sessions,
    mut attempt: Attempt,
    outcome: &Outcome,
    scope: OutcomeScope,
) {
    let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) else { return };
    let mut context = session.context(step);
    if matches!(outcome, Outcome::Handled) && !context.may_store_result(attempt.id()) {
        context.report(Notice::AttemptEnded(HandlerOutcome::Done, attempt.elapsed(context.now)));
        context.report(Notice::Unacknowledged { messages: 1, reason: "the consumer timed out" });
        return session::settle(&mut context, attempt, IMMEDIATELY);
    }
    if matches!(outcome, Outcome::Crashed(_)) {
        context.process.evidence.add_crash(context.process_message(attempt.id()));
    }
    let shard = context.session.index;
    let rules = context.consumer.rules(context.now);
    let had_failed = attempt.taken.slot.failure.is_some();
    let mut report = |notice| context.actions.push(Action::Report { shard, notice });
    let next = attempt.end(outcome, scope, &rules, &mut context.consumer.scheduler, &mut report);
    if scope.is_first {
        let call_time = attempt.elapsed(context.now);
        match outcome {
            Outcome::Handled => context.consumer.saturation.add_success(call_time, context.now),
            Outcome::CancelledOnRequest => context.consumer.saturation.add_progress(call_time, context.now),
            // A timeout is noted with its cancellation, because the call may never end.
            Outcome::Failed { kind: FailureKind::Timeout, .. } => {}
            _ => context.consumer.saturation.add_unsuccessful_call(call_time, context.now),
        }
    }
    let slot = &attempt.taken.slot;
    match outcome {
        Outcome::Handled => context.note_success(&slot.entry),
        Outcome::Failed { .. } | Outcome::Unfinished { is_failure: true, .. } if scope.messages == 1 => {
            context.note_failure(&slot.entry, !had_failed);
        }
        // One crash ends many calls, so it counts only for a message that keeps crashing.
        Outcome::Crashed(_) if slot.attempts.is_prime_suspect() => context.note_failure(&slot.entry, true),
        _ => {}
    }
    session.complete(step, attempt, next);
}

/// See [`Lease::protects_overdue`](crate::Lease::protects_overdue).
fn is_protected(sessions: &Sessions, attempt: &Attempt) -> bool {
    let session = sessions.by_shard_id(attempt.taken.shard());
    session.is_some_and(|session| session.state.lease().protects_overdue(attempt.id()))
}

fn complete(step: &mut Step<'_>, sessions: &mut Sessions, attempt: Attempt, next: Next) {
    if let Some(session) = sessions.by_shard_id_mut(attempt.taken.shard()) {
        session.complete(step, attempt, next);
    }
}

fn report(step: &mut Step<'_>, sessions: &Sessions, attempt: &Attempt, notice: Notice) {
    if let Some(session) = sessions.by_shard_id(attempt.taken.shard()) {
        step.actions.push(Action::Report { shard: session.state.index, notice });
    }
}
