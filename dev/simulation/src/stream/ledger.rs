//! Tracks every published message, to check that each group eventually acknowledges it.

use std::collections::BTreeMap;
use std::ops::Range;

use rsc_group_core::ShardSet;

use super::streams::Streams;

/// A bit set of group indexes.
type Groups = u8;

fn bit(group: usize) -> Groups {
    1 << group
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) shard: u32,
    pub(crate) added_at: i64,
    pub(crate) producer: usize,
    /// Deleted or trimmed by fault injection.
    is_deleted: bool,
    /// Groups that have acknowledged the message or need not read it.
    settled: Groups,
}

/// A migration whose activation Redis lost in every group.
///
/// Messages in the added shards may stay unread, a documented limitation (protocol: "Metadata
/// correction").
#[derive(Clone, Debug)]
pub(crate) struct LostActivation {
    /// The shards that the migration added.
    pub(crate) shards: Range<u32>,
    /// When it was first activated.
    pub(crate) since: i64,
    /// When the last cached routing with these shards expires.
    pub(crate) until: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    messages: BTreeMap<u64, Message>,
    groups: Groups,
    pub(crate) lost_activations: Vec<LostActivation>,
}

impl Ledger {
    /// Adds a group, which must also read the messages that exist in `shards`.
    pub(crate) fn add_group(&mut self, group: usize, shards: &ShardSet, streams: &Streams) {
        self.groups |= bit(group);
        for (id, message) in &mut self.messages {
            let exists = shards.contains(message.shard)
                && streams.keys.get(&message.shard).is_some_and(|stream| stream.messages.contains(id));
            if !exists {
                message.settled |= bit(group);
            }
        }
    }

    pub(crate) fn added(&mut self, id: u64, shard: u32, producer: usize, at: i64) {
        self.messages.insert(id, Message { shard, added_at: at, producer, is_deleted: false, settled: 0 });
    }

    pub(crate) fn acknowledged(&mut self, id: u64, group: usize) {
        if let Some(message) = self.messages.get_mut(&id) {
            message.settled |= bit(group);
        }
    }

    /// Requires the group to acknowledge the message again.
    pub(crate) fn replay(&mut self, id: u64, group: usize) {
        if let Some(message) = self.messages.get_mut(&id) {
            message.settled &= !bit(group);
        }
    }

    pub(crate) fn is_deleted(&self, id: u64) -> bool {
        self.messages.get(&id).is_some_and(|message| message.is_deleted)
    }

    pub(crate) fn deleted(&mut self, id: u64) {
        if let Some(message) = self.messages.get_mut(&id) {
            message.is_deleted = true;
        }
    }

    /// Returns each outstanding message with the groups that have yet to acknowledge it.
    pub(crate) fn unacknowledged(&self) -> impl Iterator<Item = (u64, &Message, Vec<usize>)> {
        self.messages.iter().filter_map(|(id, message)| {
            let remaining = self.groups & !message.settled;
            let open = !message.is_deleted && remaining != 0;
            let groups = (0..8).filter(|group| remaining & bit(*group) != 0);
            open.then(|| (*id, message, groups.collect()))
        })
    }

    pub(crate) fn unacknowledged_in(&self, shard: u32) -> impl Iterator<Item = (u64, Vec<usize>)> {
        self.unacknowledged()
            .filter(move |(_, message, _)| message.shard == shard)
            .map(|(id, _, groups)| (id, groups))
    }

    #[must_use]
    pub(crate) fn in_lost_activation(&self, message: &Message) -> bool {
        self.lost_activations.iter().any(|activation| {
            activation.shards.contains(&message.shard)
                && (activation.since..=activation.until).contains(&message.added_at)
        })
    }

    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }
}
