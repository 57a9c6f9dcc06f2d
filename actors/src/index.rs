//! Resolves entries of the group index.
//!
//! An entry is a metadata key. Names may contain colons, so `{a:b:c}` can belong to stream `a` or
//! stream `a:b`. Only the stored metadata identifies the owner.

use rsc_core::{LoadError, Loaded, RawFields};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_store::{ReadResult, StoreError};

use crate::shared::Services;

/// Returns every group whose metadata key is `entry`.
///
/// The key prefix cannot contain braces, so it ends at the first one.
pub(crate) fn candidates(entry: &str) -> Vec<GroupKey> {
    let prefix = entry.split_once(":{").and_then(|(prefix, _)| Keys::new(prefix).ok());
    prefix.map(|keys| keys.candidate_groups(entry)).unwrap_or_default()
}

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
        cause: String,
    },
    /// The key is missing and no candidate has a tombstone.
    Missing { candidates: Vec<GroupKey> },
    /// The key is missing and the group has a tombstone.
    Deleted { group: GroupKey },
    /// The entry is not a valid metadata key.
    InvalidKey,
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
            IndexEntry::Corrupt { group: first, cause: format!("the key holds a {found}, not a hash") }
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
        Err((group, error)) => IndexEntry::Corrupt { group, cause: error.to_string() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_all_groups_sharing_a_key() {
        let pair = |prefix: &str, group: &str| GroupKey::new(prefix, group).unwrap();
        assert_eq!(candidates("redis-stream:coord:{orders:billing}:metadata"), [pair("orders", "billing")]);
        assert_eq!(candidates("p:{a:b:c}:metadata"), [pair("a", "b:c"), pair("a:b", "c")]);
        for entry in ["", "p:groups", "p:{a}:metadata", "p:{a:b}:mutex", "{a:b}:metadata"] {
            assert!(candidates(entry).is_empty(), "{entry}");
        }
    }
}
