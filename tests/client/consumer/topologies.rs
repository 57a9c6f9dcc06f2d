//! The consumer on Redis Cluster. The `failover` tests cover Sentinel.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use rsc_client::consumer::{Consumer, ConsumerBuilder, Message};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::keys::shard_key;
use rsc_testkit::{Daemon, Hook, Proxy, RedisCluster, RedisServer, Stream, Tool, wait_until};

use crate::support::{EventLog, ms};

fn consumer(daemon: &Daemon, redis: ConnectionSettings) -> ConsumerBuilder {
    Consumer::builder()
        .coordinator(daemon.url())
        .redis(redis)
        .stream("orders")
        .group("g")
        .member_id("a")
        .concurrency(2)
        .max_retry_delay(std::time::Duration::from_secs(1))
}

async fn start(builder: ConsumerBuilder, log: &EventLog) -> Consumer {
    let log = log.clone();
    let started = builder.start(move |message: Message| {
        log.record_delivery(&message);
        std::future::ready(Ok::<(), std::io::Error>(()))
    });
    started.await.expect("the settings work")
}

async fn wait_for_all(log: &EventLog, numbers: std::ops::Range<u64>) {
    let wanted: BTreeSet<u64> = numbers.collect();
    wait_until("every message is handled", async || {
        log.numbers().into_iter().collect::<BTreeSet<_>>().is_superset(&wanted)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follows_slot_migration() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls()[..2].join(","))
        .lease(20_000, 30_000)
        .start();
    let _stream = Stream::create(&daemon.api(), "orders", 6, &["g"]).await;
    let redis = ConnectionSettings {
        mode: RedisMode::Cluster,
        urls: cluster.urls()[..2].to_vec(),
        ..ConnectionSettings::new("")
    };
    let log = EventLog::default();
    // Each node has one connection for waiting, so some shards are watched and others are polled.
    let consumer = start(consumer(&daemon, redis).max_connections(4), &log).await;
    wait_until("the consumer has all shards", async || consumer.owned_shards() == [0, 1, 2, 3, 4, 5]).await;
    let add = |cluster: &RedisCluster, number: u64| {
        let key = shard_key("orders", u32::try_from(number % 6).unwrap());
        let _: String = cluster.command_for(&key, &["XADD", &key, "*", "number", &number.to_string()]);
    };
    for number in 0..60 {
        add(&cluster, number);
    }
    wait_for_all(&log, 0..60).await;
    // Move every shard to another master while it is being read.
    let cluster = tokio::task::spawn_blocking(move || {
        for shard in 0..6 {
            let key = shard_key("orders", shard);
            let slot = cluster.slot_of(&key);
            let to = cluster.masters().into_iter().find(|master| *master != cluster.master_of(&key)).unwrap();
            let moving = cluster.start_slot_move(slot, to);
            moving.move_keys();
            moving.finish();
        }
        cluster
    })
    .await
    .unwrap();
    for number in 60..120 {
        add(&cluster, number);
    }
    wait_for_all(&log, 0..120).await;
    let mut numbers = log.numbers();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..120).collect::<Vec<_>>(), "no duplicates");
    wait_until("each master has four connections", async || {
        let counts = cluster.masters().into_iter().map(|master| {
            cluster.command::<String>(master, &["CLIENT", "LIST"]).matches(" name=rsc-consumer ").count()
        });
        counts.max() == Some(4)
    })
    .await;
    wait_until("the health report says that shards are polled", async || {
        consumer.health().await.to_string().contains("idle shards are polled: max_connections")
    })
    .await;
    let stopped = consumer.stop().await;
    assert_eq!((stopped.drained.len(), stopped.abandoned.len()), (6, 0));
    drop(cluster);
}

/// Makes Redis reject every blocking read, as one that keeps the shards in different slots does.
#[derive(Clone)]
struct BreakBlockingReads;

impl Hook for BreakBlockingReads {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        if let Some(start) = bytes.windows(5).position(|word| word == b"BLOCK") {
            bytes[start] = b'_';
        }
        ControlFlow::Continue(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_and_doctor_report_rejected_blocking_reads() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let proxy = Proxy::with_hook(Some(redis.port()), BreakBlockingReads);
    let consumer =
        start(consumer(&daemon, ConnectionSettings::new(proxy.redis_url())), &EventLog::default()).await;
    wait_until("the health report names the read", async || {
        consumer.member_health().polling.is_some_and(|polling| polling.contains("XREAD"))
    })
    .await;
    Tool::at(&proxy.redis_url()).doctor().await.expect("commands.consumers", "warning", "must poll");
}

mod long {
    use super::*;

    /// A frozen master closes no connection, so only a timeout can end the wait for its messages.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_shard_notices_its_frozen_master_after_its_neighbors_have_left() {
        const SHARDS: u32 = 48;
        const LEASE_MS: u64 = 4_000;
        let cluster = RedisCluster::start();
        let daemon = Daemon::builder(&["--redis-mode", "cluster"])
            .set("redis", "urls", &cluster.urls().join(","))
            .lease(LEASE_MS, 60_000)
            .start();
        let _stream = Stream::create(&daemon.api(), "orders", SHARDS, &["g"]).await;
        // The group's metadata stays available, so the consumer keeps its lease.
        let frozen =
            cluster.masters().into_iter().find(|node| *node != cluster.master_of("{orders:g}")).unwrap();
        let is_on_frozen = |shard: &u32| cluster.master_of(&shard_key("orders", *shard)) == frozen;
        let mut neighbors: Vec<u32> = (0..SHARDS).filter(is_on_frozen).collect();
        let key = shard_key("orders", neighbors.remove(neighbors.len() / 2));
        let slot = cluster.slot_of(&key);
        let redis = ConnectionSettings {
            mode: RedisMode::Cluster,
            urls: cluster.urls(),
            ..ConnectionSettings::new("")
        };
        let log = EventLog::default();
        let consumer = start(consumer(&daemon, redis), &log).await;
        wait_until("the consumer has all shards", async || consumer.owned_shards().len() == SHARDS as usize)
            .await;
        // A wait for messages lasts longer the longer its shard has been idle.
        tokio::time::sleep(ms(4 * LEASE_MS + 1_000)).await;

        let pause = serde_json::json!({"shards": neighbors, "requestedBy": "test"});
        daemon.api().post("/coord/v1/streams/orders/groups/g/pause", &pause).await.success();
        let remaining = SHARDS as usize - neighbors.len();
        wait_until("the neighbors have left", async || consumer.owned_shards().len() == remaining).await;
        cluster.pause(frozen);
        let successor = cluster.wait_for_failover(slot, frozen);
        cluster.command::<String>(successor, &["XADD", &key, "*", "number", "0"]);
        let added_at = std::time::Instant::now();

        wait_for_all(&log, 0..1).await;
        assert!(added_at.elapsed() < ms(2 * LEASE_MS), "waited {:?}", added_at.elapsed());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watches_every_cluster_shard_until_a_node_refuses_a_connection() {
        const SHARDS: u32 = 72;
        let cluster = RedisCluster::start();
        let daemon = Daemon::builder(&["--redis-mode", "cluster"])
            .set("redis", "urls", &cluster.urls().join(","))
            .long_lease()
            .start();
        let _stream = Stream::create(&daemon.api(), "orders", SHARDS, &["g"]).await;
        let redis = ConnectionSettings {
            mode: RedisMode::Cluster,
            urls: cluster.urls(),
            ..ConnectionSettings::new("")
        };
        let consumer = start(consumer(&daemon, redis), &EventLog::default()).await;
        let watchers =
            |node| cluster.command::<String>(node, &["CLIENT", "LIST"]).matches(" cmd=xread ").count();
        wait_until("every shard is watched", async || {
            cluster.masters().into_iter().map(watchers).sum::<usize>() == SHARDS as usize
        })
        .await;
        assert_eq!(consumer.member_health().polling, None);

        // Once the node is full, only a connection that is already open can send commands.
        let node = cluster.masters().into_iter().max_by_key(|node| watchers(*node)).unwrap();
        let mut admin = cluster.node(node).connection().await;
        let mut send = async |arguments: &[&str]| {
            redis::cmd(arguments[0])
                .arg(&arguments[1..])
                .query_async::<redis::Value>(&mut admin)
                .await
                .unwrap()
        };
        send(&["CONFIG", "SET", "maxclients", "1"]).await;
        let clients: String = redis::from_redis_value(send(&["CLIENT", "LIST"]).await).unwrap();
        for watcher in clients.lines().filter(|line| line.contains(" cmd=xread ")).take(2) {
            let id = watcher.split(' ').find_map(|field| field.strip_prefix("id=")).unwrap();
            send(&["CLIENT", "KILL", "ID", id]).await;
        }
        wait_until("the health report names maxclients", async || {
            consumer.member_health().polling.is_some_and(|polling| polling.contains("maxclients"))
        })
        .await;
        send(&["CONFIG", "SET", "maxclients", "1000"]).await;
        wait_until("the consumer has closed connections", async || watchers(node) <= 14).await;
    }
}
