//! One attempt to handle a message, and the next step that follows from its result.

use std::sync::Arc;
use std::time::Duration;

use super::callbacks::{Interrupted, error_chain};
use super::dead_letter;
use crate::consumer::context::Context;
use crate::consumer::failure_log::{self, Event, Line};
use crate::consumer::lease::MessageLease;
use crate::consumer::message::{BoxError, Declined, DecodeError, Message, Permanent};
use crate::consumer::metrics::HandlerOutcome;
use crate::consumer::options::FailureMode;
use crate::consumer::schedule::{Call, Disposition, FailingTime, Failure, Isolation, StoredCount, Taken};
use crate::consumer::shard::claims;
use crate::consumer::shard::process::Turn;
use crate::consumer::shard::session::ShardSession;

/// The delay before a message is delivered again after an attempt that did not fail.
pub(super) const REQUEUE_DELAY: Duration = Duration::from_millis(100);

/// A message taken from its shard's buffer. Dropping it puts the message back.
pub(super) struct Attempt {
    pub(super) session: Arc<ShardSession>,
    pub(super) taken: Taken,
    /// Whether the message is the first of its batch, whose success stands for that of the batch.
    pub(super) leads_batch: bool,
    call: Call,
    disposition: Disposition,
    started_at: Duration,
    /// Keeps other crash suspects from starting.
    turn: Option<Turn>,
}

impl Attempt {
    pub(super) fn new(session: Arc<ShardSession>, taken: Taken, call: Call) -> Self {
        Attempt {
            session,
            taken,
            leads_batch: false,
            call,
            disposition: Disposition::Retry(Duration::ZERO),
            started_at: Duration::ZERO,
            turn: None,
        }
    }

    fn context(&self) -> &Context {
        &self.session.context
    }

    pub(super) fn lease(&self) -> MessageLease<'_> {
        self.session.lease.of_message(self.taken.slot.entry.position)
    }

    /// Returns whether Redis does not count the attempt yet.
    pub(super) fn is_unrecorded(&self) -> bool {
        !matches!(self.taken.slot.stored_count, StoredCount::Ahead | StoredCount::Started)
    }

    /// Prepares the attempt of a message whose last one ended with a crash. It must not be recorded yet.
    pub(super) async fn prepare_suspect(&mut self) {
        let session = &self.session;
        let dispatcher = &session.messages.dispatcher;
        let id = self.taken.slot.entry.position;
        let attempts = &mut self.taken.slot.attempts;
        if attempts.crashes == 0 {
            return;
        }
        let limit = attempts.takes_turns_for(session.context.clock.now());
        if !limit.is_zero() {
            self.turn = dispatcher.wait_for_turn(limit).await;
        }
        let crashed_at = attempts.retry_at.saturating_sub(session.context.retries().delay_after(attempts));
        if let Some(are_succeeding) = dispatcher.evidence().are_others_succeeding(id, crashed_at) {
            attempts.set_others_succeed(are_succeeding);
        }
    }

    /// Starts the attempt, and returns the message for the application.
    pub(super) fn start(&mut self) -> Message {
        let earlier_attempts = self.taken.slot.attempts.count;
        if earlier_attempts > 0 {
            self.context().metrics.redelivered();
        }
        self.taken.slot.stored_count = StoredCount::Unknown;
        self.taken.slot.decline = None;
        self.started_at = self.context().clock.now();
        self.message(earlier_attempts.saturating_add(1))
    }

    /// Returns the message as the application sees it after `delivery_count` deliveries.
    pub(super) fn message(&self, delivery_count: u64) -> Message {
        let session = &self.session;
        let slot = &self.taken.slot;
        Message {
            lease: Arc::clone(&session.lease),
            entry: Arc::clone(&slot.entry),
            fencing_token: session.lease.fencing_token(),
            delivery_count,
            last_error: slot.failure.as_ref().map(|failure| Arc::clone(&failure.error)),
        }
    }

    /// Returns the message to its buffer with this next step.
    ///
    /// The fetcher records the end of an attempt a little later, once the message is parked. In two cases
    /// it is recorded first: a message that is left pending is never parked, and one that ran alone or had
    /// its turn must not be blamed for a crash that the next message causes.
    pub(super) fn settle(mut self, disposition: Disposition) {
        self.disposition = disposition;
        // `XNACK` records it too, and a claim would undo that.
        let is_left_pending = disposition == Disposition::LeavePending
            && self.context().options.failure_mode == FailureMode::LeavePending;
        if is_left_pending || self.call.is_alone || self.turn.is_some() {
            self.context().background.clone().spawn(async move {
                // The task owns the attempt, and so drops it only afterwards.
                let attempt = self;
                let slot = &attempt.taken.slot;
                claims::record_waiting(&attempt.session, &[(slot.entry.position, slot.attempts)]).await;
            });
        }
    }

    /// Puts the message back without counting the attempt.
    pub(super) fn release(self) {
        self.settle(Disposition::Retry(Duration::ZERO));
    }

    pub(super) fn record_success(&self) {
        self.record_outcome(HandlerOutcome::Done);
    }

    /// Has the message acknowledged.
    pub(super) fn succeed(mut self) {
        if self.leads_batch && self.call.has_retries {
            self.session.messages.dispatcher.grow_retry_batches();
        }
        // If a crash prevents the acknowledgement, this attempt was neither a failure nor the cause.
        self.taken.slot.attempts.add_interruption();
        self.settle(Disposition::Ack);
    }

    /// Limits the size of the message's next batch, after this one was not handled.
    pub(super) fn limit_next_batch(&mut self, size: usize) {
        self.session.messages.dispatcher.reset_retry_batches();
        let slot = &mut self.taken.slot;
        let earlier_size = match slot.isolation {
            Isolation::BatchOf(earlier_size) => earlier_size,
            Isolation::None | Isolation::Alone => usize::MAX,
        };
        slot.isolation = Isolation::BatchOf(size.min(earlier_size));
    }

    /// Retries or dead-letters the message, as `error` requires.
    pub(super) fn fail(mut self, error: &BoxError) {
        let is_permanent = Permanent::is_in(error);
        if !is_permanent && let Some(declined) = Declined::find_in(error) {
            return self.decline(declined);
        }
        self.limit_next_batch(1);
        let outcome = match error.downcast_ref::<Interrupted>() {
            Some(Interrupted::Cancelled | Interrupted::Detached) => return self.cancel(error),
            Some(Interrupted::Crashed(_)) => return self.crash(error),
            Some(Interrupted::Panicked(_)) => HandlerOutcome::Panicked,
            Some(Interrupted::TimedOut(_)) => HandlerOutcome::TimedOut,
            None if error.is::<DecodeError>() => HandlerOutcome::Undecodable,
            None => HandlerOutcome::Failed,
        };
        self.record_outcome(outcome);
        let retries = self.context().retries();
        let now = self.context().clock.now();
        let failing_for = self.failing_for(now);
        // Behind another message of its key, the message may wait for much longer than its own delay.
        let failing_time = if self.taken.is_first {
            FailingTime::running_from(failing_for, now)
        } else {
            FailingTime::stopped_at(failing_for)
        };
        let slot = &mut self.taken.slot;
        slot.attempts.add_failure();
        let is_final = is_permanent || retries.gives_up_after_failure(&slot.attempts, failing_for);
        let failure = Failure { error: error_chain(error).into(), is_final, failing_time };
        let earlier = slot.failure.replace(Arc::new(failure));
        if is_final {
            return self.give_up();
        }
        let delay = self.schedule_retry(now);
        self.log_retry(earlier.as_deref(), delay);
        self.retry_after(delay);
    }

    fn decline(mut self, declined: Declined) {
        self.taken.slot.decline = Some(declined.cause());
        self.record_outcome(HandlerOutcome::Cancelled);
        if self.call.has_retries {
            self.session.messages.dispatcher.reset_retry_batches();
        }
        if let Some(failure) = &mut self.taken.slot.failure {
            let failing_for = failure.failing_time.at(self.started_at);
            Arc::make_mut(failure).failing_time = FailingTime::stopped_at(failing_for);
        } else {
            let id = self.taken.slot.entry.position;
            self.session.messages.update(|shard| shard.left_pending.stop_failing_time(id, self.started_at));
        }
        let shard = self.session.key();
        log!(
            debug,
            self.context().group,
            shard,
            id = self.taken.slot.entry.id,
            "message declined; it stays pending"
        );
        self.settle(Disposition::Retry(declined.delay()));
    }

    /// Counts the attempt, because the handler may have done part of its work.
    fn cancel(mut self, reason: &BoxError) {
        self.record_outcome(HandlerOutcome::Cancelled);
        self.taken.slot.attempts.add_interruption();
        let shard = self.session.key();
        let id = &self.taken.slot.entry.id;
        log!(debug, self.context().group, shard, id, %reason, "message not handled; it stays pending");
        self.settle(Disposition::Retry(REQUEUE_DELAY));
    }

    /// Applies a crash of the process that ran the handler, which this one has survived.
    fn crash(mut self, error: &BoxError) {
        self.record_outcome(HandlerOutcome::Failed);
        let retries = self.context().retries();
        let now = self.context().clock.now();
        let failing_for = self.failing_for(now);
        let slot = &mut self.taken.slot;
        self.session.messages.dispatcher.add_crash(slot.entry.position);
        slot.attempts.add_crash();
        let earlier = slot.failure.take();
        slot.blame_for_crash(error_chain(error).into(), failing_for, &retries);
        if slot.is_final() {
            return self.give_up();
        }
        let delay = retries.delay_after(&slot.attempts).max(REQUEUE_DELAY);
        slot.attempts.retry_at = now + delay;
        self.log_retry(earlier.as_deref(), delay);
        self.settle(Disposition::Retry(delay));
    }

    fn give_up(self) {
        // It is logged before it is stored, while a binding still has the handler's exception.
        failure_log::log(self.context(), Event::DeadLetter, &self.log_line());
        // Behind another message of its key, it is dead-lettered when it is next received.
        if self.taken.is_first {
            dead_letter::spawn(self);
        }
    }

    /// Puts back a message whose dead letter Redis has refused, for example because it is full.
    ///
    /// The handler gets it again, so that a success can still end it, unless it crashes the process.
    pub(super) fn resume_retries(mut self) {
        let retries = self.context().retries();
        if retries.gives_up_after_crash(&self.taken.slot.attempts) {
            return self.settle(Disposition::Retry(retries.max_delay));
        }
        if let Some(failure) = &mut self.taken.slot.failure {
            Arc::make_mut(failure).is_final = false;
        }
        let delay = self.schedule_retry(self.context().clock.now());
        self.retry_after(delay);
    }

    /// Returns how long the message has been failing before the attempt that has just ended is counted.
    fn failing_for(&self, now: Duration) -> Duration {
        let session = &self.session;
        let slot = &self.taken.slot;
        let id = slot.entry.position;
        let measured = slot.failure.as_ref().map(|failure| failure.failing_time);
        match measured.or_else(|| session.messages.inspect(|shard| shard.left_pending.failing_time(id))) {
            Some(failing_time) => failing_time.at(now),
            None => session.context.min_failing_time(id, &slot.attempts),
        }
    }

    /// Sets the time of the next attempt after a failure at `now`, and returns the delay.
    fn schedule_retry(&mut self, now: Duration) -> Duration {
        let context = &self.session.context;
        let slot = &mut self.taken.slot;
        slot.attempts.retry_at = match context.options.failure_mode {
            FailureMode::RetryInPlace => context.retries().retry_at(slot.attempts.failures(), now),
            FailureMode::LeavePending | FailureMode::Xnack => now + context.retries().max_delay,
        };
        slot.attempts.retry_at.saturating_sub(now)
    }

    /// Settles a failed message. Its key waits only if retries are in place.
    fn retry_after(self, delay: Duration) {
        let is_in_place = self.context().options.failure_mode == FailureMode::RetryInPlace;
        self.settle(if is_in_place { Disposition::Retry(delay) } else { Disposition::LeavePending });
    }

    /// Logs the failure that has just replaced the `earlier` one.
    fn log_retry(&self, earlier: Option<&Failure>, delay: Duration) {
        let line = Line { retry_in: Some(delay), ..self.log_line() };
        let is_first = match earlier {
            Some(earlier) => failure_log::errors_differ(&earlier.error, line.error),
            // A message that was left pending has lost its error.
            None => self.taken.slot.attempts.failures() <= 1,
        };
        let event = if is_first { Event::FirstFailure } else { Event::RepeatedFailure };
        failure_log::log(self.context(), event, &line);
    }

    fn log_line(&self) -> Line<'_> {
        let slot = &self.taken.slot;
        let error = slot.failure.as_ref().map_or("", |failure| &*failure.error);
        Line { deliveries: Some(slot.attempts.count), ..Line::new(self.session.key(), &slot.entry, error) }
    }

    fn record_outcome(&self, outcome: HandlerOutcome) {
        let context = self.context();
        context.metrics.handled(outcome, context.clock.now().saturating_sub(self.started_at));
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.session.messages.settle(&self.call, self.taken.clone(), self.disposition);
    }
}
