//! Stores what must be in Redis before a message returns to its queue: its dead letter, or the end of an
//! attempt that could otherwise be blamed for a crash.

use std::sync::Arc;

use super::context::Context;
use super::dead_letters::{DeadLetterWrite, WriteProgress};
use crate::interface::notice::Work;
use crate::interface::request::{Answer, DeadLetter, Request};
use crate::model::ids::{CallId, Task};
use crate::schedule::{Disposition, Harm, Verdict};
use crate::shared::attempt::{self, Attempt, DeadLetterResult, IMMEDIATELY, Next};

/// A message whose attempt has ended, and that waits for Redis. So does its key.
#[derive(Debug)]
pub(super) struct Completion {
    pub(super) attempt: Attempt,
    state: State,
}

/// The step whose answer is awaited. They follow each other in this order, and each can be left out.
#[derive(Debug)]
enum State {
    DeadLettering(DeadLetterWrite),
    StoringEnd(Disposition),
}

impl Completion {
    /// Takes an attempt's next step. Returns `None` if the message is back in its queue already.
    pub(super) fn start(context: &mut Context<'_>, attempt: Attempt, next: Next) -> Option<Self> {
        match next {
            Next::Settle(disposition) => Completion::store_end(context, attempt, disposition),
            Next::DeadLetter if context.may_process(attempt.id()) => {
                let slot = &attempt.taken.slot;
                let letter = DeadLetter {
                    entry: Arc::clone(&slot.entry),
                    deliveries: slot.attempts.count,
                    error: attempt::last_error(slot),
                };
                let write = DeadLetterWrite::start(context, Task::Completion(attempt.id()), vec![letter]);
                Some(Completion { attempt, state: State::DeadLettering(write) })
            }
            // The shard's next owner decides again.
            Next::DeadLetter => {
                settle(context, attempt, IMMEDIATELY);
                None
            }
        }
    }

    /// The fetcher stores the end of an attempt a little later, once the message is parked. That is too late
    /// for a suspect that had its turn: it must not be blamed for a crash that the next one causes.
    fn store_end(context: &mut Context<'_>, attempt: Attempt, disposition: Disposition) -> Option<Self> {
        let has_turn = context.process.has_turn((context.consumer.id, CallId(attempt.call.number)));
        if !(attempt.call.has_prime_suspect || has_turn) || !context.may_store_result(attempt.id()) {
            settle(context, attempt, disposition);
            return None;
        }
        let stored = context.stored_as_waiting(&[(attempt.id(), attempt.taken.slot.attempts)]);
        context.send(Task::Completion(attempt.id()), Request::StoreAttempts(stored));
        Some(Completion { attempt, state: State::StoringEnd(disposition) })
    }

    /// Gives up if the message's lease has ended. Returns `None` if it did.
    pub(super) fn check_lease(self, context: &mut Context<'_>) -> Option<Self> {
        let id = self.attempt.id();
        let disposition = match self.state {
            State::StoringEnd(disposition) if !context.may_store_result(id) => disposition,
            State::DeadLettering(_) if !context.may_process(id) => IMMEDIATELY,
            _ => return Some(self),
        };
        context.abort(Task::Completion(id));
        settle(context, self.attempt, disposition);
        None
    }

    /// Returns `None` once the message is back in its queue.
    pub(super) fn on_answer(self, context: &mut Context<'_>, answer: Answer) -> Option<Self> {
        let Completion { mut attempt, state } = self;
        let mut write = match state {
            State::DeadLettering(write) => write,
            State::StoringEnd(disposition) => {
                if let Err(failure) = answer {
                    context.report_failure(Work::StoreAttempts, failure, false);
                }
                settle(context, attempt, disposition);
                return None;
            }
        };
        let mut overdraft = context.consumer.failure_overdraft;
        let progress = write.on_answer(context, answer, &mut overdraft);
        context.consumer.failure_overdraft = overdraft;
        let result = match progress {
            WriteProgress::Waiting => {
                return Some(Completion { attempt, state: State::DeadLettering(write) });
            }
            WriteProgress::Stored => {
                context.note_dead_letter(&attempt.taken.slot.entry);
                DeadLetterResult::Stored
            }
            WriteProgress::Failed(failure) => {
                let entry = Arc::clone(&attempt.taken.slot.entry);
                let result = match failure.code() {
                    Some(_) if failure.is_shard_full() => DeadLetterResult::Postponed,
                    Some(_) => DeadLetterResult::Refused,
                    None => DeadLetterResult::Unanswered,
                };
                if context.may_process(entry.position) {
                    context.report_failure(Work::DeadLetter(entry), failure, false);
                }
                result
            }
        };
        let disposition = attempt.end_dead_letter(result, &context.rules());
        Completion::store_end(context, attempt, disposition)
    }
}

/// Returns a message to its queue, and lets the next suspect start if it had the turn.
pub(crate) fn settle(context: &mut Context<'_>, attempt: Attempt, disposition: Disposition) {
    let Attempt { taken, call, .. } = attempt;
    if disposition == Disposition::Ack && !taken.slot.is_final() {
        context.process.evidence.add_success(call.started_at);
    }
    let queue_id = taken.queue_id();
    let keeps_declining = |context: &Context<'_>| {
        context.shard().buffer.verdict(queue_id, context.now) == Verdict::Harmed(Harm::Declined)
    };
    let may_become_harmed = taken.slot.is_declined && !keeps_declining(context);
    let declined = may_become_harmed.then(|| Arc::clone(&taken.slot.entry));

    context.consumer.scheduler.settle(&call, taken, disposition, context.now);
    context.process.leave_turns((context.consumer.id, CallId(call.number)), context.actions);
    if let Some(entry) = declined.filter(|_| keeps_declining(context)) {
        context.note_lasting_decline(entry);
    }
}
