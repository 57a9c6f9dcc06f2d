//! Whether a record of a backup may be put back over what is stored now. Pure.

use rsc_core::{Loaded, Tombstone};

/// What is stored under the group's key.
#[derive(Debug)]
pub(super) enum Current {
    /// Nothing, and perhaps the tombstone of this very group.
    Missing(Option<Tombstone>),
    /// The very record of the file, field by field.
    Same,
    /// Another record that can be used.
    Valid(Box<Loaded>),
    /// A hash that cannot.
    Unreadable(String),
    /// Something else than a hash.
    WrongType(String),
    /// The healthy record of the pair whose names give the same key.
    KeyCollision(String),
}

/// What is to be done.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Put it back.
    Restore {
        /// The highest version that is known to have been reached.
        observed: u64,
        /// What it is put over, for people.
        reason: String,
    },
    /// It stands.
    Unchanged,
    /// Leave everything as it is.
    Reject(String),
}

/// Never over another group's record. Over what is newer or cannot be compared, and over a deletion, only if forced.
pub(super) fn decide(backup: &Loaded, current: &Current, force: bool) -> Decision {
    let version = backup.group.metadata_version;
    let restore = |reached: u64, what: &str| Decision::Restore {
        observed: reached.max(version),
        reason: format!("metadataVersion {version}, {what}"),
    };
    match current {
        Current::KeyCollision(owner) => {
            Decision::Reject(format!("the key belongs to the group {owner}, whose names give the same one"))
        }
        Current::Missing(None) => restore(0, "the record was missing"),
        Current::Missing(Some(tombstone)) if force => {
            restore(tombstone.metadata_version, "the group had been deleted")
        }
        Current::Missing(Some(tombstone)) => Decision::Reject(format!(
            "the group was deleted at {}: --force brings it back",
            tombstone.deleted_at
        )),
        Current::Unreadable(error) if force => {
            restore(0, &format!("over a record that cannot be used: {error}"))
        }
        Current::Unreadable(error) => Decision::Reject(format!(
            "what is stored cannot be compared ({error}): --force puts the backup over it"
        )),
        Current::WrongType(found) if force => restore(0, &format!("in place of a {found}")),
        Current::WrongType(found) => {
            Decision::Reject(format!("the key holds a {found}, not a record: --force removes it"))
        }
        Current::Same => Decision::Unchanged,
        // A stamp is drawn for each write.
        Current::Valid(stored) if stored.store_version == backup.store_version && !force => Decision::Reject(
            "what is stored was written with the same write as the file's and is another: somebody has edited one of the two; \
             --force puts the backup over it"
                .to_owned(),
        ),
        Current::Valid(stored) => decide_overwrite(backup, stored, force, restore),
    }
}

fn decide_overwrite(
    backup: &Loaded,
    stored: &Loaded,
    force: bool,
    restore: impl Fn(u64, &str) -> Decision,
) -> Decision {
    let (revision, version) = (stored.store_version.revision, stored.group.metadata_version);
    let (created, saved) = (stored.group.created_at, backup.group.created_at);
    if created > saved && !force {
        return Decision::Reject(format!(
            "what is stored is another group of the same names, created at {created}, the backup's at {saved}: \
             --force puts the backup over it"
        ));
    }
    let is_newer = revision > backup.store_version.revision || version >= backup.group.metadata_version;
    if is_newer && !force {
        return Decision::Reject(format!(
            "the stored record is not older: revision {revision} and metadataVersion {version}, the backup has {} and {}; \
             --force puts the backup over it",
            backup.store_version.revision, backup.group.metadata_version
        ));
    }
    restore(version, &format!("over revision {revision}, metadataVersion {version}"))
}

#[cfg(test)]
mod tests {
    use rsc_core::{Settings, StoreVersion, lifecycle};
    use rsc_protocol::{GroupKey, Timestamp};

    use super::*;

    fn loaded(revision: u64, version: u64, write_id: &str) -> Loaded {
        let key = GroupKey::new("orders", "billing").unwrap();
        let now = Timestamp::from_millis(1_000);
        let mut group = lifecycle::create(&key, 4, now, "token", None, &Settings::default()).group;
        (group.store_revision, group.metadata_version) = (revision, version);
        let stamp = StoreVersion { revision, live_revision: 5, write_id: write_id.to_owned() };
        Loaded::from_snapshot(group, stamp)
    }

    fn stored(revision: u64, version: u64) -> Current {
        Current::Valid(Box::new(loaded(revision, version, "other")))
    }

    #[test]
    fn a_group_that_was_created_anew_is_another_one() {
        let backup = loaded(10, 20, "w");
        let mut recreated = loaded(1, 1, "other");
        recreated.group.created_at = Timestamp::from_millis(1_001);
        let recreated = Current::Valid(Box::new(recreated));
        assert!(
            matches!(decide(&backup, &recreated, false), Decision::Reject(reason) if reason.contains("another group"))
        );
        assert!(matches!(decide(&backup, &recreated, true), Decision::Restore { .. }));
    }

    #[test]
    fn only_what_is_older_in_every_respect_is_written_over_without_force() {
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
            assert!(matches!(decide(&backup, &current, true), Decision::Restore { .. }), "{current:?}");
        }
        assert_eq!(decide(&backup, &Current::Same, true), Decision::Unchanged);
        let edited = Current::Valid(Box::new(loaded(10, 20, "w")));
        assert!(
            matches!(decide(&backup, &edited, false), Decision::Reject(reason) if reason.contains("edited one of the two"))
        );
        assert!(matches!(decide(&backup, &edited, true), Decision::Restore { .. }));
        let other = Current::KeyCollision("a:b".to_owned());
        assert!(matches!(decide(&backup, &other, true), Decision::Reject(_)));
    }

    #[test]
    fn the_round_knows_the_highest_version_that_was_reached() {
        let backup = loaded(10, 20, "w");
        let observed = |current: &Current| match decide(&backup, current, true) {
            Decision::Restore { observed, .. } => observed,
            other => panic!("{other:?}"),
        };
        assert_eq!(observed(&stored(12, 31)), 31);
        assert_eq!(observed(&stored(2, 3)), 20);
        let tombstone = Tombstone { metadata_version: 40, ..Tombstone::default() };
        assert_eq!(observed(&Current::Missing(Some(tombstone))), 40);
    }
}
