//! Redis loses migration progress in some or all groups. The groups must converge on one shard
//! count without losing messages.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::StreamFixture;
use rsc_protocol::keys::Keys;
use rsc_protocol::resize::MigrationState;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Daemon, DaemonBuilder, Member, Producer, RedisServer, Refresh, Stream, encode, group_path,
    monitoring_path, scale_body, wait_until,
};
use serde_json::json;

type Dumps = BTreeMap<GroupKey, Vec<u8>>;

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    // A metadata correction lasts one lease.
    daemon.lease(3_000, 6_000).short_routing_ttl()
}

trait MetadataLoss {
    /// Dumps the metadata of every group.
    async fn dump(&self) -> Dumps;
    async fn restore(&self, group: &GroupKey, dumps: &Dumps);
    async fn wait_for_correction(&self, group: &GroupKey);
    /// Waits until all groups agree on the shard count, with no migration or correction, and
    /// returns it.
    async fn settled(&self) -> u32;
}

impl MetadataLoss for StreamFixture {
    async fn dump(&self) -> Dumps {
        let mut dumps = BTreeMap::new();
        for group in &self.stream.groups {
            let dump = self.redis.dump(&Keys::default().metadata(group)).await;
            dumps.insert(group.clone(), dump.unwrap_or_default());
        }
        dumps
    }

    async fn restore(&self, group: &GroupKey, dumps: &Dumps) {
        self.redis.restore(&Keys::default().metadata(group), &dumps[group]).await;
    }

    async fn wait_for_correction(&self, group: &GroupKey) {
        wait_until("a correction starts", async || {
            self.redis.snapshot(group).await.is_some_and(|snapshot| !snapshot["metadataCorrection"].is_null())
        })
        .await;
    }

    async fn settled(&self) -> u32 {
        let mut count = None;
        wait_until("the stream has settled on one count", async || {
            let mut counts = self.stream.counts().await;
            let mut correcting = false;
            for group in &self.stream.groups {
                let snapshot = self.redis.snapshot(group).await.unwrap_or_default();
                correcting |= !snapshot["metadataCorrection"].is_null();
            }
            counts.dedup();
            count = match counts.as_slice() {
                [(count, None)] if !correcting => Some(*count),
                _ => None,
            };
            count.is_some()
        })
        .await;
        count.unwrap_or_default()
    }
}

/// Asserts the final shard count and that every message was read. Overlapping reads are allowed
/// after a loss (protocol: "Metadata correction").
async fn expect_settled_at(fixture: &StreamFixture, shards: u32) {
    assert_eq!(fixture.settled().await, shards);
    fixture.settle(shards).await;
    fixture.ledger.expect_all_read(&fixture.stream.groups).await;
}

#[tokio::test]
async fn group_catches_up_with_scale_out() {
    let fixture = StreamFixture::new(2, 2, configure).await;
    let mut running = Vec::new();
    for (group, refresh) in fixture.stream.groups.iter().zip([Refresh::Late, Refresh::Early]) {
        let producer =
            Producer::new(&fixture.redis, group, &fixture.balancer, &fixture.ledger, refresh).await;
        running.push(producer.run(Duration::from_millis(10)));
    }
    wait_until("the producers have started", async || fixture.ledger.len() > 40).await;
    let before = fixture.dump().await;
    let id = fixture.stream.scale_with(4, &json!({"retire": "KEEP"})).await.resharding_id;
    fixture.stream.wait_for(&id, MigrationState::Deprecated).await;
    fixture.restore(&fixture.stream.groups[1], &before).await;
    assert_eq!(fixture.settled().await, 4);
    for producer in running {
        producer.stop().await;
    }
    expect_settled_at(&fixture, 4).await;
    let rows = fixture.stream.migration(&id).await;
    assert_eq!(rows.len(), 2, "{rows:?}");
    assert!(rows.iter().all(|row| row.state == MigrationState::Deprecated), "{rows:?}");
}

#[tokio::test]
async fn loss_in_all_groups_restores_previous_count() {
    let fixture = StreamFixture::new(2, 2, configure).await;
    let before = fixture.dump().await;
    let id = fixture.stream.scale(5).await;
    fixture.stream.wait_for(&id, MigrationState::Deprecated).await;
    fixture.settle(5).await;
    for group in &fixture.stream.groups {
        fixture.restore(group, &before).await;
    }
    for group in &fixture.stream.groups {
        fixture.wait_for_correction(group).await;
    }
    // The fences still have the lost layout.
    wait_until("a repair has started", async || {
        fixture.redis.snapshot(fixture.stream.group()).await.is_some_and(|it| it["migrations"] != json!({}))
    })
    .await;
    expect_settled_at(&fixture, 2).await;
    for group in &fixture.stream.groups {
        let response =
            fixture.stream.api.get(&format!("{}/migrations/{}", group_path(group), encode(&id))).await;
        response.expect_error(ErrorCode::MigrationNotFound);
    }
    let id = fixture.stream.scale(5).await;
    fixture.stream.wait_for(&id, MigrationState::Deprecated).await;
    expect_settled_at(&fixture, 5).await;
}

#[tokio::test]
async fn rejects_migrations_during_correction() {
    let redis = RedisServer::start();
    // A correction lasts at least one lease, which must cover the requests below.
    let daemon = Daemon::redis(&redis).long_lease().set("producer", "routing-cache-ttl", "60s").start();
    let stream = Stream::create(&daemon.api(), "orders", 2, &["a", "b"]).await;
    let running = Stream::create(&daemon.api(), "running", 2, &["a"]).await;
    let extra = json!({"deprecatedAfter": "2100-01-01T00:00:00Z"});
    let id = running.scale_with(3, &extra).await.resharding_id;
    running.wait_until_fenced().await;
    for group in stream.groups.iter().chain(&running.groups).rev().take(2) {
        // Start a correction by losing a join.
        let key = Keys::default().metadata(group);
        let dump = redis.dump(&key).await.unwrap_or_default();
        let mut member = Member::new(&daemon.api(), group, "m");
        member.heartbeat().await;
        member.heartbeat().await;
        redis.restore(&key, &dump).await;
        member.heartbeat().await;
        let snapshot = redis.snapshot(group).await.unwrap_or_default();
        assert!(!snapshot["metadataCorrection"].is_null(), "{group}: {snapshot}");
    }
    let before = redis.contents().await;
    stream.try_scale(&scale_body(4)).await.expect_error(ErrorCode::MetadataSyncInProgress);
    let message = running.try_roll_back(&id).await.expect_error(ErrorCode::MetadataSyncInProgress);
    assert!(message.contains("running"), "{message}");
    let blockers = stream.plan(4).await.refusals;
    assert!(blockers.len() == 1 && blockers[0].contains("orders:b"), "{blockers:?}");
    let late = GroupKey::new("orders", "late").map(|late| group_path(&late)).unwrap_or_default();
    let body = json!({"requestedBy": "test"});
    stream.api.post(&late, &body).await.expect_error(ErrorCode::MetadataSyncInProgress);
    assert_eq!(redis.contents().await, before);
}

/// The actor must know the version of a recreated group even if it has received no heartbeat.
#[tokio::test]
async fn detects_loss_in_idle_recreated_group() {
    let redis = RedisServer::start();
    let daemon = configure(Daemon::redis(&redis)).start();
    let api = daemon.api();
    let create = json!({"initialShardCount": 6, "consumerGroups": ["a", "b"], "requestedBy": "test"});
    api.post("/coord/v1/streams/orders", &create).await.success();
    let groups = ["a", "b"].map(|group| GroupKey::new("orders", group).unwrap());
    let key = Keys::default().metadata(&groups[1]);
    let older = redis.dump(&key).await.unwrap();
    let body = json!({"requestedBy": "test", "reason": "a test"});
    api.delete(&group_path(&groups[1]), &body).await.success();
    let scale = json!({"targetShardCount": 3, "requestedBy": "test", "reason": "a test"});
    api.post("/coord/v1/streams/orders/scale", &scale).await.success();
    wait_until("the migration finishes", async || {
        let view = api.get(&format!("{}/migrations", monitoring_path(&groups[0]))).await.success();
        view["activeReshardingId"].is_null()
    })
    .await;
    api.create_group(&groups[1], 3).await;
    redis.restore(&key, &older).await;
    // Poll Redis directly, because an API request could wake the actor.
    wait_until("both groups have the same shard count", async || {
        let mut counts = Vec::new();
        for group in &groups {
            counts.push(redis.snapshot(group).await.unwrap()["shardCount"].as_u64());
        }
        counts == [Some(3), Some(3)]
    })
    .await;
}
