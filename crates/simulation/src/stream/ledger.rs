//! Every record that Redis ever took, and what became of it: what "no record is lost" is checked against.

use std::collections::BTreeMap;
use std::ops::Range;

use super::streams::Streams;

/// Groups fit into one set of bits.
type Groups = u8;

fn bit(group: usize) -> Groups {
    1 << group
}

/// One record.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    /// Its shard.
    pub(crate) shard: u32,
    /// When Redis took it.
    pub(crate) added_at: i64,
    /// Which producer sent it.
    pub(crate) producer: usize,
    /// Deleted or trimmed by somebody who wanted that.
    is_deleted: bool,
    /// Groups that need not read it, or have acknowledged it.
    settled: Groups,
}

/// Shards that no group's record names any more, because Redis lost the activation of all of them (protocol 5, *What
/// remains*).
#[derive(Clone, Debug)]
pub(crate) struct LostActivation {
    /// The shards it added.
    pub(crate) shards: Range<u32>,
    /// When it was first activated.
    pub(crate) since: i64,
    /// When the last producer that was told of it stops.
    pub(crate) until: i64,
}

/// The ledger.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    messages: BTreeMap<u64, Message>,
    groups: Groups,
    /// What is documented to remain.
    pub(crate) lost_activations: Vec<LostActivation>,
}

impl Ledger {
    /// A group is there from now on: of what has been written it owes what is in the shards it begins with.
    pub(crate) fn add_group(&mut self, group: usize, count: u32, streams: &Streams) {
        self.groups |= bit(group);
        for (id, message) in &mut self.messages {
            let exists = message.shard < count
                && streams.keys.get(&message.shard).is_some_and(|stream| stream.messages.contains(id));
            if !exists {
                message.settled |= bit(group);
            }
        }
    }

    /// Redis took a record.
    pub(crate) fn added(&mut self, id: u64, shard: u32, producer: usize, at: i64) {
        self.messages.insert(id, Message { shard, added_at: at, producer, is_deleted: false, settled: 0 });
    }

    /// A group has acknowledged a record.
    pub(crate) fn acknowledged(&mut self, id: u64, group: usize) {
        if let Some(message) = self.messages.get_mut(&id) {
            message.settled |= bit(group);
        }
    }

    /// Somebody deleted or trimmed it.
    pub(crate) fn deleted(&mut self, id: u64) {
        if let Some(message) = self.messages.get_mut(&id) {
            message.is_deleted = true;
        }
    }

    /// Records that some group still owes, with the groups.
    pub(crate) fn unacknowledged(&self) -> impl Iterator<Item = (u64, &Message, Vec<usize>)> {
        self.messages.iter().filter_map(|(id, message)| {
            let remaining = self.groups & !message.settled;
            let open = !message.is_deleted && remaining != 0;
            let groups = (0..8).filter(|group| remaining & bit(*group) != 0);
            open.then(|| (*id, message, groups.collect()))
        })
    }

    /// The same, of one shard.
    pub(crate) fn unacknowledged_in(&self, shard: u32) -> impl Iterator<Item = (u64, Vec<usize>)> {
        self.unacknowledged()
            .filter(move |(_, message, _)| message.shard == shard)
            .map(|(id, _, groups)| (id, groups))
    }

    /// Whether a record that nobody reads is one of those that are documented to remain.
    #[must_use]
    pub(crate) fn in_lost_activation(&self, message: &Message) -> bool {
        self.lost_activations.iter().any(|activation| {
            activation.shards.contains(&message.shard)
                && (activation.since..=activation.until).contains(&message.added_at)
        })
    }

    /// How many there were.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }
}
