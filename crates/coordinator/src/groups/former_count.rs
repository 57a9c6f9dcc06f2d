//! Keeps the shard count of a stream whose last group was deleted (protocol: "Group lifecycle").
//!
//! Another count would route each key to another shard, without the plan and the migration of a resize.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::ShardSet;
use rsc_protocol::{ErrorCode, GroupKey, pluralize};
use rsc_store::{ShardView, StreamView};

use super::default_retention::{existing_shards, lookup_error};

/// Returns the shard count for `group`, which is the first of its stream.
///
/// # Errors
/// `SHARD_COUNT_MISMATCH` if `requested` differs from the count of a stream that has unhandled messages.
pub(super) async fn shard_count_of_first(
    storage: &Storage,
    group: &GroupKey,
    requested: Option<u32>,
) -> Result<u32> {
    let of_new_stream = requested.unwrap_or(storage.settings.default_shard_count);
    let Some(messages) = storage.store.message_store() else { return Ok(of_new_stream) };
    let prefix = group.stream_prefix();
    let failed = |cause| lookup_error(storage, group, &cause);
    // Every layout raises the fence of shard 0, so the others are read only if that one is lost.
    let mut fences = messages.fences(prefix, &ShardSet::from(0..1), None, None).await.map_err(failed)?;
    if fences.values().all(|fence| fence.layout.is_none()) {
        let existing = existing_shards(storage, messages, group, of_new_stream).await?;
        fences = messages.fences(prefix, &existing, None, None).await.map_err(failed)?;
    }
    let newest = fences.values().filter_map(|fence| fence.layout).max_by_key(|layout| layout.epoch);
    // Producers can write a fence, so its count is checked.
    let former = newest.map(|layout| layout.shard_count);
    let Some(former) = former.filter(|count| *count != of_new_stream && *count > 0) else {
        return Ok(of_new_stream);
    };
    let max = storage.settings.max_shard_count;
    if former > max {
        if messages.existing_streams(prefix, former - 1..former).await.map_err(failed)?.is_empty() {
            return Ok(of_new_stream);
        }
        let message = format!("stream {prefix} has {former} shards, but streams.max-shard-count is {max}");
        return Err(CoordinatorError::new(ErrorCode::ShardCountMismatch, message)
            .with_hint("raise that setting, or delete the stream with its data"));
    }

    let shards = messages.existing_streams(prefix, 0..former).await.map_err(failed)?;
    if shards.is_empty() {
        return Ok(of_new_stream);
    }
    let Some(requested) = requested else { return Ok(former) };
    let views = messages.shard_views(prefix, "", &shards, &ShardSet::new()).await.map_err(failed)?;
    if !views.values().any(|view| matches!(view, ShardView::Stream(shard) if has_unhandled(shard))) {
        return Ok(requested);
    }
    let message = format!(
        "stream {prefix} has {} with unhandled messages, but initialShardCount is {requested}",
        pluralize(former, "shard")
    );
    Err(CoordinatorError::new(ErrorCode::ShardCountMismatch, message)
        .with_hint("omit initialShardCount (--shards) to use the stream's count, and then use rsc scale"))
}

/// Without a Redis consumer group, the new group starts at the first message.
fn has_unhandled(shard: &StreamView) -> bool {
    let Some(last_id) = shard.last_id else { return false };
    shard.groups.is_empty() || shard.groups.iter().any(|group| group.pending > 0 || group.cursor < last_id)
}
