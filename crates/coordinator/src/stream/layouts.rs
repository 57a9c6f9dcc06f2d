//! Reads what the shard fences record about a stream's earlier layouts (protocol: "Key order").

use std::collections::BTreeMap;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::{Storage, fences};
use rsc_group_core::resize::{published_epoch, used_shard_limit};
use rsc_group_core::{Group, ShardFence, ShardSet};
use rsc_protocol::keys::fence_key;
use rsc_protocol::{ErrorCode, Timestamp};

use super::managed_keys;

/// Epochs come from the Redis clock, which is assumed to go back by less than a year.
const MAX_EPOCH_LEAD_MS: u64 = 365 * 24 * 3_600_000;

/// Reads the shard fence of shard 0, which every layout raises.
pub(crate) async fn read_first(storage: &Storage, prefix: &str) -> Result<BTreeMap<u32, ShardFence>> {
    fences::read(storage, prefix, &ShardSet::from(0..1), None, None).await
}

/// Returns the shards at or above `shard_count` that a scale-in has removed and kept.
pub(crate) async fn kept_shards(
    storage: &Storage,
    prefix: &str,
    groups: &[Group],
    shard_count: u32,
) -> Result<ShardSet> {
    let first = read_first(storage, prefix).await?;
    let failed = |error| CoordinatorError::store_logged(&error, "find removed shards", prefix);
    let mut limit = used_shard_limit(groups, &first);
    if !groups.is_empty() {
        // An adopted scale-in leaves no layout in the shard fences, and its groups may be gone.
        let manifest = storage.store.manifest(prefix).await.map_err(failed)?;
        limit = limit.max(manifest.shards.keys().max().map_or(0, |last| last.saturating_add(1)));
    }
    let limit = limit.min(max_shard_count(storage, groups)).max(shard_count);
    storage.messages()?.existing_streams(prefix, shard_count..limit).await.map_err(failed)
}

/// Returns the [`kept_shards`] on which a group that has never read them can be created.
pub(crate) async fn replayable_shards(
    storage: &Storage,
    prefix: &str,
    groups: &[Group],
    shard_count: u32,
) -> Result<ShardSet> {
    let Some(messages) = storage.store.message_store() else { return Ok(ShardSet::new()) };
    let kept = kept_shards(storage, prefix, groups, shard_count).await?;
    let managed = managed_keys::without_foreign_keys(storage, messages, prefix, groups, &kept).await;
    managed.map_err(|error| CoordinatorError::store_logged(&error, "find removed shards", prefix))
}

/// Returns the configured shard limit, or a higher count that the stream had before it was lowered.
fn max_shard_count(storage: &Storage, groups: &[Group]) -> u32 {
    let current = groups.iter().map(|group| group.shard_count).max().unwrap_or(0);
    let former = used_shard_limit(groups, &BTreeMap::new());
    storage.settings.max_shard_count.max(current).max(former)
}

/// Rejects a shard fence that is ahead of `groups`, but that no coordinator can have written.
///
/// Producers can write shard fences, and a repair would adopt their epoch and create their shards.
pub(crate) fn check_plausible(
    storage: &Storage,
    prefix: &str,
    groups: &[Group],
    fences: &BTreeMap<u32, ShardFence>,
    now: Timestamp,
) -> Result<()> {
    let stored = published_epoch(groups);
    let max_epoch = stored.max(now.as_millis().unsigned_abs()) + MAX_EPOCH_LEAD_MS;
    let max_count = max_shard_count(storage, groups);
    let is_damaged = |fence: &ShardFence| {
        let count = fence.layout.map_or(0, |layout| layout.shard_count).max(fence.max_shard_count);
        fence.epoch() > stored && (fence.epoch() > max_epoch || count > max_count)
    };
    let Some((shard, _)) = fences.iter().find(|(_, fence)| is_damaged(fence)) else { return Ok(()) };
    let message =
        format!("shard fence {} is damaged: its epoch or shard count is too high", fence_key(prefix, *shard));
    Err(CoordinatorError::new(ErrorCode::RedisKeyInvalid, message).with_hint("delete the key"))
}
