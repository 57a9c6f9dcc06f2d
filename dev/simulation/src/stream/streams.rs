//! A model of Redis Streams: entries, consumer group cursors and pending lists.

use std::collections::BTreeMap;
use std::rc::Rc;

use rsc_consumer_core::KeyPages;
use rsc_group_core::ShardFence;
use rsc_group_core::resize::DrainCheck;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::retained::RetainedKeys;

use super::requests::Owner;
use super::shard_failover::Checkpoint;

/// An entry of a group's pending list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) consumer: Rc<str>,
    /// The delivery count.
    pub(crate) count: u64,
    /// The time from which it counts as idle.
    pub(crate) delivered_at: i64,
}

impl Pending {
    /// Returns whether a consumer has stored an attempt in it, but not its end (protocol: "Retries").
    pub(crate) fn is_stored_as_running(&self) -> bool {
        self.consumer.contains(":running") || self.consumer.contains(":stopping")
    }

    /// Returns whether the stored attempts end with at least three crashes (protocol: "Crashes").
    pub(crate) fn is_prime_suspect(&self) -> bool {
        let crashes = self.consumer.rsplit(':').next().and_then(|suffix| suffix.split('-').nth(2));
        crashes.and_then(|crashes| crashes.parse::<u16>().ok()).is_some_and(|crashes| crashes >= 3)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerGroup {
    /// The last delivered id.
    pub(crate) delivered: u64,
    /// The `entries-read` counter of `XINFO GROUPS`.
    read: u64,
    /// By message ID.
    pub(crate) pending: BTreeMap<u64, Pending>,
    /// The mailbox's report and key list, which the checkpoints share.
    pub(crate) report: Option<Rc<ShardReport>>,
    pub(crate) key_list: Rc<KeyPages>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// IDs of the existing messages, ascending.
    pub(crate) messages: Vec<u64>,
    added: u64,
    /// By group index.
    pub(crate) groups: BTreeMap<usize, ConsumerGroup>,
    pub(crate) fence: ShardFence,
    /// The shard fence and the last message ID before the last raise.
    pub(crate) before_raise: Option<(ShardFence, u64)>,
    /// The highest epoch that the shard fence has had. It is above the fence after a lost write.
    pub(crate) highest_epoch: u64,
    /// The shard fence's `owner:` field, by group index.
    pub(crate) owners: BTreeMap<usize, Owner>,
    /// The shard fence's `retained:` field, by group index.
    pub(crate) retained: BTreeMap<usize, RetainedKeys>,
    /// The mailbox's `requests` field, by group index.
    pub(crate) requests: BTreeMap<usize, Vec<KeyRequest>>,
    /// The states to which a failover can return, oldest first.
    pub(crate) checkpoints: Vec<Checkpoint>,
}

impl Stream {
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.messages.binary_search(&id).is_ok()
    }

    /// Returns the group's oldest pending message, or else its first undelivered one.
    pub(crate) fn oldest_unacknowledged(&self, group: usize) -> Option<u64> {
        let cursor = self.groups.get(&group);
        let pending = cursor.and_then(|cursor| cursor.pending.keys().find(|id| self.contains(**id)));
        let delivered = cursor.map_or(0, |cursor| cursor.delivered);
        pending.or(self.messages.get(self.messages.partition_point(|id| *id <= delivered))).copied()
    }

    pub(crate) fn has_entries_after(&self, id: u64) -> bool {
        self.messages.last().is_some_and(|last| *last > id)
    }
}

/// Mutant switches for the drain check. The correct check sets only `requires_all_groups`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DrainCheckRules {
    /// Every coordinated group must exist.
    pub(crate) requires_all_groups: bool,
    /// Trust the `lag` of `XINFO GROUPS`.
    pub(crate) by_lag: bool,
    /// Wait for pending entries whose message was deleted.
    pub(crate) counts_dangling: bool,
}

/// Every shard's stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Streams {
    /// By shard; a shard without a key has no entry.
    pub(crate) keys: BTreeMap<u32, Stream>,
    /// The `rsc-epoch` of the messages that have one, by ID.
    pub(crate) stamps: BTreeMap<u64, u64>,
    /// The `rsc-key` of the messages that have one, by ID.
    pub(crate) partition_keys: BTreeMap<u64, Vec<u8>>,
    /// The hashes of those keys.
    pub(crate) key_hashes: BTreeMap<u64, u32>,
    /// The group and the message ID of each dead letter.
    pub(crate) dead_letters: Vec<(usize, u64)>,
    pub(crate) last_id: u64,
}

impl Streams {
    /// `XADD NOMKSTREAM`. The returned ID is unique across all shards.
    pub(crate) fn add(&mut self, shard: u32, stamp: Option<u64>) -> Option<u64> {
        let stream = self.keys.get_mut(&shard)?;
        self.last_id += 1;
        stream.added += 1;
        stream.messages.push(self.last_id);
        self.stamps.extend(stamp.map(|stamp| (self.last_id, stamp)));
        Some(self.last_id)
    }

    pub(crate) fn set_key(&mut self, id: u64, key: Vec<u8>) {
        self.key_hashes.insert(id, key_hash(&key));
        self.partition_keys.insert(id, key);
    }

    pub(crate) fn exists(&self, shard: u32, id: u64) -> bool {
        self.keys.get(&shard).is_some_and(|stream| stream.contains(id))
    }

    pub(crate) fn group(&self, shard: u32, group: usize) -> Option<&ConsumerGroup> {
        self.keys.get(&shard)?.groups.get(&group)
    }

    pub(crate) fn group_mut(&mut self, shard: u32, group: usize) -> Option<&mut ConsumerGroup> {
        self.keys.get_mut(&shard)?.groups.get_mut(&group)
    }

    /// `XGROUP CREATE key group 0 MKSTREAM`.
    pub(crate) fn create_group(&mut self, shard: u32, group: usize) {
        self.keys.entry(shard).or_default().groups.entry(group).or_default();
    }

    #[must_use]
    pub(crate) fn has_group(&self, shard: u32, group: usize) -> bool {
        self.group(shard, group).is_some()
    }

    /// `XREADGROUP … >` with `COUNT count`.
    pub(crate) fn read(
        &mut self,
        shard: u32,
        group: usize,
        consumer: &str,
        count: usize,
        now: i64,
    ) -> Vec<u64> {
        let Some(stream) = self.keys.get_mut(&shard) else { return Vec::new() };
        let Some(cursor) = stream.groups.get_mut(&group) else { return Vec::new() };
        let from = stream.messages.partition_point(|id| *id <= cursor.delivered);
        let ids: Vec<u64> = stream.messages.iter().skip(from).take(count).copied().collect();
        for id in &ids {
            cursor.delivered = *id;
            cursor.read += 1;
            cursor.pending.insert(*id, Pending { consumer: consumer.into(), count: 1, delivered_at: now });
        }
        ids
    }

    /// `XACK`.
    pub(crate) fn ack(&mut self, shard: u32, group: usize, id: u64) {
        if let Some(cursor) = self.group_mut(shard, group) {
            cursor.pending.remove(&id);
        }
    }

    /// Runs `XGROUP SETID` and acknowledges all pending entries. Returns `false` if the group is missing.
    pub(crate) fn move_cursor(&mut self, shard: u32, group: usize, to: u64) -> bool {
        let Some(stream) = self.keys.get_mut(&shard) else { return false };
        let Some(cursor) = stream.groups.get_mut(&group) else { return false };
        let unread = stream.messages.iter().filter(|id| **id > to).count() as u64;
        *cursor = ConsumerGroup {
            delivered: to,
            read: stream.added - unread,
            pending: BTreeMap::new(),
            ..std::mem::take(cursor)
        };
        stream.requests.remove(&group);
        stream.checkpoints.clear();
        true
    }

    /// `XDEL`.
    pub(crate) fn delete(&mut self, shard: u32, id: u64) {
        if let Some(stream) = self.keys.get_mut(&shard) {
            stream.messages.retain(|one| *one != id);
        }
    }

    /// Checks whether a shard is drained (protocol: "Resizing").
    #[must_use]
    pub(crate) fn check_drained(
        &self,
        shard: u32,
        coordinated: &[(usize, String)],
        rules: DrainCheckRules,
    ) -> DrainCheck {
        let Some(stream) = self.keys.get(&shard) else {
            return DrainCheck { is_empty: true, ..DrainCheck::default() };
        };
        let missing = coordinated.iter().filter(|(group, _)| !stream.groups.contains_key(group));
        let missing_groups: Vec<String> = if rules.requires_all_groups {
            missing.map(|(_, name)| name.clone()).collect()
        } else {
            Vec::new()
        };
        let done = |cursor: &ConsumerGroup| {
            let all_delivered = if rules.by_lag {
                cursor.read >= stream.added
            } else {
                !stream.has_entries_after(cursor.delivered)
            };
            let waits = |id: &u64| rules.counts_dangling || stream.contains(*id);
            all_delivered && !cursor.pending.keys().any(waits)
        };
        let is_empty = missing_groups.is_empty() && stream.groups.values().all(done);
        DrainCheck { is_empty, exists: true, missing_groups, ..DrainCheck::default() }
    }
}
