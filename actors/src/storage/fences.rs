//! Reads fences and measures a group's watermark (protocol: "Ordered streams").

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rsc_core::resharding::used_shard_limit;
use rsc_core::{Group, KeyOrder, ShardFence, ShardSet, WatermarkRaise};
use rsc_protocol::backoff::Backoff;
use rsc_protocol::keys::fence_key;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};

use super::manifest;
use crate::error::{CoordinatorError, Result};
use crate::services::Services;

/// A shard that holds back the watermark is polled at an interval that grows within this range.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// All shards are read again after this time.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Epochs come from the Redis clock, which is assumed to go back by less than a year.
const MAX_EPOCH_LEAD_MS: u64 = 365 * 24 * 3_600_000;

/// Like [`rsc_store::Fences::fences`], but returns an error for the API.
pub(crate) async fn read(
    services: &Services,
    prefix: &str,
    shards: &ShardSet,
    raise_to: Option<ShardLayout>,
    group: Option<&str>,
) -> Result<BTreeMap<u32, ShardFence>> {
    services.store.fences(prefix, shards, raise_to, group).await.map_err(|cause| {
        let error = CoordinatorError::store_logged(&cause, "access the fences of a stream", prefix);
        match cause.is_permission_denied() {
            true => error.with_hint(format!("allow +hgetall +hmget +hset +hdel on the keys ~{prefix}:*")),
            false => error,
        }
    })
}

/// Reads the fence of shard 0, which every layout raises.
pub(crate) async fn read_first(services: &Services, prefix: &str) -> Result<BTreeMap<u32, ShardFence>> {
    read(services, prefix, &ShardSet::from(0..1), None, None).await
}

/// Returns the shards at or above `shard_count` that a scale-in has removed and kept.
pub(crate) async fn kept_shards(
    services: &Services,
    prefix: &str,
    groups: &[Group],
    shard_count: u32,
) -> Result<ShardSet> {
    let first = read_first(services, prefix).await?;
    let failed = |error| CoordinatorError::store_logged(&error, "find removed shards", prefix);
    let mut limit = used_shard_limit(groups, &first);
    if !groups.is_empty() {
        // An unordered scale-in leaves no layout in the fences, and its groups may be gone.
        let manifest = services.store.manifest(prefix).await.map_err(failed)?;
        limit = limit.max(manifest.shards.keys().max().map_or(0, |last| last.saturating_add(1)));
    }
    let limit = limit.min(max_shard_count(services, groups)).max(shard_count);
    services.store.existing_streams(prefix, shard_count..limit).await.map_err(failed)
}

/// Returns the [`kept_shards`] on which a group that has never read them can be created.
pub(crate) async fn replayable_shards(
    services: &Services,
    prefix: &str,
    groups: &[Group],
    shard_count: u32,
) -> Result<ShardSet> {
    if !services.settings.provisioning_enabled {
        return Ok(ShardSet::new());
    }
    let kept = kept_shards(services, prefix, groups, shard_count).await?;
    let managed = manifest::without_foreign_keys(services, prefix, groups, &kept).await;
    managed.map_err(|error| CoordinatorError::store_logged(&error, "find removed shards", prefix))
}

/// Returns the configured shard limit, or a higher count that the stream had before it was lowered.
fn max_shard_count(services: &Services, groups: &[Group]) -> u32 {
    let counts = groups.iter().map(|group| group.shard_count);
    counts.fold(used_shard_limit(groups, &BTreeMap::new()).max(services.settings.max_shard_count), u32::max)
}

/// Rejects a fence that is ahead of `groups`, but that no coordinator can have written.
///
/// Producers can write fences, and a repair would adopt their epoch and create their shards.
pub(crate) fn check_plausible(
    services: &Services,
    prefix: &str,
    groups: &[Group],
    fences: &BTreeMap<u32, ShardFence>,
    now: Timestamp,
) -> Result<()> {
    let stored = groups.iter().filter_map(Group::layout).map(|layout| layout.epoch).max().unwrap_or(0);
    let max_epoch = stored.max(now.as_millis().unsigned_abs()) + MAX_EPOCH_LEAD_MS;
    let max_count = max_shard_count(services, groups);
    let is_damaged = |fence: &ShardFence| {
        let count = fence.layout.map_or(0, |layout| layout.shard_count).max(fence.max_shard_count);
        fence.epoch() > stored && (fence.epoch() > max_epoch || count > max_count)
    };
    let Some((shard, _)) = fences.iter().find(|(_, fence)| is_damaged(fence)) else { return Ok(()) };
    let message =
        format!("fence {} is damaged: its epoch or shard count is too high", fence_key(prefix, *shard));
    Err(CoordinatorError::new(ErrorCode::RedisUnavailable, message).with_hint("delete the key"))
}

/// Waits until the group has finished its oldest layout or a replayed shard.
///
/// Returns the change to commit, or `None` if there is none yet and the caller should try again.
pub(crate) async fn await_progress(
    services: &Services,
    group: &GroupKey,
    ordering: &KeyOrder,
    read_set: &ShardSet,
) -> Result<Option<WatermarkRaise>> {
    let (prefix, name) = (group.stream_prefix(), group.consumer_group());
    let measure =
        async |shards: &ShardSet| read(services, prefix, shards, Some(ordering.layout), Some(name)).await;
    let deadline = Instant::now() + MAX_WAIT;
    let mut poll_interval = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    let mut fences = measure(read_set).await?;
    loop {
        if let Some(raise) = ordering.measure(&fences) {
            return Ok(Some(raise));
        }
        if Instant::now() >= deadline {
            return Ok(None);
        }
        tokio::time::sleep(poll_interval.next_delay()).await;
        // Every blocking shard has to finish, so it is enough to poll until the first busy one.
        for shard in ordering.waiting_for(&fences).iter() {
            fences.extend(measure(&ShardSet::from_iter([shard])).await?);
            if ordering.waiting_for(&fences).contains(shard) {
                break;
            }
        }
    }
}
