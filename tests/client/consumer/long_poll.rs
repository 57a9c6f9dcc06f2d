//! Consumer long polling (protocol: "Long polling").

use std::time::Duration;

use rsc_testkit::{Api, Daemon, DaemonBuilder, Proxy, RedisServer, Stream, wait_until};

use crate::support::{
    EventLog, add_messages, consumer_builder, consumer_builder_at, recording_handler, wait_for_heartbeats,
};

/// The lease is long enough that no member expires.
fn with_interval(redis: &RedisServer, interval: &str) -> DaemonBuilder {
    Daemon::redis(redis).lease(600_000, 600_000).set("coordination", "heartbeat-interval", interval)
}

async fn long_poll_count(api: &Api) -> u64 {
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let is_long_poll =
        |line: &&str| line.starts_with("rsc_http_request_seconds_count{") && line.contains("long_poll");
    let count = metrics.lines().find(is_long_poll).and_then(|line| line.rsplit_once(' '));
    count.map_or(0, |(_, count)| count.parse().unwrap())
}

/// The heartbeat interval exceeds the test timeout, so only long polling can move the shards.
#[tokio::test]
async fn handoff_does_not_wait_for_heartbeat_interval() {
    let redis = RedisServer::start();
    let daemon = with_interval(&redis, "190s").start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let log = EventLog::default();
    let a = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    wait_until("a owns both shards", async || a.owned_shards() == [0, 1]).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("each owns one shard", async || a.owned_shards().len() == 1 && b.owned_shards().len() == 1)
        .await;
    add_messages(&redis, 2, 0..100).await;
    log.wait_for_messages(100).await;
    assert_eq!(a.stop().await.drained.len(), 1);
    wait_until("b owns both shards", async || b.owned_shards() == [0, 1]).await;
    assert_eq!(b.stop().await.drained, [0, 1]);
}

#[tokio::test]
async fn keeps_shards_behind_proxy_with_short_timeout() {
    let redis = RedisServer::start();
    let daemon =
        Daemon::redis(&redis).lease(30_000, 60_000).set("coordination", "heartbeat-interval", "1s").start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let proxy = Proxy::start(daemon.port());
    proxy.set_idle_timeout(Duration::from_millis(400));
    let log = EventLog::default();
    let consumer = consumer_builder_at(proxy.http_url(), &redis, &log, "a")
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_for_heartbeats(&consumer, 6).await;
    let before = long_poll_count(&daemon.api()).await;
    wait_for_heartbeats(&consumer, 3).await;
    assert_eq!(long_poll_count(&daemon.api()).await, before, "long polling is disabled");
    assert_eq!(log.shard_events(), ["+0"]);
    assert_eq!(consumer.stop().await.drained, [0]);
}
