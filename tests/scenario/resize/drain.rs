//! Conditions that block the drain of a removed shard, and how they are reported (protocol:
//! "Resizing").

use std::collections::BTreeSet;

use rsc_protocol::GroupKey;
use rsc_protocol::resize::{DrainRow, DrainWait, MigrationState};
use rsc_testkit::{
    Api, Consumer, ConsumerFactory, Daemon, LoadBalancer, MessageLedger, RedisServer, ShardReader, Stream,
    wait_until,
};
use serde_json::json;

/// A stream with two shards and no producer. Each test fills shard 1 and then removes it.
struct Fixture {
    redis: RedisServer,
    _daemon: Daemon,
    stream: Stream,
    ledger: MessageLedger,
}

impl Fixture {
    async fn new(groups: &[&str]) -> Self {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis)
            .long_lease()
            .set("producer", "routing-cache-ttl", "100ms")
            .set("producer", "publish-margin", "50ms")
            .start();
        let stream = Stream::create(&daemon.api(), "orders", 2, groups).await;
        Fixture { redis, _daemon: daemon, stream, ledger: MessageLedger::default() }
    }

    fn api(&self) -> &Api {
        &self.stream.api
    }

    /// Adds a message to shard 1 and returns its id.
    async fn add(&self) -> String {
        let id: String = self.redis.command(&["XADD", "orders:1", "*", "k", "v"]).await;
        self.ledger.record_published(("orders:1".to_owned(), id.clone()));
        id
    }

    /// Reads shard 1 as a consumer that is not a group member.
    async fn read(&self, group: &str, acknowledges: bool) {
        let read = ["XREADGROUP", "GROUP", group, "dead", "STREAMS", "orders:1", ">"];
        let found: redis::Value = self.redis.command(&read).await;
        assert_ne!(found, redis::Value::Nil);
        if acknowledges {
            self.acknowledge_all(group).await;
        }
    }

    async fn acknowledge_all(&self, group: &str) {
        let pending = ["XPENDING", "orders:1", group, "-", "+", "1000"];
        let pending: Vec<(String, String, u64, u64)> = self.redis.command(&pending).await;
        for (id, ..) in pending {
            self.redis.command::<u64>(&["XACK", "orders:1", group, &id]).await;
        }
    }

    /// Starts one consumer per group.
    async fn readers(&self) -> Vec<Consumer> {
        let reader = ShardReader::new(&self.redis, &self.ledger).await;
        let balancer = LoadBalancer::new(&[self.api()]);
        let factory = |group: &GroupKey| ConsumerFactory::with_reader(group, &balancer, &reader);
        self.stream.groups.iter().map(|group| factory(group).start("reader")).collect()
    }

    /// Starts removing shard 1 and returns the migration id.
    async fn remove(&self, retire: &str) -> String {
        self.stream.scale_with(1, &json!({"retire": retire})).await.resharding_id
    }

    /// Returns each group's drain status for shard 1; empty once the shard is retired.
    async fn rows(&self, id: &str) -> Vec<DrainRow> {
        let rows = self.stream.migration(id).await.into_iter().flat_map(|row| row.drain);
        rows.inspect(|row| assert_eq!((row.shard_index, row.stream_key.as_str()), (1, "orders:1"))).collect()
    }

    /// Waits until every group reports exactly these blockers, then asserts that the drain stays
    /// blocked.
    async fn expect_waiting(&self, id: &str, expected: &[Expected<'_>]) {
        let mut last = Vec::new();
        let reported = async || {
            last = self.rows(id).await;
            let matches = |row: &DrainRow| {
                // `since` is set once the routing leases have expired.
                row.since.is_some()
                    && row.waits_for.len() == expected.len()
                    && row.waits_for.iter().zip(expected).all(|(wait, expected)| expected.matches(wait))
            };
            last.len() == self.stream.groups.len() && last.iter().all(matches)
        };
        wait_until(&format!("shard 1 waits for {expected:?}"), reported).await;
        assert!(last.iter().all(|row| !row.empty), "{last:?}");
        self.wait_for_passes(3).await;
        for row in self.stream.migration(id).await {
            assert_eq!((row.state, row.draining_shards.len()), (MigrationState::Draining, 1), "{row:?}");
            assert_eq!(row.waits_for, "shard 1 is not yet drained");
        }
    }

    /// Waits for `times` more reconciliation passes.
    async fn wait_for_passes(&self, times: u64) {
        let passed = async || {
            let metrics = String::from_utf8(self.api().get("/metrics").await.body).unwrap();
            let counter = "rsc_migration_pass_total{outcome=\"done\"} ";
            metrics.lines().find_map(|line| line.strip_prefix(counter)?.parse::<u64>().ok()).unwrap_or(0)
        };
        let before = passed().await;
        wait_until("more passes have run", async || passed().await >= before + times).await;
    }

    async fn expect_completed(&self, id: &str) {
        self.stream.wait_for(id, MigrationState::Deprecated).await;
        self.stream.expect_settled_at(1).await;
    }
}

/// An expected drain blocker in one Redis consumer group.
#[derive(Debug)]
struct Expected<'e> {
    group: &'e str,
    reason: &'e str,
    /// Undelivered messages, pending entries, and pending entries whose message was deleted.
    counts: [u64; 3],
}

impl Expected<'_> {
    fn matches(&self, wait: &DrainWait) -> bool {
        (wait.consumer_group.as_str(), wait.coordinated, wait.reason.as_str())
            == (self.group, true, self.reason)
            && [wait.undelivered, wait.pending, wait.pending_deleted] == self.counts
            && !wait.undelivered_is_at_least
            && !wait.pending_is_at_most
    }
}

const fn waits<'e>(group: &'e str, reason: &'e str, counts: [u64; 3]) -> Expected<'e> {
    Expected { group, reason, counts }
}

#[tokio::test]
async fn reports_but_ignores_dangling_pending_entries() {
    let fixture = Fixture::new(&["a"]).await;
    let (deleted, real) = (fixture.add().await, fixture.add().await);
    fixture.read("a", false).await;
    fixture.redis.command::<u64>(&["XDEL", "orders:1", &deleted]).await;
    let id = fixture.remove("DELETE").await;
    fixture.expect_waiting(&id, &[waits("a", "PENDING", [0, 1, 1])]).await;
    fixture.redis.command::<u64>(&["XDEL", "orders:1", &real]).await;
    fixture.expect_completed(&id).await;
    assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, BTreeSet::from([0]));
}

#[tokio::test]
async fn recreates_destroyed_consumer_group() {
    let fixture = Fixture::new(&["a", "b"]).await;
    fixture.add().await;
    fixture.add().await;
    fixture.read("a", true).await;
    fixture.redis.command::<u64>(&["XGROUP", "DESTROY", "orders:1", "a"]).await;
    let id = fixture.remove("DELETE").await;
    // The group's position is lost, so it restarts from the first message.
    fixture
        .expect_waiting(&id, &[waits("a", "UNDELIVERED", [2, 0, 0]), waits("b", "UNDELIVERED", [2, 0, 0])])
        .await;
    // Repeat during the drain.
    for groups in [&["a"][..], &["b"], &["b", "a"]] {
        for group in groups {
            fixture.redis.command::<u64>(&["XGROUP", "DESTROY", "orders:1", group]).await;
        }
        wait_until("the consumer groups are recreated", async || {
            let info: Vec<redis::Value> = fixture.redis.command(&["XINFO", "GROUPS", "orders:1"]).await;
            info.len() == 2
        })
        .await;
    }
    let readers = fixture.readers().await;
    fixture.expect_completed(&id).await;
    for group in &fixture.stream.groups {
        assert_eq!(fixture.ledger.unread(group), [], "{group}");
    }
    drop(readers);
}
