//! The store on Redis Cluster: key placement, slot migration and failover.

use std::assert_matches;
use std::time::Duration;

use crate::support::stores::settings;
use crate::support::{
    commit_until_applied, create_group, eventually, expect_applied, full_write, group, lock_and_load, token,
};
use rsc_group_core::ShardSet;
use rsc_protocol::keys::{fence_key, mailbox_key};
use rsc_protocol::{GroupKey, StoreRevision};
use rsc_store::{
    Conflict, DrainStatus, GroupIndex, HealthCheck, LockResult, MetadataStore, ReadResult, RedisMode,
    RedisSettings, RedisStore, ShardDeletion, StoreError, StreamAdmin, StreamReads, WriteOutcome,
};
use rsc_testkit::{Announced, ClusterSettings, RedisCluster, RedisServer};

/// Cluster settings with generous timeouts.
fn cluster_settings(urls: Vec<String>) -> RedisSettings {
    let mut settings = settings(String::new());
    (settings.connection.mode, settings.connection.urls) = (RedisMode::Cluster, urls);
    settings
}

fn store(cluster: &RedisCluster) -> RedisStore {
    RedisStore::new(&cluster_settings(cluster.urls())).unwrap()
}

fn key(group: &GroupKey) -> String {
    format!("redis-stream:coord:{{{}:{}}}:metadata", group.stream_prefix(), group.consumer_group())
}

fn group_per_master(cluster: &RedisCluster) -> Vec<GroupKey> {
    let mut missing: Vec<usize> = cluster.masters();
    let mut found = Vec::new();
    for number in 0.. {
        let group = group(&format!("orders-{number}"));
        let master = cluster.master_of(&key(&group));
        if missing.contains(&master) {
            missing.retain(|other| *other != master);
            found.push(group);
        }
        if missing.is_empty() {
            break;
        }
    }
    found
}

async fn revision(store: &RedisStore, group: &GroupKey) -> Option<u64> {
    store.read_version(group).await.unwrap().map(|version| version.revision.0)
}

#[tokio::test]
async fn routes_groups_and_shards_to_every_master() {
    let cluster = RedisCluster::start();
    // Any node can be the seed, including a replica.
    let replica = cluster.replica_of(cluster.masters()[0]);
    let store = RedisStore::new(&cluster_settings(vec![cluster.urls()[replica].clone()])).unwrap();
    store.preflight().await.unwrap();
    for group in group_per_master(&cluster) {
        let version = create_group(&store, &group).await;
        store.index_add(&group).await.unwrap();
        let (holder, _) = lock_and_load(&store, &group, Some(&version)).await;
        let version = expect_applied(
            store.commit(&group, &holder, &version, &full_write("{\"storeRevision\":2}", 2)).await,
        );
        assert_eq!(version.revision, StoreRevision(2));
        assert_matches!(store.read(&group).await.unwrap(), ReadResult::Metadata { .. });
        assert_eq!(cluster.command_for::<u64>(&key(&group), &["HGET", &key(&group), "revision"]), 2);
    }
    assert_eq!(store.index().await.unwrap().len(), 3);

    let shards: ShardSet = (0..60).collect();
    store.provision("orders", "billing", &shards).await.unwrap();
    store.provision("orders", "billing", &shards).await.unwrap();
    let mut everywhere: Vec<usize> =
        (0..60).map(|shard| cluster.master_of(&format!("orders:{shard}"))).collect();
    everywhere.sort_unstable();
    everywhere.dedup();
    assert_eq!(everywhere.len(), 3);
    let checks = store.check_drained("orders", &shards, &["billing".to_owned()]).await.unwrap();
    assert!(
        checks.values().all(|check| matches!(check, DrainStatus::Empty { key_exists: true, .. })),
        "{checks:?}"
    );
    assert_eq!(store.existing_streams("orders", 0..70).await.unwrap(), shards);
    let times = store.shard_times("orders", &shards).await.unwrap();
    let hashes = [fence_key("orders", 7), mailbox_key("orders", 7, "billing")];
    let deleted = store
        .delete_shard("orders", 7, &["billing".to_owned()], &hashes, times[&7].plus(60_000))
        .await
        .unwrap();
    assert_eq!(deleted, ShardDeletion::Deleted);
}

#[tokio::test]
async fn follows_slot_migration() {
    let cluster = RedisCluster::start();
    let store = store(&cluster);
    let group = group("orders");
    create_group(&store, &group).await;
    store.provision("orders", "billing", &(0..1).collect()).await.unwrap();
    let (shard_slot, slot) = (cluster.slot_of("orders:0"), cluster.slot_of(&key(&group)));
    let other_than = |slot| {
        let from = cluster.master_of_slot(slot);
        cluster.masters().into_iter().find(|master| *master != from).unwrap()
    };

    // ASK, then MOVED, for a single key.
    let moving = cluster.start_slot_move(shard_slot, other_than(shard_slot));
    moving.move_key("orders:0");
    let check = store.check_drained("orders", &(0..1).collect(), &["billing".to_owned()]).await.unwrap();
    assert_matches!(check[&0], DrainStatus::Empty { key_exists: true, .. });
    assert!(store.existing_streams("orders", 0..1).await.unwrap().contains(0));
    moving.finish();
    assert!(store.existing_streams("orders", 0..1).await.unwrap().contains(0));

    // Multi-key scripts get TRYAGAIN during the migration. The store retries until it ends.
    let moving = cluster.start_slot_move(slot, other_than(slot));
    moving.move_key(&key(&group));
    let lock_token = token();
    let (lock_result, ()) = tokio::join!(store.lock_and_load(&group, &lock_token, None, None), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        moving.finish();
    });
    assert_matches!(lock_result, Ok(LockResult::Loaded { .. }));
    store.unlock(&group, &lock_token).await.unwrap();

    // If the migration outlasts the timeout, the call fails with an explanation and writes nothing.
    let short_timeout_store = RedisStore::new(&RedisSettings {
        command_timeout: Duration::from_secs(4),
        ..cluster_settings(cluster.urls())
    })
    .unwrap();
    short_timeout_store.read(&group).await.unwrap();
    let source = cluster.master_of_slot(slot);
    let moving = cluster.start_slot_move(slot, other_than(slot));
    moving.move_key(&key(&group));
    // A retry that is sent this late would time out, and its outcome would be unknown.
    let stall_before_timeout = async {
        tokio::time::sleep(Duration::from_millis(3800)).await;
        cluster.pause(source);
        tokio::time::sleep(Duration::from_millis(400)).await;
        cluster.resume(source);
    };
    let lock_token = token();
    let (rejected, ()) = tokio::join!(
        short_timeout_store.lock_and_load(&group, &lock_token, None, None),
        stall_before_timeout
    );
    assert_matches!(&rejected, Err(StoreError::Rejected(text)) if text.to_string().starts_with("TRYAGAIN") && text.to_string().contains("being moved"));
    moving.finish();
    commit_until_applied(&store, &group, 2).await;
    assert_eq!(revision(&short_timeout_store, &group).await, Some(2));
}

/// Returns the number of `TIME` calls a node has served.
fn time_calls(cluster: &RedisCluster, node: usize) -> u64 {
    let stats: String = cluster.command(node, &["INFO", "commandstats"]);
    let line = stats.lines().find(|line| line.starts_with("cmdstat_time:calls="));
    line.map_or(0, |line| line.split(['=', ',']).nth(1).unwrap().parse().unwrap())
}

#[tokio::test]
async fn reads_shard_time_from_current_slot_owner() {
    let cluster = RedisCluster::start();
    let store = store(&cluster);
    let shards: ShardSet = (0..1).collect();
    store.provision("orders", "billing", &shards).await.unwrap();
    store.shard_times("orders", &shards).await.unwrap();
    let slot = cluster.slot_of("orders:0");
    let from = cluster.master_of_slot(slot);
    let to = cluster.masters().into_iter().find(|master| *master != from).unwrap();
    let calls = || (time_calls(&cluster, from), time_calls(&cluster, to));

    // ASK while only the key has moved, then MOVED once the slot has.
    let moving = cluster.start_slot_move(slot, to);
    moving.move_key("orders:0");
    let before = calls();
    store.shard_times("orders", &shards).await.unwrap();
    assert_eq!(calls(), (before.0, before.1 + 1), "while it moves");
    moving.finish();
    let before = calls();
    store.shard_times("orders", &shards).await.unwrap();
    assert_eq!(calls(), (before.0, before.1 + 1), "when it has moved");

    // Also works after the script cache is flushed.
    cluster.command::<()>(to, &["SCRIPT", "FLUSH"]);
    store.shard_times("orders", &shards).await.unwrap();
    assert_eq!(calls(), (before.0, before.1 + 2));
}

#[tokio::test]
async fn survives_master_failover_and_failback() {
    let cluster = RedisCluster::start();
    let store = store(&cluster);
    let group = group("orders");
    create_group(&store, &group).await;
    let (slot, master) = (cluster.slot_of(&key(&group)), cluster.master_of(&key(&group)));
    // Wait for replication so that the failover does not lose the group.
    cluster.node(master).write_replicated(&["SET", &format!("{{{}}}", "orders:billing"), "x"], 1);
    cluster.kill(master);
    // The outcome depends on whether the commit is sent before the disconnect is detected.
    let failed =
        store.commit(&group, &token(), &rsc_group_core::StoreVersion::default(), &full_write("{}", 2)).await;
    assert_matches!(failed, WriteOutcome::NotApplied(_) | WriteOutcome::Unknown(StoreError::Unavailable(_)));
    // Without a connection, the commit is certainly not sent.
    let failed =
        store.commit(&group, &token(), &rsc_group_core::StoreVersion::default(), &full_write("{}", 2)).await;
    assert_matches!(failed, WriteOutcome::NotApplied(_));
    cluster.wait_for_failover(slot, master);
    commit_until_applied(&store, &group, 2).await;
    assert_eq!(revision(&store, &group).await, Some(2));
    cluster.restart(master);
    cluster.wait_until_healthy();
    // Fail back. The demoted master is still up and replies MOVED.
    cluster.take_over(master);
    commit_until_applied(&store, &group, 3).await;
    assert_eq!(cluster.command::<u64>(master, &["HGET", &key(&group), "revision"]), 3);
}

#[tokio::test]
async fn hung_master_yields_unknown_outcome_without_resend() {
    let cluster = RedisCluster::start();
    let settings =
        RedisSettings { command_timeout: Duration::from_millis(500), ..cluster_settings(cluster.urls()) };
    let store = RedisStore::new(&settings).unwrap();
    let group = group("orders");
    eventually("the group is created", || async {
        let lock_token = token();
        let made = store.create(&group, &lock_token, None, &full_write("{\"storeRevision\":1}", 1)).await;
        store.unlock(&group, &lock_token).await.is_ok()
            && matches!(made, WriteOutcome::Applied(_) | WriteOutcome::Conflict(Conflict::Exists))
    })
    .await;
    let (holder, lock_result) = lock_and_load(&store, &group, None).await;
    let LockResult::Loaded { fields, .. } = lock_result else { panic!("{lock_result:?}") };
    let version = rsc_group_core::read_version(&fields).unwrap();
    let (slot, master) = (cluster.slot_of(&key(&group)), cluster.master_of(&key(&group)));
    cluster.node(master).write_replicated(&["SET", "{orders:billing}", "x"], 1);
    cluster.pause(master);
    let outcome = store.commit(&group, &holder, &version, &full_write("{\"storeRevision\":2}", 2)).await;
    assert_matches!(outcome, WriteOutcome::Unknown(StoreError::Unavailable(_)));
    let successor = cluster.wait_for_failover(slot, master);
    // The promoted replica has everything except the commit sent to the hung master.
    eventually("the successor is found", || async { store.read_version(&group).await.is_ok() }).await;
    assert_eq!(revision(&store, &group).await, Some(1));
    assert_eq!(cluster.command::<u64>(successor, &["HGET", &key(&group), "revision"]), 1);
    cluster.resume(master);
    cluster.wait_until_healthy();
    // The old master rejoins as a replica, discarding the commit if it ran it.
    eventually("the store has settled", || async { store.read_version(&group).await.is_ok() }).await;
    assert_eq!(revision(&store, &group).await, Some(1));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
async fn maps_announced_addresses_or_reports_them() {
    // The fixtures need settings that Redis 6.2 lacks.
    let server = RedisServer::start();
    for (announced, setting) in
        [(Announced::Ports, "bind-source-addr"), (Announced::HostNames, "cluster-announce-hostname")]
    {
        if server.query::<Vec<String>>(&["CONFIG", "GET", setting]).is_empty() {
            continue;
        }
        let cluster = RedisCluster::start_with(ClusterSettings { announced, ..Default::default() });
        let mut settings = cluster_settings(cluster.urls());
        settings.connection.connect_timeout = Duration::from_secs(2);
        let error = RedisStore::new(&settings).unwrap().preflight().await.unwrap_err();
        let StoreError::Misconfigured(text) = &error else { panic!("{error:?}") };
        assert!(text.to_string().contains("redis.node-mappings"), "{text}");
        let named = cluster.mappings().into_keys().any(|address| text.to_string().contains(&address));
        assert!(named, "{text} names none of {:?}", cluster.mappings());

        settings.connection.node_mappings = cluster.mappings();
        let store = RedisStore::new(&settings).unwrap();
        store.preflight().await.unwrap();
        for group in group_per_master(&cluster) {
            create_group(&store, &group).await;
        }
        let slot = cluster.slot_of("orders:0");
        store.provision("orders", "billing", &(0..1).collect()).await.unwrap();
        let to =
            cluster.masters().into_iter().find(|master| *master != cluster.master_of("orders:0")).unwrap();
        // Redirections name announced addresses too.
        cluster.start_slot_move(slot, to).finish();
        store.provision("orders", "other", &(0..1).collect()).await.unwrap();
    }
}

#[tokio::test]
async fn uncovered_slots_fail_without_affecting_others() {
    let cluster = RedisCluster::start_with(ClusterSettings {
        arguments: vec!["--cluster-require-full-coverage".into(), "no".into()],
        ..Default::default()
    });
    let store = store(&cluster);
    let groups = group_per_master(&cluster);
    for group in &groups {
        create_group(&store, group).await;
    }
    let (lost, master) = (&groups[0], cluster.master_of(&key(&groups[0])));
    cluster.kill(cluster.replica_of(master));
    cluster.kill(master);
    let error = store.read(lost).await.unwrap_err();
    assert_matches!(error, StoreError::Unavailable(_) | StoreError::Rejected(_));
    for group in &groups[1..] {
        commit_until_applied(&store, group, 2).await;
    }
    cluster.restart(master);
    cluster.wait_until_serving();
    // The node restarts without persistence, so the key is reported as missing.
    eventually("its slots are served again", || async {
        matches!(store.read(lost).await, Ok(ReadResult::Missing { .. }))
    })
    .await;
}

#[tokio::test]
async fn reads_the_counters_of_shards_in_different_slots() {
    let cluster = RedisCluster::start();
    let store = store(&cluster);
    let shards = ShardSet::from(0..8);
    store.provision("orders", "billing", &shards).await.unwrap();
    assert_eq!(store.shard_counters("orders", &shards, Default::default()).await.unwrap().len(), 8);
}
