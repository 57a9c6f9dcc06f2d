//! Finds the shards of keys that consumers take from a field (protocol: "Dead letters").
//!
//! The producers of such messages choose their shards themselves, and may have changed since a message was
//! dead-lettered. A copy in another shard than the key's new messages would run beside them.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::Result;
use rsc_actors::storage::Storage;
use rsc_protocol::envelope::{self, dead_letter, field};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::{MessageRange, StreamMessage};

use crate::data::stream::failed;
use crate::stream::dead_letter::split;

/// The number of messages that are examined in all shards together, and at most in one.
const MAX_MESSAGES: usize = 32_000;
const MAX_MESSAGES_PER_SHARD: usize = 1_000;
const CONCURRENT_READS: usize = 4;

/// Where producers have put keys since the stream's last resize, as far as each shard's newest messages show.
pub(super) struct FieldKeys {
    pub(super) layout: ShardLayout,
    /// The ID and the shard of each key's newest message, by a hash of the key.
    newest: HashMap<u64, (EntryId, u32)>,
    hasher: RandomState,
    /// Whether a producer still writes messages without `rsc-key`.
    has_foreign_producer: bool,
}

impl FieldKeys {
    /// Reads the newest messages of each shard. Returns `None` if none of `dead_letters` needs that.
    pub(super) async fn read(
        storage: &Storage,
        prefix: &str,
        layout: ShardLayout,
        dead_letters: &[StreamMessage],
    ) -> Result<Option<Self>> {
        let Some(name) = key_field(dead_letters).filter(|_| layout.shard_count > 1) else { return Ok(None) };
        let range = MessageRange {
            lowest: resized_at(layout),
            highest: EntryId::MAX,
            newest_first: true,
            limit: (MAX_MESSAGES / layout.shard_count as usize).clamp(1, MAX_MESSAGES_PER_SHARD),
        };
        let messages = storage.messages()?;
        let read_shard = |shard: u32| async move {
            let page = messages.preview_stream(&shard_key(prefix, shard), &range).await;
            page.map(|page| (shard, page)).map_err(failed("read the newest messages", prefix))
        };
        let mut keys = FieldKeys {
            layout,
            newest: HashMap::new(),
            hasher: RandomState::new(),
            has_foreign_producer: false,
        };
        let mut pages = stream::iter(0..layout.shard_count)
            .map(read_shard)
            .buffered(storage.concurrency(CONCURRENT_READS));
        while let Some((shard, page)) = pages.try_next().await? {
            for message in &page.messages {
                keys.add(shard, message, name);
            }
        }
        Ok(Some(keys))
    }

    fn add(&mut self, shard: u32, message: &StreamMessage, key_field: &[u8]) {
        let own_key = field(&message.fields, envelope::KEY);
        let in_field =
            message.fields.iter().rfind(|(name, _)| name == key_field).map(|(_, value)| value.as_slice());
        let Some(key) = own_key.or(in_field) else { return };
        let is_redriven = field(&message.fields, envelope::ONLY_GROUP).is_some();
        self.has_foreign_producer |= own_key.is_none() && !is_redriven;
        let newest = self.newest.entry(self.hasher.hash_one(key)).or_default();
        *newest = (message.id, shard).max(*newest);
    }

    /// Returns the shard for a copy of the message `source_id`, unless nothing suggests that its key has moved.
    pub(super) fn shard_of(&self, key: &[u8], source_id: Option<EntryId>) -> Option<u32> {
        if let Some((_, shard)) = self.newest.get(&self.hasher.hash_one(key)) {
            return Some(*shard);
        }
        // The resize was then made for producers that follow the routing.
        let is_routed_now = source_id? < resized_at(self.layout) && !self.has_foreign_producer;
        shard_of(key, self.layout.shard_count).filter(|_| is_routed_now)
    }
}

/// Returns the first ID after the resize that has led to `layout`, or the lowest ID without a resize.
fn resized_at(layout: ShardLayout) -> EntryId {
    if layout.shard_count == layout.previous_shard_count {
        return EntryId::MIN;
    }
    EntryId { milliseconds: layout.epoch, sequence: 0 }
}

/// Returns the name of the field that has the key in most dead letters. Only the consumers know that name.
fn key_field(dead_letters: &[StreamMessage]) -> Option<&[u8]> {
    let mut matches: BTreeMap<&[u8], usize> = BTreeMap::new();
    for (header, original) in dead_letters.iter().map(split) {
        let Some(key) = field(header, dead_letter::FIELD_KEY) else { continue };
        for (name, _) in original.iter().filter(|(_, value)| value == key) {
            *matches.entry(name).or_default() += 1;
        }
    }
    matches.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}
