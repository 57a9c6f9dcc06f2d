//! Stores dead letters, whether they follow a failure or an operator's request (protocol: "Dead letters").
//!
//! A lost reply or a crash can store a dead letter twice. A redrive that covers both copies publishes
//! only one.

use std::sync::Arc;

use super::context::Context;
use crate::interface::error::RequestError;
use crate::interface::notice::Notice;
use crate::interface::request::{Answer, DeadLetter, Reply, Request};
use crate::model::entry::Entry;
use crate::model::ids::Task;
use crate::shared::overdraft::Overdraft;

/// Dead letters on their way to Redis, which stores all of them or none.
#[derive(Debug)]
pub(super) struct DeadLetterWrite {
    task: Task,
    /// Never empty.
    letters: Vec<DeadLetter>,
    state: State,
}

/// The step whose answer is awaited. They follow each other in this order.
#[derive(Debug)]
enum State {
    /// While replicas are away, each resend would add more copies that they do not confirm.
    CheckingReplicas,
    Adding,
    /// Redis has rejected the letters with this error, because it is full.
    Measuring(RequestError),
    AddingPastLimit,
}

/// The state of a [`DeadLetterWrite`] after an answer.
#[derive(Debug)]
pub(super) enum WriteProgress {
    Waiting,
    Stored,
    Failed(RequestError),
}

impl DeadLetterWrite {
    /// Starts to store `letters`, of which there must be some.
    pub(super) fn start(context: &mut Context<'_>, task: Task, letters: Vec<DeadLetter>) -> Self {
        context.send(task, Request::CheckReplicas(letters[0].entry.position));
        DeadLetterWrite { task, letters, state: State::CheckingReplicas }
    }

    /// Returns the messages that are being copied.
    pub(super) fn entries(&self) -> Vec<Arc<Entry>> {
        self.letters.iter().map(|letter| Arc::clone(&letter.entry)).collect()
    }

    /// Takes the next step. If Redis is full, the letters are charged to `overdraft`.
    pub(super) fn on_answer(
        &mut self,
        context: &mut Context<'_>,
        answer: Answer,
        overdraft: &mut Overdraft,
    ) -> WriteProgress {
        match (&self.state, answer) {
            (State::CheckingReplicas, Ok(_)) => self.add(context, State::Adding),
            (State::Adding, Ok(_)) => {
                *overdraft = Overdraft::default();
                self.report_stored(context)
            }
            // Failures are stored side by side, so a measurement would miss the letters on their way.
            (State::Adding, Err(error)) if error.is_out_of_memory() && self.task != Task::Skipper => {
                self.add_past_limit(context, overdraft, error)
            }
            (State::Adding, Err(error)) if error.is_out_of_memory() => {
                context.send(self.task, Request::ReadDeadLetterMemory);
                self.state = State::Measuring(error);
                WriteProgress::Waiting
            }
            (State::Measuring(rejection), answer) => {
                if let Ok(Reply::UsedMemory(used)) = answer {
                    overdraft.observe_memory(used);
                }
                let rejection = rejection.clone();
                self.add_past_limit(context, overdraft, rejection)
            }
            (State::AddingPastLimit, Ok(_)) => self.report_stored(context),
            (_, Err(failure)) => WriteProgress::Failed(failure),
        }
    }

    /// Stores the letters although Redis is full, or fails with its `rejection` if the overdraft is used up.
    fn add_past_limit(
        &mut self,
        context: &mut Context<'_>,
        overdraft: &mut Overdraft,
        rejection: RequestError,
    ) -> WriteProgress {
        let bytes = self.letters.iter().map(|letter| letter.entry.size as u64).sum();
        if !overdraft.try_charge(bytes) {
            return WriteProgress::Failed(rejection);
        }
        self.add(context, State::AddingPastLimit)
    }

    fn add(&mut self, context: &mut Context<'_>, state: State) -> WriteProgress {
        let is_forced = matches!(state, State::AddingPastLimit);
        // An operator's skip must work in a full shard. A forced write follows one that was allowed.
        let may_wait = matches!(self.task, Task::Completion(_)) && !is_forced;
        context
            .send(self.task, Request::AddDeadLetters { letters: self.letters.clone(), is_forced, may_wait });
        self.state = state;
        WriteProgress::Waiting
    }

    fn report_stored(&self, context: &mut Context<'_>) -> WriteProgress {
        for entry in self.entries() {
            context.report(Notice::DeadLettered(entry));
        }
        WriteProgress::Stored
    }
}
