//! Creation, deletion, tombstones.

use std::assert_matches;

use rsc_group_core::{StoreVersion, Tombstone};
use rsc_protocol::{Epoch, GroupKey, LiveRevision, MetadataVersion, StoreRevision, Timestamp};
use rsc_store::{Conflict, LockResult, ReadResult, StoreError, WriteOutcome};

use super::commit::assert_conflict;
use crate::support::backend::Backend;
use crate::support::{
    create_group, expect_applied, full_write, group, is_unlocked, lease_write, lock_and_load, token,
};

fn tombstone(group: &GroupKey) -> Tombstone {
    Tombstone {
        stream_prefix: group.stream_prefix().into(),
        consumer_group: group.consumer_group().into(),
        group_epoch: Epoch(11),
        metadata_version: MetadataVersion(22),
        store_revision: StoreRevision(33),
        live_revision: LiveRevision(44),
        deleted_at: Timestamp::from_millis(1_700_000_000_000),
        reading_until: Timestamp::from_millis(1_700_000_015_000),
    }
}

/// Creates and deletes a group, leaving `tombstone`.
async fn deleted(fixture: &Backend, group: &GroupKey, tombstone: &Tombstone) {
    let version = create_group(&*fixture.store, group).await;
    let (token, _) = lock_and_load(&*fixture.store, group, None).await;
    expect_applied(fixture.store.delete(group, &token, Some(&version), tombstone).await);
}

pub(crate) async fn create_keeps_the_mutex(fixture: &Backend) {
    let group = group("orders");
    let (creator, other) = (token(), token());
    let mut write = full_write("{\"storeRevision\":1}", 1);
    write.leases = vec![("m".into(), "{}".into())];
    write.history = Some("{\"created\":true}".into());
    let version = expect_applied(fixture.store.create(&group, &creator, None, &write).await);
    assert_eq!((version.revision, version.live_revision), (StoreRevision(1), LiveRevision(1)));
    let lock_result = fixture.store.lock_and_load(&group, &other, None, None).await.unwrap();
    assert_eq!(lock_result, LockResult::Busy { holder: creator.as_str().to_owned() });
    assert!(fixture.ttl_ms(&fixture.keys.mutex(&group)).is_some());
    assert_eq!(fixture.history(&fixture.keys.history(&group)), ["{\"created\":true}"]);
    let key = fixture.keys.metadata(&group);
    for (name, text) in [
        ("aggregate", "{\"storeRevision\":1}"),
        ("revision", "1"),
        ("schemaVersion", "4"),
        ("layoutVersion", "2"),
        ("liveRevision", "1"),
        ("writeId", &version.write_id),
        ("live:m", "{}"),
    ] {
        assert_eq!(fixture.field(&key, name).as_deref(), Some(text), "{name}");
    }
    assert!(fixture.store.extend_lock(&group, &creator).await.unwrap());
    fixture.store.unlock(&group, &creator).await.unwrap();
    let lock_result = fixture.store.lock_and_load(&group, &other, None, Some(&version)).await.unwrap();
    assert_matches!(lock_result, LockResult::Unchanged { has_ttl: false, .. });
}

pub(crate) async fn create_rejects_existing_group(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let again = fixture.store.create(&group, &token(), None, &full_write("{\"second\":1}", 1)).await;
    assert_conflict(&again, Conflict::Exists);
    assert!(is_unlocked(&*fixture.store, &group).await);
    // The mutex holder is rejected too, and its mutex is released.
    let (holder, _) = lock_and_load(&*fixture.store, &group, None).await;
    let again = fixture.store.create(&group, &holder, None, &full_write("{\"second\":1}", 1)).await;
    assert_conflict(&again, Conflict::Exists);
    assert!(is_unlocked(&*fixture.store, &group).await);
    assert_eq!(fixture.field(&fixture.keys.metadata(&group), "writeId"), Some(version.write_id));
}

pub(crate) async fn create_respects_held_mutex(fixture: &Backend) {
    let group = group("orders");
    let (holder, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    assert_matches!(lock_result, LockResult::Missing { .. });
    let outcome = fixture.store.create(&group, &token(), None, &full_write("{}", 1)).await;
    assert_conflict(&outcome, Conflict::MutexLost);
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "none");
    assert!(fixture.store.extend_lock(&group, &holder).await.unwrap());
    expect_applied(fixture.store.create(&group, &holder, None, &full_write("{}", 1)).await);
}

pub(crate) async fn create_requires_matching_tombstone(fixture: &Backend) {
    let group = group("orders");
    let left = tombstone(&group);
    let write = full_write("{}", 1);
    assert_conflict(
        &fixture.store.create(&group, &token(), Some(&left), &write).await,
        Conflict::TombstoneMismatch,
    );
    deleted(fixture, &group, &left).await;
    let others = [
        Tombstone { stream_prefix: "o".into(), ..left.clone() },
        Tombstone { consumer_group: "c".into(), ..left.clone() },
        Tombstone { group_epoch: Epoch(12), ..left.clone() },
        Tombstone { metadata_version: MetadataVersion(23), ..left.clone() },
        Tombstone { store_revision: StoreRevision(34), ..left.clone() },
        Tombstone { live_revision: LiveRevision(45), ..left.clone() },
    ];
    for other in others.iter().map(Some).chain([None]) {
        let outcome = fixture.store.create(&group, &token(), other, &write).await;
        assert_conflict(&outcome, Conflict::TombstoneMismatch);
        assert!(is_unlocked(&*fixture.store, &group).await);
    }
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "none");
    assert_eq!(fixture.key_type(&fixture.keys.tombstone(&group)), "hash");
}

pub(crate) async fn create_continues_revisions_from_tombstone(fixture: &Backend) {
    let group = group("orders");
    deleted(fixture, &group, &tombstone(&group)).await;
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    let LockResult::Missing { tombstone: Some(read), .. } = lock_result else { panic!("{lock_result:?}") };
    assert_eq!(read, tombstone(&group));
    let version =
        expect_applied(fixture.store.create(&group, &token, Some(&read), &full_write("{}", 34)).await);
    assert_eq!((version.revision, version.live_revision), (StoreRevision(34), LiveRevision(45)));
    assert_eq!(fixture.key_type(&fixture.keys.tombstone(&group)), "none");
}

pub(crate) async fn commit_removes_tombstone_of_restored_group(fixture: &Backend) {
    let group = group("orders");
    deleted(fixture, &group, &tombstone(&group)).await;
    let restored: &[(&str, &[u8])] = &[("aggregate", b"{}"), ("revision", b"7")];
    fixture.put_hash(&fixture.keys.metadata(&group), restored);
    let version = StoreVersion { revision: StoreRevision(7), ..StoreVersion::default() };
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    expect_applied(fixture.store.commit(&group, &token, &version, &lease_write(&[("m", "{}")])).await);
    assert_eq!(
        fixture.key_type(&fixture.keys.tombstone(&group)),
        "none",
        "a stale tombstone would make lost metadata look like a deletion"
    );
}

pub(crate) async fn create_rejects_lease_only_write(fixture: &Backend) {
    let group = group("orders");
    let outcome = fixture.store.create(&group, &token(), None, &lease_write(&[("m", "{}")])).await;
    assert_matches!(outcome, WriteOutcome::NotApplied(_));
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "none");
    assert!(is_unlocked(&*fixture.store, &group).await);
}

pub(crate) async fn invalid_tombstone_does_not_block_creation(fixture: &Backend) {
    let damaged = group("damaged");
    let key = fixture.keys.tombstone(&damaged);
    fixture.put_hash(&key, &[("groupEpoch", b"007"), ("metadataVersion", b"5"), ("liveRevision", b"x")]);
    let (creator, lock_result) = lock_and_load(&*fixture.store, &damaged, None).await;
    let LockResult::Missing { tombstone: Some(read), .. } = lock_result else { panic!("{lock_result:?}") };
    assert_eq!(read, Tombstone { metadata_version: MetadataVersion(5), ..Tombstone::default() });
    expect_applied(fixture.store.create(&damaged, &creator, Some(&read), &full_write("{}", 1)).await);

    let foreign = group("foreign");
    let key = fixture.keys.tombstone(&foreign);
    fixture.put_string(&key, "no hash");
    let (_, lock_result) = lock_and_load(&*fixture.store, &foreign, None).await;
    assert_matches!(lock_result, LockResult::Missing { tombstone: None, .. });
    let found = fixture.store.read(&foreign).await.unwrap();
    assert_matches!(found, ReadResult::Missing { tombstone: None, .. });
    fixture.remove(&fixture.keys.mutex(&foreign));
    let version = create_group(&*fixture.store, &foreign).await;
    fixture.put_string(&key, "no hash");
    let (token, _) = lock_and_load(&*fixture.store, &foreign, None).await;
    let left = tombstone(&foreign);
    let outcome = fixture.store.delete(&foreign, &token, Some(&version), &left).await;
    assert_wrong_type(&outcome, &key, "holds a string, not a tombstone");
    assert_eq!(
        [fixture.key_type(&key), fixture.key_type(&fixture.keys.metadata(&foreign))],
        ["string", "hash"]
    );
    // A commit also leaves the key alone.
    let version =
        expect_applied(fixture.store.commit(&foreign, &token, &version, &full_write("{}", 2)).await);
    assert_eq!(fixture.key_type(&key), "string");
    fixture.remove(&key);
    let (token, _) = lock_and_load(&*fixture.store, &foreign, None).await;
    expect_applied(fixture.store.delete(&foreign, &token, Some(&version), &left).await);
    assert_eq!(fixture.key_type(&key), "hash");
}

/// Asserts a wrong-type error that names the key and gives a hint.
fn assert_wrong_type(outcome: &WriteOutcome, key: &str, expected: &str) {
    let WriteOutcome::NotApplied(StoreError::WrongType(message)) = outcome else { panic!("{outcome:?}") };
    for part in [key, expected, "nothing was deleted", "RENAME"] {
        assert!(message.to_string().contains(part), "{part}: {message}");
    }
}

pub(crate) async fn delete_preserves_history_of_wrong_type(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.history(&group);
    fixture.put_string(&key, "no stream");
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    // Even a forced deletion must not remove an unrelated key.
    for expected in [Some(&version), None] {
        let outcome = fixture.store.delete(&group, &token, expected, &tombstone(&group)).await;
        assert_wrong_type(&outcome, &key, "holds a string, not a history");
        assert_eq!(
            [fixture.key_type(&key), fixture.key_type(&fixture.keys.metadata(&group))],
            ["string", "hash"]
        );
        assert_eq!(fixture.key_type(&fixture.keys.tombstone(&group)), "none");
    }
    fixture.store.unlock(&group, &token).await.unwrap();
}

pub(crate) async fn delete_leaves_expiring_tombstone_and_unlocks(fixture: &Backend) {
    let group = group("orders");
    let creator = token();
    let mut write = full_write("{}", 1);
    write.history = Some("{}".into());
    let version = expect_applied(fixture.store.create(&group, &creator, None, &write).await);
    expect_applied(fixture.store.delete(&group, &creator, Some(&version), &tombstone(&group)).await);
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "none");
    assert_eq!(fixture.key_type(&fixture.keys.history(&group)), "none");
    match (fixture.server(), fixture.ttl_ms(&fixture.keys.tombstone(&group))) {
        (Some(_), left) => assert_eq!(left, None, "a full Redis could evict it"),
        (None, left) => assert!((86_300_000..=86_400_000).contains(&left.unwrap()), "{left:?}"),
    }
    let found = fixture.store.read(&group).await.unwrap();
    let ReadResult::Missing { tombstone: Some(read), .. } = found else { panic!("{found:?}") };
    assert_eq!(read, tombstone(&group));
    assert!(read.belongs_to(&group));
    assert!(is_unlocked(&*fixture.store, &group).await);
}

pub(crate) async fn delete_rejects_stale_version(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let stale = StoreVersion { write_id: "stale".into(), ..version.clone() };
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    let left = tombstone(&group);
    assert_conflict(
        &fixture.store.delete(&group, &token, Some(&stale), &left).await,
        Conflict::VersionMismatch,
    );
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "hash");
    assert_eq!(fixture.key_type(&fixture.keys.tombstone(&group)), "none");
    assert!(is_unlocked(&*fixture.store, &group).await);
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    fixture.remove(&fixture.keys.metadata(&group));
    assert_conflict(&fixture.store.delete(&group, &token, Some(&version), &left).await, Conflict::Missing);
    assert!(is_unlocked(&*fixture.store, &group).await);
}

pub(crate) async fn delete_without_version_is_unconditional(fixture: &Backend) {
    let group = group("orders");
    let key = fixture.keys.metadata(&group);
    let left = tombstone(&group);
    let damage: [&dyn Fn(); 3] = [
        &|| fixture.put_hash(&key, &[("aggregate", b"not json")]),
        &|| fixture.put_string(&key, "no hash"),
        &|| fixture.remove(&key),
    ];
    for damaged in damage {
        damaged();
        let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
        expect_applied(fixture.store.delete(&group, &token, None, &left).await);
        assert_eq!(fixture.key_type(&key), "none");
        assert_eq!(fixture.key_type(&fixture.keys.tombstone(&group)), "hash");
        assert!(is_unlocked(&*fixture.store, &group).await);
        fixture.remove(&fixture.keys.tombstone(&group));
    }
}

pub(crate) async fn delete_needs_the_mutex(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    assert_conflict(
        &fixture.store.delete(&group, &token(), None, &Tombstone::default()).await,
        Conflict::MutexLost,
    );
    let (holder, _) = lock_and_load(&*fixture.store, &group, None).await;
    assert_conflict(
        &fixture.store.delete(&group, &token(), Some(&version), &Tombstone::default()).await,
        Conflict::MutexLost,
    );
    assert!(fixture.store.extend_lock(&group, &holder).await.unwrap());
    assert_eq!(fixture.key_type(&fixture.keys.metadata(&group)), "hash");
}
