//! Decides whether a creation starts a new stream, which gets default retention.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::provision::denied;
use rsc_group_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{MessageStore, ShardView, StoreError};

/// Returns whether the stream of the new `groups` has no key that was in use before.
///
/// This includes keys beyond `shard_count`, which a scale-out would adopt.
pub(super) async fn has_only_new_keys(
    storage: &Storage,
    groups: &[GroupKey],
    shard_count: u32,
) -> Result<bool> {
    let (Some(messages), Some(first)) = (storage.store.message_store(), groups.first()) else {
        return Ok(false);
    };
    let existing = existing_shards(storage, messages, first, shard_count).await?;
    if existing.is_empty() {
        return Ok(true);
    }
    let views = messages.shard_views(first.stream_prefix(), "", &existing, &ShardSet::new()).await;
    let views = views.map_err(|cause| lookup_error(storage, first, &cause))?;
    Ok(views.values().all(|view| is_unused(view, groups)))
}

/// Returns the shards that the stream of a new `group` already has in Redis, also beyond `shard_count`.
pub(super) async fn existing_shards(
    storage: &Storage,
    messages: &dyn MessageStore,
    group: &GroupKey,
    shard_count: u32,
) -> Result<ShardSet> {
    let highest = shard_count.checked_sub(1);
    let existing = messages.find_shards(group.stream_prefix(), 0, highest, storage.settings.max_shard_count);
    existing.await.map_err(|cause| lookup_error(storage, group, &cause))
}

pub(super) fn lookup_error(storage: &Storage, group: &GroupKey, cause: &StoreError) -> CoordinatorError {
    if cause.is_permission_denied() {
        denied(storage, group, cause)
    } else {
        CoordinatorError::store_logged(cause, "look for existing shards", group.stream_prefix())
    }
}

/// Returns whether a key is at most what a failed creation of `groups` leaves behind.
fn is_unused(view: &ShardView, groups: &[GroupKey]) -> bool {
    let ShardView::Stream(stream) = view else { return true };
    let is_requested = |name: &str| groups.iter().any(|group| group.consumer_group() == name);
    stream.last_generated_id == EntryId::MIN
        && !stream.groups.is_empty()
        && stream.groups.iter().all(|group| group.consumers == 0 && is_requested(&group.consumer_group))
}
