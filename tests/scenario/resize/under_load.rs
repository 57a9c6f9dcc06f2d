//! Changing the shard count under load. Every group must read every published message (protocol:
//! "Resizing").

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::StreamFixture;
use rsc_protocol::ErrorCode;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Daemon, DaemonBuilder, LoadBalancer, MessageLedger, Producer, RedisServer, Refresh, Stream, scale_body,
    wait_until,
};
use serde_json::json;

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.long_lease().short_routing_ttl()
}

/// Publishes enough distinct keys to reach every shard.
async fn fill(producer: &mut Producer) {
    for number in 0..100 {
        producer.publish(&format!("key{number}")).await.unwrap();
    }
}

#[tokio::test]
async fn drains_late_writes_from_stale_producer() {
    // The margin lets the test see the migration wait, even if the lease ends during a stall.
    let fixture = StreamFixture::new(3, 2, |daemon| {
        configure(daemon).set("producer", "routing-cache-ttl", "1500ms").set(
            "producer",
            "publish-margin",
            "2s",
        )
    })
    .await;
    let mut stale = fixture.producer(Refresh::Late).await;
    fill(&mut stale).await;
    fixture.ledger.expect_all_read(&fixture.stream.groups).await;
    let written = fixture.ledger.len();
    wait_until("the routing is refreshed", async || {
        let left = stale.lease_remaining();
        let _ = stale.publish("x").await;
        stale.lease_remaining() > left
    })
    .await;
    let id = fixture.stream.scale(1).await;
    assert_eq!(stale.shard_count(), Some(3));
    wait_until("the routing lease is about to expire", async || {
        stale.lease_remaining() < Duration::from_millis(400)
    })
    .await;
    for row in fixture.stream.migration(&id).await {
        assert_eq!((row.state, row.draining_shards.len()), (MigrationState::Active, 2), "{row:?}");
        assert!(row.waits_for.starts_with("producers may use the former count until"), "{row:?}");
    }
    for number in 0..10 {
        // If the lease has already expired, the message uses the new routing.
        let _ = stale.publish(&format!("key{number}")).await;
    }
    assert!(fixture.ledger.len() > written);
    fixture.stream.wait_for(&id, MigrationState::Deprecated).await;
    fixture.expect_settled_at(1).await;
    wait_until("the producer has the new routing", async || {
        let _ = stale.publish("x").await;
        stale.shard_count() == Some(1)
    })
    .await;
}

#[tokio::test]
async fn deleted_shard_forces_routing_refresh() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 3, &["a"]).await;
    let (balancer, ledger) = (LoadBalancer::new(&[&daemon.api()]), MessageLedger::default());
    let mut stale = Producer::new(&redis, stream.group(), &balancer, &ledger, Refresh::Never).await;
    assert_eq!(stale.publish("x").await.map(|_| ()), Ok(()));
    redis.command::<u64>(&["XTRIM", "orders:0", "MAXLEN", "0"]).await;
    redis.command::<u64>(&["XTRIM", "orders:1", "MAXLEN", "0"]).await;
    redis.command::<u64>(&["XTRIM", "orders:2", "MAXLEN", "0"]).await;
    let id = stream.scale_with(1, &json!({"retire": "DELETE"})).await.resharding_id;
    stream.wait_for(&id, MigrationState::Deprecated).await;
    assert_eq!(stale.shard_count(), Some(3));
    for number in 0..20 {
        let (key, _) = stale.publish(&format!("key{number}")).await.unwrap();
        assert_eq!(key, "orders:0");
    }
    assert_eq!((stale.stats.rejected, stale.shard_count()), (1, Some(1)));
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0]));
}

#[tokio::test]
async fn failed_provisioning_can_resume_or_roll_back() {
    let fixture = StreamFixture::new(2, 2, configure).await;
    let stream = &fixture.stream;
    let mut producer = fixture.producer(Refresh::Late).await;
    for resume in [true, false] {
        let target = if resume { 4 } else { 6 };
        let blocking_key = stream.key(target - 1);
        fixture.redis.exec(&["SET", &blocking_key, "not a stream"]);
        let response = stream.try_scale(&scale_body(i64::from(target))).await;
        let message = response.expect_error(ErrorCode::ProvisioningFailed);
        assert!(message.contains(&blocking_key), "{message}");
        let count = target - 2;
        let running = stream.counts().await;
        let id = running[0].1.clone().unwrap();
        assert!(running.iter().all(|view| *view == (count, Some(id.clone()))), "{running:?}");
        for row in stream.migration(&id).await {
            assert_eq!(row.state, MigrationState::Preparing);
            assert!(!row.waits_for.is_empty(), "{row:?}");
        }
        // Producers and consumers are unaffected.
        fill(&mut producer).await;
        assert_eq!(producer.shard_count(), Some(count));
        fixture.ledger.expect_all_read(&stream.groups).await;
        stream.expect_blocked_by(i64::from(count), &id).await;
        if resume {
            fixture.redis.exec(&["DEL", &blocking_key]);
            // Repeating the request resumes the same migration.
            assert_eq!(stream.scale(i64::from(target)).await, id);
            stream.wait_for(&id, MigrationState::Deprecated).await;
            fixture.expect_settled_at(target).await;
        } else {
            let row = stream.roll_back(&id).await;
            assert_eq!(row.state, MigrationState::RolledBack);
            fixture.expect_settled_at(count).await;
            let kind: String = fixture.redis.command(&["TYPE", &blocking_key]).await;
            assert_eq!(kind, "string");
        }
    }
}

#[tokio::test]
async fn rolls_back_scale_out_after_activation() {
    let fixture = StreamFixture::new(2, 2, configure).await;
    let mut running = Vec::new();
    for refresh in [Refresh::Early, Refresh::Late] {
        running.push(fixture.producer(refresh).await.run(Duration::from_millis(10)));
    }
    wait_until("the producers have started", async || fixture.ledger.len() > 50).await;
    let extra = json!({"retire": "KEEP", "deprecatedAfter": "2100-01-01T00:00:00Z"});
    let id = fixture.stream.scale_with(5, &extra).await.resharding_id;
    fixture.stream.wait_for(&id, MigrationState::Active).await;
    let row = fixture.stream.roll_back(&id).await;
    assert!(row.state.is_rollback(), "{row:?}");
    // The response is sent only after every group has restored the shard count.
    for (count, _) in fixture.stream.counts().await {
        assert_eq!(count, 2);
    }
    fixture.stream.wait_for(&id, MigrationState::RolledBack).await;
    for producer in running {
        let stats = producer.stop().await;
        assert_eq!(stats.failed, 0, "{stats:?}");
    }
    fixture.expect_settled_at(2).await;
    assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, (0..5).collect());
}
