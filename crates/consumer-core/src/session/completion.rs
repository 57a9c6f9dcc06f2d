//! Stores what must be in Redis before a message returns to its queue: its dead letter, or the end of an
//! attempt that could otherwise be blamed for a crash.
//!
//! A lost reply or a crash can store a dead letter twice. A redrive that covers both copies publishes
//! only one (protocol: "Dead letters").

use std::sync::Arc;

use super::context::Context;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, DeadLetter, Request};
use crate::model::ids::{CallId, Task};
use crate::schedule::Disposition;
use crate::shared::attempt::{self, Attempt, DeadLetterResult, IMMEDIATELY, Next};

/// A consumer stores about this many bytes of dead letters in a full Redis. That releases the key
/// behind a bad message, but a handler that fails every message cannot copy the whole backlog.
const MAX_OVERDRAFT_BYTES: usize = 4 << 20;

/// A message whose attempt has ended, and that waits for Redis. So does its key.
#[derive(Debug)]
pub(super) struct Completion {
    pub(super) attempt: Attempt,
    state: State,
}

/// The step whose answer is awaited. They follow each other in this order, and each can be left out.
#[derive(Clone, Copy, Debug)]
enum State {
    /// While replicas are away, each resend would add another copy that they do not confirm.
    CheckingReplicas,
    AddingDeadLetter {
        is_forced: bool,
    },
    StoringEnd(Disposition),
}

impl Completion {
    /// Takes an attempt's next step. Returns `None` if the message is back in its queue already.
    pub(super) fn start(context: &mut Context<'_>, attempt: Attempt, next: Next) -> Option<Self> {
        match next {
            Next::Settle(disposition) => Completion::store_end(context, attempt, disposition),
            Next::DeadLetter if context.may_process(attempt.id()) => {
                context.send(Task::Completion(attempt.id()), Request::CheckReplicas(attempt.id()));
                Some(Completion { attempt, state: State::CheckingReplicas })
            }
            // The shard's next owner decides again.
            Next::DeadLetter => {
                settle(context, attempt, IMMEDIATELY);
                None
            }
        }
    }

    /// The fetcher stores the end of an attempt a little later, once the message is parked. That is too late
    /// for one that ran alone or had its turn: it must not be blamed for a crash that the next one causes.
    fn store_end(context: &mut Context<'_>, attempt: Attempt, disposition: Disposition) -> Option<Self> {
        let has_turn = context.process.has_turn((context.consumer.id, CallId(attempt.call.number)));
        if !(attempt.call.is_alone || has_turn) || !context.has_lease() {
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
            State::CheckingReplicas | State::AddingDeadLetter { .. } if !context.may_process(id) => {
                IMMEDIATELY
            }
            _ => return Some(self),
        };
        context.abort(Task::Completion(id));
        settle(context, self.attempt, disposition);
        None
    }

    /// Returns `None` once the message is back in its queue.
    pub(super) fn on_answer(self, context: &mut Context<'_>, answer: Answer) -> Option<Self> {
        let Completion { mut attempt, state } = self;
        let entry = Arc::clone(&attempt.taken.slot.entry);
        let result = match (state, answer) {
            (State::StoringEnd(disposition), answer) => {
                if let Err(failure) = answer {
                    context.report_failure(Work::StoreAttempts, failure, false);
                }
                settle(context, attempt, disposition);
                return None;
            }
            (State::CheckingReplicas, Ok(_)) => return Some(add_dead_letter(context, attempt, false)),
            (State::AddingDeadLetter { is_forced }, Ok(_)) => {
                if !is_forced {
                    context.consumer.dead_letter_overdraft = 0;
                }
                context.report(Notice::DeadLettered(entry));
                DeadLetterResult::Stored
            }
            (State::AddingDeadLetter { is_forced: false }, Err(error))
                if error.is_out_of_memory()
                    && context.consumer.dead_letter_overdraft < MAX_OVERDRAFT_BYTES =>
            {
                context.consumer.dead_letter_overdraft += entry.size;
                return Some(add_dead_letter(context, attempt, true));
            }
            (_, Err(failure)) => {
                let is_refused = failure.code().is_some();
                if context.may_process(entry.position) {
                    context.report_failure(Work::DeadLetter(entry), failure, false);
                }
                if is_refused { DeadLetterResult::Refused } else { DeadLetterResult::Unanswered }
            }
        };
        let disposition = attempt.end_dead_letter(result, &context.rules());
        Completion::store_end(context, attempt, disposition)
    }
}

fn add_dead_letter(context: &mut Context<'_>, attempt: Attempt, is_forced: bool) -> Completion {
    let slot = &attempt.taken.slot;
    let letter = DeadLetter {
        entry: Arc::clone(&slot.entry),
        deliveries: slot.attempts.count,
        error: attempt::last_error(slot),
    };
    context
        .send(Task::Completion(attempt.id()), Request::AddDeadLetters { letters: vec![letter], is_forced });
    Completion { attempt, state: State::AddingDeadLetter { is_forced } }
}

/// Returns a message to its queue, and lets the next suspect start if it had the turn.
pub(crate) fn settle(context: &mut Context<'_>, attempt: Attempt, disposition: Disposition) {
    let Attempt { taken, call, .. } = attempt;
    if disposition == Disposition::Ack && !taken.slot.is_final() {
        context.process.evidence.add_success(call.started_at);
    }
    let consumer = &mut *context.consumer;
    consumer.scheduler.settle(&call, taken, disposition, context.now);
    context.process.leave_turns((consumer.id, CallId(call.number)), context.actions);
    context.process.set_occupancy(consumer.id, consumer.scheduler.occupancy(context.now), context.actions);
}
