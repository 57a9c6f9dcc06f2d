//! Holds the messages that must wait for work outside the shard's buffer: older messages in another
//! shard (protocol: "Held keys"), a handler of a former owner (protocol: "Retained keys"), or an overdue
//! call in this process (protocol: "Overdue calls").
//!
//! It also keeps those messages from the handlers that an operator has asked to skip (protocol: "Requests").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use foldhash::HashSet;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_requests::{BacklogRequest, Disposal};
use rsc_protocol::monitoring::EntryId;

use super::queue_state::HeldBy;
use crate::model::entry::Entry;
use crate::model::settings::Order;
use crate::model::watermarks::{Admission, Watermarks};

/// Messages that a former owner has retained, each with the [hash](rsc_protocol::hash::key_hash) of its key.
pub(crate) type RetainedMessages = BTreeMap<EntryId, u32>;

/// The messages of a group's overdue calls in this process.
#[derive(Debug, Default)]
pub(crate) struct OverdueKeys {
    /// They wait in every shard, because a resize can move a key.
    keys: BTreeSet<Arc<[u8]>>,
    key_hashes: HashSet<u32>,
    ids: BTreeSet<EntryId>,
    shards: BTreeMap<u32, OverdueInShard>,
}

/// The overdue messages of one shard. Each variant stops more than the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OverdueInShard {
    #[default]
    None,
    /// They also stop the messages that run in shard order.
    WithKeys,
    /// One of them runs in shard order, and so stops the whole shard.
    InShardOrder,
}

impl OverdueKeys {
    pub(crate) fn add(&mut self, shard: u32, id: EntryId, key: Option<&Arc<[u8]>>, order: Order) {
        self.ids.insert(id);
        self.keys.extend(key.cloned());
        self.key_hashes.extend(key.map(|key| key_hash(key)));
        let is_in_shard_order = key.is_none() || order == Order::Shard;
        let added = if is_in_shard_order { OverdueInShard::InShardOrder } else { OverdueInShard::WithKeys };
        let in_shard = self.shards.entry(shard).or_default();
        *in_shard = added.max(*in_shard);
    }

    /// Returns the keys that `earlier` lacks.
    pub(crate) fn added_since(&self, earlier: &OverdueKeys) -> Vec<Arc<[u8]>> {
        self.keys.difference(&earlier.keys).cloned().collect()
    }

    /// Returns whether a message with this ID is in an overdue call, although its session may have let go of it.
    pub(super) fn contains(&self, id: EntryId) -> bool {
        self.ids.contains(&id)
    }

    pub(super) fn in_shard(&self, shard: u32) -> OverdueInShard {
        self.shards.get(&shard).copied().unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Gate {
    pub(super) watermarks: Watermarks,
    /// Replaced watermarks, which apply too until the shard's requests have been read again.
    pub(super) earlier_watermarks: Option<Watermarks>,
    /// The retained messages whose handlers may still be running.
    pub(super) running_elsewhere: RetainedMessages,
    /// The keys of those messages, and of the ones that have yet to be claimed.
    retained_keys: HashSet<u32>,
    pub(super) overdue: Arc<OverdueKeys>,
    pub(super) overdue_in_shard: OverdueInShard,
    /// The requests to skip backlogs by their keys, the oldest first.
    backlog_requests: BTreeMap<Vec<u8>, Vec<BacklogRequest>>,
    /// The highest of their last IDs.
    pub(super) end_of_backlogs: Option<EntryId>,
    /// The messages to skip singly, each with its requester.
    pub(super) skip_requests: BTreeMap<EntryId, String>,
    /// The [prime suspect](super::slot::Slot::is_prime_suspect) that has the process's turn, if it is in this
    /// shard.
    pub(super) admitted_suspect: Option<EntryId>,
    pub(super) order: Order,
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

    /// Returns whether a former owner has retained the key, or its messages have yet to be claimed.
    pub(super) fn is_retained(&self, key_hash: u32) -> bool {
        self.retained_keys.contains(&key_hash)
    }

    pub(super) fn set_backlog_requests<'a>(&mut self, requests: impl Iterator<Item = &'a BacklogRequest>) {
        self.backlog_requests.clear();
        self.end_of_backlogs = None;
        for request in requests {
            self.end_of_backlogs = self.end_of_backlogs.max(Some(request.last_id));
            self.backlog_requests.entry(request.key.clone()).or_default().push(request.clone());
        }
    }

    /// Returns whether a message is to be skipped, singly or with its key's backlog.
    pub(super) fn is_skipped(&self, entry: &Entry) -> bool {
        self.skip_requests.contains_key(&entry.position) || self.backlog_request(entry).is_some()
    }

    /// Returns the newest request that covers a message.
    pub(super) fn backlog_request(&self, entry: &Entry) -> Option<&BacklogRequest> {
        if self.backlog_requests.is_empty() {
            return None;
        }
        self.backlog_request_for(entry.key()?, entry.position)
    }

    /// Returns the newest request that covers the message `id`, provided that it has this key.
    pub(super) fn backlog_request_for(&self, key: &[u8], id: EntryId) -> Option<&BacklogRequest> {
        let mut of_key = self.backlog_requests_of(key).iter();
        of_key.rfind(|request| request.covers(id, Some(key)) || mutant!(SkipsLaterMessages))
    }

    pub(super) fn backlog_requests_of(&self, key: &[u8]) -> &[BacklogRequest] {
        self.backlog_requests.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a message of a backlog may be skipped now. It waits for no call of another key.
    pub(super) fn may_skip(&self, key_hash: u32, epoch: u64, disposal: &Disposal) -> bool {
        // Dead letters keep their key's order across a resize.
        let is_in_order = *disposal == Disposal::Discard
            || self.admit_by_watermarks(Some(key_hash), epoch) == Admission::Start;
        is_in_order && !self.is_retained(key_hash) && !self.overdue.key_hashes.contains(&key_hash)
    }

    /// Returns whether a message of this epoch may start whatever its key is, which saves hashing it.
    pub(super) fn passes_all_keys(&self, epoch: u64) -> bool {
        let has_overdue = !self.overdue.shards.is_empty();
        self.retained_keys.is_empty()
            && !has_overdue
            && self.watermarks.passes_all_keys(epoch)
            && self.earlier_watermarks.as_ref().is_none_or(|earlier| earlier.passes_all_keys(epoch))
    }

    pub(super) fn admit_by_watermarks(&self, key_hash: Option<u32>, epoch: u64) -> Admission {
        let admission = self.watermarks.admit_hash(key_hash, epoch);
        match &self.earlier_watermarks {
            Some(earlier) => admission.max(earlier.admit_hash(key_hash, epoch)),
            None => admission,
        }
    }

    /// Decides about a message with this hash of its key, and this epoch.
    pub(super) fn admit_hash(&self, key_hash: Option<u32>, epoch: u64) -> Admission {
        let admission = self.admit_by_watermarks(key_hash, epoch);
        if admission == Admission::ShardWaits || self.overdue_in_shard == OverdueInShard::InShardOrder {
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

    /// Returns why a message that may not [start](Admission::Start) waits. Of several reasons, it names one.
    pub(super) fn held_by(&self, key_hash: Option<u32>, epoch: u64) -> HeldBy {
        if self.admit_by_watermarks(key_hash, epoch) != Admission::Start {
            HeldBy::OlderMessages
        } else if self.waits_for_overdue_call(key_hash) {
            HeldBy::OverdueCall
        } else {
            HeldBy::FormerOwner
        }
    }

    pub(super) fn waits_for_overdue_call(&self, key_hash: Option<u32>) -> bool {
        let has_same_key = key_hash.is_some_and(|key_hash| self.overdue.key_hashes.contains(&key_hash));
        match self.overdue_in_shard {
            OverdueInShard::None => has_same_key,
            OverdueInShard::WithKeys => has_same_key || self.own_key(key_hash).is_none(),
            OverdueInShard::InShardOrder => true,
        }
    }

    /// Returns the hash of a message's key, unless the message runs in shard order.
    fn own_key(&self, key_hash: Option<u32>) -> Option<u32> {
        key_hash.filter(|_| self.order == Order::Key)
    }
}
