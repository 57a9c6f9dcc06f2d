//! Stands in for the application, and turns its results into dispositions as `runtime::attempt` does.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::workload::{Number, millis, number_of, pick, seconds};
use super::world::{Event, World};
use crate::consumer::shard::buffer::QueueId;
use crate::consumer::shard::key_queue::Disposition;
use crate::consumer::shard::rotation::LastCall;
use crate::consumer::shard::slot::{FailingTime, Failure, Isolation, Slot, StoredCount};
use crate::consumer::shard::turns::Turn;

const REQUEUE_DELAY: Duration = millis(100);
const IMMEDIATELY: Disposition = Disposition::Retry(Duration::ZERO);

/// A message that was handed out.
pub(super) struct Taken {
    pub(super) shard: usize,
    pub(super) queue: QueueId,
    pub(super) slot: Slot,
    pub(super) is_first: bool,
}

pub(super) struct Attempt {
    taken: Taken,
    turn: Turn,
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
    pub(super) fn deliver(&mut self, turn: Turn, taken: Vec<Taken>) {
        self.oracle.start(&Vec::from_iter(taken.iter().map(|taken| &taken.slot)), self.now);
        let attempt = |(index, taken)| Attempt { taken, turn, leads_batch: index == 0 };
        let mut attempts: Vec<Attempt> = taken.into_iter().enumerate().map(attempt).collect();
        if attempts[0].taken.slot.is_final() {
            return self.after_round_trip(Event::DeadLetterAnswered(attempts.remove(0)));
        }
        let numbers: Vec<Number> = attempts.iter().map(Attempt::number).collect();
        let times: Vec<Duration> =
            numbers.iter().map(|number| self.messages[*number].handling_time).collect();
        let ends_at = self.now + times.iter().copied().max().unwrap();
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
        if attempts.iter().any(|attempt| self.now < self.messages[attempt.number()].fails_until) {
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
                    if attempt.leads_batch && attempt.turn.has_retries {
                        self.turns.grow_retry_batches();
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
        self.turns.reset_retry_batches();
        let slot = &mut attempt.taken.slot;
        slot.isolation = match slot.isolation {
            Isolation::BatchOf(earlier_size) => Isolation::BatchOf(size.min(earlier_size)),
            Isolation::None | Isolation::Alone => Isolation::BatchOf(size),
        };
    }

    fn decline(&mut self, mut attempt: Attempt, keys_in_batch: usize) {
        if keys_in_batch > 1 && attempt.taken.is_first {
            self.limit_next_batch(&mut attempt, 1);
        } else if attempt.turn.has_retries {
            self.turns.reset_retry_batches();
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
        slot.attempts.retry_at = self.setup.retries.retry_at_after_crash(&slot.attempts, self.now);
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
        self.attempts[attempt.number()] = attempt.taken.slot.attempts;
        let Taken { shard: index, queue, slot, .. } = attempt.taken;
        self.oracle.settle(&slot, disposition, now);
        let mut finished = Vec::new();
        let has_been_heavy = self.shards[index].buffer.has_been_heavy(queue);
        self.shards[index].last_call[attempt.turn.lane] =
            LastCall { length: attempt.turn.elapsed(now), has_been_heavy };
        let shared_time = attempt.turn.shared_time(now);
        self.update(index, |buffer| buffer.settle(queue, slot, disposition, shared_time, now, &mut finished));
        let shard = &mut self.shards[index];
        shard.running -= 1;
        for (id, disposition) in finished {
            self.oracle.finish(number_of(id), disposition);
            shard.buffered.remove(&number_of(id));
            shard.finished.push((id, disposition));
        }
        let skips: Vec<_> = shard.deferred_skips.extract_if(.., |(other, _)| *other == queue).collect();
        for (_, number) in skips {
            self.skip(index, queue, number);
        }
        self.is_receiver_woken |= self.turns.finish(attempt.turn, now);
    }
}
