//! Stands in for the application. [`Attempt`] decides what follows from its outcomes.

use std::time::Duration;

use rand::RngExt;

use super::workload::{Number, millis, number_of, pick, seconds};
use super::world::{Event, World};
use crate::schedule::{self, Disposition, StoredCount, Taken};
use crate::shared::attempt::{Attempt, DeadLetterResult, IMMEDIATELY, Next, OutcomeScope, Rules};
use crate::{FailureKind, Outcome};

/// One call of the handler.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) numbers: Vec<Number>,
    pub(super) started_at: Duration,
    pub(super) ends_at: Duration,
}

impl World {
    pub(super) fn rules(&self) -> Rules {
        Rules {
            policy: self.setup.retries,
            now: self.now,
            clock_origin: Duration::ZERO,
            is_stop_requested: false,
        }
    }

    /// Passes a batch to an idle receiver.
    pub(super) fn deliver(&mut self, call: schedule::StartedBatch, taken: Vec<Taken>) {
        self.oracle.start(&Vec::from_iter(taken.iter().map(|taken| &taken.slot)), self.now);
        let mut attempts: Vec<Attempt> = taken.into_iter().map(|taken| Attempt::new(taken, call)).collect();
        if attempts[0].taken.slot.is_final() {
            return self.after_round_trip(Event::DeadLetterAnswered(attempts.remove(0)));
        }
        for (index, attempt) in attempts.iter_mut().enumerate() {
            attempt.start(index == 0, self.now);
        }
        let numbers: Vec<Number> = attempts.iter().map(|attempt| number_of(attempt.id())).collect();
        let times: Vec<Duration> =
            numbers.iter().map(|number| self.messages[*number].handling_time).collect();
        let length = if self.setup.is_serial { times.iter().sum() } else { *times.iter().max().unwrap() };
        let ends_at = self.now + length;
        if self.setup.is_pull {
            for (attempt, time) in attempts.into_iter().zip(times) {
                self.schedule(self.now + time, Event::Returned(vec![attempt]));
            }
        } else {
            self.schedule(ends_at, Event::Returned(attempts));
        }
        self.idle_receivers -= 1;
        self.schedule(ends_at, Event::ReceiverIdle);
        self.calls.push(Call { numbers, started_at: self.now, ends_at });
    }

    /// Returns `None` if the receiver was cancelled after the attempts had been stored.
    fn draw_outcome(&mut self, attempts: &[Attempt]) -> Option<Outcome> {
        let failure = |kind| Outcome::Failed { error: "failed".into(), kind };
        let fails = |attempt: &Attempt| {
            let message = &self.messages[number_of(attempt.id())];
            self.now < message.fails_until || (message.fails_once && !attempt.taken.slot.is_retry())
        };
        if attempts.iter().any(|attempt| self.messages[number_of(attempt.id())].is_declined) {
            return Some(Outcome::Declined(millis(100)));
        }
        if attempts.iter().any(fails) {
            return Some(failure(FailureKind::Error));
        }
        if !self.has_fault(self.setup.failure_rate) {
            return Some(Outcome::Handled);
        }
        if self.setup.has_crashes && self.rng.random_bool(0.4) {
            return Some(Outcome::Crashed("crashed".into()));
        }
        match self.rng.random_range(0..8) {
            0..3 => Some(failure(FailureKind::Error)),
            3 => Some(failure(FailureKind::Permanent)),
            4 => Some(Outcome::Declined(pick(&mut self.rng, &[millis(1), millis(100), seconds(1)]))),
            5 => Some(Outcome::Interrupted("cancelled".into())),
            6 => Some(Outcome::Released),
            _ => None,
        }
    }

    /// Settles the messages of a call that has returned.
    pub(super) fn settle_batch(&mut self, attempts: Vec<Attempt>) {
        let outcome = self.draw_outcome(&attempts);
        let mut scope = OutcomeScope::of(attempts.iter());
        for mut attempt in attempts {
            let next = match &outcome {
                Some(outcome) => attempt.end(outcome, scope, &self.rules(), &mut self.scheduler, &mut drop),
                None => {
                    attempt.taken.slot.stored_count = StoredCount::Started;
                    Next::Settle(IMMEDIATELY)
                }
            };
            scope.is_first = false;
            match next {
                Next::Settle(disposition) => self.settle(attempt, disposition),
                Next::DeadLetter => self.after_round_trip(Event::DeadLetterAnswered(attempt)),
            }
        }
    }

    /// Settles a message whose dead letter was stored, went unanswered or was refused.
    pub(super) fn finish_dead_letter(&mut self, mut attempt: Attempt) {
        let result = if self.has_fault(0.3) {
            pick(&mut self.rng, &[DeadLetterResult::Unanswered, DeadLetterResult::Refused])
        } else {
            self.dead_letters.push(number_of(attempt.id()));
            DeadLetterResult::Stored
        };
        let disposition = attempt.end_dead_letter(result, &self.rules());
        self.settle(attempt, disposition);
    }

    fn settle(&mut self, attempt: Attempt, disposition: Disposition) {
        let now = self.now;
        let number = number_of(attempt.id());
        self.attempts[number] = attempt.taken.slot.attempts;
        self.oracle.settle(&attempt.taken.slot, disposition, now);
        self.scheduler.settle(&attempt.call, attempt.taken, disposition, now);
        self.notice_change(self.messages[number].shard(&self.setup));
    }
}
