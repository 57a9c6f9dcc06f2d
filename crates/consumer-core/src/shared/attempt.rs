//! One attempt to handle a message, and the next step that follows from its outcome (protocol: "Retries").

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::key_list::ListedKey;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{EARLIER_ERROR, KeyState};

use super::evidence::{Evidence, ProcessMessage};
use crate::interface::event::{FailureKind, Outcome};
use crate::interface::notice::{Consequence, FailedAttempt, HandlerOutcome, Notice};
use crate::model::entry::Entry;
use crate::model::retry::{AttemptEnd, Attempts, RetryPolicy};
use crate::model::stored_attempts::StoredAttempts;
use crate::schedule::{
    self, Disposition, FailingTime, Failure, Isolation, Scheduler, Slot, StoredCount, Taken,
};

/// The delay before a message is delivered again after an attempt that did not fail.
pub(crate) const REQUEUE_DELAY: Duration = Duration::from_millis(100);
/// How long a handler may take to end once it has been asked to. Until then, it keeps its place among the
/// `concurrency` handlers, so that its cleanup does not run beside one call too many.
pub(crate) const CANCELLATION_GRACE: Duration = Duration::from_secs(1);
/// The delay before a dead letter is sent again when Redis has not answered.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// The error of an attempt that ended with a crash of another process.
const CRASH_ERROR: &str = "the process crashed while handling the message";
/// The error of an attempt that counts as a crash, although a requested stop has ended it.
const STOP_ERROR: &str = "the process keeps being stopped while handling the message";

/// Puts a message back, to be handed out again at once.
pub(crate) const IMMEDIATELY: Disposition = Disposition::Retry(Duration::ZERO);

/// The options and times that the rules of an attempt depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) policy: RetryPolicy,
    pub(crate) now: Duration,
    /// See [`Membership::clock_origin`](crate::Membership::clock_origin).
    pub(crate) clock_origin: Duration,
    /// Whether the application has asked the consumer to stop.
    pub(crate) is_stop_requested: bool,
}

/// The messages that have the same outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutcomeScope {
    pub(crate) messages: usize,
    pub(crate) keys: usize,
    /// Whether this message is the first of them, and so stands for all in the log.
    pub(crate) is_first: bool,
}

/// The step that follows an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Return the message to its queue.
    Settle(Disposition),
    /// Store its dead letter. Its key waits for the result.
    DeadLetter,
}

/// The result of storing a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeadLetterResult {
    Stored,
    /// Redis has refused it, for example because it is full.
    Refused,
    /// Its shard is full, and another group still needs the message.
    Postponed,
    Unanswered,
}

/// A message that was taken from its queue, until it is returned with [`Scheduler::settle`].
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) taken: Taken,
    pub(crate) call: schedule::StartedBatch,
    /// Whether the message is the first of its call, whose success stands for that of the batch.
    leads_call: bool,
    started_at: Duration,
    /// For how long its work may go on after the call has ended. The key waits for that after a timeout too.
    pub(crate) remaining_work: Duration,
}

/// An attempt that Redis may count as running.
#[derive(Debug)]
pub(crate) struct StartedAttempt {
    pub(crate) id: EntryId,
    /// The attempts before it.
    pub(crate) earlier: Attempts,
    /// Until when its work may go on without this process. Only a remote handler's does.
    pub(crate) outlives_process_until: Option<Duration>,
}

impl StartedAttempt {
    /// Returns what the shard's next owner has to find if the process is killed during a requested stop.
    pub(crate) fn stored_at_stop(&self, rules: &Rules) -> StoredAttempts {
        let Some(retry_at) = self.outlives_process_until else {
            return StoredAttempts::stopping(&self.earlier, &rules.policy);
        };
        let mut attempts = self.earlier;
        attempts.record(AttemptEnd::Interrupted);
        attempts.retry_at = retry_at;
        StoredAttempts::waiting(&attempts, &rules.policy, rules.now)
    }
}

impl OutcomeScope {
    /// Returns the scope as it applies to the first of `attempts`.
    pub(crate) fn of<'a>(attempts: impl Iterator<Item = &'a Attempt>) -> Self {
        let mut scope = OutcomeScope { messages: 0, keys: 0, is_first: true };
        for attempt in attempts {
            scope.messages += 1;
            scope.keys += usize::from(attempt.taken.is_first);
        }
        scope
    }
}

impl Rules {
    /// Wraps a message that was just read or claimed after `attempts`.
    pub(crate) fn slot(&self, entry: Entry, attempts: Attempts) -> Slot {
        let is_read_counted = attempts.count == 0 && self.policy.max_deliveries.is_none();
        let stored_count = if is_read_counted { StoredCount::Ahead } else { StoredCount::Exact };
        let mut slot = Slot::new(entry, attempts, stored_count);
        slot.is_early = attempts.retry_at > self.now;
        slot
    }

    /// Derives the last error and the isolation of a claimed message from its attempts in other sessions,
    /// and from its row in the shard's key list.
    ///
    /// Returns a notice if its crashes have made it a dead letter.
    pub(crate) fn inherit_attempts(&self, slot: &mut Slot, row: Option<&ListedKey>) -> Option<Notice> {
        let listed_time = row.map(|row| self.listed_failing_time(row, &slot.attempts)).unwrap_or_default();
        let failing_for = listed_time.max(slot.attempts.min_failing_time(self.now));
        if slot.attempts.is_prime_suspect() {
            slot.blame_for_crash(CRASH_ERROR.into(), failing_for, &self.policy);
        } else if slot.attempts.failures() > 0 {
            // An unlisted message may be behind another one of its key, where its time does not count.
            let failing_time = if row.is_some_and(|row| row.state == KeyState::Failing) {
                FailingTime::running_from(failing_for, self.now)
            } else {
                FailingTime::stopped_at(failing_for)
            };
            let error = row.and_then(|row| row.error.as_deref()).unwrap_or(EARLIER_ERROR).into();
            slot.failure = Some(Arc::new(Failure { error, is_final: false, failing_time }));
            slot.isolation = Isolation::BatchOf(1);
        } else {
            // Its delay is not stored, so it is ready at once. It stays out of the healthy keys' lane, and keeps
            // its row for the next owner.
            slot.is_declined = row.is_some_and(|row| row.state == KeyState::Delayed);
        }
        slot.is_final()
            .then(|| failure_notice(slot, Consequence::DeadLetter { deliveries: slot.attempts.count }))
    }

    /// Returns the time of failing that a former owner has listed, without the part that has yet to pass.
    fn listed_failing_time(&self, row: &ListedKey, attempts: &Attempts) -> Duration {
        // The row may still count on a delay that an operator has ended since.
        let listed_due_at = row.due_at.filter(|_| row.state == KeyState::Failing).unwrap_or(0);
        let due =
            Duration::from_millis(listed_due_at).saturating_sub(self.clock_origin).max(attempts.retry_at);
        Duration::from_millis(row.failing_ms.unwrap_or(0)).saturating_sub(due.saturating_sub(self.now))
    }
}

impl Attempt {
    pub(crate) fn new(taken: Taken, call: schedule::StartedBatch) -> Self {
        Attempt { taken, call, leads_call: false, started_at: Duration::ZERO, remaining_work: Duration::ZERO }
    }

    pub(crate) fn id(&self) -> EntryId {
        self.taken.slot.entry.position
    }

    /// Returns whether Redis already counts the attempt, so that it counts even if it crashes the process.
    pub(crate) fn is_stored(&self) -> bool {
        matches!(self.taken.slot.stored_count, StoredCount::Ahead | StoredCount::Started)
    }

    /// Notes how other messages have fared since this one's last attempt, if that ended with a crash.
    pub(crate) fn weigh_evidence(&mut self, rules: &Rules, evidence: &Evidence, message: ProcessMessage) {
        let attempts = &mut self.taken.slot.attempts;
        if attempts.crashes == 0 {
            return;
        }
        let crashed_at = attempts.retry_at.saturating_sub(rules.policy.delay_after(attempts));
        if let Some(are_succeeding) = evidence.are_others_succeeding(message, crashed_at) {
            attempts.set_others_succeed(are_succeeding);
        }
    }

    /// Notes that the application gets the message.
    pub(crate) fn start(&mut self, leads_call: bool, now: Duration) {
        self.taken.slot.stored_count = StoredCount::Unknown;
        self.taken.slot.is_declined = false;
        self.leads_call = leads_call;
        self.started_at = now;
    }

    pub(crate) fn elapsed(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started_at)
    }

    /// Applies the application's outcome to the message's history, and returns the next step.
    pub(crate) fn end(
        &mut self,
        outcome: &Outcome,
        scope: OutcomeScope,
        rules: &Rules,
        scheduler: &mut Scheduler,
        report: &mut impl FnMut(Notice),
    ) -> Next {
        let elapsed = self.elapsed(rules.now);
        let mut count_as = |outcome| report(Notice::AttemptEnded(outcome, elapsed));
        match outcome {
            Outcome::Handled => {
                count_as(HandlerOutcome::Done);
                self.succeed(scheduler)
            }
            Outcome::Released => Next::Settle(IMMEDIATELY),
            // The skipper takes the messages that the request covers from their queue.
            Outcome::CancelledOnRequest => {
                count_as(HandlerOutcome::Cancelled);
                Next::Settle(IMMEDIATELY)
            }
            Outcome::Declined(delay) => {
                count_as(HandlerOutcome::Cancelled);
                report(self.put_back_notice("the handler declined it".into()));
                self.decline(*delay, scope, scheduler)
            }
            Outcome::Interrupted(reason) | Outcome::Crashed(reason)
                if rules.is_stop_requested && !self.taken.slot.attempts.is_next_stop_a_crash() =>
            {
                count_as(HandlerOutcome::Cancelled);
                report(self.put_back_notice(Arc::clone(reason)));
                self.taken.slot.attempts.record(AttemptEnd::Stopped);
                Next::Settle(Disposition::Retry(REQUEUE_DELAY))
            }
            Outcome::Interrupted(_) if rules.is_stop_requested => {
                count_as(HandlerOutcome::Failed);
                self.crash(STOP_ERROR.into(), rules, report)
            }
            // The next owner would not learn of a split batch, so a crash counts for all of its messages.
            Outcome::Crashed(error) => {
                count_as(HandlerOutcome::Failed);
                self.limit_next_batch(1, scheduler);
                self.crash(Arc::clone(error), rules, report)
            }
            // The error may concern only one of the messages, so it counts for none of them.
            Outcome::Failed { error, .. } | Outcome::Interrupted(error) if scope.messages > 1 => {
                if scope.is_first {
                    let entry = Arc::clone(&self.taken.slot.entry);
                    let consequence = Consequence::SplitBatch(scope.messages);
                    report(Notice::Failed(
                        FailedAttempt { entry, error: Arc::clone(error), consequence }.into(),
                    ));
                }
                self.limit_next_batch(scope.messages.div_ceil(2), scheduler);
                Next::Settle(IMMEDIATELY)
            }
            Outcome::Interrupted(reason) => {
                count_as(HandlerOutcome::Cancelled);
                report(self.put_back_notice(Arc::clone(reason)));
                self.limit_next_batch(1, scheduler);
                // The handler may have done part of its work.
                self.taken.slot.attempts.record(AttemptEnd::Interrupted);
                Next::Settle(Disposition::Retry(REQUEUE_DELAY))
            }
            Outcome::Failed { error, kind } => {
                count_as(HandlerOutcome::from(*kind));
                self.limit_next_batch(1, scheduler);
                self.fail(Arc::clone(error), *kind, self.remaining_work, rules, report)
            }
            Outcome::Unfinished { error, remaining, is_failure: true } => {
                count_as(HandlerOutcome::Failed);
                self.limit_next_batch(1, scheduler);
                self.fail(Arc::clone(error), FailureKind::Error, *remaining, rules, report)
            }
            Outcome::Unfinished { error, remaining, is_failure: false } => {
                count_as(HandlerOutcome::Cancelled);
                report(self.put_back_notice(Arc::clone(error)));
                self.limit_next_batch(1, scheduler);
                self.interrupt_for(*remaining, rules)
            }
        }
    }

    fn succeed(&mut self, scheduler: &mut Scheduler) -> Next {
        if self.leads_call && self.call.has_retries {
            scheduler.grow_retry_batches();
        }
        self.taken.slot.attempts.record(AttemptEnd::Succeeded);
        Next::Settle(Disposition::Ack)
    }

    fn decline(&mut self, delay: Duration, scope: OutcomeScope, scheduler: &mut Scheduler) -> Next {
        // The keys fall due together. In one batch again, they would all be declined for as long as any
        // one of them is.
        if scope.keys > 1 && self.taken.is_first {
            self.limit_next_batch(1, scheduler);
        } else if self.call.has_retries {
            scheduler.reset_retry_batches();
        }
        let slot = &mut self.taken.slot;
        slot.is_declined = true;
        if let Some(failure) = &mut slot.failure {
            let failing_for = failure.failing_time.at(self.started_at);
            Arc::make_mut(failure).failing_time = FailingTime::stopped_at(failing_for);
        }
        Next::Settle(Disposition::Retry(delay))
    }

    /// Counts an attempt that was no failure, and whose work may go on for `remaining`.
    fn interrupt_for(&mut self, remaining: Duration, rules: &Rules) -> Next {
        let slot = &mut self.taken.slot;
        // As with a decline, the wait does not count towards `retry_for`.
        if let Some(failure) = &mut slot.failure {
            let failing_for = failure.failing_time.at(self.started_at);
            Arc::make_mut(failure).failing_time = FailingTime::stopped_at(failing_for);
        }
        let delay = remaining.max(REQUEUE_DELAY);
        slot.attempts.record(AttemptEnd::Interrupted);
        slot.attempts.retry_at = rules.now + delay;
        Next::Settle(Disposition::Retry(delay))
    }

    /// Counts a failure, after which the key waits for at least `min_delay`.
    fn fail(
        &mut self,
        error: Arc<str>,
        kind: FailureKind,
        min_delay: Duration,
        rules: &Rules,
        report: &mut impl FnMut(Notice),
    ) -> Next {
        let failing_for = self.failing_for(rules);
        // Behind another message of its key, the message may wait for much longer than its own delay.
        let failing_time = if self.taken.is_first {
            FailingTime::running_from(failing_for, rules.now)
        } else {
            FailingTime::stopped_at(failing_for)
        };
        let slot = &mut self.taken.slot;
        slot.attempts.record(AttemptEnd::Failed);
        let is_final = kind == FailureKind::Permanent
            || rules.policy.gives_up_after_failure(&slot.attempts, failing_for);
        let earlier = slot.failure.replace(Arc::new(Failure { error, is_final, failing_time }));
        if is_final {
            let next = self.give_up(report);
            if min_delay.is_zero() {
                return next;
            }
            // The dead letter would let the key's next message start, so it is stored after the delay.
            return Next::Settle(Disposition::Retry(self.schedule_retry(min_delay, rules)));
        }
        let delay = self.schedule_retry(min_delay, rules);
        self.retry(delay, earlier, report)
    }

    /// Returns the failure that the attempt will end with, for the reports until it does.
    pub(crate) fn expected_failure(&self, error: Arc<str>, rules: &Rules) -> Failure {
        let failing_time = FailingTime::running_from(self.failing_for(rules), rules.now);
        Failure { error, is_final: false, failing_time }
    }

    /// Applies a crash of the process that ran the handler, which this one has survived.
    fn crash(&mut self, error: Arc<str>, rules: &Rules, report: &mut impl FnMut(Notice)) -> Next {
        let failing_for = self.failing_for(rules);
        let slot = &mut self.taken.slot;
        slot.attempts.record(AttemptEnd::Crashed);
        let earlier = slot.failure.take();
        slot.blame_for_crash(error, failing_for, &rules.policy);
        if slot.is_final() {
            return self.give_up(report);
        }
        let delay = rules.policy.delay_after(&slot.attempts).max(REQUEUE_DELAY);
        slot.attempts.retry_at = rules.now + delay;
        self.retry(delay, earlier, report)
    }

    fn retry(&self, delay: Duration, earlier: Option<Arc<Failure>>, report: &mut impl FnMut(Notice)) -> Next {
        let slot = &self.taken.slot;
        let earlier_error = earlier.map(|failure| Arc::clone(&failure.error));
        let deliveries = slot.attempts.count;
        report(failure_notice(slot, Consequence::Retry { deliveries, delay, earlier_error }));
        Next::Settle(Disposition::Retry(delay))
    }

    fn give_up(&self, report: &mut impl FnMut(Notice)) -> Next {
        let slot = &self.taken.slot;
        // It is logged before it is stored, while a binding still has the handler's exception.
        report(failure_notice(slot, Consequence::DeadLetter { deliveries: slot.attempts.count }));
        // Behind another message of its key, it is dead-lettered when it is next taken.
        if self.taken.is_first { Next::DeadLetter } else { Next::Settle(IMMEDIATELY) }
    }

    /// Returns the message's disposition once its dead letter has a result.
    pub(crate) fn end_dead_letter(&mut self, result: DeadLetterResult, rules: &Rules) -> Disposition {
        match result {
            DeadLetterResult::Stored => Disposition::Ack,
            // The dead letter may exist, so a success of the handler would have a redrive repeat it.
            DeadLetterResult::Unanswered => Disposition::Retry(RESEND_DELAY),
            // The consumer has given up, so the handler does not get the message again.
            DeadLetterResult::Postponed => Disposition::Retry(RESEND_DELAY),
            DeadLetterResult::Refused if rules.policy.gives_up_after_crash(&self.taken.slot.attempts) => {
                Disposition::Retry(rules.policy.max_delay)
            }
            // The handler gets the message again, so that a success can still end it.
            DeadLetterResult::Refused => {
                if let Some(failure) = &mut self.taken.slot.failure {
                    Arc::make_mut(failure).is_final = false;
                }
                Disposition::Retry(self.schedule_retry(Duration::ZERO, rules))
            }
        }
    }

    /// Limits the size of the message's next batch, after this one was not handled.
    fn limit_next_batch(&mut self, size: usize, scheduler: &mut Scheduler) {
        scheduler.reset_retry_batches();
        let slot = &mut self.taken.slot;
        let earlier_size = match slot.isolation {
            Isolation::BatchOf(earlier_size) => earlier_size,
            Isolation::None => usize::MAX,
        };
        slot.isolation = Isolation::BatchOf(size.min(earlier_size));
    }

    /// Returns how long the message has been failing before the attempt that has just ended is counted.
    fn failing_for(&self, rules: &Rules) -> Duration {
        let slot = &self.taken.slot;
        let measured = slot.failure.as_ref().map(|failure| failure.failing_time.at(rules.now));
        measured.unwrap_or_default().max(slot.attempts.min_failing_time(rules.now))
    }

    /// Sets the time of the next attempt after a failure, and returns the delay.
    fn schedule_retry(&mut self, min_delay: Duration, rules: &Rules) -> Duration {
        let failing_for = self.failing_for(rules);
        let attempts = &mut self.taken.slot.attempts;
        attempts.retry_at = rules.policy.retry_at(attempts.failures(), rules.now).max(rules.now + min_delay);
        let delay = attempts.retry_at.saturating_sub(rules.now);
        attempts.failing_at_retry = failing_for.saturating_add(delay);
        delay
    }

    fn put_back_notice(&self, reason: Arc<str>) -> Notice {
        Notice::PutBack { entry: Arc::clone(&self.taken.slot.entry), reason }
    }
}

/// Returns the last error of a message, which is empty if it has not failed.
pub(crate) fn last_error(slot: &Slot) -> Arc<str> {
    slot.failure.as_ref().map(|failure| Arc::clone(&failure.error)).unwrap_or_default()
}

fn failure_notice(slot: &Slot, consequence: Consequence) -> Notice {
    let entry = Arc::clone(&slot.entry);
    Notice::Failed(Box::new(FailedAttempt { entry, error: last_error(slot), consequence }))
}

impl From<FailureKind> for HandlerOutcome {
    fn from(kind: FailureKind) -> Self {
        match kind {
            FailureKind::Error | FailureKind::Permanent => HandlerOutcome::Failed,
            FailureKind::Panic => HandlerOutcome::Panicked,
            FailureKind::Timeout => HandlerOutcome::TimedOut,
            FailureKind::Undecodable => HandlerOutcome::Undecodable,
        }
    }
}
