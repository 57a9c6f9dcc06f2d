//! Checks what the application sees (protocol: "Message order"), without looking into the scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::workload::{EpochLimits, Key, Message, Number, Setup, number_of};
use crate::model::retry::Attempts;
use crate::schedule::{Disposition, Isolation, Slot};

/// A shard and a key.
type Sequence = (usize, Option<Key>);

/// The state that a message must keep, whether or not it is parked in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct History {
    attempts: Attempts,
    isolation: Isolation,
    is_final: bool,
}

impl History {
    fn of(slot: &Slot) -> Self {
        History { attempts: slot.attempts, isolation: slot.isolation, is_final: slot.is_final() }
    }
}

#[derive(Debug, Default)]
struct Expectation {
    history: Option<History>,
    /// The result of the last attempt, once it has one.
    result: Option<Disposition>,
    due_at: Duration,
    /// Whether it runs again right after an earlier message of its batch, whatever its own result was.
    follows_retry: bool,
}

pub(super) struct Oracle {
    setup: Setup,
    messages: Vec<Message>,
    expected: Vec<Expectation>,
    pub(super) epoch_limits: EpochLimits,
    pub(super) unfinished: BTreeSet<Number>,
    /// The messages that later ones have to wait for.
    ahead_in_shard: Vec<BTreeSet<Number>>,
    ahead_in_sequence: BTreeMap<Sequence, BTreeSet<Number>>,
    last_batch: BTreeMap<Sequence, Vec<Number>>,
    running: BTreeSet<Number>,
    running_suspect: Option<Number>,
}

impl Oracle {
    pub(super) fn new(setup: Setup, messages: &[Message]) -> Self {
        let mut ahead_in_shard = vec![BTreeSet::new(); setup.shards];
        let mut ahead_in_sequence: BTreeMap<Sequence, BTreeSet<Number>> = BTreeMap::new();
        for (number, message) in messages.iter().enumerate() {
            let shard = message.shard(&setup);
            ahead_in_shard[shard].insert(number);
            ahead_in_sequence.entry((shard, message.key)).or_default().insert(number);
        }
        Oracle {
            setup,
            messages: messages.to_vec(),
            expected: messages.iter().map(|_| Expectation::default()).collect(),
            epoch_limits: EpochLimits::default(),
            unfinished: (0..messages.len()).collect(),
            ahead_in_shard,
            ahead_in_sequence,
            last_batch: BTreeMap::new(),
            running: BTreeSet::new(),
            running_suspect: None,
        }
    }

    fn sequence(&self, number: Number) -> Sequence {
        let message = &self.messages[number];
        (message.shard(&self.setup), message.key)
    }

    /// Returns an unfinished message that has to precede `number` and is not among `companions`.
    fn predecessor(&self, number: Number, companions: &[Number]) -> Option<Number> {
        let (shard, key) = self.sequence(number);
        let first_of = |ahead: &BTreeSet<Number>| {
            ahead.range(..number).copied().find(|other| !companions.contains(other))
        };
        if key.is_none() {
            return first_of(&self.ahead_in_shard[shard]);
        }
        [key, None].into_iter().find_map(|key| first_of(self.ahead_in_sequence.get(&(shard, key))?))
    }

    /// Notes that the reader has passed a message to its buffer.
    pub(super) fn read(&mut self, slot: &Slot) {
        let expectation = &mut self.expected[number_of(slot.entry.position)];
        expectation.history = Some(History::of(slot));
        expectation.due_at = slot.attempts.retry_at;
        expectation.follows_retry = false;
    }

    /// Checks a batch that is handed out.
    pub(super) fn start(&mut self, slots: &[&Slot], now: Duration) {
        let batch: Vec<Number> = slots.iter().map(|slot| number_of(slot.entry.position)).collect();
        assert!(batch.len() <= self.setup.limits.messages, "batch limit: {batch:?} is too large");
        let mut by_sequence: BTreeMap<Sequence, Vec<Number>> = BTreeMap::new();
        for (slot, &number) in slots.iter().zip(&batch) {
            let companions = by_sequence.entry(self.sequence(number)).or_default();
            assert_eq!(self.predecessor(number, companions), None, "order: {number} starts too soon");
            companions.push(number);
            self.check_start(number, slot, now);
            let is_suspect = slot.attempts.crashes >= 3 && !slot.is_final();
            assert!(batch.len() == 1 || !(is_suspect || slot.is_final()), "isolation: {number} in {batch:?}");
            if is_suspect {
                let other = self.running_suspect.replace(number);
                assert_eq!(other, None, "isolation: {number} starts beside another prime suspect");
            }
        }
        assert!(by_sequence.len() == 1 || !self.setup.is_per_key, "batch limit: {batch:?} has several keys");
        for (sequence, numbers) in by_sequence {
            assert!(numbers.len() <= self.setup.limits.per_key, "batch limit: {numbers:?} share a key");
            let previous = self.last_batch.insert(sequence, numbers).unwrap_or_default();
            let overlap = previous.iter().find(|other| self.running.contains(other));
            assert_eq!(overlap, None, "order: {batch:?} starts while its key is running");
        }
        for number in batch {
            self.running.insert(number);
            self.expected[number].result = None;
            self.expected[number].follows_retry = false;
        }
    }

    fn check_start(&self, number: Number, slot: &Slot, now: Duration) {
        let expectation = &self.expected[number];
        assert!(self.unfinished.contains(&number), "exactly once: {number} starts after its end");
        assert!(self.epoch_limits.allows(&self.messages[number]), "watermark: {number} is held");
        assert!(
            expectation.follows_retry || now >= expectation.due_at,
            "delay: {number} starts before it is due"
        );
        assert_eq!(Some(History::of(slot)), expectation.history, "history: {number} has changed");
    }

    /// Notes the result of an attempt.
    pub(super) fn settle(&mut self, slot: &Slot, disposition: Disposition, now: Duration) {
        let number = number_of(slot.entry.position);
        self.running.remove(&number);
        self.running_suspect.take_if(|suspect| *suspect == number);
        let expectation = &mut self.expected[number];
        expectation.history = Some(History::of(slot));
        expectation.result = Some(disposition);
        if let Disposition::Retry(delay) = disposition {
            expectation.due_at = now + delay;
            let batch = &self.last_batch[&self.sequence(number)];
            for later in batch.iter().skip_while(|other| **other != number).skip(1) {
                self.expected[*later].follows_retry = true;
            }
        }
    }

    /// Checks a message that its buffer has finished.
    pub(super) fn finish(&mut self, number: Number) {
        assert_eq!(self.expected[number].result, Some(Disposition::Ack), "result: {number} had another one");
        assert_eq!(self.predecessor(number, &[]), None, "order: {number} finishes too soon");
        self.end(number);
    }

    /// Checks a message that was skipped, or found to be deleted.
    pub(super) fn remove(&mut self, number: Number) {
        assert!(!self.running.contains(&number), "order: {number} is removed while it runs");
        self.end(number);
    }

    fn end(&mut self, number: Number) {
        assert!(self.unfinished.remove(&number), "exactly once: {number} ends twice");
        let sequence = self.sequence(number);
        self.ahead_in_shard[sequence.0].remove(&number);
        self.ahead_in_sequence.entry(sequence).or_default().remove(&number);
    }
}
