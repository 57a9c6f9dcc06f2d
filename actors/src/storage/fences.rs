//! Reads shard fences and measures a group's watermark (protocol: "Ordered streams").

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rsc_core::{KeyOrder, ShardFence, ShardSet, WatermarkRaise};
use rsc_protocol::GroupKey;
use rsc_protocol::backoff::Backoff;
use rsc_protocol::ordering::ShardLayout;

use super::Storage;
use crate::error::{CoordinatorError, Result};

/// A shard that holds back the watermark is polled at an interval that grows within this range.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// All shards are read again after this time.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// Like [`rsc_store::Fences::fences`], but returns an error for the API.
pub async fn read(
    storage: &Storage,
    prefix: &str,
    shards: &ShardSet,
    raise_to: Option<ShardLayout>,
    group: Option<&str>,
) -> Result<BTreeMap<u32, ShardFence>> {
    storage.store.fences(prefix, shards, raise_to, group).await.map_err(|cause| {
        let error = CoordinatorError::store_logged(&cause, "access the shard fences of a stream", prefix);
        match cause.is_permission_denied() {
            true => error.with_hint(format!("allow +hgetall +hmget +hset +hdel on the keys ~{prefix}:*")),
            false => error,
        }
    })
}

/// Waits until the group has finished its oldest layout or a replayed shard.
///
/// Returns the change to commit, or `None` if there is none yet and the caller should try again.
pub(crate) async fn await_progress(
    storage: &Storage,
    group: &GroupKey,
    ordering: &KeyOrder,
    read_set: &ShardSet,
) -> Result<Option<WatermarkRaise>> {
    let (prefix, name) = (group.stream_prefix(), group.consumer_group());
    let measure =
        async |shards: &ShardSet| read(storage, prefix, shards, Some(ordering.layout), Some(name)).await;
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
