//! A model of the scripts that use a shard's fence (protocol: "Key order").
//!
//! Each script is atomic within its shard. Nothing is atomic across shards.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use rsc_group_core::resize::used_shard_limit;
use rsc_group_core::{Group, ScanReply, ScanRequest, ScannedMessage, ShardFence, ShardSet};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;

use super::streams::{ConsumerGroup, Streams};

pub(crate) fn entry_id(id: u64) -> EntryId {
    EntryId { milliseconds: id, sequence: 0 }
}

impl Streams {
    /// Runs `raise_fence.lua`. Returns the shard fence's layout if it is newer than `layout`.
    pub(crate) fn raise_fence(&mut self, shard: u32, layout: ShardLayout) -> Option<ShardLayout> {
        let stream = self.keys.get_mut(&shard)?;
        let fence = &mut stream.fence;
        if fence.epoch() < layout.epoch {
            stream.before_raise = Some((fence.clone(), stream.messages.last().copied().unwrap_or(0)));
            stream.highest_epoch = stream.highest_epoch.max(layout.epoch);
            fence.layout = Some(layout);
            fence.max_shard_count =
                fence.max_shard_count.max(layout.shard_count).max(layout.previous_shard_count);
        }
        fence.layout.filter(|stored| stored.epoch > layout.epoch)
    }

    /// Runs `fence.lua` with a layout to raise to.
    pub(crate) fn raise_and_read(
        &mut self,
        shard: u32,
        layout: ShardLayout,
        group: Option<usize>,
    ) -> ShardFence {
        self.raise_fence(shard, layout);
        let Some(stream) = self.keys.get_mut(&shard) else { return ShardFence::default() };
        let epoch = stream.fence.epoch();
        let boundaries = &mut stream.fence.boundaries;
        if let Entry::Vacant(boundary) = boundaries.entry(epoch) {
            boundary.insert(entry_id(stream.messages.last().copied().unwrap_or(0)));
            let first = stream.messages.first().map_or(EntryId::MAX, |id| entry_id(*id));
            while boundaries.values().nth(1).is_some_and(|last| *last < first) {
                boundaries.pop_first();
            }
        }
        let oldest = group.and_then(|group| stream.oldest_unacknowledged(group));
        let fence = self.fence(shard);
        let oldest_epoch = oldest.map(|id| fence.epoch_of(entry_id(id), self.stamps.get(&id).copied()));
        let oldest_key_hash = oldest.and_then(|id| self.key_hashes.get(&id).copied());
        ShardFence { oldest_epoch, oldest_key_hash, ..fence }
    }

    /// Reads a shard fence without raising it.
    pub(crate) fn fence(&self, shard: u32) -> ShardFence {
        let stored = self.keys.get(&shard).map(|stream| ShardFence { exists: true, ..stream.fence.clone() });
        stored.unwrap_or_default()
    }

    /// Reads the fences of `shards` without raising them.
    pub(crate) fn fences(&self, shards: &ShardSet) -> BTreeMap<u32, ShardFence> {
        shards.iter().map(|shard| (shard, self.fence(shard))).collect()
    }

    /// Returns the removed shards that a seek or a new group has to replay.
    pub(crate) fn kept_shards(&self, groups: &[Group], count: u32) -> ShardSet {
        let limit = used_shard_limit(groups, &self.fences(&[0].into()));
        (count..limit).filter(|shard| self.keys.contains_key(shard)).collect()
    }

    /// Runs `scan.lua`.
    pub(crate) fn scan(&self, shard: u32, group: usize, request: &ScanRequest) -> ScanReply {
        let Some(stream) = self.keys.get(&shard) else { return ScanReply::default() };
        let missing_group = ConsumerGroup::default();
        let cursor = stream.groups.get(&group).unwrap_or(&missing_group);
        let mut reply = ScanReply { last_delivered: entry_id(cursor.delivered), ..ScanReply::default() };
        let (ids, after, limit): (Vec<u64>, _, _) = match request {
            ScanRequest::Pending { after, limit } => {
                (cursor.pending.keys().copied().collect(), after, *limit)
            }
            ScanRequest::Messages { after, limit } => (stream.messages.clone(), after, *limit),
            ScanRequest::Acknowledged(ids) => {
                let is_acknowledged = |id: u64| id <= cursor.delivered && !cursor.pending.contains_key(&id);
                reply.acknowledged =
                    ids.iter().copied().filter(|id| is_acknowledged(id.milliseconds)).collect();
                return reply;
            }
        };
        let page: Vec<u64> = ids.into_iter().filter(|id| entry_id(*id) > *after).take(limit).collect();
        reply.resume_after = page.get(limit - 1).copied().map(entry_id);
        let existing = page.into_iter().filter(|id| stream.contains(*id));
        reply.messages.extend(existing.map(|id| ScannedMessage {
            id: entry_id(id),
            stamp: self.stamps.get(&id).copied(),
            key_hash: self.key_hashes.get(&id).copied(),
        }));
        reply
    }

    /// Undoes the last raise of the fence, as a failover does. Returns the later messages, which the
    /// failover also loses.
    pub(crate) fn undo_raise(&mut self, shard: u32) -> Option<Vec<u64>> {
        let stream = self.keys.get_mut(&shard)?;
        let (fence, last) = stream.before_raise.take()?;
        stream.fence = fence;
        Some(stream.messages.split_off(stream.messages.partition_point(|id| *id <= last)))
    }
}
