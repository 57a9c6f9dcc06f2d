//! A queue whose keys share the handlers' time, rather than the number of calls.
//!
//! With one call each, a key that takes 300 ms would limit all others to three calls a second. This is
//! weighted fair queueing: the virtual time is the handler time that each waiting key has been due so
//! far, and a key goes when that has covered the cost of its last call.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::time::Duration;

use foldhash::HashMap;

/// Where a key joins a [`FairQueue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// After each other key has been due this much handler time, which is the cost of its turn.
    After(Duration),
    /// Ahead of all other keys.
    First,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    virtual_time: Duration,
    /// Orders the keys with the same virtual time.
    sequence: i64,
    cost: Duration,
}

#[derive(Debug)]
pub(super) struct FairQueue<K> {
    keys: BTreeMap<Position, K>,
    positions: HashMap<K, Position>,
    virtual_time: Duration,
    pushes: i64,
}

impl<K> Default for FairQueue<K> {
    fn default() -> Self {
        FairQueue {
            keys: BTreeMap::new(),
            positions: HashMap::default(),
            virtual_time: Duration::ZERO,
            pushes: 0,
        }
    }
}

impl<K: Copy + Eq + Hash> FairQueue<K> {
    /// Adds a key, or moves it if it is already waiting.
    pub(super) fn push(&mut self, key: K, start: Start) {
        self.pushes += 1;
        let position = match start {
            Start::After(cost) => {
                Position { virtual_time: self.virtual_time + cost, sequence: self.pushes, cost }
            }
            Start::First => {
                Position { virtual_time: Duration::ZERO, sequence: -self.pushes, cost: Duration::ZERO }
            }
        };
        if let Some(previous) = self.positions.insert(key, position) {
            self.keys.remove(&previous);
        }
        self.keys.insert(position, key);
    }

    pub(super) fn front(&self) -> Option<K> {
        self.keys.first_key_value().map(|(_, key)| *key)
    }

    /// Removes the first key, whose call starts, and divides its cost among the waiting keys.
    pub(super) fn start_front(&mut self) {
        let waiting = u32::try_from(self.keys.len()).unwrap_or(u32::MAX);
        if let Some((position, key)) = self.keys.pop_first() {
            self.positions.remove(&key);
            self.virtual_time += position.cost / waiting;
        }
    }

    pub(super) fn remove(&mut self, key: K) {
        if let Some(position) = self.positions.remove(&key) {
            self.keys.remove(&position);
        }
    }

    #[cfg(test)]
    pub(super) fn keys(&self) -> impl Iterator<Item = K> {
        self.keys.values().copied()
    }
}
