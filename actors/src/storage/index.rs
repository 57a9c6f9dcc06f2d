//! Resolves entries of the group index.
//!
//! An entry is a metadata key. Names may contain colons, so `{a:b:c}` can belong to stream `a` or
//! stream `a:b`. Only the stored metadata identifies the owner.

use rsc_core::{Group, LoadError, Loaded, RawFields};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::candidates;
use rsc_store::{ReadResult, StoreError};

use crate::error::{CoordinatorError, Corruption, Result};
use crate::runtime::timeout::report_progress;
use crate::services::Services;

/// A resolved index entry.
#[derive(Debug)]
pub(crate) enum IndexEntry {
    /// The key holds valid metadata.
    Group {
        group: GroupKey,
        loaded: Box<Loaded>,
        /// The Redis type of the mutex key, if it is not a string.
        invalid_mutex: Option<String>,
    },
    /// The key cannot be decoded.
    Corrupt {
        /// The most likely owner.
        group: GroupKey,
        cause: Corruption,
    },
    /// The key is missing and no candidate has a tombstone.
    Missing { candidates: Vec<GroupKey> },
    /// The key is missing and the group has a tombstone.
    Deleted { group: GroupKey },
    /// The entry is not a valid metadata key.
    InvalidKey,
}

impl IndexEntry {
    /// Returns the entry's group if it belongs to the stream, or why its metadata is unusable.
    pub(crate) fn into_group_of(self, prefix: &str) -> Result<Option<Group>> {
        match self {
            IndexEntry::Group { group, loaded, .. } if group.stream_prefix() == prefix => {
                Ok(Some(loaded.group))
            }
            IndexEntry::Group { .. } | IndexEntry::Deleted { .. } | IndexEntry::InvalidKey => Ok(None),
            IndexEntry::Missing { candidates } => {
                let group = candidates.into_iter().find(|group| group.stream_prefix() == prefix);
                Err(group.map_or_else(CoordinatorError::internal, |group| CoordinatorError::missing(&group)))
            }
            IndexEntry::Corrupt { group, cause } => Err(CoordinatorError::corrupt(&group, cause)),
        }
    }
}

/// Resolves an index entry, given its [`candidates`].
pub(crate) async fn resolve(
    services: &Services,
    candidates: Vec<GroupKey>,
) -> Result<IndexEntry, StoreError> {
    // All candidates share one key, so any of them can be used to read it.
    let Some(first) = candidates.first().cloned() else { return Ok(IndexEntry::InvalidKey) };
    Ok(match services.store.read(&first).await? {
        ReadResult::Metadata { fields, invalid_mutex_type: invalid_mutex, .. } => {
            decode(services, first, &fields, invalid_mutex)
        }
        ReadResult::WrongType { found, .. } => {
            IndexEntry::Corrupt { group: first, cause: Corruption::WrongType(found) }
        }
        ReadResult::Missing { tombstone, .. } => {
            let deleted = tombstone
                .and_then(|tombstone| candidates.iter().find(|group| tombstone.belongs_to(group)).cloned());
            match deleted {
                Some(group) => IndexEntry::Deleted { group },
                None => IndexEntry::Missing { candidates },
            }
        }
    })
}

fn decode(
    services: &Services,
    candidate: GroupKey,
    fields: &RawFields,
    invalid_mutex: Option<String>,
) -> IndexEntry {
    let timing = &services.settings.timing;
    let result = match rsc_core::load(&candidate, fields, timing) {
        Err(LoadError::Collision { stream_prefix, consumer_group }) => {
            match GroupKey::new(stream_prefix, consumer_group) {
                Ok(owner) => rsc_core::load(&owner, fields, timing).map_err(|error| (owner, error)),
                Err(_) => return IndexEntry::InvalidKey,
            }
        }
        other => other.map_err(|error| (candidate, error)),
    };
    match result {
        Ok(loaded) => {
            IndexEntry::Group { group: loaded.group.key.clone(), loaded: Box::new(loaded), invalid_mutex }
        }
        Err((group, error)) => IndexEntry::Corrupt { group, cause: error.into() },
    }
}

/// Returns the [`candidates`] of every metadata key that may belong to the stream, including groups
/// that have a local actor but are missing from the index.
pub(crate) async fn candidates_for_stream(
    services: &Services,
    prefix: &str,
) -> Result<Vec<Vec<GroupKey>>, StoreError> {
    // Parsing every entry of a large index would delay the heartbeats on this thread.
    let (entries, start_of_tag) = (services.store.index().await?, format!(":{{{prefix}:"));
    let indexed = entries.iter().filter(|entry| entry.contains(&start_of_tag)).map(|entry| candidates(entry));
    Ok(candidates_in(services, indexed.collect(), prefix))
}

/// Like [`candidates_for_stream`], given the candidates of the index entries.
pub(crate) fn candidates_in(
    services: &Services,
    mut keys: Vec<Vec<GroupKey>>,
    prefix: &str,
) -> Vec<Vec<GroupKey>> {
    keys.retain(|candidates| candidates.iter().any(|group| group.stream_prefix() == prefix));
    let known = services.registry.groups_of(prefix).into_iter();
    let unindexed: Vec<GroupKey> =
        known.filter(|group| !keys.iter().any(|candidates| candidates.contains(group))).collect();
    keys.extend(unindexed.into_iter().map(|group| vec![group]));
    keys
}

/// Loads all groups of a stream, sorted by name.
///
/// # Errors
/// `REDIS_UNAVAILABLE`, or `GROUP_METADATA_MISSING` or `GROUP_METADATA_CORRUPT` for any of them.
pub(crate) async fn load_stream_groups(services: &Services, prefix: &str) -> Result<Vec<Group>> {
    let failed = |error: StoreError| CoordinatorError::store_logged(&error, "read a stream's groups", prefix);
    let mut groups = Vec::new();
    for candidates in candidates_for_stream(services, prefix).await.map_err(failed)? {
        let entry = resolve(services, candidates).await.map_err(failed)?;
        report_progress();
        groups.extend(entry.into_group_of(prefix)?);
    }
    groups.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(groups)
}

/// Returns whether a group without a tombstone should have metadata (protocol: "Group lifecycle").
pub(crate) async fn should_exist(services: &Services, group: &GroupKey) -> Result<bool, StoreError> {
    Ok(services.registry.is_known_to_exist(group) || services.store.index_contains(group).await?)
}

/// Removes a deleted group from the index. The supervisor retries if this fails.
pub(crate) async fn remove(services: &Services, group: &GroupKey) {
    if let Err(error) = services.store.index_remove(group).await {
        tracing::warn!(%group, %error, "failed to remove deleted group from index");
    }
}
