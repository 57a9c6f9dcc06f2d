//! Decides whether a backup may overwrite the stored state.

use rsc_group_core::{LoadError, Loaded, RawFields, Tombstone};
use rsc_protocol::{GroupKey, MetadataVersion, Timestamp};

use super::validate;
use crate::commands::maintenance::RedisContext;
use crate::commands::maintenance::backup_file::SavedGroup;

/// A group from the backup whose metadata loads successfully.
pub(super) struct Backup<'s> {
    pub(super) group: GroupKey,
    pub(super) saved: &'s SavedGroup,
    pub(super) fields: RawFields,
    pub(super) loaded: Loaded,
}

pub(super) fn classify_current(redis: &RedisContext, backup: &Backup<'_>, fields: &RawFields) -> Current {
    if is_same(fields, &backup.fields) {
        return Current::Same;
    }
    let group = &backup.group;
    match rsc_group_core::load(group, fields, &redis.timing) {
        Ok(loaded) => Current::Valid(Box::new(loaded)),
        Err(LoadError::Collision { stream_prefix, consumer_group }) => {
            Current::KeyCollision(format!("{stream_prefix}:{consumer_group}"))
        }
        Err(LoadError::Oversized { .. }) => Current::Oversized,
        Err(error) => Current::Unreadable(error.to_string()),
    }
}

/// Compares two hashes, ignoring JSON formatting.
fn is_same(one: &RawFields, other: &RawFields) -> bool {
    let json = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).ok();
    let is_same_value =
        |one: &[u8], other: &[u8]| one == other || json(one).is_some_and(|one| Some(one) == json(other));
    one.len() == other.len()
        && one.iter().all(|(name, value)| other.get(name).is_some_and(|other| is_same_value(value, other)))
}

/// The current content of the metadata key.
#[derive(Debug)]
pub(super) enum Current {
    /// No metadata, with the group's tombstone if there is one.
    Missing(Option<Tombstone>),
    /// Too large to load, so the fields that a restore would have to remove are unknown.
    Oversized,
    /// Identical to the backup.
    Same,
    /// Valid metadata that differs from the backup.
    Valid(Box<Loaded>),
    /// A hash that fails to load, with the error message.
    Unreadable(String),
    /// Not a hash, with the actual type.
    WrongType(String),
    /// Metadata of the named group, which maps to the same key.
    KeyCollision(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Restore {
        /// The highest metadata version known to have existed.
        observed: MetadataVersion,
        /// Describes the state that is replaced.
        reason: String,
    },
    Unchanged,
    Reject(String),
}

/// Rejects an invalid backup, and otherwise compares it with `current`. `now` is Redis time.
pub(super) fn validate_and_decide(
    redis: &RedisContext,
    backup: &Loaded,
    current: &Current,
    now: Timestamp,
    force: bool,
) -> Decision {
    match validate::rejection_reason(redis, force, &backup.group, now) {
        Some(reason) => Decision::Reject(reason),
        None => decide(backup, current, force),
    }
}

/// Overwriting newer, corrupt or deleted state requires `force`. Another group is never
/// overwritten.
fn decide(backup: &Loaded, current: &Current, force: bool) -> Decision {
    let version = backup.group.metadata_version;
    let restore = |reached: MetadataVersion, replaced: &str| Decision::Restore {
        observed: reached.max(version),
        reason: format!("metadataVersion {version}, {replaced}"),
    };
    match current {
        Current::KeyCollision(owner) => {
            Decision::Reject(format!("the key belongs to group {owner}, whose name maps to the same key"))
        }
        Current::Oversized => Decision::Reject(
            "the stored metadata is too large to load: force the deletion of the group first".to_owned(),
        ),
        Current::Missing(None) => restore(MetadataVersion(0), "the metadata was missing"),
        Current::Missing(Some(tombstone)) if force => {
            restore(tombstone.metadata_version, "the group had been deleted")
        }
        Current::Missing(Some(tombstone)) => Decision::Reject(format!(
            "the group was deleted at {}: use --force to restore it",
            tombstone.deleted_at
        )),
        Current::Unreadable(error) if force => {
            restore(MetadataVersion(0), &format!("replacing corrupt metadata: {error}"))
        }
        Current::Unreadable(error) => {
            Decision::Reject(format!("the stored metadata is corrupt ({error}): use --force to overwrite it"))
        }
        Current::WrongType(found) if force => restore(MetadataVersion(0), &format!("replacing a {found}")),
        Current::WrongType(found) => Decision::Reject(format!(
            "the key holds a {found}, not group metadata: use --force to overwrite it"
        )),
        Current::Same => Decision::Unchanged,
        // Versions are unique per write, so equal versions should have equal content.
        Current::Valid(stored) if stored.store_version == backup.store_version && !force => Decision::Reject(
            "the stored metadata and the backup have the same version but differ, so one of them \
             was edited: use --force to overwrite it"
                .to_owned(),
        ),
        Current::Valid(stored) => decide_overwrite(backup, stored, force, restore),
    }
}

fn decide_overwrite(
    backup: &Loaded,
    stored: &Loaded,
    force: bool,
    restore: impl Fn(MetadataVersion, &str) -> Decision,
) -> Decision {
    let revision = stored.store_version.revision;
    let version = stored.group.metadata_version;
    let created = stored.group.created_at;
    let saved = backup.group.created_at;
    if created > saved && !force {
        return Decision::Reject(format!(
            "the group was recreated at {created}, and the backup is of the one created at \
             {saved}: use --force to overwrite it"
        ));
    }
    let is_newer = revision > backup.store_version.revision || version >= backup.group.metadata_version;
    if is_newer && !force {
        return Decision::Reject(format!(
            "the stored metadata is not older: revision {revision} and metadataVersion {version}, \
             the backup has {} and {}; use --force to overwrite it",
            backup.store_version.revision, backup.group.metadata_version
        ));
    }
    restore(version, &format!("replacing revision {revision}, metadataVersion {version}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rsc_group_core::{Settings, StoreVersion, lifecycle};
    use rsc_protocol::{GroupKey, LiveRevision, StoreRevision, Timestamp};

    use super::*;

    fn loaded(revision: u64, version: u64, write_id: &str) -> Loaded {
        let key = GroupKey::new("orders", "billing").unwrap();
        let now = Timestamp::from_millis(1_000);
        let mut group = lifecycle::create(&key, 4, now, "token", None, &Settings::default()).group;
        (group.store_revision, group.metadata_version) = (StoreRevision(revision), MetadataVersion(version));
        let store_version = StoreVersion {
            revision: StoreRevision(revision),
            live_revision: LiveRevision(5),
            write_id: write_id.to_owned(),
        };
        Loaded::from_snapshot(group, store_version)
    }

    fn stored(revision: u64, version: u64) -> Current {
        Current::Valid(Box::new(loaded(revision, version, "other")))
    }

    #[test]
    fn recreated_group_requires_force() {
        let backup = loaded(10, 20, "w");
        let mut recreated = loaded(1, 1, "other");
        recreated.group.created_at = Timestamp::from_millis(1_001);
        let recreated = Current::Valid(Box::new(recreated));
        assert_matches!(decide(&backup, &recreated, false), Decision::Reject(reason) if reason.contains("was recreated"));
        assert_matches!(decide(&backup, &recreated, true), Decision::Restore { .. });
    }

    #[test]
    fn overwrites_only_older_metadata_without_force() {
        let backup = loaded(10, 20, "w");
        for (current, allowed) in [
            (Current::Missing(None), true),
            (stored(9, 19), true),
            (stored(10, 19), true),
            (stored(11, 19), false),
            (stored(9, 20), false),
            (stored(10, 20), false),
            (stored(11, 21), false),
            (Current::Missing(Some(Tombstone::default())), false),
            (Current::Unreadable("x".to_owned()), false),
            (Current::WrongType("list".to_owned()), false),
        ] {
            let decision = decide(&backup, &current, false);
            assert_eq!(matches!(decision, Decision::Restore { .. }), allowed, "{current:?}: {decision:?}");
            assert_matches!(decide(&backup, &current, true), Decision::Restore { .. }, "{current:?}");
        }
        assert_eq!(decide(&backup, &Current::Same, true), Decision::Unchanged);
        let edited = Current::Valid(Box::new(loaded(10, 20, "w")));
        assert_matches!(decide(&backup, &edited, false), Decision::Reject(reason) if reason.contains("one of them was edited"));
        assert_matches!(decide(&backup, &edited, true), Decision::Restore { .. });
        let other = Current::KeyCollision("a:b".to_owned());
        assert_matches!(decide(&backup, &other, true), Decision::Reject(_));
    }

    #[test]
    fn reports_highest_observed_version() {
        let backup = loaded(10, 20, "w");
        let observed = |current: &Current| match decide(&backup, current, true) {
            Decision::Restore { observed, .. } => observed,
            other => panic!("{other:?}"),
        };
        assert_eq!(observed(&stored(12, 31)), MetadataVersion(31));
        assert_eq!(observed(&stored(2, 3)), MetadataVersion(20));
        let tombstone = Tombstone { metadata_version: MetadataVersion(40), ..Tombstone::default() };
        assert_eq!(observed(&Current::Missing(Some(tombstone))), MetadataVersion(40));
    }
}
