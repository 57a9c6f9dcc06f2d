//! The fast path: renewing leases in one round trip without the group mutex.

use std::assert_matches;
use std::ops::RangeInclusive;

use rsc_group_core::StoreVersion;
use rsc_protocol::Timestamp;
use rsc_store::{HealthCheck, MetadataStore, RedisStore, RenewOutcome};

use crate::support::stores::{METADATA, MUTEX, TOMBSTONE, store, stored_fields};
use crate::support::{create_group, expect_applied, full_write, group, lease_write, lock_and_load};
use rsc_testkit::RedisServer;

async fn around_now(store: &RedisStore) -> RangeInclusive<Timestamp> {
    let now = store.ping().await.unwrap();
    now..=now.plus(60_000)
}

async fn renew(store: &RedisStore, expected: &StoreVersion) -> RenewOutcome {
    let write = lease_write(&[("m1", "{\"lease\":2}")]);
    store.try_renew_leases(&group("orders"), expected, Some(&write), around_now(store).await).await
}

#[tokio::test]
async fn matches_locked_commit_without_taking_mutex() {
    let server = RedisServer::start();
    let store = store(server.url());
    let first = create_group(&store, &group("orders")).await;
    let RenewOutcome::Applied { version, now } = renew(&store, &first).await else { panic!("not applied") };
    assert_eq!((version.revision, version.live_revision), (first.revision, first.live_revision + 1));
    assert_ne!(version.write_id, first.write_id);
    assert!(now <= store.ping().await.unwrap());
    assert_eq!(store.read_version(&group("orders")).await.unwrap(), Some(version.clone()));
    let renewed = stored_fields(&server);
    assert_eq!(server.try_query::<i64>(&["EXISTS", MUTEX]).unwrap(), 0);
    let (token, _) = lock_and_load(&store, &group("orders"), Some(&version)).await;
    let write = lease_write(&[("m1", "{\"lease\":2}")]);
    expect_applied(store.commit(&group("orders"), &token, &version, &write).await);
    let committed = stored_fields(&server);
    let without_version = |mut fields: rsc_group_core::RawFields| {
        fields.retain(|name, _| !["liveRevision", "writeId"].contains(&name.as_str()));
        fields
    };
    assert_eq!(without_version(renewed), without_version(committed));
}

#[tokio::test]
async fn only_verifies_version_without_write() {
    let server = RedisServer::start();
    let store = store(server.url());
    let version = create_group(&store, &group("orders")).await;
    let before = stored_fields(&server);
    let reply = store.try_renew_leases(&group("orders"), &version, None, around_now(&store).await).await;
    assert_matches!(reply, RenewOutcome::Applied { version: same, .. } if same == version);
    assert_eq!(stored_fields(&server), before);
}

#[tokio::test]
async fn declines_when_locked_path_is_required() {
    let server = RedisServer::start();
    let store = store(server.url());
    let version = create_group(&store, &group("orders")).await;
    let changes: [(&str, &[&str], &[&str]); 4] = [
        ("the mutex is held", &["SET", MUTEX, "b:1"], &["DEL", MUTEX]),
        ("the key has a TTL", &["PEXPIRE", METADATA, "600000"], &["PERSIST", METADATA]),
        ("there is a tombstone", &["HSET", TOMBSTONE, "a", "b"], &["DEL", TOMBSTONE]),
        (
            "another instance wrote",
            &["HSET", METADATA, "writeId", "x"],
            &["HSET", METADATA, "writeId", &version.write_id],
        ),
    ];
    for (case, change, undo) in changes {
        server.try_query::<redis::Value>(change).unwrap();
        let before = stored_fields(&server);
        assert_matches!(renew(&store, &version).await, RenewOutcome::Declined, "{case}");
        assert_eq!(stored_fields(&server), before, "{case}");
        server.try_query::<redis::Value>(undo).unwrap();
    }
    let now = store.ping().await.unwrap();
    let write = lease_write(&[("m1", "{}")]);
    for (case, times) in [
        ("Redis time is after the range", now.plus(-60_000)..=now.plus(-1)),
        ("Redis time is before the range", now.plus(60_000)..=now.plus(120_000)),
    ] {
        let reply = store.try_renew_leases(&group("orders"), &version, Some(&write), times).await;
        assert_matches!(reply, RenewOutcome::Declined, "{case}");
    }
    let full = full_write("{}", 2);
    let reply =
        store.try_renew_leases(&group("orders"), &version, Some(&full), around_now(&store).await).await;
    assert_matches!(reply, RenewOutcome::Declined, "not a lease-only write");
    assert_matches!(
        renew(&store, &version).await,
        RenewOutcome::Applied { .. },
        "succeeds once all conditions hold"
    );

    for (case, command) in [("a string", &["SET", METADATA, "x"][..]), ("nothing", &["DEL", METADATA])] {
        server.try_query::<redis::Value>(command).unwrap();
        assert_matches!(renew(&store, &version).await, RenewOutcome::Declined, "{case}");
    }
    assert_eq!(
        server.try_query::<i64>(&["EXISTS", METADATA]).unwrap(),
        0,
        "a key that vanished is never recreated"
    );
}
