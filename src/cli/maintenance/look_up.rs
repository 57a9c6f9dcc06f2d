//! What a metadata key leads to, for tools that go through all of them. As the daemon's own look at its index, but
//! what cannot be used is told in all detail.

use rsc_core::{LoadError, Loaded, RawFields, Tombstone, record};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{GroupStore, ReadResult, StoreError};
use serde::Deserialize;

use super::RedisContext;

/// What a metadata key leads to.
#[derive(Debug)]
pub(super) enum KeyState {
    /// A record that can be used.
    Valid(Box<StoredGroup>),
    /// A hash that cannot.
    Unreadable {
        /// Whose it is, if it says so and the key is that group's.
        owner: Option<GroupKey>,
        /// Why it cannot be used.
        error: LoadError,
        /// All of it.
        fields: RawFields,
        /// Redis time when it was read.
        now: Timestamp,
    },
    /// Something else than a hash.
    WrongType {
        /// What `TYPE` says.
        found: String,
    },
    /// Nothing.
    Missing {
        /// Whose deletion a tombstone under the key's name tells of.
        deleted: Option<(GroupKey, Tombstone)>,
    },
    /// No group's metadata key has this name.
    InvalidKey,
}

/// A record that can be used.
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

/// Looks into one metadata key, with the store's consistent read.
///
/// # Errors
/// When the store does not answer or refuses.
pub(super) async fn lookup(redis: &RedisContext, key: &str) -> Result<KeyState, StoreError> {
    // All pairs that the key can be of have the same key: any of them reads it.
    let candidates = redis.keys.candidate_groups(key);
    let Some(first) = candidates.first() else { return Ok(KeyState::InvalidKey) };
    Ok(match redis.store.read(first).await? {
        ReadResult::Metadata { now, fields, has_ttl, .. } => {
            load_metadata(redis, &candidates, fields, has_ttl, now)
        }
        ReadResult::WrongType { found, .. } => KeyState::WrongType { found },
        ReadResult::Missing { tombstone, .. } => {
            let deleted = tombstone.and_then(|tombstone| {
                let group = candidates.iter().find(|group| tombstone.belongs_to(group))?.clone();
                Some((group, tombstone))
            });
            KeyState::Missing { deleted }
        }
    })
}

fn load_metadata(
    redis: &RedisContext,
    candidates: &[GroupKey],
    fields: RawFields,
    has_ttl: bool,
    now: Timestamp,
) -> KeyState {
    let owner =
        declared_group(&fields).and_then(|names| candidates.iter().find(|pair| **pair == names).cloned());
    let Some(group) = owner.as_ref().or(candidates.first()) else { return KeyState::InvalidKey };
    match record::load(group, &fields, &redis.timing) {
        Ok(loaded) => KeyState::Valid(Box::new(StoredGroup { loaded, fields, has_ttl, now })),
        Err(error) => KeyState::Unreadable { owner, error, fields, now },
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Names {
    stream_prefix: String,
    consumer_group: String,
}

/// The names that a record gives itself, also one that cannot be used otherwise.
pub(super) fn declared_group(fields: &RawFields) -> Option<GroupKey> {
    let names: Names = serde_json::from_slice(fields.get("aggregate")?).ok()?;
    GroupKey::new(names.stream_prefix, names.consumer_group).ok()
}
