//! Keeps the messages in new shards for the Redis consumer groups that have no metadata.
//!
//! Retention and the drain check respect the consumer groups that exist on a shard. A new shard has only
//! those that someone has created there, so it would lose the messages of all others.
//!
//! A *deleted* group, which the manifest lists, is therefore created at ID 0 on the shards that lack
//! it, if it is still on another one. Any other group is *unmanaged*, and is never created. If it is on
//! every shard of the stream's smallest earlier layout, retention removes nothing from the shards that
//! lack it.

use std::collections::BTreeMap;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_actors::storage::provision::provision;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_store::{CounterOptions, ShardCounters};

/// Creates each deleted group that is still on one of `shards` on the others too, at ID 0. Idempotent.
///
/// `coordinated` names the stream's groups. The caller must hold the stream mutex, so that this cannot
/// bring back a group that is being removed from Redis.
pub(crate) async fn extend_deleted(
    storage: &Storage,
    prefix: &str,
    coordinated: &[String],
    shards: &ShardSet,
) -> Result<()> {
    let Some(messages) = storage.store.message_store() else { return Ok(()) };
    let failed = |error| CoordinatorError::store_logged(&error, "find deleted groups", prefix);
    let mut deleted = storage.store.manifest(prefix).await.map_err(failed)?.groups;
    deleted.retain(|name| !coordinated.contains(name));
    if deleted.is_empty() {
        return Ok(());
    }
    let counters =
        messages.shard_counters(prefix, shards, CounterOptions::default()).await.map_err(failed)?;
    for name in deleted {
        let lacking = shards_without(&name, &counters);
        if lacking.len() < counters.len() {
            let group = GroupKey::new(prefix, name).map_err(CoordinatorError::from_validation)?;
            provision(storage, &group, &lacking, None).await?;
        }
    }
    Ok(())
}

/// Returns the unmanaged groups that read the whole stream before it grew, with the shards that lack them.
///
/// They belong to other applications, so only their owners create them. Retention waits for that.
pub(crate) async fn find_unmanaged(
    storage: &Storage,
    prefix: &str,
    groups: &[&Group],
) -> Result<BTreeMap<String, ShardSet>> {
    let shard_count = groups.iter().map(|group| group.shard_count).max().unwrap_or(0);
    let layouts = groups.iter().flat_map(|group| &group.ordering.earlier_layouts);
    let earlier_counts =
        layouts.map(|layout| layout.shard_count).filter(|count| (1..shard_count).contains(count));
    let (Some(fewest), Some(messages)) = (earlier_counts.min(), storage.store.message_store()) else {
        return Ok(BTreeMap::new());
    };
    let failed = |error| CoordinatorError::store_logged(&error, "find unmanaged groups", prefix);
    let options = CounterOptions::default();
    let first_shard = messages.shard_counters(prefix, &[0].into(), options).await.map_err(failed)?;
    let mut names: Vec<&String> = first_shard.values().flat_map(|first| first.groups.keys()).collect();
    names.retain(|name| groups.iter().all(|group| group.key.consumer_group() != *name));
    let mut absent = BTreeMap::new();
    if names.is_empty() {
        return Ok(absent);
    }
    let shards = ShardSet::from(0..shard_count);
    let counters = messages.shard_counters(prefix, &shards, options).await.map_err(failed)?;
    for name in names {
        let lacking = shards_without(name, &counters);
        if lacking.iter().next().is_some_and(|first| first >= fewest) {
            absent.insert(name.clone(), lacking);
        }
    }
    Ok(absent)
}

fn shards_without(name: &str, counters: &BTreeMap<u32, ShardCounters>) -> ShardSet {
    let lacking = counters.iter().filter(|(_, counters)| !counters.groups.contains_key(name));
    lacking.map(|(shard, _)| *shard).collect()
}
