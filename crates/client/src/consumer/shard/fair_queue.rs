//! A queue whose entries share the handlers' time, rather than the number of calls (ADR 0051).
//!
//! With one call each, an entry that takes 300 ms would limit all others to three calls a second. This
//! is self-clocked fair queueing: an entry joins at the virtual time of the latest turn plus the length
//! of its own last call, and the lowest time goes first. Entries with equal calls simply take turns.

use std::collections::BTreeMap;
use std::time::Duration;

/// Shorter calls count as this long, so that every turn advances the virtual time.
const MIN_COST: Duration = Duration::from_millis(1);
/// Longer calls count as this long, which limits the wait that follows one long job.
const MAX_COST: Duration = Duration::from_secs(1);
/// Entries can pass each other only within a *round*, which ends at this sum of their costs. The
/// coordinator reports a shard that others pass for 30 s (protocol: "Lag and message flow").
const MAX_ROUND_COST: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    virtual_time: Duration,
    /// Orders the entries with the same virtual time.
    sequence: i64,
    cost: Duration,
}

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    entries: BTreeMap<Position, T>,
    /// New entries join after this time, so they cannot pass those up to it.
    virtual_time: Duration,
    /// No new entry gets a lower virtual time than this.
    barrier: Duration,
    pushes: i64,
    /// The cost of all entries.
    queued_cost: Duration,
    /// The cost of the entries at the start of the current round, and of those pushed since.
    round_cost: Duration,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue {
            entries: BTreeMap::new(),
            virtual_time: Duration::ZERO,
            barrier: Duration::ZERO,
            pushes: 0,
            queued_cost: Duration::ZERO,
            round_cost: Duration::ZERO,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adds an entry whose last handler call took `last_call`. Each other entry may use as much first.
    pub(super) fn push(&mut self, entry: T, last_call: Duration) {
        self.insert(entry, last_call);
    }

    /// Like [`Self::push`], but no later entry passes this one.
    pub(super) fn push_barrier(&mut self, entry: T, last_call: Duration) {
        self.barrier = self.insert(entry, last_call);
    }

    /// Adds an entry, and returns its virtual time.
    fn insert(&mut self, entry: T, last_call: Duration) -> Duration {
        let cost = if mutant!(CountCalls) { MIN_COST } else { last_call.clamp(MIN_COST, MAX_COST) };
        self.queued_cost += cost;
        self.round_cost += cost;
        if self.round_cost > MAX_ROUND_COST {
            self.start_round();
        }
        self.pushes += 1;
        let virtual_time = self.barrier.max(self.virtual_time + cost);
        self.entries.insert(Position { virtual_time, sequence: self.pushes, cost }, entry);
        virtual_time
    }

    /// Gives every waiting entry its turn before any new one.
    pub(super) fn start_round(&mut self) {
        if let Some((last, _)) = self.entries.last_key_value() {
            self.virtual_time = self.virtual_time.max(last.virtual_time);
        }
        self.round_cost = self.queued_cost;
    }

    /// Adds an entry ahead of all others.
    pub(super) fn push_front(&mut self, entry: T) {
        self.pushes += 1;
        let position =
            Position { virtual_time: Duration::ZERO, sequence: -self.pushes, cost: Duration::ZERO };
        self.entries.insert(position, entry);
    }

    pub(super) fn front(&self) -> Option<&T> {
        self.entries.first_key_value().map(|(_, entry)| entry)
    }

    /// Starts the turn of the first entry, so that [`Self::push`] can no longer put another before it.
    pub(super) fn start_turn(&mut self) {
        if let Some((position, _)) = self.entries.first_key_value() {
            self.virtual_time = self.virtual_time.max(position.virtual_time);
        }
    }

    /// Removes the first entry, which has had its turn.
    pub(super) fn pop_front(&mut self) -> Option<T> {
        self.start_turn();
        let (position, entry) = self.entries.pop_first()?;
        self.queued_cost -= position.cost;
        Some(entry)
    }

    /// Moves the first entry that `is_wanted` selects ahead of all others.
    pub(super) fn move_to_front(&mut self, is_wanted: impl Fn(&T) -> bool) {
        let found = self.entries.iter().find(|(_, entry)| is_wanted(entry)).map(|(position, _)| *position);
        if let Some((position, entry)) = found.and_then(|position| self.entries.remove_entry(&position)) {
            self.queued_cost -= position.cost;
            self.push_front(entry);
        }
    }

    pub(super) fn retain(&mut self, mut stays: impl FnMut(&T) -> bool) {
        self.entries.retain(|_, entry| stays(entry));
        self.queued_cost = self.entries.keys().map(|position| position.cost).sum();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK_CALL: Duration = Duration::from_millis(10);

    /// Returns the time that quick entries with endless work use before a slow one runs.
    fn wait_after(slow_call: Duration, quick_entries: usize) -> Duration {
        let mut queue = FairQueue::default();
        (0..quick_entries).for_each(|_| queue.push("quick", QUICK_CALL));
        queue.push("slow", slow_call);
        let mut wait = Duration::ZERO;
        while queue.pop_front() == Some("quick") {
            wait += QUICK_CALL;
            queue.push("quick", QUICK_CALL);
        }
        wait
    }

    #[test]
    fn quick_entry_gets_the_time_of_a_slow_call_up_to_a_second() {
        assert_eq!(wait_after(QUICK_CALL, 1), QUICK_CALL);
        assert_eq!(wait_after(Duration::from_millis(305), 1), Duration::from_millis(300));
        assert_eq!(wait_after(Duration::from_secs(60), 1), Duration::from_millis(990));
    }

    #[test]
    fn many_quick_entries_pass_a_slow_one_for_one_round_only() {
        assert_eq!(wait_after(MAX_COST, 256), Duration::from_secs(9));
        assert_eq!(wait_after(MAX_COST, 2_000), QUICK_CALL * 2_000, "each has only one turn");
    }

    #[test]
    fn started_turn_yields_only_to_an_entry_that_is_moved_to_the_front() {
        let mut queue = FairQueue::default();
        queue.push("slow", MAX_COST);
        queue.start_turn();
        queue.push("quick", Duration::ZERO);
        assert_eq!(queue.front(), Some(&"slow"));
        queue.move_to_front(|entry| *entry == "quick");
        assert_eq!(Vec::from_iter(queue.iter().copied()), ["quick", "slow"]);
    }
}
