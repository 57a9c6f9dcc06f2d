//! Holds the messages that must wait for work outside the shard's buffer: older messages in another
//! shard (protocol: "Held keys"), a handler of a former owner (protocol: "Retained keys"), or an overdue
//! call in this process (protocol: "Overdue calls").

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashSet;
use rsc_protocol::monitoring::EntryId;

use crate::consumer::core::Order;
use crate::state::{Admission, Watermarks};

/// Messages that a former owner has retained, each with the [hash](rsc_protocol::hash::key_hash) of its key.
pub(crate) type RetainedMessages = BTreeMap<EntryId, u32>;

/// The overdue calls of the process, as they affect one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OverdueKeys {
    /// The hashes of their keys in all shards, because a resize can move a key.
    pub(crate) key_hashes: BTreeSet<u32>,
    /// Whether one of them has a message of this shard.
    pub(crate) is_in_shard: bool,
    /// Whether such a message runs in shard order.
    pub(crate) stops_shard: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Gate {
    pub(super) watermarks: Watermarks,
    /// The retained messages whose handlers may still be running.
    pub(super) running_elsewhere: RetainedMessages,
    /// The keys of those messages, and of the ones that have yet to be claimed.
    retained_keys: HashSet<u32>,
    pub(super) overdue: OverdueKeys,
    order: Order,
}

impl Gate {
    pub(super) fn new(watermarks: Watermarks, order: Order) -> Self {
        Gate { watermarks, order, ..Gate::default() }
    }

    /// Holds the keys of both lists, and no longer those of any other retained message.
    pub(super) fn set_retained(&mut self, running: &RetainedMessages, ended: &RetainedMessages) {
        self.running_elsewhere.clone_from(running);
        self.retained_keys = running.values().chain(ended.values()).copied().collect();
    }

    /// Returns whether a message of this epoch may start whatever its key is, which saves hashing it.
    pub(super) fn passes_all_keys(&self, epoch: u64) -> bool {
        let has_overdue = self.overdue.is_in_shard || !self.overdue.key_hashes.is_empty();
        self.retained_keys.is_empty() && !has_overdue && self.watermarks.passes_all_keys(epoch)
    }

    /// Decides about a message with this hash of its key, and this epoch.
    pub(super) fn admit_hash(&self, key_hash: Option<u32>, epoch: u64) -> Admission {
        let admission = self.watermarks.admit_hash(key_hash, epoch);
        if admission == Admission::ShardWaits || self.overdue.stops_shard {
            return Admission::ShardWaits;
        }
        if !self.waits_for_former_owner(key_hash) && !self.waits_for_overdue_call(key_hash) {
            return admission;
        }
        if self.own_key(key_hash).is_some() { Admission::KeyHeld } else { Admission::ShardWaits }
    }

    fn waits_for_former_owner(&self, key_hash: Option<u32>) -> bool {
        match self.own_key(key_hash) {
            Some(key_hash) => self.retained_keys.contains(&key_hash),
            None => !self.retained_keys.is_empty(),
        }
    }

    pub(super) fn waits_for_overdue_call(&self, key_hash: Option<u32>) -> bool {
        let overdue = &self.overdue;
        let has_same_key = key_hash.is_some_and(|key_hash| overdue.key_hashes.contains(&key_hash));
        has_same_key || overdue.stops_shard || (overdue.is_in_shard && self.own_key(key_hash).is_none())
    }

    /// Returns the hash of a message's key, unless the message runs in shard order.
    fn own_key(&self, key_hash: Option<u32>) -> Option<u32> {
        key_hash.filter(|_| self.order == Order::Key)
    }
}
