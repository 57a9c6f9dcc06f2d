//! Consumers whose heartbeats wait for news (protocol 4.5).

use std::time::Duration;

use crate::support::{
    Api, Daemon, DaemonBuilder, EventLog, Proxy, RedisServer, Stream, add_messages, consumer_builder,
    consumer_builder_at, recording_handler, wait_for_heartbeats, wait_until,
};

/// Nobody expires.
fn with_interval(redis: &RedisServer, interval: &str) -> DaemonBuilder {
    Daemon::redis(redis).lease(600_000, 600_000).set("coordination", "heartbeat-interval", interval)
}

/// How many heartbeats were answered that might have waited.
async fn long_poll_count(api: &Api) -> u64 {
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let is_long_poll =
        |line: &&str| line.starts_with("rsc_http_request_seconds_count{") && line.contains("waiting");
    let count = metrics.lines().find(is_long_poll).and_then(|line| line.rsplit_once(' '));
    count.map_or(0, |(_, count)| count.parse().unwrap())
}

/// With an interval that no test waits for, shards change hands at once: when somebody comes and when somebody leaves.
#[tokio::test]
async fn a_hand_over_waits_for_no_interval() {
    let redis = RedisServer::start();
    let daemon = with_interval(&redis, "190s").start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let log = EventLog::default();
    let a = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    wait_until("a has both", async || a.owned_shards() == [0, 1]).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("each has one", async || a.owned_shards().len() == 1 && b.owned_shards().len() == 1).await;
    add_messages(&redis, 2, 0..100).await;
    log.wait_for_messages(100).await;
    assert_eq!(a.stop().await.drained.len(), 1);
    wait_until("b has both", async || b.owned_shards() == [0, 1]).await;
    assert_eq!(b.stop().await.drained, [0, 1]);
}

#[tokio::test]
async fn who_is_told_so_does_not_wait() {
    let redis = RedisServer::start();
    let daemon = with_interval(&redis, "200ms").start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_wait(Duration::ZERO);
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    wait_for_heartbeats(&consumer, 5).await;
    assert_eq!(long_poll_count(&daemon.api()).await, 0);
    consumer.stop().await;
    let consumer = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("heartbeats have waited", async || long_poll_count(&daemon.api()).await > 2).await;
    consumer.stop().await;
}

/// Something between that gives an answer up before the coordinator sends it costs two heartbeats and no shard.
#[tokio::test]
async fn behind_a_proxy_without_patience_no_shard_is_lost() {
    let redis = RedisServer::start();
    let daemon =
        Daemon::redis(&redis).lease(30_000, 60_000).set("coordination", "heartbeat-interval", "1s").start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let proxy = Proxy::start(daemon.port()).await;
    proxy.set_idle_timeout(Duration::from_millis(400));
    let log = EventLog::default();
    let consumer = consumer_builder_at(proxy.http_url(), &redis, &log, "a")
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_for_heartbeats(&consumer, 6).await;
    let before = long_poll_count(&daemon.api()).await;
    wait_for_heartbeats(&consumer, 3).await;
    assert_eq!(long_poll_count(&daemon.api()).await, before, "it has learnt not to wait");
    assert_eq!(log.shard_events(), ["+0"]);
    assert_eq!(consumer.stop().await.drained, [0]);
}
