//! The consumer recovers from Redis failures without a restart or a busy loop.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{
    EventLog, add_message, add_messages, consumer_builder, pending_entries, recording_handler,
    wait_for_heartbeats,
};
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use rustix::process::Signal;

const MS: fn(u64) -> Duration = Duration::from_millis;

/// How often a command was called, and how often it failed.
async fn calls(redis: &RedisServer, command: &str) -> u64 {
    let stats: String = redis.command(&["INFO", "commandstats"]).await;
    let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
    line.and_then(|line| line.split(',').next()?.parse().ok()).unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_redis_restart() {
    let redis = RedisServer::start_durable();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redeliver_after(MS(300))
        .start(recording_handler(&log))
        .await
        .unwrap();
    for round in 0..3 {
        add_messages(&redis, 2, round * 100..round * 100 + 100).await;
        let all = |log: &EventLog| log.numbers().into_iter().collect::<BTreeSet<_>>().len();
        wait_until("all records are handled", async || all(&log) as u64 == (round + 1) * 100).await;
        redis.restart(Signal::KILL);
    }
    wait_until("everything is acknowledged", async || {
        pending_entries(&redis, 0).await.is_empty() && pending_entries(&redis, 1).await.is_empty()
    })
    .await;
    assert!(!log.shard_events().iter().any(|shard| shard.starts_with('!')), "{:?}", log.shard_events());
    consumer.stop().await;
}

/// The configured backoff exceeds the lease, so the remaining lease has to cap it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_shards_through_outage_shorter_than_lease() {
    let redis = RedisServer::start_durable();
    let daemon =
        Daemon::redis(&redis).lease(20_000, 20_000).set("coordination", "heartbeat-interval", "10s").start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .retry_backoff(Duration::from_secs(60))
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("it has the shard", async || consumer.owned_shards() == [0]).await;
    redis.kill();
    wait_until("a heartbeat fails", async || {
        let last_error = consumer.health().await.members[0].last_error.clone();
        last_error.is_some_and(|last_error| last_error.contains("REDIS_UNAVAILABLE"))
    })
    .await;
    redis.start_again();
    wait_for_heartbeats(&consumer, 1).await;
    assert_eq!(log.shard_events(), ["+0"]);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_hung_redis() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .command_timeout(MS(300))
        .block(MS(300))
        .redeliver_after(MS(500))
        .start(recording_handler(&log))
        .await
        .unwrap();
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    redis.pause();
    wait_until("its commands time out", async || {
        let health = consumer.health().await;
        health.shards.iter().any(|shard| shard.last_error.is_some())
    })
    .await;
    redis.resume();
    add_messages(&redis, 1, 2..50).await;
    wait_until("all records are handled and acknowledged", async || {
        log.numbers().into_iter().collect::<BTreeSet<_>>() == (1..50).collect()
            && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_delayed_reads() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let network = Proxy::start(redis.port());
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(network.redis_url())
        .command_timeout(MS(300))
        .block(MS(100))
        .redeliver_after(Duration::from_secs(600))
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("it has the shard", async || consumer.owned_shards() == [0]).await;
    // Reads reach Redis only after the consumer has timed them out.
    network.set_partitioned(true);
    add_messages(&redis, 1, 0..10).await;
    wait_until("reads time out", async || {
        consumer.health().await.shards[0].since_read >= Duration::from_secs(1)
    })
    .await;
    network.set_partitioned(false);
    wait_until("all are handled", async || log.numbers().len() >= 10).await;
    let mut numbers = log.numbers();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..10).collect::<Vec<_>>(), "each once");
    wait_until("everything is acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backs_off_while_redis_group_is_missing() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until("it is acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    redis.command::<i64>(&["XGROUP", "DESTROY", "orders:0", "g"]).await;
    let before = calls(&redis, "xreadgroup").await + calls(&redis, "xpending").await;
    wait_until("nothing was read for two seconds", async || {
        consumer.health().await.shards[0].since_read > MS(2_000)
    })
    .await;
    let asked = calls(&redis, "xreadgroup").await + calls(&redis, "xpending").await - before;
    assert!(asked <= 20, "{asked} commands in about 2 s");
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$"]).await;
    add_message(&redis, 0, 2).await;
    log.wait_for_messages(2).await;
    redis.command::<i64>(&["DEL", "orders:0"]).await;
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$", "MKSTREAM"]).await;
    add_message(&redis, 0, 3).await;
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [1, 2, 3]);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_before_redis() {
    let port = rsc_testkit::free_port();
    let log = EventLog::default();
    let elsewhere = RedisServer::start();
    let daemon = Daemon::redis(&elsewhere).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let consumer = consumer_builder(&daemon, &elsewhere, &log, "a")
        .redis(format!("redis://127.0.0.1:{port}"))
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("it has the shard", async || consumer.owned_shards() == [0]).await;
    let redis = RedisServer::try_start(port).unwrap();
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$", "MKSTREAM"]).await;
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until("the consumer falls back to XACK", async || pending_entries(&redis, 0).await.is_empty()).await;
    assert_eq!(calls(&redis, "xack").await, 1);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_deleted_pending_message() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let first = add_message(&redis, 0, 1).await;
    add_message(&redis, 0, 2).await;
    let _: redis::Value =
        redis.command(&["XREADGROUP", "GROUP", "g", "dead", "COUNT", "2", "STREAMS", "orders:0", ">"]).await;
    redis.command::<i64>(&["XDEL", "orders:0", &first]).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until("nothing is pending", async || pending_entries(&redis, 0).await.is_empty()).await;
    assert_eq!(log.numbers(), [2]);
    consumer.stop().await;
}
