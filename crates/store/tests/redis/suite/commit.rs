//! Loading and committing: version checks, written fields and conflicts.

use std::assert_matches;

use rsc_group_core::{Delta, StoreVersion, Write, WriteKind};
use rsc_protocol::{LiveRevision, StoreRevision, Timestamp};
use rsc_store::{Conflict, LockResult, WriteOutcome};

use crate::support::backend::Backend;
use crate::support::{
    create_group, expect_applied, full_write, group, is_unlocked, lease_write, lock_and_load,
};

#[track_caller]
fn loaded(lock_result: LockResult) -> rsc_group_core::RawFields {
    match lock_result {
        LockResult::Loaded { fields, .. } => fields,
        other => panic!("not loaded: {other:?}"),
    }
}

#[track_caller]
pub(super) fn assert_conflict(outcome: &WriteOutcome, expected: Conflict) {
    match outcome {
        WriteOutcome::Conflict(conflict) if *conflict == expected => {}
        other => panic!("expected {expected:?}, got {other:?}"),
    }
}

pub(crate) async fn unchanged_requires_full_version_match(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let others = [
        StoreVersion { revision: version.revision + 1, ..version.clone() },
        StoreVersion { live_revision: version.live_revision + 1, ..version.clone() },
        StoreVersion { write_id: "another".into(), ..version.clone() },
    ];
    for cached in others.iter().map(Some).chain([None]) {
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, cached).await;
        assert_eq!(loaded(lock_result)["revision"], b"1", "{cached:?}");
        fixture.store.unlock(&group, &token).await.unwrap();
    }
    let before = fixture.store.ping().await.unwrap();
    let (_, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    match lock_result {
        LockResult::Unchanged { now, has_ttl: false } => assert!(now >= before, "{now} {before}"),
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn defaults_missing_version_fields(fixture: &Backend) {
    // Other implementations omit these two fields.
    let group = group("orders");
    let key = fixture.keys.metadata(&group);
    fixture.put_hash(&key, &[("aggregate", b"{}"), ("revision", b"7"), ("schemaVersion", b"1")]);
    let version =
        StoreVersion { revision: StoreRevision(7), live_revision: LiveRevision(0), write_id: String::new() };
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    assert_matches!(lock_result, LockResult::Unchanged { .. });
    let after =
        expect_applied(fixture.store.commit(&group, &token, &version, &lease_write(&[("m", "{}")])).await);
    assert_eq!((after.revision, after.live_revision), (StoreRevision(7), LiveRevision(1)));
    assert_eq!(fixture.field(&key, "revision").as_deref(), Some("7"));
    assert_eq!(fixture.field(&key, "layoutVersion").as_deref(), Some("2"));
}

pub(crate) async fn rejects_version_mismatch(fixture: &Backend) {
    // After lost writes, the same revision can be reached again with different content.
    let group = group("orders");
    let cached = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    fixture.put_field(&key, "writeId", Some("of-another-history"));
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&cached)).await;
    assert_eq!(loaded(lock_result)["writeId"], b"of-another-history");
    let outcome = fixture.store.commit(&group, &token, &cached, &full_write("{\"x\":1}", 2)).await;
    assert_conflict(&outcome, Conflict::VersionMismatch);
    assert_eq!(fixture.field(&key, "revision").as_deref(), Some("1"));
    assert!(is_unlocked(&*fixture.store, &group).await);
    for (name, stale) in [("revision", "9"), ("liveRevision", "9")] {
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
        loaded(lock_result);
        let was = fixture.field(&key, name);
        fixture.put_field(&key, name, Some(stale));
        let now = StoreVersion { write_id: "of-another-history".into(), ..cached.clone() };
        let outcome = fixture.store.commit(&group, &token, &now, &lease_write(&[("m", "{}")])).await;
        assert_conflict(&outcome, Conflict::VersionMismatch);
        assert_eq!(fixture.field(&key, "live:m"), None);
        fixture.put_field(&key, name, was.as_deref());
    }
}

pub(crate) async fn full_write_sets_all_fields_and_unlocks(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (token, _) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    let mut write = full_write("{\"storeRevision\":2}", 2);
    write.leases = vec![("m1".into(), "{\"a\":1}".into()), ("m2".into(), "{\"a\":2}".into())];
    let second = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    assert_eq!((second.revision, second.live_revision), (StoreRevision(2), version.live_revision + 1));
    assert_ne!(second.write_id, version.write_id);
    assert!(!second.write_id.is_empty());
    let key = fixture.keys.metadata(&group);
    for (name, text) in [
        ("aggregate", "{\"storeRevision\":2}"),
        ("revision", "2"),
        ("schemaVersion", "4"),
        ("layoutVersion", "2"),
        ("updatedAt", "2023-11-14T22:13:20.000Z"),
        ("liveRevision", &second.live_revision.to_string()),
        ("writeId", &second.write_id),
        ("live:m1", "{\"a\":1}"),
        ("live:m2", "{\"a\":2}"),
    ] {
        assert_eq!(fixture.field(&key, name).as_deref(), Some(text), "{name}");
    }
    assert_eq!(fixture.hash(&key).len(), 9);
    assert_eq!(fixture.ttl_ms(&key), None);

    let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&second)).await;
    assert_matches!(lock_result, LockResult::Unchanged { .. });
    let mut write = full_write("{\"storeRevision\":3}", 3);
    write.removed_leases = vec!["m1".into(), "never-was".into()];
    expect_applied(fixture.store.commit(&group, &token, &second, &write).await);
    assert_eq!(fixture.field(&key, "live:m1"), None);
    assert_eq!(fixture.field(&key, "live:m2").as_deref(), Some("{\"a\":2}"));
    assert!(is_unlocked(&*fixture.store, &group).await);
}

pub(crate) async fn lease_write_keeps_snapshot_and_revision(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    let (token, _) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    let before = fixture.hash(&key);
    let after = expect_applied(
        fixture.store.commit(&group, &token, &version, &lease_write(&[("m", "{\"l\":1}")])).await,
    );
    assert_eq!((after.revision, after.live_revision), (version.revision, version.live_revision + 1));
    assert_ne!(after.write_id, version.write_id);
    let hash = fixture.hash(&key);
    for name in ["aggregate", "revision", "schemaVersion", "layoutVersion"] {
        assert_eq!(hash[name], before[name], "{name}");
    }
    assert_eq!(hash["liveRevision"], after.live_revision.to_string().as_bytes());
    assert_eq!(hash["writeId"], after.write_id.as_bytes());
    assert_eq!(hash["updatedAt"], b"2023-11-14T22:13:21.000Z");
    assert_eq!(hash["live:m"], b"{\"l\":1}");
    assert!(is_unlocked(&*fixture.store, &group).await);
    // The live revision keeps increasing across a full write.
    let (token, _) = lock_and_load(&*fixture.store, &group, Some(&after)).await;
    let third = expect_applied(fixture.store.commit(&group, &token, &after, &full_write("{}", 2)).await);
    assert_eq!(third.live_revision, after.live_revision + 1);
}

pub(crate) async fn full_write_replaces_deltas(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    let aggregate = fixture.field(&key, "aggregate");
    let (token, _) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    // More members than fit in one HSET call.
    let members: Vec<_> = (0..1_200).map(|number| (format!("m{number}"), number.to_string())).collect();
    let kind = WriteKind::Partial {
        group: "{}".into(),
        members,
        revision: StoreRevision(2),
        delta: Delta::default(),
    };
    let write = Write::new(kind, None, Timestamp::default());
    let second = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    assert_eq!((second.revision, second.live_revision), (StoreRevision(2), version.live_revision + 1));
    assert_eq!(fixture.field(&key, "aggregate"), aggregate);
    for (name, text) in [("group", "{}"), ("revision", "2"), ("layoutVersion", "3"), ("member:m1199", "1199")]
    {
        assert_eq!(fixture.field(&key, name).as_deref(), Some(text), "{name}");
    }

    let (token, _) = lock_and_load(&*fixture.store, &group, Some(&second)).await;
    let mut write = full_write("{}", 3);
    write.obsolete_fields = (0..1_200).map(|number| format!("member:m{number}")).collect();
    write.obsolete_fields.push("group".into());
    expect_applied(fixture.store.commit(&group, &token, &second, &write).await);
    let names: Vec<_> = fixture.hash(&key).into_keys().collect();
    assert!(!names.iter().any(|name| name == "group" || name.starts_with("member:")), "{names:?}");
    assert_eq!(fixture.field(&key, "layoutVersion").as_deref(), Some("2"));
}

pub(crate) async fn returns_changes_since_recent_version(fixture: &Backend) {
    let group = group("orders");
    let first = create_group(&*fixture.store, &group).await;
    let commit = async |expected: &StoreVersion, write: Write| {
        let (token, _) = lock_and_load(&*fixture.store, &group, Some(expected)).await;
        expect_applied(fixture.store.commit(&group, &token, expected, &write).await)
    };
    let with_changelog = |write: Write| Write { in_changelog: true, ..write };
    let changes = async |cached: &StoreVersion| {
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(cached)).await;
        fixture.store.unlock(&group, &token).await.unwrap();
        match lock_result {
            LockResult::Changed { changes, .. } => Some(changes),
            LockResult::Loaded { .. } => None,
            other => panic!("{other:?}"),
        }
    };
    let live = [("m1", "{}"), ("m2", "{\"l\":1}"), ("주문🙂", "{}")];
    let second = commit(&first, with_changelog(lease_write(&live))).await;
    let mut write = with_changelog(lease_write(&[("m2", "{\"l\":2}")]));
    write.removed_leases = vec!["m1".into()];
    let third = commit(&second, write).await;
    let found = changes(&first).await.expect("two writes ago");
    assert_eq!(found.removed, ["live:m1"]);
    let names: Vec<_> = found.fields.keys().map(String::as_str).collect();
    let always = ["layoutVersion", "live:m2", "live:주문🙂", "liveRevision"];
    assert_eq!(names, [&always[..], &["revision", "schemaVersion", "updatedAt", "writeId"]].concat());
    assert_eq!(found.fields["live:m2"], b"{\"l\":2}");
    assert_eq!(found.fields["writeId"], third.write_id.as_bytes());
    assert!(!changes(&second).await.expect("one write ago").fields.contains_key("live:주문🙂"));

    let other = StoreVersion { write_id: "lost".into(), ..first.clone() };
    assert_eq!(changes(&other).await, None, "divergent history");
    let ahead = StoreVersion { live_revision: third.live_revision + 1, ..third.clone() };
    assert_eq!(changes(&ahead).await, None, "redis has lost writes");
    // A write without a changelog entry forces a full load.
    let fourth = commit(&third, lease_write(&live)).await;
    assert_eq!((changes(&first).await, changes(&third).await), (None, None));
    let mut last = commit(&fourth, with_changelog(full_write("{}", 2))).await;
    assert_eq!(changes(&fourth).await, None, "a full write forces a full load");
    let cached = last.clone();
    for _ in 0..32 {
        last = commit(&last, with_changelog(lease_write(&live))).await;
    }
    assert!(changes(&cached).await.is_some());
    commit(&last, with_changelog(lease_write(&live))).await;
    assert_eq!(changes(&cached).await, None, "older than the changelog");
}

pub(crate) async fn rejects_commit_after_losing_mutex(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (first, _) = lock_and_load(&*fixture.store, &group, None).await;
    fixture.remove(&fixture.keys.mutex(&group));
    let write = full_write("{\"lost\":1}", 2);
    assert_conflict(&fixture.store.commit(&group, &first, &version, &write).await, Conflict::MutexLost);
    let (second, _) = lock_and_load(&*fixture.store, &group, None).await;
    assert_conflict(&fixture.store.commit(&group, &first, &version, &write).await, Conflict::MutexLost);
    assert_eq!(fixture.field(&fixture.keys.metadata(&group), "revision").as_deref(), Some("1"));
    assert!(fixture.store.extend_lock(&group, &second).await.unwrap());
}

pub(crate) async fn does_not_recreate_missing_key(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    for write in [full_write("{}", 2), lease_write(&[("m", "{}")])] {
        let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
        fixture.remove(&key);
        assert_conflict(&fixture.store.commit(&group, &token, &version, &write).await, Conflict::Missing);
        assert_eq!(fixture.key_type(&key), "none");
        assert!(is_unlocked(&*fixture.store, &group).await);
    }
    let (_, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    assert_matches!(lock_result, LockResult::Missing { tombstone: None, .. });
}

pub(crate) async fn preserves_key_of_wrong_type(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    fixture.put_string(&key, "unrelated value");
    let outcome = fixture.store.commit(&group, &token, &version, &full_write("{}", 2)).await;
    assert_conflict(&outcome, Conflict::WrongType);
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    assert_matches!(&lock_result, LockResult::WrongType { found, .. } if found == "string");
    fixture.store.unlock(&group, &token).await.unwrap();
    let created = fixture.store.create(&group, &token, None, &full_write("{}", 1)).await;
    assert_conflict(&created, Conflict::WrongType);
    assert_eq!(fixture.key_type(&key), "string");
    assert!(is_unlocked(&*fixture.store, &group).await);
}

pub(crate) async fn reports_and_removes_ttl(fixture: &Backend) {
    let group = group("orders");
    let mut version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.metadata(&group);
    for write in [full_write("{}", 2), lease_write(&[("m", "{}")])] {
        fixture.expire_in(&key, std::time::Duration::from_mins(10));
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
        assert_matches!(lock_result, LockResult::Unchanged { has_ttl: true, .. });
        fixture.store.unlock(&group, &token).await.unwrap();
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
        assert_matches!(lock_result, LockResult::Loaded { has_ttl: true, .. });
        version = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
        assert_eq!(fixture.ttl_ms(&key), None);
    }
    let (_, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    assert_matches!(lock_result, LockResult::Loaded { has_ttl: false, .. });
}

pub(crate) async fn commits_ten_thousand_leases(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    let mut write = full_write("{}", 2);
    write.leases =
        (0..10_000).map(|number| (format!("member-{number}"), format!("{{\"n\":{number}}}"))).collect();
    let second = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    let fields = loaded(lock_result);
    assert_eq!(fields.len(), 10_007);
    assert_eq!(fields["live:member-9999"], b"{\"n\":9999}");

    let mut write = full_write("{}", 3);
    write.removed_leases = (0..10_000).map(|number| format!("member-{number}")).collect();
    write.leases = vec![("stays".into(), "{}".into())];
    expect_applied(fixture.store.commit(&group, &token, &second, &write).await);
    let (_, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    assert_eq!(
        loaded(lock_result).keys().filter(|name| name.starts_with("live:")).collect::<Vec<_>>(),
        ["live:stays"]
    );
}

pub(crate) async fn preserves_large_revisions(fixture: &Backend) {
    let group = group("orders");
    let key = fixture.keys.metadata(&group);
    let big = (1_u64 << 53) + 1;
    fixture.put_hash(
        &key,
        &[
            ("aggregate", b"{}"),
            ("revision", big.to_string().as_bytes()),
            ("liveRevision", b"9007199254740993"),
        ],
    );
    let version = StoreVersion {
        revision: StoreRevision(big),
        live_revision: LiveRevision(big),
        write_id: String::new(),
    };
    // As floats, `big` and `big - 1` are equal.
    for near in [
        StoreVersion { revision: StoreRevision(big - 1), ..version.clone() },
        StoreVersion { live_revision: LiveRevision(big - 1), ..version.clone() },
    ] {
        let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&near)).await;
        loaded(lock_result);
        assert_conflict(
            &fixture.store.commit(&group, &token, &near, &full_write("{}", big)).await,
            Conflict::VersionMismatch,
        );
    }
    let (token, lock_result) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
    assert_matches!(lock_result, LockResult::Unchanged { .. });
    expect_applied(fixture.store.commit(&group, &token, &version, &full_write("{}", big + 1)).await);
    assert_eq!(fixture.field(&key, "revision").as_deref(), Some("9007199254740994"));
    assert_eq!(fixture.field(&key, "liveRevision").as_deref(), Some("9007199254740994"));
}

pub(crate) async fn loads_binary_values(fixture: &Backend) {
    let group = group("orders");
    let bytes: Vec<u8> = (0..=255).collect();
    fixture.put_hash(&fixture.keys.metadata(&group), &[("aggregate", &bytes), ("revision", b"1")]);
    let (_, lock_result) = lock_and_load(&*fixture.store, &group, None).await;
    assert_eq!(loaded(lock_result)["aggregate"], bytes);
}

pub(crate) async fn history_grows_and_is_capped(fixture: &Backend) {
    let group = group("orders");
    let mut version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.history(&group);
    assert_eq!(fixture.key_type(&key), "none");
    for number in 0..1300 {
        let (token, _) = lock_and_load(&*fixture.store, &group, Some(&version)).await;
        let mut write = lease_write(&[]);
        write.history = Some(format!("{{\"n\":{number}}}"));
        version = expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    }
    let entries = fixture.history(&key);
    assert!((1000..1200).contains(&entries.len()), "{}", entries.len());
    assert_eq!(entries.last().map(String::as_str), Some("{\"n\":1299}"));
}

pub(crate) async fn tolerates_history_of_wrong_type(fixture: &Backend) {
    let group = group("orders");
    let version = create_group(&*fixture.store, &group).await;
    let key = fixture.keys.history(&group);
    fixture.put_string(&key, "no stream");
    let (token, _) = lock_and_load(&*fixture.store, &group, None).await;
    let mut write = full_write("{}", 2);
    write.history = Some("{}".into());
    expect_applied(fixture.store.commit(&group, &token, &version, &write).await);
    assert_eq!(fixture.field(&fixture.keys.metadata(&group), "revision").as_deref(), Some("2"));
    assert_eq!(fixture.key_type(&key), "string");
    assert!(is_unlocked(&*fixture.store, &group).await);
}
