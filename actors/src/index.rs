//! What the entries of the index mean. An entry is a metadata key; which pair of names it belongs to only the
//! record itself can say.

use rsc_core::{LoadError, Loaded, RawFields, record};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_store::{ReadResult, StoreError};

use crate::shared::Services;

/// Every pair of names whose metadata key an entry is. The key's prefix has no braces, so it is what stands
/// before the first one.
pub(crate) fn candidates(entry: &str) -> Vec<GroupKey> {
    let prefix = entry.split_once(":{").and_then(|(prefix, _)| Keys::new(prefix).ok());
    prefix.map(|keys| keys.candidate_groups(entry)).unwrap_or_default()
}

/// What an entry of the index leads to.
#[derive(Debug)]
pub(crate) enum IndexEntry {
    /// A healthy record.
    Group {
        /// The group that the record names.
        group: GroupKey,
        /// It, boxed: the other variants are small.
        loaded: Box<Loaded>,
        /// What its mutex key holds, if that is no mutex.
        invalid_mutex: Option<String>,
    },
    /// A record that cannot be read.
    Corrupt {
        /// Whose it probably is.
        group: GroupKey,
        /// What is wrong.
        cause: String,
    },
    /// No record, and no tombstone of any pair that the key could be.
    Missing {
        /// Whose it could be.
        candidates: Vec<GroupKey>,
    },
    /// No record, but a tombstone.
    Deleted {
        /// Whose.
        group: GroupKey,
    },
    /// No metadata key at all.
    InvalidKey,
}

/// Reads the record that an entry of the index leads to, given its [`candidates`].
pub(crate) async fn resolve(
    services: &Services,
    candidates: Vec<GroupKey>,
) -> Result<IndexEntry, StoreError> {
    // All candidates have the same key: any of them reads the record.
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
    let result = match record::load(&candidate, fields, timing) {
        Err(LoadError::Collision { stream_prefix, consumer_group }) => {
            match GroupKey::new(stream_prefix, consumer_group) {
                Ok(owner) => record::load(&owner, fields, timing).map_err(|error| (owner, error)),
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
    fn an_entry_leads_to_every_pair_that_has_its_key() {
        let pair = |prefix: &str, group: &str| GroupKey::new(prefix, group).unwrap();
        assert_eq!(candidates("redis-stream:coord:{orders:billing}:metadata"), [pair("orders", "billing")]);
        assert_eq!(candidates("p:{a:b:c}:metadata"), [pair("a", "b:c"), pair("a:b", "c")]);
        for entry in ["", "p:groups", "p:{a}:metadata", "p:{a:b}:mutex", "{a:b}:metadata"] {
            assert!(candidates(entry).is_empty(), "{entry}");
        }
    }
}
