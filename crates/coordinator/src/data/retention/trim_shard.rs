//! Trims the start of a shard, up to the first message that a group needs (protocol: "Retention").
//!
//! It also deletes a removed shard once it is empty, if a resize has left that to retention.

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::Result;
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::Timestamp;
use rsc_protocol::resize::Retire;
use rsc_protocol::streams::RetentionHoldReason;
use rsc_store::{ShardView, Trim, TrimHolder, TrimScope};

use crate::data::stream::{MAX_IN_FLIGHT, Stream, failed};
use crate::stream::managed_keys;

/// One script call.
pub(super) struct ShardTrim {
    pub(super) scope: TrimScope,
    /// The most messages to remove.
    pub(super) limit: u64,
    /// The deadline, or `None` to only count.
    pub(super) not_after: Option<Timestamp>,
}

/// Returns the scope of a window in one shard.
pub(super) fn scope(prefix: &str, stream: &Stream, shard: u32, window_ms: u64) -> TrimScope {
    TrimScope {
        prefix: prefix.to_owned(),
        shard,
        window_ms,
        required: possible_readers(stream, shard),
        drained_at: stream.keys.retired(shard).map(|retired| retired.managed_until),
        ..TrimScope::default()
    }
}

/// Returns the shards that retention applies to.
pub(super) fn trimmed_shards(stream: &Stream) -> ShardSet {
    let shards = stream.keys.shards();
    if stream.readable_groups().next().is_some() {
        return shards;
    }
    if !stream.groups.is_empty() {
        // A group whose metadata is unreadable may be using any shard.
        return ShardSet::new();
    }
    // A group that is created later continues from the shards that were not removed.
    shards.iter().filter(|shard| stream.keys.retired(*shard).is_some()).collect()
}

/// Runs the calls, and returns them in the same order with their results.
pub(super) async fn trim_shards(
    storage: &Storage,
    stream: &Stream,
    calls: Vec<ShardTrim>,
) -> Result<Vec<(ShardTrim, Trim)>> {
    let trims = calls.into_iter().map(|call| async move {
        let trim = trim_shard(storage, stream, &call).await?;
        Ok((call, trim))
    });
    stream::iter(trims).buffered(storage.concurrency(MAX_IN_FLIGHT)).try_collect().await
}

/// Trims one shard, and deletes it if a scale-in has left that to retention and it is now empty.
async fn trim_shard(storage: &Storage, stream: &Stream, call: &ShardTrim) -> Result<Trim> {
    let prefix = &call.scope.prefix;
    let shard = call.scope.shard;
    // A seek may be about to move a cursor back to messages that it has promised to replay.
    let seeking = |group: &Group| {
        let cursor = *group.unmoved_seek()?.cursors.get(&shard)?;
        let consumer_group = group.key.consumer_group().to_owned();
        Some(TrimHolder {
            consumer_group,
            reason: RetentionHoldReason::Seeking,
            oldest_id: cursor,
            overdue_ms: 0,
        })
    };
    if let Some(holder) = stream.readable_groups().find_map(seeking) {
        return Ok(Trim { is_blocked: true, has_unread: true, holder: Some(holder), ..Trim::default() });
    }
    let messages = storage.messages()?;
    // The length of a shard that no group reads.
    let mut unused_length = None;
    if !stream.keys.is_in_use(shard) {
        match managed_keys::view(messages, prefix, shard).await.map_err(failed("inspect shards", prefix))? {
            ShardView::Stream(view) if stream.keys.owns(shard, &view) => unused_length = Some(view.length),
            _ => return Ok(Trim::default()),
        }
    }
    let trim = messages.trim(&call.scope, call.limit, call.not_after).await;
    let trim = trim.map_err(failed("trim shards with XTRIM", prefix))?;
    if let Some(not_after) = call.not_after
        && stream.keys.retired(shard).is_some_and(|retired| retired.retire == Some(Retire::Delete))
        && call.scope.required.is_empty()
        && unused_length == Some(trim.count)
    {
        let deleted = managed_keys::delete_shard(storage, messages, prefix, shard, &[], not_after).await;
        deleted.map_err(failed("delete a removed shard", prefix))?;
    }
    Ok(trim)
}

/// Returns the names of the groups that must have acknowledged a message before it is trimmed.
fn possible_readers(stream: &Stream, shard: u32) -> Vec<String> {
    let mut names = Vec::new();
    for (name, metadata) in &stream.groups {
        let may_read = match metadata {
            // A group never reads a shard that was removed before it was created.
            Ok(group) => group.read_set().contains(shard) || group.active_resharding_id.is_some(),
            Err(_unreadable) => true,
        };
        if may_read {
            names.push(name.clone());
        }
    }
    let absent = stream.absent_groups.iter().filter(|(_, shards)| shards.contains(shard));
    names.extend(absent.map(|(name, _)| name.clone()));
    names
}
