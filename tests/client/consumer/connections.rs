//! The consumer when its Redis connections are dropped, lead to the wrong database, or come late.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use rsc_client::consumer::AckMode;
use rsc_client::{ConnectionSettings, RedisMode, StartError};
use rsc_testkit::{Daemon, Proxy, RedisCluster, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_message, add_messages, consumer_builder, gated_handler, ms, recording_handler, setup,
    setup_with, wait_until_acked,
};

/// The shortest lease that a group may have.
const LEASE_MS: u64 = 2_000;

fn assert_within_two_leases(started: Instant) {
    assert!(started.elapsed() < ms(2 * LEASE_MS), "took {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaces_all_dropped_connections_within_two_leases() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(LEASE_MS, 60_000)).await;
    let proxy = Proxy::start(redis.port());
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    wait_until("a read blocks", async || redis.info("clients").unwrap()["blocked_clients"] == "1").await;
    let dropped = redis.client_ports("rsc-consumer").await;

    proxy.mute_open_connections();
    let started = Instant::now();
    add_message(&redis, 0, 1).await;

    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    wait_until("all three connections are new", async || {
        let ports = redis.client_ports("rsc-consumer").await;
        ports.iter().filter(|port| !dropped.contains(port)).count() == 3
    })
    .await;
    assert_within_two_leases(started);
    consumer.stop().await;
}

/// With a full buffer, the watchdog's probes are the only commands.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_consumer_keeps_its_shard_when_connections_are_dropped() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(LEASE_MS, 60_000)).await;
    add_messages(&redis, 1, 0..10).await;
    let proxy = Proxy::start(redis.port());
    let gate = Arc::new(Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url()).read_ahead(1);
    let consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
    wait_until("the buffer is full", async || {
        consumer.health().await.shards.first().is_some_and(|shard| shard.in_flight == 2)
    })
    .await;
    let accepted = proxy.accepted_connections();

    proxy.mute_open_connections();
    let started = Instant::now();

    wait_until("the consumer reconnects", async || proxy.accepted_connections() >= accepted + 2).await;
    assert_within_two_leases(started);
    gate.add_permits(10);
    log.wait_for_messages(10).await;
    assert_eq!(log.shard_events(), ["+0"]);
    consumer.stop().await;
}

/// The other nodes keep replying, so the watchdog sees no outage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaces_dropped_connections_to_one_cluster_node() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
    let daemon = daemon.lease(LEASE_MS, 60_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 6, &["g"]).await;
    let node = cluster.node(cluster.master_of("orders:0"));
    let proxy = Proxy::start(node.port());
    let address = |port| format!("127.0.0.1:{port}");
    let settings = ConnectionSettings {
        mode: RedisMode::Cluster,
        node_mappings: [(address(node.port()), address(proxy.port()))].into(),
        ..ConnectionSettings::new(&cluster.urls()[0])
    };
    let log = EventLog::default();
    let builder = consumer_builder(&daemon, node, &log, "a").redis(settings);
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    add_message(node, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until_acked(node, 1).await;

    proxy.mute_open_connections();
    let started = Instant::now();
    add_message(node, 0, 2).await;

    log.wait_for_messages(2).await;
    wait_until_acked(node, 1).await;
    assert_within_two_leases(started);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn releases_shards_that_its_database_lacks() {
    let (redis, daemon, _stream, log) = setup_with(2, |daemon| daemon.lease(LEASE_MS, 60_000)).await;
    let right = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    let other = RedisServer::start();
    for key in ["orders:0", "orders:1"] {
        other.exec(&["XGROUP", "CREATE", key, "g", "$", "MKSTREAM"]);
    }
    let builder = consumer_builder(&daemon, &other, &log, "b");
    let wrong = builder.start(recording_handler(&log)).await.unwrap();
    let is_balanced = async || right.owned_shards().len() == 1 && wrong.owned_shards().len() == 1;
    wait_until("each owns one shard", is_balanced).await;
    let started = Instant::now();

    other.exec(&["SWAPDB", "0", "1"]);

    wait_until("the shard is released", async || right.owned_shards().len() == 2).await;

    assert_within_two_leases(started);
    let health = wrong.health().await.to_string();
    assert!(health.contains("none of the assigned shards") && health.contains("database"), "{health}");
    other.exec(&["SWAPDB", "0", "1"]);
    wait_until("the consumer rejoins", is_balanced).await;
    tokio::join!(right.stop(), wrong.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_redis_before_requiring_a_command() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let proxy = Proxy::with_hook(None, ());
    let builder =
        consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url()).ack_mode(AckMode::XackDel);
    let mut starting = pin!(builder.start(recording_handler(&log)));
    tokio::select! {
        started = &mut starting => panic!("did not wait: {:?}", started.err()),
        () = wait_until("several attempts fail", async || proxy.accepted_connections() >= 4) => {}
    }

    proxy.set_upstream(Some(redis.port()));

    let is_supported = redis.has_command("XACKDEL").await;
    match starting.await {
        Ok(consumer) if is_supported => drop(consumer.stop().await),
        Err(StartError::Unsupported { .. }) if !is_supported => {}
        started => panic!("{:?}", started.err()),
    }
}
