//! Lists streams from the group index, reading one group's metadata per listed stream.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_protocol::GroupKey;
use rsc_protocol::streams::{StreamList, StreamSummary};
use rsc_store::{StoreError, StreamSettings};

use super::stream::{MAX_IN_FLIGHT, failed};
use crate::error::Result;
use crate::services::Services;
use crate::storage::index::{IndexEntry, resolve};

/// Implements [`Coordinator::streams`](crate::Coordinator::streams).
pub(crate) async fn streams(
    services: &Services,
    include: impl Fn(&str) -> bool,
    limit: usize,
) -> Result<StreamList> {
    let failed = failed("list the streams", "");
    let mut settings = services.store.all_stream_settings().await.map_err(&failed)?;
    settings.retain(|prefix, settings| *settings != StreamSettings::default() && include(prefix));
    let mut groups: BTreeMap<_, _> = settings.keys().map(|prefix| (prefix.clone(), Vec::new())).collect();
    let index = services.catalog.index.recent().await.map_err(&failed)?;
    for entry in index.entries.iter().filter(|entry| entry.key.is_some()) {
        // Resolve only the entries that can be on this page.
        let last = groups.keys().next_back().filter(|_| groups.len() > limit).map(String::as_str);
        let is_wanted = |prefix: &str| last.is_none_or(|last| prefix <= last) && include(prefix);
        if entry.candidates.iter().any(|group| is_wanted(group.stream_prefix()))
            && let Some(group) = owner(services, entry.candidates.clone()).await.map_err(&failed)?
            && is_wanted(group.stream_prefix())
        {
            groups.entry(group.stream_prefix().to_owned()).or_default().push(group);
        }
    }
    let next = groups.keys().take(limit).next_back().filter(|_| groups.len() > limit).cloned();
    let summaries = groups.into_iter().take(limit).map(|(prefix, groups)| {
        let settings = settings.remove(&prefix).unwrap_or_default();
        summarize(services, prefix, groups, settings)
    });
    let streams = stream::iter(summaries).buffered(MAX_IN_FLIGHT).try_collect().await.map_err(&failed)?;
    Ok(StreamList { streams, next })
}

/// Returns the group of an index entry. Reads it only if it is ambiguous and has no actor here.
async fn owner(services: &Services, candidates: Vec<GroupKey>) -> Result<Option<GroupKey>, StoreError> {
    let is_only = candidates.len() == 1;
    let mut known = candidates.iter().filter(|group| is_only || services.registry.is_known_to_exist(group));
    if let (Some(group), None) = (known.next(), known.next()) {
        return Ok(Some(group.clone()));
    }
    Ok(if let IndexEntry::Group { group, .. } = resolve(services, candidates).await? {
        Some(group)
    } else {
        None
    })
}

async fn summarize(
    services: &Services,
    stream_prefix: String,
    mut groups: Vec<GroupKey>,
    settings: StreamSettings,
) -> Result<StreamSummary, StoreError> {
    groups.sort();
    let (mut shard_count, mut ordered) = (None, None);
    for group in &groups {
        if let IndexEntry::Group { loaded, .. } = resolve(services, vec![group.clone()]).await? {
            (shard_count, ordered) = (Some(loaded.group.shard_count), Some(loaded.group.ordering.is_some()));
            break;
        }
    }
    Ok(StreamSummary {
        stream_prefix,
        shard_count,
        ordered,
        consumer_groups: groups.iter().map(|group| group.consumer_group().to_owned()).collect(),
        retention_window_ms: settings.retention_window_ms,
        deleting: settings.deletion.is_some(),
    })
}
