//! Kills the coordinator just before and just after it commits each migration step. A restarted or
//! peer coordinator must resume the migration.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{Fleet, StepFaults};
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Consumer, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, MessageLedger, Observer, Producer,
    RedisServer, Refresh, ShardReader, Stream, encode, group_path, scale_body, settle, wait_until,
};
use serde_json::{Value, json};

fn configure(daemon: DaemonBuilder) -> DaemonBuilder {
    let daemon = daemon.lease(3_000, 6_000).short_routing_ttl();
    // Killed coordinators leave their mutexes behind.
    daemon.set("coordination", "mutex-ttl", "800ms").set("redis", "command-timeout", "600ms")
}

/// A stream with running consumers, and coordinators that crash on demand.
struct Fixture {
    redis: RedisServer,
    fleet: Fleet,
    faults: StepFaults,
    stream: Stream,
    balancer: LoadBalancer,
    ledger: MessageLedger,
    factories: Vec<(ConsumerFactory, Vec<Consumer>)>,
}

impl Fixture {
    async fn new(shards: u32, instances: usize) -> Self {
        let redis = RedisServer::start();
        let mut creator = configure(Daemon::redis(&redis)).start();
        let stream = Stream::create(&creator.api(), "orders", shards, &["a", "b"]).await;
        creator.kill();
        let (balancer, ledger) = (LoadBalancer::new(&[]), MessageLedger::default());
        let faults = StepFaults::new(&stream.groups);
        let fleet = Fleet::start(&redis, instances, &faults, &balancer, configure).await;
        let reader = ShardReader::new(&redis, &ledger).await;
        let mut factories = Vec::new();
        for group in &stream.groups {
            let mut factory = ConsumerFactory::with_reader(group, &balancer, &reader);
            factory.request_timeout = Duration::from_secs(1);
            let consumers = factory.start_many(2);
            settle(&fleet.api(), group, &consumers, shards as usize).await;
            factories.push((factory, consumers));
        }
        Fixture { redis, fleet, faults, stream, balancer, ledger, factories }
    }

    /// Posts `body` to `path`, crashes at each of `steps`, and waits until the stream has `shards`
    /// shards.
    async fn run_with_crashes(&mut self, steps: &[&str], path: &str, body: &Value, shards: u32) {
        let producer =
            Producer::new(&self.redis, self.stream.group(), &self.balancer, &self.ledger, Refresh::Late)
                .await;
        let producer = producer.run(Duration::from_millis(20));
        let mut observers = Vec::new();
        for group in &self.stream.groups {
            observers.push(Observer::start(&self.redis, group).await);
        }
        let before = self.fleet.restarts;
        let existing = self.migrations().await;
        self.faults.crash_at(steps);
        self.fleet.post_until_accepted(path, body).await;
        self.settle_at(shards).await;
        self.wait_for_crashes().await;
        self.fleet.wait_for_restarts(before + self.faults.planned_crashes().len()).await;
        self.faults.crash_at(&[]);
        // A crash must not start a second migration.
        let is_new = usize::from(path == self.scale_path());
        assert_eq!(self.migrations().await, existing.map(|existing| existing + is_new));
        wait_until("enough messages are published", async || self.ledger.len() > 50).await;
        producer.stop().await;
        self.expect_settled_at(shards).await;
        for observer in observers {
            observer.stop().await;
        }
    }

    /// The last crash is recorded slightly after its commit becomes visible.
    async fn wait_for_crashes(&self) {
        let planned = self.faults.planned_crashes();
        wait_until("all planned crashes have happened", async || self.faults.crashes() == planned).await;
    }

    /// Returns the number of stored migrations per group.
    async fn migrations(&self) -> [usize; 2] {
        let mut counts = [0; 2];
        for (count, group) in counts.iter_mut().zip(&self.stream.groups) {
            let snapshot = self.redis.snapshot(group).await.unwrap_or_default();
            *count = snapshot["migrations"].as_object().map_or(0, serde_json::Map::len);
        }
        counts
    }

    async fn settle_at(&mut self, shards: u32) {
        let (redis, groups) = (&self.redis, &self.stream.groups);
        let has_settled = async || {
            for group in groups {
                let snapshot = redis.snapshot(group).await.unwrap_or_default();
                if snapshot["shardCount"] != shards || !snapshot["activeReshardingId"].is_null() {
                    return false;
                }
            }
            true
        };
        self.fleet.supervise_until("the stream has settled", has_settled).await;
    }

    async fn expect_settled_at(&mut self, shards: u32) {
        self.stream.connect_to(&self.fleet.api());
        self.stream.expect_settled_at(shards).await;
        for (factory, consumers) in &self.factories {
            settle(&self.stream.api, &factory.group, consumers, shards as usize).await;
        }
        self.ledger.expect_all_read(&self.stream.groups).await;
        for (factory, _) in &self.factories {
            factory.journal.expect_no_overlap();
        }
    }

    fn scale_path(&self) -> String {
        format!("/coord/v1/streams/{}/scale", encode(&self.stream.prefix))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scale_out_resumes_after_restart() {
    let mut fixture = Fixture::new(2, 1).await;
    let path = fixture.scale_path();
    fixture
        .run_with_crashes(&["prepare", "provisioned", "activate", "finish"], &path, &scale_body(4), 4)
        .await;
    assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, (0..4).collect());
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scale_out_rollback_resumes_on_peer() {
        let mut fixture = Fixture::new(2, 2).await;
        let mut body = scale_body(4);
        body["deprecatedAfter"] = json!("2100-01-01T00:00:00Z");
        let id = fixture.fleet.scale("orders", &body).await["reshardingId"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let path = format!("{}/migrations/{}/rollback", group_path(fixture.stream.group()), encode(&id));
        let body = json!({"requestedBy": "test", "reason": "test"});
        fixture.run_with_crashes(&["rollback", "restore-count", "retire", "finish"], &path, &body, 2).await;
        for row in fixture.stream.migration(&id).await {
            assert_eq!(row.state, MigrationState::RolledBack, "{row:?}");
        }
    }

    /// The steps before the drain are those of a scale-out.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scale_in_resumes_on_peer() {
        let mut fixture = Fixture::new(4, 2).await;
        let path = fixture.scale_path();
        let mut body = scale_body(2);
        body["retire"] = json!("DELETE");
        fixture.run_with_crashes(&["begin-drain", "retire", "begin-delete", "finish"], &path, &body, 2).await;
        assert_eq!(fixture.stream.shard_keys(&fixture.redis).await, BTreeSet::from([0, 1]));
    }
}
