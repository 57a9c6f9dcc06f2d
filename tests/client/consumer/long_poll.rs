//! Consumer long polling (protocol: "Long polling").

use rsc_testkit::{Daemon, DaemonBuilder, RedisServer, Stream, wait_until};

use crate::support::{EventLog, add_messages, consumer_builder, recording_handler};

/// The lease is long enough that no member expires.
fn with_interval(redis: &RedisServer, interval: &str) -> DaemonBuilder {
    Daemon::redis(redis).lease(600_000, 600_000).set("coordination", "heartbeat-interval", interval)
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
