//! At `maxmemory`, existing groups keep working, and nothing new can be created.

use std::assert_matches;

use rsc_group_core::{ShardSet, Tombstone};
use rsc_store::{
    AuditList, AuditTrail, GroupHistory, GroupIndex, HealthCheck, MetadataStore, ProvisionError, RedisStore,
    RenewOutcome, StoreError, StreamAdmin, StreamMetadata, WriteOutcome,
};
use rsc_testkit::RedisServer;

use crate::support::stores::{METADATA, TOMBSTONE, largest_write, store};
use crate::support::{create_group, expect_applied, group, lease_write, lock_and_load, token};

/// Fills the server and returns a store that has not connected or loaded its scripts yet.
fn fill(server: &RedisServer) -> RedisStore {
    server.exec(&["SCRIPT", "FLUSH"]);
    // This policy also evicts every key that has a TTL.
    server.exec(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    server.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    store(server.url())
}

fn is_out_of_memory(error: &StoreError) -> bool {
    error.server_error().is_some_and(|error| error.is_out_of_memory())
}

#[tokio::test]
async fn existing_group_accepts_every_write() {
    let (server, group) = (RedisServer::start(), group("orders"));
    let version = create_group(&store(server.url()), &group).await;
    let store = fill(&server);
    store.preflight().await.unwrap();

    let (holder, _) = lock_and_load(&store, &group, None).await;
    assert!(store.extend_lock(&group, &holder).await.unwrap());
    // The commit has to send its script with `EVAL`.
    server.exec(&["SCRIPT", "FLUSH"]);
    let version = expect_applied(store.commit(&group, &holder, &version, &largest_write(2)).await);
    assert_eq!(store.history(&group, None, 5).await.unwrap().entries.len(), 1);

    let (now, write) = (store.ping().await.unwrap(), lease_write(&[("m1", "{}")]));
    let renewed = store.try_renew_leases(&group, &version, Some(&write), now..=now.plus(60_000)).await;
    let RenewOutcome::Applied { version, .. } = renewed else { panic!("{renewed:?}") };

    store.index_add(&group).await.unwrap();
    assert!(store.index_contains(&group).await.unwrap());
    store.append_audit(AuditList::Operators, "{}", 10).await.unwrap();
    assert_eq!(store.audit(AuditList::Operators, None, 5).await.unwrap().entries.len(), 1);
    let holder = token();
    assert_eq!(store.lock_stream("orders", &holder).await.unwrap(), None);
    assert!(store.extend_stream_lock("orders", &holder).await.unwrap());

    let (holder, _) = lock_and_load(&store, &group, None).await;
    expect_applied(store.delete(&group, &holder, Some(&version), &Tombstone::default()).await);
    assert!(!server.exists(METADATA) && server.exists(TOMBSTONE));
}

#[tokio::test]
async fn rejects_only_new_groups_and_shards() {
    let server = RedisServer::start();
    store(server.url()).provision("orders", "billing", &ShardSet::from(0..2)).await.unwrap();
    let store = fill(&server);
    store.provision("orders", "billing", &ShardSet::from(0..2)).await.unwrap();
    for (name, shards) in [("billing", 0..3), ("mail", 0..2)] {
        let error = store.provision("orders", name, &ShardSet::from(shards)).await.unwrap_err();
        assert_matches!(&error, ProvisionError::Store(error) if is_out_of_memory(error));
    }
    let created = store.create(&group("orders"), &token(), None, &largest_write(1)).await;
    assert_matches!(&created, WriteOutcome::NotApplied(error) if is_out_of_memory(error));
    assert_eq!(server.query::<u64>(&["DBSIZE"]), 2);
}

#[tokio::test]
async fn access_check_reports_memory_and_still_checks_permissions() {
    let server = RedisServer::start();
    let store = fill(&server);
    let check = store.check_access(&[]).await.unwrap();
    assert!(check.out_of_memory.is_some() && check.write_error.is_none(), "{check:?}");
    assert_eq!(check.missing_permissions, []);
    server.exec(&["ACL", "SETUSER", "default", "-hset"]);
    let check = store.check_access(&[]).await.unwrap();
    assert_eq!(check.missing_permissions[0].commands, ["HSET"]);
}

#[tokio::test]
async fn removes_tombstones_after_a_day() {
    let server = RedisServer::start();
    let store = store(server.url());
    let now = store.ping().await.unwrap();
    let groups = [(group("orders"), 23_i64), (group("parcels"), 25)];
    for (group, _) in &groups {
        create_group(&store, group).await;
    }
    let store = fill(&server);
    for (group, hours) in &groups {
        let (holder, _) = lock_and_load(&store, group, None).await;
        let tombstone = Tombstone { deleted_at: now.plus(-hours * 3_600_000), ..Tombstone::default() };
        expect_applied(store.delete(group, &holder, None, &tombstone).await);
        store.index_remove(group).await.unwrap();
    }
    store.remove_expired_tombstones().await.unwrap();
    assert_eq!(server.query::<Vec<String>>(&["KEYS", "*:tombstone"]), [TOMBSTONE]);
    assert_eq!(server.query::<Vec<String>>(&["SMEMBERS", "redis-stream:coord:tombstones"]), [TOMBSTONE]);
}
