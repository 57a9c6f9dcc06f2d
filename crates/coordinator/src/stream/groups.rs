//! Finds and loads the groups of a stream.

use std::collections::HashSet;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::{Catalog, Presence};
use rsc_actors::storage::index::resolve;
use rsc_group_core::Group;
use rsc_protocol::keys::{Keys, candidates};
use rsc_protocol::{GroupKey, StoreRevision};
use rsc_store::{StoreError, report_progress};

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

/// Like [`candidates_for_stream`], at a cost that does not depend on other streams (ADR 0032).
///
/// The last copy of the index has the older groups, and the stream's own index those added since. A stream
/// from before 0.11 has no index of its own, so the copy is read first if there is none.
pub(crate) async fn known_candidates(
    catalog: &Catalog,
    prefix: &str,
) -> Result<Vec<Vec<GroupKey>>, StoreError> {
    let (copy, added) = tokio::join!(catalog.index.last(), catalog.storage.store.stream_index(prefix));
    report_progress();
    let added = match added {
        Ok(added) => added,
        Err(error @ StoreError::Unavailable(_)) => return Err(error),
        Err(_) => return candidates_for_stream(catalog, prefix).await,
    };
    let mut keys = candidates_in(catalog, added.iter().map(sharing_key_of).collect(), prefix);
    add_indexed(catalog, &mut keys, copy?.candidates_of(prefix)).await?;
    Ok(keys)
}

/// Returns the [`candidates`] of a group's metadata key, which do not depend on the key prefix.
fn sharing_key_of(group: &GroupKey) -> Vec<GroupKey> {
    candidates(&Keys::default().metadata(group))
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
        let is_listed = candidates.iter().any(|candidate| listed.contains(candidate));
        if !is_listed && catalog.storage.store.index_contains(group).await? {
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

/// Like [`load_stream_groups`] without reading the whole index.
pub(crate) async fn load_known_groups(catalog: &Catalog, prefix: &str) -> Result<Vec<Group>> {
    let keys = known_candidates(catalog, prefix).await.map_err(failed(prefix))?;
    load_candidates(catalog, prefix, keys).await
}

/// Returns the revisions that the actors of a stream's groups have cached. Any local change alters the list.
pub(crate) fn actor_revisions(catalog: &Catalog, prefix: &str) -> Vec<Option<StoreRevision>> {
    let revision = |group: &GroupKey| catalog.registry.stats(group)?.revision();
    catalog.registry.groups_of(prefix).iter().map(revision).collect()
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
