//! Reads and classifies a metadata key by name.

use rsc_group_core::{LoadError, Loaded, RawFields, Tombstone};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{MetadataStore, ReadResult, StoreError};
use serde::Deserialize;

use super::RedisContext;

/// The result of reading a metadata key.
#[derive(Debug)]
pub(super) enum MetadataLookup {
    Valid(Box<StoredGroup>),
    /// A hash that fails to load.
    Unreadable {
        /// The group named in the metadata, if it matches the key.
        owner: Option<GroupKey>,
        error: LoadError,
        fields: RawFields,
        /// Redis time when it was read.
        now: Timestamp,
    },
    /// The key is not a hash.
    WrongType {
        found: String,
    },
    Missing {
        /// The matching tombstone, if the group was deleted.
        deleted: Option<(GroupKey, Tombstone)>,
    },
    /// The name is not a valid metadata key.
    InvalidKey,
}

#[derive(Debug)]
pub(super) struct StoredGroup {
    pub(super) loaded: Loaded,
    pub(super) fields: RawFields,
    pub(super) has_ttl: bool,
    pub(super) now: Timestamp,
}

impl StoredGroup {
    pub(super) fn group(&self) -> &GroupKey {
        &self.loaded.group.key
    }
}

/// Reads a metadata key atomically.
///
/// # Errors
/// Fails if Redis is unavailable or rejects the read.
pub(super) async fn lookup(redis: &RedisContext, key: &str) -> Result<MetadataLookup, StoreError> {
    // Names may contain `:`, so several groups can map to this key. Any of them can read it.
    let candidates = redis.keys.candidate_groups(key);
    let Some(first) = candidates.first() else { return Ok(MetadataLookup::InvalidKey) };
    Ok(match redis.store.read(first).await? {
        ReadResult::Metadata { now, fields, has_ttl, .. } => {
            load_metadata(redis, &candidates, fields, has_ttl, now)
        }
        ReadResult::WrongType { found, .. } => MetadataLookup::WrongType { found },
        ReadResult::Missing { tombstone, .. } => {
            let deleted = tombstone.and_then(|tombstone| {
                let group = candidates.iter().find(|group| tombstone.belongs_to(group))?.clone();
                Some((group, tombstone))
            });
            MetadataLookup::Missing { deleted }
        }
    })
}

fn load_metadata(
    redis: &RedisContext,
    candidates: &[GroupKey],
    fields: RawFields,
    has_ttl: bool,
    now: Timestamp,
) -> MetadataLookup {
    let owner =
        declared_group(&fields).and_then(|names| candidates.iter().find(|pair| **pair == names).cloned());
    let Some(group) = owner.as_ref().or(candidates.first()) else { return MetadataLookup::InvalidKey };
    match rsc_group_core::load(group, &fields, &redis.timing) {
        Ok(loaded) => MetadataLookup::Valid(Box::new(StoredGroup { loaded, fields, has_ttl, now })),
        Err(error) => MetadataLookup::Unreadable { owner, error, fields, now },
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Names {
    stream_prefix: String,
    consumer_group: String,
}

/// Extracts the group name from a snapshot, even if the rest of it is invalid.
pub(super) fn declared_group(fields: &RawFields) -> Option<GroupKey> {
    let names: Names = serde_json::from_slice(fields.get("aggregate")?).ok()?;
    GroupKey::new(names.stream_prefix, names.consumer_group).ok()
}
