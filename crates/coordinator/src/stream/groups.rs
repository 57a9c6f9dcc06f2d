//! Finds and loads the groups of a stream.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::{Catalog, Presence};
use rsc_actors::storage::index::resolve;
use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::candidates;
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

/// Like [`candidates_for_stream`], given the candidates of the index entries.
pub(crate) fn candidates_in(
    catalog: &Catalog,
    mut keys: Vec<Vec<GroupKey>>,
    prefix: &str,
) -> Vec<Vec<GroupKey>> {
    keys.retain(|candidates| candidates.iter().any(|group| group.stream_prefix() == prefix));
    let known = catalog.registry.groups_of(prefix).into_iter();
    let unindexed: Vec<GroupKey> =
        known.filter(|group| !keys.iter().any(|candidates| candidates.contains(group))).collect();
    keys.extend(unindexed.into_iter().map(|group| vec![group]));
    keys
}

/// Loads all groups of a stream, sorted by name.
///
/// # Errors
/// `REDIS_UNAVAILABLE`, or `GROUP_METADATA_MISSING` or `GROUP_METADATA_CORRUPT` for any of them.
pub(crate) async fn load_stream_groups(catalog: &Catalog, prefix: &str) -> Result<Vec<Group>> {
    let failed = |error: StoreError| CoordinatorError::store_logged(&error, "read a stream's groups", prefix);
    let mut groups = Vec::new();
    for candidates in candidates_for_stream(catalog, prefix).await.map_err(failed)? {
        let entry = resolve(&catalog.storage, candidates).await.map_err(failed)?;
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
