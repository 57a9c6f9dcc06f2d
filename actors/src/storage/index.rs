//! Resolves entries of the group index.
//!
//! An entry is a metadata key. Names may contain colons, so `{a:b:c}` can belong to stream `a` or
//! stream `a:b`. Only the stored metadata identifies the owner.

use rsc_group_core::{Group, LoadError, Loaded, RawFields};
use rsc_protocol::GroupKey;
use rsc_store::{ReadResult, StoreError};

use super::Storage;
use crate::error::{CoordinatorError, Corruption, Result};

/// A resolved index entry.
#[derive(Debug)]
pub enum IndexEntry {
    /// The key holds valid metadata.
    Group {
        /// The owner of the key.
        group: GroupKey,
        /// The metadata and its version.
        loaded: Box<Loaded>,
        /// The Redis type of the mutex key, if it is not a string.
        invalid_mutex: Option<String>,
    },
    /// The key cannot be decoded.
    Corrupt {
        /// The most likely owner.
        group: GroupKey,
        /// Why it cannot be decoded.
        cause: Corruption,
    },
    /// The key is missing and no candidate has a tombstone.
    Missing {
        /// The groups that the key may have belonged to.
        candidates: Vec<GroupKey>,
    },
    /// The key is missing and the group has a tombstone.
    Deleted {
        /// The group that the tombstone names.
        group: GroupKey,
    },
    /// The entry is not a valid metadata key.
    InvalidKey,
}

impl IndexEntry {
    /// Returns the entry's group if it belongs to the stream, or why its metadata is unusable.
    pub fn into_group_of(self, prefix: &str) -> Result<Option<Group>> {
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

/// Resolves an index entry, given its [`candidates`](rsc_protocol::keys::candidates).
pub async fn resolve(storage: &Storage, candidates: Vec<GroupKey>) -> Result<IndexEntry, StoreError> {
    // All candidates share one key, so any of them can be used to read it.
    let Some(first) = candidates.first().cloned() else { return Ok(IndexEntry::InvalidKey) };
    Ok(match storage.store.read(&first).await? {
        ReadResult::Metadata { fields, invalid_mutex_type: invalid_mutex, .. } => {
            decode(storage, first, &fields, invalid_mutex)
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
    storage: &Storage,
    candidate: GroupKey,
    fields: &RawFields,
    invalid_mutex: Option<String>,
) -> IndexEntry {
    let timing = &storage.settings.timing;
    let result = match rsc_group_core::load(&candidate, fields, timing) {
        Err(LoadError::Collision { stream_prefix, consumer_group }) => {
            match GroupKey::new(stream_prefix, consumer_group) {
                Ok(owner) => rsc_group_core::load(&owner, fields, timing).map_err(|error| (owner, error)),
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

/// Removes a deleted group from the index. The index refresh retries if this fails.
pub async fn remove(storage: &Storage, group: &GroupKey) {
    if let Err(error) = storage.store.index_remove(group).await {
        tracing::warn!(%group, %error, "failed to remove deleted group from index");
    }
}
