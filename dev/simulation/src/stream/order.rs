//! Checks that each group processes the messages of a key in order.
//!
//! A producer may learn the outcome of a publish after the message was processed, so the check runs
//! on the recorded history at the end of a run.

use std::collections::{BTreeMap, BTreeSet};

use super::world::GROUPS;

/// One call of `publish`. Its times are values of [`OrderCheck::clock`].
#[derive(Debug)]
struct Publish {
    producer: usize,
    key: usize,
    submitted: u64,
    /// `None` unless the call has returned successfully.
    confirmed: Option<u64>,
}

impl Publish {
    /// Returns whether every group must process this message before `other`, which has the same key.
    fn precedes(&self, other: &Publish) -> bool {
        let (Some(confirmed), Some(_)) = (self.confirmed, other.confirmed) else { return false };
        confirmed < other.submitted || (self.producer == other.producer && self.submitted < other.submitted)
    }
}

/// The messages that a group has processed since it was created, or since its last seek.
#[derive(Debug)]
struct History {
    group: usize,
    /// The IDs of the messages that were processed or discarded.
    seen: BTreeSet<u64>,
    /// The message IDs of each key, in the order of their first processing.
    by_key: BTreeMap<usize, Vec<u64>>,
}

#[derive(Debug, Default)]
pub(crate) struct OrderCheck {
    /// Orders events within one millisecond.
    clock: u64,
    /// By publish ID.
    publishes: BTreeMap<u64, Publish>,
    /// The publish ID of each message, by message ID.
    messages: BTreeMap<u64, u64>,
    /// Messages whose order is not guaranteed.
    exempt: BTreeSet<u64>,
    /// By group. A group without an entry is not checked.
    open: BTreeMap<usize, History>,
    closed: Vec<History>,
    /// Groups that are not checked for the rest of the run.
    disabled: BTreeSet<usize>,
}

impl OrderCheck {
    /// Records a call of `publish`, and returns its ID.
    pub(crate) fn submitted(&mut self, producer: usize, key: usize) -> u64 {
        self.clock += 1;
        self.publishes.insert(self.clock, Publish { producer, key, submitted: self.clock, confirmed: None });
        self.clock
    }

    /// Returns a new ID for the same call of `publish`.
    pub(crate) fn renumber(&mut self, publish_id: u64) -> u64 {
        self.clock += 1;
        if let Some(publish) = self.publishes.remove(&publish_id) {
            self.publishes.insert(self.clock, publish);
        }
        self.clock
    }

    pub(crate) fn confirmed(&mut self, publish_id: u64) {
        self.clock += 1;
        if let Some(publish) = self.publishes.get_mut(&publish_id) {
            publish.confirmed = Some(self.clock);
        }
    }

    pub(crate) fn added(&mut self, id: u64, publish_id: u64) {
        self.messages.insert(id, publish_id);
    }

    pub(crate) fn exempt(&mut self, id: u64) {
        self.exempt.insert(id);
    }

    pub(crate) fn key_of_publish(&self, publish_id: u64) -> Option<usize> {
        self.publishes.get(&publish_id).map(|publish| publish.key)
    }

    pub(crate) fn key_of(&self, id: u64) -> Option<usize> {
        self.key_of_publish(*self.messages.get(&id)?)
    }

    /// Starts another history, in which the group may process messages again.
    pub(crate) fn restart(&mut self, group: usize) {
        self.closed.extend(self.open.remove(&group));
        if !self.disabled.contains(&group) {
            self.open.insert(group, History { group, seen: BTreeSet::new(), by_key: BTreeMap::new() });
        }
    }

    /// Stops checking the group. What it has processed so far still counts.
    pub(crate) fn disable(&mut self, group: usize) {
        self.disabled.insert(group);
        self.restart(group);
    }

    /// Records that the group has processed a message. Those without a stamp have no guarantee.
    pub(crate) fn processed(&mut self, group: usize, id: u64, stamp: Option<u64>) {
        if let Some(key) = self.key_of(id)
            && let Some(history) = self.open.get_mut(&group)
            && stamp.is_some()
            && history.seen.insert(id)
        {
            history.by_key.entry(key).or_default().push(id);
        }
    }

    /// Records that the group has discarded a message. If a failover undoes that, its run counts as a repeat.
    pub(crate) fn discarded(&mut self, group: usize, id: u64) {
        if let Some(history) = self.open.get_mut(&group) {
            history.seen.insert(id);
        }
    }

    /// Returns the number of processed messages that the check covers, or the first violation.
    pub(crate) fn verify(&self, is_deleted: impl Fn(u64) -> bool) -> Result<u64, String> {
        let mut checked = 0;
        for history in self.closed.iter().chain(self.open.values()) {
            for (key, ids) in &history.by_key {
                let covered = ids.iter().filter(|id| !self.exempt.contains(id) && !is_deleted(**id));
                let mut earlier: Vec<(u64, &Publish)> = Vec::new();
                for id in covered {
                    let publish = &self.publishes[&self.messages[id]];
                    if let Some((early, _)) = earlier.iter().find(|(_, other)| publish.precedes(other)) {
                        let group = GROUPS[history.group];
                        return Err(format!(
                            "key-order: {group} processed message {early} of key {key} before {id}"
                        ));
                    }
                    earlier.push((*id, publish));
                    checked += u64::from(publish.confirmed.is_some());
                }
            }
        }
        Ok(checked)
    }
}
