//! Finds the shards of keys that consumers take from a field (protocol: "Dead letters").
//!
//! The producers of such messages choose their shards themselves, and may have changed since a message was
//! dead-lettered. A copy in another shard than the key's new messages would run beside them.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};

use futures_util::TryStreamExt;
use rsc_actors::error::Result;
use rsc_actors::storage::Storage;
use rsc_protocol::envelope::{self, dead_letter, field};
use rsc_protocol::hash::shard_of;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::StreamMessage;

use crate::data::stream::failed;
use crate::stream::dead_letter::split;
use crate::stream::newest_messages;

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
        let mut keys = FieldKeys {
            layout,
            newest: HashMap::new(),
            hasher: RandomState::new(),
            has_foreign_producer: false,
        };
        let mut shards =
            newest_messages::read(storage.messages()?, prefix, layout.shard_count, resized_at(layout));
        while let Some((shard, messages)) =
            shards.try_next().await.map_err(failed("read the newest messages", prefix))?
        {
            for message in &messages {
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
