//! `rsc doctor` checks of the index, metadata, mutexes and shards.

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_testkit::{
    Daemon, DoctorReport, Member, Proxy, RedisServer, Stream, Tool, group_path, heartbeat_until_stable,
    wait_until,
};
use serde_json::{Value, json};

/// A four-shard stream with groups `a` (two members) and `b`, and no running coordinator.
struct Fixture {
    redis: RedisServer,
    groups: Vec<GroupKey>,
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let mut daemon = Daemon::redis(&redis).long_lease().start();
        let api = daemon.api();
        let stream = Stream::create(&api, "orders", 4, &["a", "b"]).await;
        let group = stream.group();
        let mut members = vec![Member::new(&api, group, "m0"), Member::new(&api, group, "m1")];
        heartbeat_until_stable(&api, group, &mut members).await;
        // Shut down gracefully: a killed coordinator could leave a mutex behind.
        daemon.terminate();
        daemon.wait_for_exit();
        Fixture { redis, groups: stream.groups }
    }

    fn key(&self) -> String {
        Keys::default().metadata(&self.groups[0])
    }

    async fn run(&self, command: &[&str]) {
        self.redis.command::<redis::Value>(command).await;
    }

    /// Sets a metadata field of group `a`.
    async fn set(&self, field: &str, value: &str) {
        self.run(&["HSET", &self.key(), field, value]).await;
    }

    /// Edits the snapshot of group `a`.
    async fn change(&self, change: impl FnOnce(&mut Value)) {
        let mut aggregate = self.redis.snapshot(&self.groups[0]).await.unwrap();
        change(&mut aggregate);
        self.set("aggregate", &aggregate.to_string()).await;
    }

    async fn doctor(&self) -> DoctorReport {
        Tool::on(&self.redis).set("producer", "publish-margin", "7s").doctor().await
    }

    /// Asserts that this is the only problem apart from `persistence`.
    async fn expect(&self, id: &str, level: &str, part: &str) {
        let report = self.doctor().await;
        report.expect(id, level, part);
        let others = ["persistence", id];
        let problems: Vec<&str> = report.problems().into_iter().filter(|id| !others.contains(id)).collect();
        assert_eq!(problems, [""; 0], "{report:#?}");
    }

    /// Runs `corrupt` and `verify`, then restores the metadata of group `a`.
    async fn with_corruption(&self, corrupt: impl AsyncFnOnce(), verify: impl AsyncFnOnce()) {
        let dump = self.redis.dump(&self.key()).await.unwrap();
        corrupt().await;
        verify().await;
        self.redis.restore(&self.key(), &dump).await;
    }
}

#[tokio::test]
async fn reports_ids_that_are_over_a_minute_ahead_of_the_clock() {
    let fixture = Fixture::new().await;
    let (now, _): (u64, u64) = fixture.redis.command(&["TIME"]).await;
    for (shard, seconds_ahead) in [("orders:0", 55), ("orders:2", 8 * 3_600 + 600)] {
        let id = format!("{}-0", (now + seconds_ahead) * 1_000);
        fixture.run(&["XADD", shard, &id, "key", "a"]).await;
        // Later IDs stay ahead even if the message is gone.
        fixture.run(&["XTRIM", shard, "MAXLEN", "0"]).await;
    }
    fixture.expect("shard.clock", "warning", "the newest ID in shard 2 is up to 8h ").await;
}

#[tokio::test]
async fn reports_index_inconsistencies() {
    let fixture = Fixture::new().await;
    let (key, index) = (fixture.key(), Keys::default().groups());
    fixture.run(&["SREM", &index, &key]).await;
    fixture.expect("index.unindexed", "warning", "group orders:a").await;
    fixture.run(&["SADD", &index, &key, "something else"]).await;
    fixture.expect("index.foreign", "warning", "something else").await;
    fixture.run(&["SREM", &index, "something else"]).await;

    let dump = fixture.redis.dump(&key).await.unwrap();
    fixture.run(&["DEL", &key]).await;
    fixture.expect("index.missing", "error", &key).await;
    let tombstone = Keys::default().tombstone(&fixture.groups[0]);
    let names = ["streamPrefix", "orders", "consumerGroup", "a", "deletedAt", "2026-01-31T12:00:00.000Z"];
    fixture.run(&[&["HSET", &tombstone][..], &names].concat()).await;
    let report = fixture.doctor().await;
    report.expect("index.deleted", "info", "deleted at 2026-01-31T12:00:00.000Z");
    assert_eq!(report.problems(), ["persistence"], "a deleted group needs no action");

    // A restored group that still has its tombstone.
    fixture.redis.restore(&key, &dump).await;
    fixture.expect("metadata.tombstone", "warning", &key).await;
    fixture.run(&["DEL", &tombstone]).await;

    fixture.run(&["DEL", &index]).await;
    fixture.run(&["SET", &index, "x"]).await;
    fixture.expect("index.type", "error", &index).await;
    assert_eq!(fixture.doctor().await.level("index"), None, "a broken index is never ok");
}

#[tokio::test]
async fn reports_empty_index() {
    let fixture = Fixture::new().await;
    fixture.run(&["FLUSHALL"]).await;
    fixture.expect("index.empty", "info", "If there were groups, Redis has lost them: rsc restore").await;
    assert_eq!(fixture.doctor().await.level("index"), None, "an empty index is not reported as ok");
}

#[tokio::test]
async fn ignores_group_that_is_being_created() {
    let fixture = Fixture::new().await;
    let (key, index) = (fixture.key(), Keys::default().groups());
    fixture.run(&["SREM", &index, &key]).await;
    // The entry is missing at the first read and present at the recheck.
    let proxy = Proxy::start(fixture.redis.port());
    let mut scan = proxy.delay_next("SCAN");
    let tool =
        Tool::at(&format!("redis://127.0.0.1:{}", proxy.port())).set("producer", "publish-margin", "7s");
    let add = async {
        scan.reached().await;
        fixture.run(&["SADD", &index, &key]).await;
        scan.release();
    };
    let (report, ()) = tokio::join!(tool.doctor(), add);
    assert_eq!(report.problems(), ["persistence"], "{report:#?}");
}

#[tokio::test]
async fn reports_corrupt_metadata() {
    let fixture = Fixture::new().await;
    let key = fixture.key();
    for (command, id, message) in [
        (&["HSET", &key, "aggregate", "{"][..], "metadata.unreadable", key.as_str()),
        (&["HDEL", &key, "revision"], "metadata.unreadable", "revision is missing"),
        (&["HSET", &key, "schemaVersion", "2"], "metadata.schema", "schemaVersion 2"),
        (&["HSET", &key, "layoutVersion", "4"], "metadata.format", "layoutVersion 4"),
        (&["HSET", &key, "revision", "77"], "metadata.revision", "revision is 77"),
    ] {
        let verify = async || fixture.expect(id, "error", message).await;
        fixture.with_corruption(async || fixture.run(command).await, verify).await;
    }
    fixture
        .with_corruption(
            async || fixture.run(&["HDEL", &key, "layoutVersion"]).await,
            async || {
                let report = fixture.doctor().await;
                report.expect("metadata.format", "info", "absent");
                assert_eq!(report.problems(), ["persistence"]);
            },
        )
        .await;
    fixture
        .with_corruption(
            async || fixture.change(|aggregate| aggregate["consumerGroup"] = json!("other")).await,
            async || fixture.expect("metadata.foreign", "error", "(orders, other)").await,
        )
        .await;
    fixture
        .with_corruption(
            async || {
                fixture.run(&["DEL", &key]).await;
                fixture.run(&["RPUSH", &key, "x"]).await;
            },
            async || fixture.expect("metadata.type", "error", "holds a list").await,
        )
        .await;
    assert_eq!(fixture.doctor().await.problems(), ["persistence"], "the metadata was restored");
}

#[tokio::test]
async fn reports_invariant_violations() {
    let fixture = Fixture::new().await;
    let key = fixture.key();
    fixture.run(&["PEXPIRE", &key, "600000"]).await;
    fixture.expect("metadata.ttl", "error", &key).await;
    fixture.run(&["PERSIST", &key]).await;

    fixture
        .with_corruption(
            async || {
                fixture
                    .change(|aggregate| {
                        let shards = aggregate["members"]["m0"]["currentAssignment"].clone();
                        aggregate["members"]["m1"]["currentAssignment"] = shards;
                    })
                    .await;
            },
            async || {
                let report = fixture.doctor().await;
                let held = report.findings.iter().filter(|finding| finding.id == "invariant.one-holder");
                assert_eq!(held.count(), 2, "two shards: {report:#?}");
                assert!(report.problems().iter().all(|id| {
                    ["persistence", "invariant.one-holder", "invariant.drain-clock"].contains(id)
                }));
                assert_eq!(report.level("records"), None);
            },
        )
        .await;
    fixture
        .with_corruption(
            async || {
                fixture.change(|aggregate| aggregate["targetAssignments"]["m0"] = json!([])).await;
            },
            async || {
                let report = fixture.doctor().await;
                report.expect("invariant.legal-target", "error", "orders:a");
                report.expect("invariant.legal-target", "error", "unassigned shards: ");
                for finding in &report.findings {
                    let is_debug = ["{", "[\"", "ShardSet", "Some(", "None"];
                    let message = finding.message.as_str();
                    assert!(
                        !finding.id.starts_with("invariant.")
                            || !is_debug.iter().any(|it| message.contains(it)),
                        "{message}"
                    );
                }
                report.expect("invariant.balanced-target", "error", "orders:a");
            },
        )
        .await;

    fixture
        .with_corruption(
            async || fixture.set("updatedAt", "2099-01-01T00:00:00.000Z").await,
            async || {
                fixture.expect("metadata.clock", "warning", &key).await;
            },
        )
        .await;
    fixture
        .with_corruption(
            async || {
                fixture
                    .change(|aggregate| {
                        aggregate["metadataCorrection"] = json!({"requestedAt": "2026-01-31T12:00:00.000Z"});
                    })
                    .await;
            },
            async || fixture.expect("metadata.correction", "warning", "Members are resynchronising").await,
        )
        .await;
    // Shard counts differ although no resize is in progress.
    fixture
        .with_corruption(
            async || {
                fixture
                    .change(|aggregate| {
                        aggregate["shardCount"] = json!(3);
                        aggregate["members"] = json!({});
                        aggregate["targetAssignments"] = json!({});
                    })
                    .await;
            },
            async || fixture.expect("stream.count", "warning", "orders:a: 3, orders:b: 4").await,
        )
        .await;
}

#[tokio::test]
async fn reports_stuck_mutexes() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    let forgotten = GroupKey::new("unknown", "nowhere").unwrap();
    for mutex in [keys.mutex(&fixture.groups[1]), keys.stream_mutex("orders"), keys.mutex(&forgotten)] {
        fixture.run(&["SET", &mutex, "i:token", "PX", "5000"]).await;
        assert_eq!(fixture.doctor().await.problems(), ["persistence"], "a normal TTL is not a problem");
        fixture.run(&["SET", &mutex, "i:token until 1"]).await;
        assert_eq!(fixture.doctor().await.problems(), ["persistence"], "a deadline replaces the TTL");
        fixture.run(&["SET", &mutex, "i:token", "PX", "3600000"]).await;
        fixture.expect("mutex.ttl", "error", &mutex).await;
        fixture.run(&["SET", &mutex, "i:token"]).await;
        fixture.expect("mutex.ttl", "error", &mutex).await;
        fixture.run(&["DEL", &mutex]).await;
        fixture.run(&["SADD", &mutex, "x"]).await;
        fixture.expect("mutex.type", "error", &mutex).await;
        fixture.run(&["DEL", &mutex]).await;
    }
}

#[tokio::test]
async fn reports_broken_shards() {
    let fixture = Fixture::new().await;
    fixture.run(&["XGROUP", "DESTROY", "orders:1", "a"]).await;
    fixture.expect("shard.missing", "error", "The Redis consumer group is missing. In shard 1").await;
}

#[tokio::test]
async fn reports_messages_in_removed_shards() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(2_000, 4_000).short_routing_ttl().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["a", "b"]).await;
    stream.scale_with(2, &json!({})).await;
    wait_until("the shards are retired", async || {
        let migrations =
            format!("{}/migrations", group_path(stream.group()).replace("/v1/", "/v1/monitoring/"));
        api.get(&migrations).await.success()["migrations"][0]["state"] == "DEPRECATED"
    })
    .await;
    let tool = Tool::on(&redis).set("producer", "publish-margin", "7s");
    assert_eq!(tool.doctor().await.problems(), ["persistence"], "an empty removed shard is not a problem");
    let run = async |command: &str| {
        redis.command::<redis::Value>(&command.split(' ').collect::<Vec<_>>()).await;
    };
    // Write to a removed shard, and to one that the metadata has never listed.
    run("XADD orders:3 * k v").await;
    run("XADD orders:9 8-0 k v").await;
    run("XGROUP CREATE orders:9 a 0").await;
    // Another application's stream.
    run("XADD orders:10 8-0 k v").await;
    let report = tool.doctor().await;
    assert!(report.expect("shard.unread", "error", "orders/a").message.starts_with("Messages are stranded"));
    let unread = report.findings.iter().filter(|finding| finding.id == "shard.unread");
    let subjects: Vec<&str> = unread.map(|finding| finding.subject.as_str()).collect();
    assert_eq!(subjects, ["orders/a", "orders/b", "orders:9"]);
}
