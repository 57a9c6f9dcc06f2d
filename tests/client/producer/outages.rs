//! Publishes fail at once while a Redis server has been away for the publish timeout.

use std::assert_matches;
use std::time::{Duration, Instant};

use rsc_client::producer::{CallStamp, Message, Producer, PublishError};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{Daemon, Proxy, RedisCluster, RedisServer, Stream, wait_until};

use super::fixture::{NEW, SINGLE, builder, numbers, publish, start_redis, stored};

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of a message that must never be stored.
const REJECTED: u64 = 7;

fn key_of(shard: u32, shard_count: u32) -> String {
    let mut keys = (0..).map(|number| format!("key-{number}"));
    keys.find(|key| shard_of(key.as_bytes(), shard_count) == Some(shard)).unwrap()
}

async fn assert_fails_at_once(producer: &Producer, key: &str) {
    let started = Instant::now();
    let error = publish(producer, key, REJECTED).await.unwrap_err();
    assert!(started.elapsed() < PUBLISH_TIMEOUT / 2, "{:?}: {error}", started.elapsed());
    assert_matches!(error, PublishError::Unavailable { .. }, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_fails_every_shard_at_once_until_it_ends() {
    type SetAway = fn(&RedisServer, &Proxy, bool);
    let mut faults: Vec<SetAway> = vec![
        |redis, proxy, is_away| proxy.set_upstream((!is_away).then_some(redis.port())),
        |redis, _, is_away| if is_away { redis.pause() } else { redis.resume() },
    ];
    // Redis 6.2 does not apply this setting to scripts.
    if !RedisServer::is_redis_6() {
        faults.push(|redis, _, is_away| {
            redis.exec(&["CONFIG", "SET", "min-replicas-to-write", if is_away { "1" } else { "0" }]);
        });
    }
    for set_away in faults {
        let redis = start_redis();
        let proxy = Proxy::start(redis.port());
        let builder = builder(&redis, NEW).await.redis(proxy.redis_url());
        let producer =
            builder.publish_timeout(PUBLISH_TIMEOUT).command_timeout(COMMAND_TIMEOUT).start().await.unwrap();
        publish(&producer, &key_of(0, 3), 0).await.unwrap();

        set_away(&redis, &proxy, true);
        let started = Instant::now();
        publish(&producer, &key_of(0, 3), 1).await.unwrap_err();
        assert!(started.elapsed() >= PUBLISH_TIMEOUT, "the first message waits");
        // The outage counts from the first batch, which started a moment after its message was queued.
        tokio::time::sleep(PUBLISH_TIMEOUT / 4).await;
        for shard in 0..3 {
            assert_fails_at_once(&producer, &key_of(shard, 3)).await;
        }

        set_away(&redis, &proxy, false);
        wait_until("it publishes again", async || publish(&producer, &key_of(1, 3), 2).await.is_ok()).await;
        assert!((0..3).flat_map(|shard| stored(&redis, shard)).all(|(.., number)| number != REJECTED));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_times_out_stops_its_key_in_concurrent_calls() {
    const TIMEOUT: Duration = Duration::from_secs(3);
    let redis = start_redis();
    let proxy = Proxy::start(redis.port());
    let builder = builder(&redis, SINGLE).await.redis(proxy.redis_url());
    let producer = builder.publish_timeout(TIMEOUT).start().await.unwrap();
    publish(&producer, "a", 0).await.unwrap();
    proxy.set_upstream(None);
    redis.exec(&["CLIENT", "KILL", "TYPE", "normal"]);

    let first = async {
        let outcome = publish(&producer, "a", 1).await;
        proxy.set_upstream(Some(redis.port()));
        outcome
    };
    let second = async {
        tokio::time::sleep(TIMEOUT / 2).await;
        publish(&producer, "a", 2).await
    };
    let (first, second) = tokio::join!(first, second);

    assert!(first.unwrap_err().is_retryable());
    let second = second.unwrap_err();
    assert!(second.is_retryable() && !second.may_be_published(), "{second}");
    for number in [1, 2] {
        wait_until("the retry succeeds", async || publish(&producer, "a", number).await.is_ok()).await;
    }
    assert_eq!(numbers(&redis), [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_fails_at_once_stops_its_key_in_a_call_that_arrives_after_the_outage() {
    let redis = start_redis();
    let proxy = Proxy::start(redis.port());
    let builder = builder(&redis, SINGLE).await.redis(proxy.redis_url());
    let producer = builder.publish_timeout(PUBLISH_TIMEOUT).start().await.unwrap();
    wait_until("it publishes", async || publish(&producer, "a", 0).await.is_ok()).await;
    proxy.set_upstream(None);
    wait_until("publishes fail at once", async || {
        tokio::time::timeout(PUBLISH_TIMEOUT / 2, publish(&producer, "b", REJECTED)).await.is_ok()
    })
    .await;
    let waiting = CallStamp::in_order(producer.failure_count());
    publish(&producer, "a", REJECTED).await.unwrap_err();

    proxy.set_upstream(Some(redis.port()));
    wait_until("the waiting call is stopped", async || {
        let outcomes = producer.publish_stamped(vec![Message::new("a").field("number", "2")], waiting).await;
        assert!(outcomes[0].is_err(), "the message has overtaken the retry");
        matches!(outcomes[0], Err(PublishError::EarlierFailed { .. }))
    })
    .await;

    wait_until("the retry succeeds", async || publish(&producer, "a", 1).await.is_ok()).await;
    assert_eq!(numbers(&redis), [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_cluster_node_fails_only_its_shards() {
    const SHARDS: u32 = 12;
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls().join(","))
        .set("producer", "routing-cache-ttl", "1h")
        .start();
    Stream::create(&daemon.api(), "orders", SHARDS, &["g"]).await;
    let settings =
        ConnectionSettings { mode: RedisMode::Cluster, urls: cluster.urls(), ..ConnectionSettings::new("") };
    let builder = Producer::builder().coordinator(daemon.url()).redis(settings).stream("orders");
    let producer =
        builder.publish_timeout(PUBLISH_TIMEOUT).command_timeout(COMMAND_TIMEOUT).start().await.unwrap();
    let masters: Vec<_> = tokio::task::block_in_place(|| {
        // Without a failover, the outage lasts as long as the test needs.
        for node in 0..cluster.urls().len() {
            cluster.command::<()>(node, &["CONFIG", "SET", "cluster-node-timeout", "600000"]);
        }
        (0..SHARDS).map(|shard| cluster.master_of(&shard_key("orders", shard))).collect()
    });

    cluster.pause(masters[0]);
    publish(&producer, &key_of(0, SHARDS), 0).await.unwrap_err();
    tokio::time::sleep(PUBLISH_TIMEOUT / 4).await;
    for (shard, master) in (0..).zip(&masters) {
        if *master == masters[0] {
            assert_fails_at_once(&producer, &key_of(shard, SHARDS)).await;
        } else {
            publish(&producer, &key_of(shard, SHARDS), 1).await.unwrap();
        }
    }
}
