//! Finds and loads the groups of a stream.

use std::collections::HashSet;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::{Catalog, Presence};
use rsc_actors::storage::index::resolve;
use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::candidates;
use rsc_store::{StoreError, report_progress};
use tokio::time::Instant;

/// Returns the [`candidates`] of every metadata key that may belong to the stream, including groups
/// that have a local actor but are missing from the index.
pub(crate) async fn candidates_for_stream(
    catalog: &Catalog,
    prefix: &str,
) -> Result<Vec<Vec<GroupKey>>, StoreError> {
    // Parsing every entry of a large index would delay the heartbeats on this thread.
    let entries = catalog.storage.store.index().await?;
    let start_of_tag = format!(":{{{prefix}:");
    let indexed = entries.iter().filter(|entry| entry.contains(&start_of_tag)).map(|entry| candidates(entry));
    Ok(candidates_in(catalog, indexed.collect(), prefix))
}

/// Like [`candidates_for_stream`], but usually without reading the index. The caller must hold the
/// stream mutex.
///
/// It uses a recent copy of the index if the stream itself shows what was created since. That leaves
/// out only a group that `rsc restore` has just written, which does not wait for the mutex anyway.
pub(crate) async fn candidates_for_creation(
    catalog: &Catalog,
    prefix: &str,
) -> Result<Vec<Vec<GroupKey>>, StoreError> {
    let called_at = Instant::now();
    let index = catalog.index.amortized().await?;
    report_progress();
    let mut copied = index.candidates_of(prefix);
    if index.read_at > called_at {
        return Ok(candidates_in(catalog, copied, prefix));
    }
    let Some(created) = created_groups(catalog, prefix).await else {
        return candidates_for_stream(catalog, prefix).await;
    };
    copied.extend(created.into_iter().map(|group| vec![group]));
    let mut indexed = Vec::new();
    add_indexed(catalog, &mut indexed, copied).await?;
    Ok(candidates_in(catalog, indexed, prefix))
}

/// Returns every group that a creation may have added to the stream, or `None` if only the index knows.
async fn created_groups(catalog: &Catalog, prefix: &str) -> Option<Vec<GroupKey>> {
    let store = &catalog.storage.store;
    let Some(settings) = store.stream_settings(prefix).await.ok()? else {
        // A creation stores no settings only if it finds existing shards.
        let first_shard = store.message_store()?.existing_streams(prefix, 0..1).await.ok()?;
        return first_shard.is_empty().then(Vec::new);
    };
    // The names are kept only while retention is on (protocol: "Retention"), and a restore omits them.
    if settings.retention_window_ms.is_none() || settings.groups.is_empty() {
        return None;
    }
    settings.groups.iter().map(|name| GroupKey::new(prefix, name).ok()).collect()
}

/// Adds those of `others` to `keys` that it lacks and that are in the index now.
pub(crate) async fn add_indexed(
    catalog: &Catalog,
    keys: &mut Vec<Vec<GroupKey>>,
    others: Vec<Vec<GroupKey>>,
) -> Result<(), StoreError> {
    let mut listed: HashSet<GroupKey> = keys.iter().flatten().cloned().collect();
    for candidates in others {
        let Some(group) = candidates.first() else { continue };
        if !listed.contains(group) && catalog.storage.store.index_contains(group).await? {
            listed.extend(candidates.iter().cloned());
            keys.push(candidates);
        }
    }
    Ok(())
}

/// Like [`candidates_for_stream`], given the candidates of the index entries.
pub(crate) fn candidates_in(
    catalog: &Catalog,
    mut keys: Vec<Vec<GroupKey>>,
    prefix: &str,
) -> Vec<Vec<GroupKey>> {
    keys.retain(|candidates| candidates.iter().any(|group| group.stream_prefix() == prefix));
    let indexed: HashSet<&GroupKey> = keys.iter().flatten().collect();
    let mut unindexed = catalog.registry.groups_of(prefix);
    unindexed.retain(|group| !indexed.contains(group));
    keys.extend(unindexed.into_iter().map(|group| vec![group]));
    keys
}

/// Loads all groups of a stream, sorted by name.
///
/// # Errors
/// `REDIS_UNAVAILABLE`, or `GROUP_METADATA_MISSING` or `GROUP_METADATA_CORRUPT` for any of them.
pub(crate) async fn load_stream_groups(catalog: &Catalog, prefix: &str) -> Result<Vec<Group>> {
    let keys = candidates_for_stream(catalog, prefix).await.map_err(failed(prefix))?;
    load_candidates(catalog, prefix, keys).await
}

/// Like [`load_stream_groups`], but can lack a group that another instance has just created.
pub(crate) async fn load_known_groups(catalog: &Catalog, prefix: &str) -> Result<Vec<Group>> {
    let index = catalog.index.amortized().await.map_err(failed(prefix))?;
    load_candidates(catalog, prefix, candidates_in(catalog, index.candidates_of(prefix), prefix)).await
}

fn failed(prefix: &str) -> impl Fn(StoreError) -> CoordinatorError {
    move |error| CoordinatorError::store_logged(&error, "read a stream's groups", prefix)
}

async fn load_candidates(catalog: &Catalog, prefix: &str, keys: Vec<Vec<GroupKey>>) -> Result<Vec<Group>> {
    let mut groups = Vec::new();
    for candidates in keys {
        let entry = resolve(&catalog.storage, candidates).await.map_err(failed(prefix))?;
        report_progress();
        groups.extend(entry.into_group_of(prefix)?);
    }
    groups.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(groups)
}

/// Reads one group's metadata, without locking or writing.
///
/// # Errors
/// `GROUP_NOT_FOUND`, `GROUP_METADATA_MISSING`, `GROUP_METADATA_CORRUPT`, `REDIS_UNAVAILABLE`.
pub(crate) async fn load_group(catalog: &Catalog, key: &GroupKey) -> Result<Group> {
    match catalog.presence(key).await? {
        Presence::Healthy { group, .. } => Ok(*group),
        Presence::Unhealthy(error) => Err(error),
        Presence::Absent(_) => Err(CoordinatorError::not_found(key)),
    }
}
