//! Rolling back a migration at each stage without losing messages (protocol: "Resizing").

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{Fleet, StepFaults, StreamFixture};
use rsc_protocol::ErrorCode;
use rsc_protocol::resize::{BlockReason, MigrationResponse, MigrationState};
use rsc_testkit::{
    Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, MessageLedger, RedisServer, Refresh,
    ShardReader, Stream, scale_body, wait_until,
};
use serde_json::json;

/// The stage at which a migration is rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The new routing has just been published.
    Active,
    /// All leases on the previous routing have expired.
    RoutingExpired,
    /// The removed shards still have pending entries.
    Draining,
    /// The removed shards are drained and unassigned.
    Retired,
}

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    // Killed coordinators leave their mutexes behind.
    daemon.lease(10_000, 20_000).short_routing_ttl().set("coordination", "mutex-ttl", "1500ms").set(
        "redis",
        "command-timeout",
        "1400ms",
    )
}

async fn wait_for_stage(stream: &Stream, id: &str, stage: Stage) {
    let reached = |row: &MigrationResponse| match stage {
        Stage::Active => row.state == MigrationState::Active,
        Stage::RoutingExpired => row.waits_for.starts_with("scheduled to finish no earlier than"),
        Stage::Draining => row.state == MigrationState::Draining && !row.draining_shards.is_empty(),
        Stage::Retired => !row.retired_shards.is_empty() && row.draining_shards.is_empty(),
    };
    stream.wait_until(&format!("{id} is at {stage:?}"), id, reached).await;
}

/// Rolls back at `stage` while one fresh and one stale producer are publishing.
async fn roll_back_at(stage: Stage, from: u32, to: u32, retire: &str) {
    let mut fixture = StreamFixture::new(from, 2, configure).await;
    let producers = [Refresh::Early, Refresh::Late].map(|refresh| fixture.producer(refresh));
    let mut running = Vec::new();
    for producer in producers {
        running.push(producer.await.run(Duration::from_millis(10)));
    }
    wait_until("the producers have started", async || fixture.ledger.len() > 50).await;
    if stage == Stage::Draining {
        fixture.leave_messages_pending().await;
    }
    let extra = json!({"retire": retire, "deprecatedAfter": "2100-01-01T00:00:00Z"});
    let id = fixture.stream.scale_with(i64::from(to), &extra).await.resharding_id;
    wait_for_stage(&fixture.stream, &id, stage).await;
    let row = fixture.stream.roll_back(&id).await;
    assert!(row.state.is_rollback(), "{row:?}");
    // The response is sent only after every group has restored the shard count.
    for (count, _) in fixture.stream.counts().await {
        assert_eq!(count, from, "{stage:?} {from} to {to}");
    }
    if stage == Stage::Draining {
        fixture.reader.keep_pending(false);
        fixture.restart_consumers().await;
    }
    fixture.stream.wait_for(&id, MigrationState::RolledBack).await;
    for producer in running {
        let stats = producer.stop().await;
        let rejected = if from == 0 || to == 0 { stats.failed } else { 0 };
        assert_eq!(stats.failed, rejected, "{stats:?}");
    }
    fixture.expect_settled_at(from).await;
    let keys = fixture.stream.shard_keys(&fixture.redis).await;
    let left = if retire == "DELETE" { from } else { from.max(to) };
    assert_eq!(keys, (0..left).collect(), "{stage:?} {from} to {to} {retire}");
}

#[tokio::test]
async fn rolls_back_scale_out_after_activation() {
    roll_back_at(Stage::Active, 2, 5, "KEEP").await;
}

#[tokio::test]
async fn rolls_back_scale_in_while_draining() {
    roll_back_at(Stage::Draining, 4, 2, "DELETE").await;
}

#[tokio::test]
async fn rolls_back_to_and_from_zero_shards() {
    roll_back_at(Stage::Retired, 3, 0, "DELETE").await;
    let fixture = StreamFixture::new(1, 2, configure).await;
    let id = fixture.stream.scale_with(0, &json!({"retire": "DELETE"})).await.resharding_id;
    fixture.stream.wait_for(&id, MigrationState::Deprecated).await;
    let extra = json!({"retire": "DELETE", "deprecatedAfter": "2100-01-01T00:00:00Z"});
    let id = fixture.stream.scale_with(3, &extra).await.resharding_id;
    let mut producer = fixture.producer(Refresh::Late).await;
    for number in 0..30 {
        producer.publish(&format!("key{number}")).await.unwrap();
    }
    fixture.stream.roll_back(&id).await;
    fixture.stream.wait_for(&id, MigrationState::RolledBack).await;
    fixture.expect_settled_at(0).await;
    assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, BTreeSet::new());
}

#[tokio::test]
async fn drains_added_shards_before_removing_them() {
    let mut fixture = StreamFixture::new(2, 2, configure).await;
    let extra = json!({"retire": "DELETE", "deprecatedAfter": "2100-01-01T00:00:00Z"});
    let id = fixture.stream.scale_with(4, &extra).await.resharding_id;
    wait_for_stage(&fixture.stream, &id, Stage::RoutingExpired).await;
    fixture.settle(4).await;
    fixture.reader.keep_pending(true);
    let mut producer = fixture.producer(Refresh::Late).await;
    for number in 0..50 {
        producer.publish(&format!("key{number}")).await.unwrap();
    }
    wait_until("the messages are delivered", async || {
        let mut pending = 0;
        for shard in [2, 3] {
            for group in &fixture.stream.groups {
                let key = fixture.stream.key(shard);
                let rows: Vec<redis::Value> =
                    fixture.redis.command(&["XPENDING", &key, group.consumer_group(), "-", "+", "1"]).await;
                pending += rows.len();
            }
        }
        pending == 4
    })
    .await;
    let row = fixture.stream.roll_back(&id).await;
    assert_eq!((row.state, row.draining_shards.len()), (MigrationState::RollingBack, 2), "{row:?}");
    assert!(row.waits_for.contains("until"), "{row:?}");
    fixture
        .stream
        .wait_until("the pending entries are reported", &id, |row| {
            row.waits_for == "shards 2-3 are not yet drained"
                && row.drain.len() == 2
                && row.drain.iter().all(|drain| {
                    drain.waits_for.len() == 2
                        && drain
                            .waits_for
                            .iter()
                            .all(|wait| wait.reason == BlockReason::Pending && wait.pending > 0)
                })
        })
        .await;
    fixture.reader.keep_pending(false);
    fixture.restart_consumers().await;
    fixture.stream.wait_for(&id, MigrationState::RolledBack).await;
    fixture.expect_settled_at(2).await;
    assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, BTreeSet::from([0, 1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_rollback_once_deletion_starts() {
    let redis = RedisServer::start();
    let (balancer, ledger) = (LoadBalancer::new(&[]), MessageLedger::default());
    let mut creator = configure(Daemon::redis(&redis)).start();
    let mut stream = Stream::create(&creator.api(), "orders", 3, &["a", "b"]).await;
    creator.kill();
    let faults = StepFaults::new(&stream.groups);
    let mut fleet = Fleet::start(&redis, 1, &faults, &balancer, configure).await;
    stream.connect_to(&fleet.api());
    faults.crash_at(&["begin-delete"]);
    let mut body = scale_body(1);
    body["retire"] = json!("DELETE");
    fleet.scale("orders", &body).await;
    let id = stream.counts().await[0].1.clone().unwrap_or_default();
    assert!(!id.is_empty());
    // The last crash happens after both groups commit `begin-delete` and before any key is deleted.
    fleet.wait_for_restarts(3).await;
    wait_until("the last coordinator has crashed", async || faults.crashes().len() == 4).await;
    let late: String = redis.command(&["XADD", "orders:1", "NOMKSTREAM", "*", "k", "v"]).await;
    ledger.record_published(("orders:1".to_owned(), late));
    fleet.wait_for_restarts(4).await;
    stream.connect_to(&fleet.api());
    stream.wait_until("the late message blocks the drain", &id, |row| row.drain.len() == 1).await;
    let before = redis.contents().await;
    let message = stream.try_roll_back(&id).await.expect_error(ErrorCode::RollbackNotAllowed);
    assert!(message.contains("being deleted"), "{message}");
    assert_eq!(redis.contents().await, before);
    let reader = ShardReader::new(&redis, &ledger).await;
    let factories = stream.groups.iter().map(|group| ConsumerFactory::with_reader(group, &balancer, &reader));
    let consumers: Vec<Consumer> = factories.map(|factory| factory.start("m")).collect();
    stream.wait_for(&id, MigrationState::Deprecated).await;
    ledger.expect_all_read(&stream.groups).await;
    stream.expect_settled_at(1).await;
    assert_eq!(stream.shard_keys(&redis).await, BTreeSet::from([0]));
    drop(consumers);
}
