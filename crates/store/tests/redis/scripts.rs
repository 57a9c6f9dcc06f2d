//! Script execution and shard provisioning.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::stores::{settings, store};
use crate::support::{
    create_group, eventually, expect_applied, full_write, group, lease_write, lock_and_load, token,
};
use rsc_group_core::{ShardSet, StoreVersion, Tombstone};
use rsc_protocol::{GroupKey, LiveRevision, StoreRevision};
use rsc_store::{
    DrainStatus, GroupIndex, HealthCheck, LockResult, MetadataStore, ProvisionError, RedisMode, RedisStore,
    ShardDeletion, StoreError, StreamAdmin, StreamMetadata, StreamReads,
};
use rsc_testkit::RedisServer;

#[tokio::test]
async fn locked_transaction_takes_two_script_calls() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let mut version = create_group(&store, &group).await;
    for write in [full_write("{}", 2), lease_write(&[("m", "{}")])] {
        server.exec(&["CONFIG", "RESETSTAT"]);
        let (token, _) = lock_and_load(&store, &group, Some(&version)).await;
        version = expect_applied(store.commit(&group, &token, &version, &write).await);
        assert_eq!(server.call_count("evalsha"), 2);
        for other in ["eval", "script|load", "ping", "select", "client|setname", "multi", "get|x"] {
            assert_eq!(server.call_count(other), 0, "{other}");
        }
    }
}

/// Bytes that the server has received from its clients since it started.
fn received(server: &RedisServer) -> u64 {
    let stats: String = server.try_query(&["INFO", "stats"]).unwrap();
    let bytes = stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")).unwrap();
    bytes.parse().unwrap()
}

#[tokio::test]
async fn sends_large_snapshot_once_after_restart() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let big = "x".repeat(4_000_000);
    for _ in 0..2 {
        store.ping().await.ok();
        let before = received(&server);
        let creator = token();
        let version = expect_applied(store.create(&group, &creator, None, &full_write("{}", 1)).await);
        expect_applied(store.commit(&group, &creator, &version, &full_write(&big, 2)).await);
        let sent = received(&server) - before;
        assert!((4_000_000..4_200_000).contains(&sent), "{sent}");
        server.kill();
        server.start_again();
    }
}

#[tokio::test]
async fn reloads_flushed_scripts() {
    let server = RedisServer::start();
    let store = store(server.url());
    let group = group("orders");
    let flush = || server.exec(&["SCRIPT", "FLUSH"]);
    flush();
    let creator = token();
    let version = expect_applied(store.create(&group, &creator, None, &full_write("{}", 1)).await);
    flush();
    assert!(store.extend_lock(&group, &creator).await.unwrap());
    flush();
    store.unlock(&group, &creator).await.unwrap();
    flush();
    store.read(&group).await.unwrap();
    flush();
    let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
    flush();
    let version = expect_applied(store.commit(&group, &holder, &version, &full_write("{}", 2)).await);
    let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
    flush();
    expect_applied(store.delete(&group, &holder, Some(&version), &Tombstone::default()).await);
    flush();
    assert_eq!(store.lock_stream("orders", &holder).await.unwrap(), None);
    flush();
    assert!(store.extend_stream_lock("orders", &holder).await.unwrap());
    flush();
    store.unlock_stream("orders", &holder).await.unwrap();
    flush();
    store.check_drained("orders", &ShardSet::from([0]), &[]).await.unwrap();
    flush();
    assert_eq!(
        store.delete_shard("orders", 0, &[], &[], rsc_protocol::Timestamp::MAX).await.unwrap(),
        ShardDeletion::Absent
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_script_flush_under_load() {
    let server = RedisServer::start();
    let store = Arc::new(store(server.url()));
    let done = Arc::new(AtomicBool::new(false));
    let mut flusher = server.blocking_connection();
    let flushing = {
        let done = Arc::clone(&done);
        std::thread::spawn(move || {
            let mut flushes = 0;
            while !done.load(Ordering::SeqCst) {
                let () = redis::cmd("SCRIPT").arg("FLUSH").query(&mut flusher).unwrap();
                flushes += 1;
            }
            flushes
        })
    };
    let workers: Vec<_> = (0..8)
        .map(|number| {
            let store = Arc::clone(&store);
            tokio::spawn(async move {
                let group = group(&format!("orders-{number}"));
                let mut version = create_group(&*store, &group).await;
                for revision in 2..=150 {
                    let (token, lock_result) = lock_and_load(&*store, &group, Some(&version)).await;
                    assert_matches!(lock_result, LockResult::Unchanged { .. });
                    version = expect_applied(
                        store.commit(&group, &token, &version, &full_write("{}", revision)).await,
                    );
                }
                version
            })
        })
        .collect();
    for worker in workers {
        let version: StoreVersion = worker.await.unwrap();
        assert_eq!((version.revision, version.live_revision), (StoreRevision(150), LiveRevision(150)));
    }
    done.store(true, Ordering::SeqCst);
    assert!(flushing.join().unwrap() > 10);
    assert!(server.call_count("eval") > 0, "no script had to be resent");
}

/// A cluster node rejects scripts that access more than one slot.
#[tokio::test]
async fn script_keys_share_one_slot() {
    let server = RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let slots: Vec<String> = (0..16384).map(|slot| slot.to_string()).collect();
    let parts: Vec<&str> =
        ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str)).collect();
    server.exec(&parts);
    eventually("the node serves all slots", || async {
        server.try_query::<String>(&["CLUSTER", "INFO"]).unwrap().contains("cluster_state:ok")
    })
    .await;
    let mut settings = settings(server.url());
    settings.connection.mode = RedisMode::Cluster;
    let store = RedisStore::new(&settings).unwrap();
    for (stream_prefix, consumer_group) in [("orders", "billing"), ("a:b", "c"), ("주문", "🙂%")] {
        let group = GroupKey::new(stream_prefix, consumer_group).unwrap();
        let left = Tombstone::default();
        let mut write = full_write("{}", 1);
        write.history = Some("{}".into());
        let creator = token();
        let version = expect_applied(store.create(&group, &creator, None, &write).await);
        let version = expect_applied(store.commit(&group, &creator, &version, &write).await);
        let (holder, _) = lock_and_load(&store, &group, None).await;
        store.read(&group).await.unwrap();
        expect_applied(store.delete(&group, &holder, Some(&version), &left).await);
        let (holder, lock_result) = lock_and_load(&store, &group, None).await;
        assert_matches!(lock_result, LockResult::Missing { tombstone: Some(_), .. });
        expect_applied(store.create(&group, &holder, Some(&left), &write).await);
        assert!(store.extend_lock(&group, &holder).await.unwrap());
        store.unlock(&group, &holder).await.unwrap();
        store.index_add(&group).await.unwrap();
        assert_eq!(store.lock_stream(stream_prefix, &holder).await.unwrap(), None);
        assert!(store.extend_stream_lock(stream_prefix, &holder).await.unwrap());
        store.unlock_stream(stream_prefix, &holder).await.unwrap();
        let shards = ShardSet::from(0..5);
        store.provision(stream_prefix, consumer_group, &shards).await.unwrap();
        store.shard_views(stream_prefix, consumer_group, &shards, &shards).await.unwrap();
        let coordinated = [consumer_group.to_owned()];
        let checks = store.check_drained(stream_prefix, &shards, &coordinated).await.unwrap();
        assert!(checks.values().all(|check| matches!(check, DrainStatus::Empty { key_exists: true, .. })));
        for shard in shards.iter() {
            let deletion = store
                .delete_shard(stream_prefix, shard, &coordinated, &[], rsc_protocol::Timestamp::MAX)
                .await
                .unwrap();
            assert_eq!(deletion, ShardDeletion::Deleted);
        }
    }
}

#[tokio::test]
async fn provisioning_reports_wrong_key_type() {
    let server = RedisServer::start();
    let store = store(server.url());
    server.exec(&["RPUSH", "orders:301", "x"]);
    let error = store.provision("orders", "billing", &ShardSet::from(0..600)).await.unwrap_err();
    assert_matches!(&error, ProvisionError::WrongType { key, found } if key == "orders:301" && found == "list");
    assert!(error.to_string().contains("orders:301"), "{error}");
    server.exec(&["DEL", "orders:301"]);
    store.provision("orders", "billing", &ShardSet::from(0..600)).await.unwrap();
    let length: u64 = server.try_query(&["DBSIZE"]).unwrap();
    assert_eq!(length, 600);
}

#[tokio::test]
async fn provisioning_starts_at_first_message_and_keeps_cursor() {
    let server = RedisServer::start();
    let store = store(server.url());
    server.exec(&["XADD", "orders:0", "1-1", "a", "b"]);
    store.provision("orders", "billing", &ShardSet::from(0..1)).await.unwrap();
    let read = ["XREADGROUP", "GROUP", "billing", "me", "STREAMS", "orders:0", ">"];
    let first: redis::Value = server.try_query(&read).unwrap();
    assert!(format!("{first:?}").contains("1-1"), "{first:?}");
    store.provision("orders", "billing", &ShardSet::from(0..1)).await.unwrap();
    let again: redis::Value = server.try_query(&read).unwrap();
    assert_eq!(again, redis::Value::Nil);
}

#[tokio::test]
async fn provisioning_reports_redis_errors() {
    let server = RedisServer::start();
    let store = store(server.url());
    store.ping().await.unwrap();
    server.exec(&["ACL", "SETUSER", "default", "-xgroup"]);
    let error = store.provision("orders", "billing", &ShardSet::from(0..2)).await.unwrap_err();
    let ProvisionError::Store(StoreError::Rejected(text)) = &error else { panic!("{error:?}") };
    assert!(text.to_string().starts_with("NOPERM") && text.to_string().contains("orders:0"), "{text}");
    server.kill();
    let error = store.provision("orders", "billing", &ShardSet::from(0..2)).await.unwrap_err();
    assert_matches!(error, ProvisionError::Store(StoreError::Unavailable(_)));
}
