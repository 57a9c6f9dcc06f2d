//! Finds the shards that can have a key's messages.

use std::collections::BTreeMap;

use rsc_group_core::{KeyOrder, ShardSet};
use rsc_protocol::hash::shard_of;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::{ShardView, StreamView};

use crate::stream::managed_keys::ManagedKeys;

/// Adopted layouts have epochs up to this one, which are not times (protocol: "Adoption").
const MAX_ADOPTED_EPOCH: u64 = 2;

fn layouts(order: &KeyOrder) -> impl Iterator<Item = &ShardLayout> {
    order.earlier_layouts.iter().chain([&order.layout])
}

/// Returns the shards that the known layouts give to `key`.
pub(super) fn of_key(order: &KeyOrder, key: &[u8]) -> ShardSet {
    let counts = layouts(order).flat_map(|layout| [layout.previous_shard_count, layout.shard_count]);
    counts.filter_map(|count| shard_of(key, count)).collect()
}

/// Returns the highest ID of a message that an unknown layout may have routed, to any shard.
///
/// Such messages remain from a deleted stream or another implementation, or after very many resizes.
pub(super) fn last_id_of_unknown_layouts(order: &KeyOrder) -> EntryId {
    let has_earlier_history = order.first_epoch == 0;
    let first_known = layouts(order).find(|layout| layout.epoch > MAX_ADOPTED_EPOCH || !has_earlier_history);
    first_known.map_or(EntryId::MAX, |layout| EntryId {
        milliseconds: layout.epoch.saturating_sub(1),
        sequence: u64::MAX,
    })
}

/// Returns those of `views` that are shards of the stream (protocol: "Managed keys").
pub(super) fn managed<'a>(
    keys: &'a ManagedKeys,
    views: &'a BTreeMap<u32, ShardView>,
) -> impl Iterator<Item = (u32, &'a StreamView)> {
    views.iter().filter_map(|(shard, view)| match view {
        ShardView::Stream(stream) if keys.owns(*shard, stream) => Some((*shard, &**stream)),
        _ => None,
    })
}
