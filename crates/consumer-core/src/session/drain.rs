//! Brings a revoked shard to a state in which it can be released (protocol: "Shard handoff").
//!
//! A drain waits for the running calls, lets go of the other messages, including those that wait for a
//! retry, and waits for the acknowledgements. A call that ignores its cancellation retains its key instead.
//! After `handoff_wait`, so does every other call.

use std::time::Duration;

use super::context::Context;
use super::fence;
use super::handoff::Handoff;
use super::reader::Reader;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, Request};
use crate::model::ids::Task;
use crate::model::lease::{Phase, SessionEnd};
use crate::shared::attempt::CANCELLATION_GRACE;
use crate::shared::step::RECHECK_INTERVAL;

/// How long a handoff waits for acknowledgements once no handler is running.
const HANDOFF_ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a suspended consumer waits for remote handlers, so that short calls need no record.
const SUSPENSION_HANDOFF_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Drain {
    state: State,
    since: Duration,
    /// Whether the consumer had found Redis unusable when the drain began.
    lacks_redis: bool,
    /// Whether a suspension has limited the wait to [`SUSPENSION_HANDOFF_WAIT`].
    is_hurried: bool,
    /// When to compute the deadline again, which visits every running key.
    check_at: Duration,
    /// The calls that retain their keys, until their record is stored.
    handoff: Option<Handoff>,
    has_failed_to_retain: bool,
}

/// The step that a drain is in. The steps follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    AwaitingCalls,
    StoringAttempts,
    AwaitingAcknowledgements,
    StoringRecord {
        sent_at: Duration,
    },
    /// Storing the record has failed.
    BackingOff {
        until: Duration,
    },
}

/// The result of a drain, after which the shard is [revoked](Phase::Revoked).
pub(super) enum Drained {
    Ended(SessionEnd),
    /// The shard is drained except for these calls.
    Retained(Box<Handoff>),
}

impl Drain {
    pub(super) fn new(now: Duration, lacks_redis: bool) -> Self {
        Drain {
            state: State::AwaitingCalls,
            since: now,
            lacks_redis,
            is_hurried: false,
            check_at: now,
            handoff: None,
            has_failed_to_retain: false,
        }
    }

    /// Begins again for a shard that was granted back and revoked while this drain had a request in flight.
    pub(super) fn restart(&mut self, now: Duration, lacks_redis: bool) {
        *self = Drain { state: self.state, ..Drain::new(now, lacks_redis) };
    }

    /// Has the running calls retain their keys soon, whatever `handoff_wait` is.
    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Cancels the handlers if the drain has taken too long, even while it waits for Redis.
    ///
    /// `unaccepted_since` is when the acknowledgement was first sent that Redis has not accepted yet.
    /// Returns whether it has checked the deadline, which it does regularly.
    pub(super) fn enforce_deadline(
        &mut self,
        context: &mut Context<'_>,
        unaccepted_since: Option<Duration>,
    ) -> bool {
        if !context.has_reached(self.check_at) {
            return false;
        }
        self.check_at = context.now + RECHECK_INTERVAL;
        context.wake_at(self.check_at);
        let has_timed_out =
            context.now >= self.deadline(context, unaccepted_since) && !mutant!(NoDrainDeadline);
        if has_timed_out && context.cancel_handlers() {
            context.report(Notice::DrainTimedOut);
        }
        if context.lease().cancelled_at.is_some() && self.has_no_time_to_retain(context) {
            context.give_up_overdue_calls();
        }
        true
    }

    /// Returns whether the shard must move on, although its overdue calls have not retained their keys.
    fn has_no_time_to_retain(&self, context: &Context<'_>) -> bool {
        let membership = &context.consumer.membership;
        // If Redis fails, the shard's other keys must not wait longer than after a crash.
        let is_failing = |handoff: &Handoff| context.now >= handoff.began_at + membership.lease;
        self.handoff.as_ref().is_some_and(is_failing)
            || context.now >= self.since.saturating_add(membership.max_drain_time())
    }

    fn deadline(&self, context: &Context<'_>, unaccepted_since: Option<Duration>) -> Duration {
        let settings = context.settings();
        let membership = &context.consumer.membership;
        let running_since = context.shard().newest_running_since();
        let last_progress = self.since.max(context.shard().progress.handled_at);
        let is_waiting_for_replicas = context.session.unconfirmed.is_some();
        let mut deadline = if let Some(stop_deadline) = context.consumer.stop_deadline() {
            stop_deadline
        } else if let Some(running_since) = running_since {
            // The extra time covers storing the attempt before the handler starts, and acknowledging
            // the messages that finish beside an overdue one.
            last_progress.max(running_since + settings.handler_timeout) + settings.command_timeout
        } else if is_waiting_for_replicas {
            // The next owner could not work either, and after a failover it would repeat these messages.
            Duration::MAX
        } else {
            last_progress + HANDOFF_ACK_TIMEOUT
        };
        // Heartbeats go on if only this process has lost Redis, as after a move to another server. To
        // avoid repeating a message, the shard's other keys must not wait longer than after a crash.
        if let Some(since) = unaccepted_since
            && running_since.is_none()
            && !is_waiting_for_replicas
        {
            deadline = deadline.min(since + membership.lease);
        }
        deadline.min(self.since.saturating_add(membership.max_drain_time()))
    }

    /// Takes the next steps. No read or fetch may be in progress.
    ///
    /// `may_retain` allows the search for calls that can retain their keys, which visits every running key.
    pub(super) fn advance(
        &mut self,
        context: &mut Context<'_>,
        reader: &mut Reader,
        may_retain: bool,
    ) -> Option<Drained> {
        if self.state == State::AwaitingCalls {
            if context.shard().progress.running == 0 {
                context.update_shard(|shard| shard.clear());
            } else if may_retain && self.is_handoff_due(context) {
                self.handoff = Some(Handoff::begin(context, self.since));
            } else {
                return None;
            }
            self.store_attempts(context, reader);
        }
        match self.state {
            State::AwaitingAcknowledgements => self.finish(context),
            State::BackingOff { .. } if has_timed_out(context) => Some(end(context, SessionEnd::Abandoned)),
            State::BackingOff { until } if context.has_reached(until) => self.finish(context),
            _ => None,
        }
    }

    fn is_handoff_due(&self, context: &Context<'_>) -> bool {
        let suspension_wait = self.is_hurried.then_some(SUSPENSION_HANDOFF_WAIT);
        let handoff_wait = context.settings().handoff_wait.into_iter().chain(suspension_wait).min();
        let due = match (context.lease().cancelled_at, handoff_wait) {
            (None, None) => return false,
            (None, Some(wait)) => self.since + wait,
            // A consumer that is stopping keeps the shard instead, because the calls end with its process.
            (Some(_), None) if context.consumer.stopping_since.is_some() => return false,
            // A pulled delivery is never cancelled, so it keeps the shard until it is settled.
            (Some(_), None) if !context.shard().buffer.are_all_calls_overdue() => return false,
            // A handler that obeys its cancellation needs no record.
            (Some(cancelled_at), _) => last_cancellation(context, cancelled_at) + CANCELLATION_GRACE,
        };
        context.now >= due
            && context.has_lease()
            && !context.lease().has_given_up_overdue
            && context.shard().buffer.may_retain()
    }

    /// Leaves the true attempts of the dropped messages to the next owner.
    fn store_attempts(&mut self, context: &mut Context<'_>, reader: &mut Reader) {
        // The shard may be granted back.
        reader.rewind(context);
        let mut miscounted = reader.take_miscounted();
        miscounted.extend(context.update_shard(|shard| shard.buffer.take_miscounted()));
        if miscounted.is_empty() || self.lacks_redis {
            self.state = State::AwaitingAcknowledgements;
        } else {
            context.send(Task::Drain, Request::StoreAttempts(context.stored_as_waiting(&miscounted)));
            self.state = State::StoringAttempts;
        }
    }

    /// Ends the drain or stores its record, once everything else is acknowledged.
    fn finish(&mut self, context: &mut Context<'_>) -> Option<Drained> {
        if context.shard().in_flight() > 0 {
            return has_timed_out(context).then(|| end(context, SessionEnd::Abandoned));
        }
        let Some(handoff) = &self.handoff else {
            // After a process pause, the membership may not have noticed the expiry yet.
            let is_abandoned = has_timed_out(context) || !context.has_lease();
            return Some(end(
                context,
                if is_abandoned { SessionEnd::Abandoned } else { SessionEnd::Drained },
            ));
        };
        let step = handoff.store_record(context);
        fence::send(context, Task::Drain, step);
        self.state = State::StoringRecord { sent_at: context.now };
        if mutant!(ReleasedBeforeStore) { self.release(context, context.now) } else { None }
    }

    /// Gives up the storing of the record under a name that the session no longer has.
    pub(super) fn start_over(&mut self, context: &mut Context<'_>) {
        if matches!(self.state, State::StoringRecord { .. }) {
            context.abort(Task::Drain);
            self.state = State::AwaitingAcknowledgements;
        }
    }

    pub(super) fn on_answer(&mut self, context: &mut Context<'_>, answer: Answer) -> Option<Drained> {
        let State::StoringRecord { sent_at } = self.state else {
            self.state = State::AwaitingAcknowledgements;
            if let Err(failure) = answer {
                context.report_failure(Work::StoreAttempts, failure, false);
            }
            return None;
        };
        self.state = State::BackingOff { until: context.now + RECHECK_INTERVAL };
        match answer {
            // Once the member has expired, a coordinator may have found the shard free of records.
            Ok(_) if context.has_lease() => return self.release(context, sent_at),
            Ok(_) => {}
            Err(failure) => {
                if failure.is_shard_missing() && context.shard().progress.running == 0 {
                    // No result can be stored, so there is nothing left to wait for.
                    context.cancel_handlers();
                }
                let is_repeat = std::mem::replace(&mut self.has_failed_to_retain, true);
                context.report_failure(Work::StoreRecords, failure, is_repeat);
            }
        }
        None
    }

    /// Ends the session's ownership, after the record that was sent at `sent_at` is stored.
    fn release(&mut self, context: &mut Context<'_>, sent_at: Duration) -> Option<Drained> {
        let handoff = self.handoff.take()?;
        context.set_phase(Phase::Revoked);
        handoff.start_lease(context, sent_at);
        Some(Drained::Retained(Box::new(handoff)))
    }
}

/// Returns when the newest running call was cancelled: at its own timeout, or with the drain at `cancelled_at`.
fn last_cancellation(context: &Context<'_>, cancelled_at: Duration) -> Duration {
    let running_since = context.shard().newest_running_since().unwrap_or(cancelled_at);
    cancelled_at.min(running_since + context.settings().handler_timeout)
}

fn end(context: &mut Context<'_>, end: SessionEnd) -> Drained {
    context.set_phase(Phase::Revoked);
    Drained::Ended(end)
}

/// Returns whether the drain's time has ended, and no call is left that keeps the shard.
fn has_timed_out(context: &Context<'_>) -> bool {
    context.lease().cancelled_at.is_some() && context.shard().progress.running == 0
}
