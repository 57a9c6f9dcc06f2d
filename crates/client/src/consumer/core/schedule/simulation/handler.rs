//! Stands in for the application, and turns its results into dispositions as `runtime::attempt` does.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::workload::{Number, millis, number_of, pick, seconds};
use super::world::{Event, World};
use crate::consumer::core::schedule::{
    self, Disposition, FailingTime, Failure, Isolation, StoredCount, Taken,
};

const REQUEUE_DELAY: Duration = millis(100);
const IMMEDIATELY: Disposition = Disposition::Retry(Duration::ZERO);

pub(super) struct Attempt {
    taken: Taken,
    call: schedule::Call,
    leads_batch: bool,
}

/// One call of the handler.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) numbers: Vec<Number>,
    pub(super) started_at: Duration,
    pub(super) ends_at: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Handled,
    Failed,
    FailedPermanently,
    Crashed,
    Declined,
    Released,
    /// The receiver was cancelled after it had recorded the attempt.
    NotReceived,
}

impl Attempt {
    fn number(&self) -> Number {
        number_of(self.taken.slot.entry.position)
    }
}

impl World {
    /// Passes a batch to an idle receiver.
    pub(super) fn deliver(&mut self, call: schedule::Call, taken: Vec<Taken>) {
        self.oracle.start(&Vec::from_iter(taken.iter().map(|taken| &taken.slot)), self.now);
        let attempt = |(index, taken)| Attempt { taken, call, leads_batch: index == 0 };
        let mut attempts: Vec<Attempt> = taken.into_iter().enumerate().map(attempt).collect();
        if attempts[0].taken.slot.is_final() {
            return self.after_round_trip(Event::DeadLetterAnswered(attempts.remove(0)));
        }
        let numbers: Vec<Number> = attempts.iter().map(Attempt::number).collect();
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

    fn draw_outcome(&mut self, attempts: &[Attempt]) -> Outcome {
        use Outcome::{Crashed, Declined, Failed, FailedPermanently, Handled, NotReceived, Released};
        let fails = |attempt: &Attempt| {
            let message = &self.messages[attempt.number()];
            self.now < message.fails_until || (message.fails_once && !attempt.taken.slot.is_retry())
        };
        if attempts.iter().any(fails) {
            Failed
        } else if !self.has_fault(self.setup.failure_rate) {
            Handled
        } else if self.setup.has_crashes && self.rng.random_bool(0.4) {
            Crashed
        } else {
            pick(&mut self.rng, &[Failed, Failed, Failed, FailedPermanently, Declined, Released, NotReceived])
        }
    }

    /// Settles the messages of a call that has returned, like `Delivery::settle_batch`.
    pub(super) fn settle_batch(&mut self, attempts: Vec<Attempt>) {
        let outcome = self.draw_outcome(&attempts);
        let size = attempts.len();
        let keys = attempts.iter().filter(|attempt| attempt.taken.is_first).count();
        for mut attempt in attempts {
            attempt.taken.slot.stored_count = StoredCount::Unknown;
            match outcome {
                Outcome::Handled => {
                    if attempt.leads_batch && attempt.call.has_retries {
                        self.scheduler.grow_retry_batches();
                    }
                    self.settle(attempt, Disposition::Ack);
                }
                Outcome::Released => self.settle(attempt, IMMEDIATELY),
                Outcome::NotReceived => {
                    attempt.taken.slot.stored_count = StoredCount::Started;
                    self.settle(attempt, IMMEDIATELY);
                }
                Outcome::Declined => self.decline(attempt, keys),
                _ if size > 1 => {
                    self.limit_next_batch(&mut attempt, size.div_ceil(2));
                    self.settle(attempt, IMMEDIATELY);
                }
                Outcome::Crashed => self.crash(attempt),
                Outcome::Failed => self.fail(attempt, false),
                Outcome::FailedPermanently => self.fail(attempt, true),
            }
        }
    }

    fn limit_next_batch(&mut self, attempt: &mut Attempt, size: usize) {
        self.scheduler.reset_retry_batches();
        let slot = &mut attempt.taken.slot;
        slot.isolation = match slot.isolation {
            Isolation::BatchOf(earlier_size) => Isolation::BatchOf(size.min(earlier_size)),
            Isolation::None | Isolation::Alone => Isolation::BatchOf(size),
        };
    }

    fn decline(&mut self, mut attempt: Attempt, keys_in_batch: usize) {
        if keys_in_batch > 1 && attempt.taken.is_first {
            self.limit_next_batch(&mut attempt, 1);
        } else if attempt.call.has_retries {
            self.scheduler.reset_retry_batches();
        }
        let delay = pick(&mut self.rng, &[millis(1), millis(100), seconds(1)]);
        self.settle(attempt, Disposition::Retry(delay));
    }

    fn fail(&mut self, mut attempt: Attempt, is_permanent: bool) {
        self.limit_next_batch(&mut attempt, 1);
        let slot = &mut attempt.taken.slot;
        let failing_for = slot.failure.as_ref().map_or(Duration::ZERO, |last| last.failing_time.at(self.now));
        slot.attempts.add_failure();
        let is_final = is_permanent || self.setup.retries.gives_up_after_failure(&slot.attempts, failing_for);
        let failing_time = FailingTime::running_from(failing_for, self.now);
        slot.failure = Some(Arc::new(Failure { error: "failed".into(), is_final, failing_time }));
        if is_final { self.give_up(attempt) } else { self.retry(attempt) }
    }

    fn crash(&mut self, mut attempt: Attempt) {
        self.limit_next_batch(&mut attempt, 1);
        let slot = &mut attempt.taken.slot;
        slot.attempts.add_crash();
        slot.blame_for_crash("crashed".into(), Duration::ZERO, &self.setup.retries);
        if slot.is_final() {
            return self.give_up(attempt);
        }
        slot.attempts.retry_at = self.now + self.setup.retries.delay_after(&slot.attempts);
        let delay = slot.attempts.retry_at.saturating_sub(self.now).max(REQUEUE_DELAY);
        self.settle(attempt, Disposition::Retry(delay));
    }

    fn retry(&mut self, mut attempt: Attempt) {
        let attempts = &mut attempt.taken.slot.attempts;
        let disposition = if self.setup.leaves_pending {
            attempts.retry_at = self.now + self.setup.retries.max_delay;
            Disposition::LeavePending
        } else {
            attempts.retry_at = self.setup.retries.retry_at(attempts.failures(), self.now);
            Disposition::Retry(attempts.retry_at - self.now)
        };
        self.settle(attempt, disposition);
    }

    fn give_up(&mut self, attempt: Attempt) {
        if attempt.taken.is_first {
            self.after_round_trip(Event::DeadLetterAnswered(attempt));
        } else {
            self.settle(attempt, IMMEDIATELY);
        }
    }

    /// Settles a message whose dead letter was stored, went unanswered or was refused.
    pub(super) fn finish_dead_letter(&mut self, mut attempt: Attempt) {
        if !self.has_fault(0.3) {
            self.dead_letters.push(attempt.number());
            self.settle(attempt, Disposition::Ack);
        } else if self.rng.random_bool(0.5) {
            self.settle(attempt, Disposition::Retry(seconds(1)));
        } else {
            Arc::make_mut(attempt.taken.slot.failure.as_mut().unwrap()).is_final = false;
            self.retry(attempt);
        }
    }

    fn settle(&mut self, attempt: Attempt, disposition: Disposition) {
        let now = self.now;
        let number = attempt.number();
        self.attempts[number] = attempt.taken.slot.attempts;
        self.oracle.settle(&attempt.taken.slot, disposition, now);
        self.scheduler.settle(&attempt.call, attempt.taken, disposition, now);
        self.notice_change(self.messages[number].shard(&self.setup));
    }
}
