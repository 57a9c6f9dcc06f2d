//! Holds the messages that must wait for work outside the shard's buffer: older messages in another
//! shard (protocol: "Held keys"), or a handler of a former owner (protocol: "Retained keys").

use std::collections::BTreeMap;

use foldhash::HashSet;
use rsc_protocol::monitoring::EntryId;

use crate::consumer::options::Order;
use crate::state::{Admission, Watermarks};

/// Messages that a former owner has retained, each with the [hash](rsc_protocol::hash::key_hash) of its key.
pub(crate) type RetainedMessages = BTreeMap<EntryId, u32>;

#[derive(Clone, Debug, Default)]
pub(super) struct Gate {
    pub(super) watermarks: Watermarks,
    /// The retained messages whose handlers may still be running.
    pub(super) running_elsewhere: RetainedMessages,
    /// The keys of those messages, and of the ones that have yet to be claimed.
    retained_keys: HashSet<u32>,
    order: Order,
}

impl Gate {
    pub(super) fn new(watermarks: Watermarks) -> Self {
        Gate { watermarks, ..Gate::default() }
    }

    /// Holds the keys of both lists, and no longer those of any other retained message.
    pub(super) fn set_retained(
        &mut self,
        running: &RetainedMessages,
        ended: &RetainedMessages,
        order: Order,
    ) {
        self.running_elsewhere.clone_from(running);
        self.retained_keys = running.values().chain(ended.values()).copied().collect();
        self.order = order;
    }

    /// Returns whether a message of this epoch may start whatever its key is, which saves hashing it.
    pub(super) fn passes_all_keys(&self, epoch: u64) -> bool {
        self.retained_keys.is_empty() && self.watermarks.passes_all_keys(epoch)
    }

    /// Decides about a message with this hash of its key, and this epoch.
    pub(super) fn admit_hash(&self, key_hash: Option<u32>, epoch: u64) -> Admission {
        let admission = self.watermarks.admit_hash(key_hash, epoch);
        if self.retained_keys.is_empty() || admission == Admission::ShardWaits {
            return admission;
        }
        match (key_hash, self.order) {
            (Some(key_hash), Order::Key) if self.retained_keys.contains(&key_hash) => Admission::KeyHeld,
            (Some(_), Order::Key) => admission,
            (None, _) | (_, Order::Shard) => Admission::ShardWaits,
        }
    }
}
