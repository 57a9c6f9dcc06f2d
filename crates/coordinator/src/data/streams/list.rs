//! Lists streams from the group index, reading one group's metadata per listed stream.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::Result;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::index::{IndexEntry, resolve};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::lag::Backlog;
use rsc_protocol::streams::{StreamList, StreamSummary};
use rsc_store::{ShardSample, StoreError, StreamSettings};

use crate::data::DataOperations;
use crate::data::stream::{MAX_IN_FLIGHT, failed};
use crate::stream::managed_keys::{ManagedKeys, without_foreign_keys};
use crate::stream::samples;

impl DataOperations {
    /// Lists the first `limit` streams whose prefix `include` accepts.
    ///
    /// Their sizes cover only the removed shards. The lag sampler's `complete_stream` adds the others.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn list_streams(&self, include: impl Fn(&str) -> bool, limit: usize) -> Result<StreamList> {
        let failed = failed("list the streams", "");
        let mut settings = self.storage.store.decode_stream_settings().await.map_err(&failed)?;
        settings.retain(|prefix, decoded| {
            let is_empty = decoded.as_ref().is_ok_and(|settings| *settings == StreamSettings::default());
            !is_empty && include(prefix)
        });
        let mut groups: BTreeMap<_, _> = settings.keys().map(|prefix| (prefix.clone(), Vec::new())).collect();
        let index = self.catalog.index.recent().await.map_err(&failed)?;
        for entry in index.entries.iter().filter(|entry| entry.key.is_some()) {
            // Resolve only the entries that can be on this page.
            let is_page_full = groups.len() > limit;
            let last = if is_page_full { groups.keys().next_back().map(String::as_str) } else { None };
            let is_wanted = |prefix: &str| last.is_none_or(|last| prefix <= last) && include(prefix);
            if entry.candidates.iter().any(|group| is_wanted(group.stream_prefix()))
                && let Some(group) = owner(&self.catalog, entry.candidates.clone()).await.map_err(&failed)?
                && is_wanted(group.stream_prefix())
            {
                groups.entry(group.stream_prefix().to_owned()).or_default().push(group);
            }
        }
        let has_more = groups.len() > limit;
        let next = if has_more { groups.keys().take(limit).next_back().cloned() } else { None };
        let summaries = groups.into_iter().take(limit).map(|(prefix, groups)| {
            let settings = settings.remove(&prefix).unwrap_or_else(|| Ok(StreamSettings::default()));
            summarize(self, prefix, groups, settings)
        });
        let streams = stream::iter(summaries).buffered(MAX_IN_FLIGHT).try_collect().await.map_err(&failed)?;
        Ok(StreamList { streams, next, memory: Vec::new() })
    }
}

/// Returns the group of an index entry. Reads it only if it is ambiguous and has no actor here.
async fn owner(catalog: &Catalog, candidates: Vec<GroupKey>) -> Result<Option<GroupKey>, StoreError> {
    if let [only] = candidates.as_slice() {
        return Ok(Some(only.clone()));
    }
    let known: Vec<&GroupKey> =
        candidates.iter().filter(|group| catalog.registry.is_known_to_exist(group)).collect();
    if let [only] = known[..] {
        return Ok(Some(only.clone()));
    }
    Ok(read_group(catalog, candidates).await?.map(|group| group.key))
}

/// Returns `None` if only this group cannot be read, so that the other streams are still listed.
async fn read_group(catalog: &Catalog, candidates: Vec<GroupKey>) -> Result<Option<Group>, StoreError> {
    match resolve(&catalog.storage, candidates).await {
        Ok(IndexEntry::Group { loaded, .. }) => Ok(Some(loaded.group)),
        // Redis denies the group's keys, or their slot is being moved.
        Ok(_) | Err(StoreError::Rejected(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Measures the shards at or above the shard count. A scale-in can keep them for longer than its group's
/// metadata, and so the lag samples, know of them.
async fn measure_removed_shards(storage: &Storage, group: &Group) -> Result<Backlog, StoreError> {
    let Some(messages) = storage.store.message_store() else { return Ok(Backlog::sum([])) };
    let prefix = group.key.stream_prefix();
    let listed = ManagedKeys::load(storage, prefix, &[group]).await?.shards();
    let removed = listed.minus(&ShardSet::from(0..group.shard_count));
    let kept = without_foreign_keys(storage, messages, prefix, std::slice::from_ref(group), &removed).await?;
    let names = [group.key.consumer_group().to_owned()];
    let sampled = samples::sample_now(messages, prefix, &kept, &names).await?;
    Ok(Backlog::sum(sampled.values().filter_map(|sample| match sample {
        ShardSample::Stream(shard) => Some(samples::backlog(shard, group.key.consumer_group())),
        ShardSample::Absent | ShardSample::OtherType(_) => None,
    })))
}

async fn summarize(
    data: &DataOperations,
    stream_prefix: String,
    mut groups: Vec<GroupKey>,
    settings: Result<StreamSettings, StoreError>,
) -> Result<StreamSummary, StoreError> {
    groups.sort();
    let mut shard_count = None;
    let mut removed = None;
    for group in &groups {
        if let Some(group) = read_group(&data.catalog, vec![group.clone()]).await? {
            shard_count = Some(group.shard_count);
            // A shard that cannot be read makes the stream's size unknown, and must not hide the list.
            removed = measure_removed_shards(&data.storage, &group).await.ok();
            break;
        }
    }
    let settings_are_unreadable = settings.is_err();
    let settings = settings.unwrap_or_default();
    let retention_held_by = settings.retention_window_ms.map(|_| data.held.of(&stream_prefix));
    Ok(StreamSummary {
        stream_prefix,
        shard_count,
        consumer_groups: groups.iter().map(|group| group.consumer_group().to_owned()).collect(),
        length: removed.map(|size| size.length),
        memory_bytes: removed.and_then(|size| size.memory_bytes),
        publish_rate: None,
        history_from: None,
        retention_window_ms: settings.retention_window_ms,
        retention_is_default: settings.is_default_retention,
        settings_are_unreadable,
        deleting: settings.deletion.is_some(),
        retention_held_by: retention_held_by.unwrap_or_default(),
    })
}
