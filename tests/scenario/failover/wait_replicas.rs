//! With `redis.wait-replicas`, grants and admin changes wait for replicas, while current owners keep
//! reading.

use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, Status};
use rsc_testkit::{
    Api, Daemon, DaemonBuilder, Member, Proxy, RedisCluster, RedisSentinel, RedisServer, SentinelSettings,
    Stream, group_path, heartbeat_until_stable, scale_body, wait_until,
};
use serde_json::json;

/// A replica on a busy machine gets a quarter of this.
const COMMAND_TIMEOUT: &str = "3s";

fn daemon(redis: &RedisSentinel) -> DaemonBuilder {
    let urls = redis.sentinel_urls().join(",");
    Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &urls)
        .set("redis", "sentinel-master", redis.name())
        .long_lease()
        .set("redis", "command-timeout", COMMAND_TIMEOUT)
        .set("redis", "wait-replicas", "1")
}

async fn health(api: &Api) -> serde_json::Value {
    api.get("/coord/v1/monitoring/health").await.success()
}

async fn wait_for_replicas(api: &Api) {
    wait_until("the replicas confirm writes", async || {
        health(api).await["store"]["replicaShortfalls"].is_null()
    })
    .await;
}

#[tokio::test]
async fn withholds_unreplicated_grants() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        // Prevent a failover.
        down_after_ms: 60_000,
        ..Default::default()
    });
    let (one, other) = (daemon(&redis).start(), daemon(&redis).start());
    wait_for_replicas(&one.api()).await;
    let group = one.api().create_stream("orders", 6).await;
    let mut members = vec![Member::new(&one.api(), &group, "a")];
    heartbeat_until_stable(&one.api(), &group, &mut members).await;
    assert_eq!(members[0].owned.len(), 6);
    assert_eq!(health(&one.api()).await["status"], "UP");

    let mut newcomer = Member::new(&one.api(), &group, "b");
    assert_eq!(newcomer.heartbeat().await.status, Status::Ok);
    redis.cut_replication();
    let mut old = members.remove(0);
    // On either coordinator, `a` releases three shards and keeps the rest, but `b` gets none.
    for api in [one.api(), other.api(), one.api(), other.api()] {
        old.connect_to(&api);
        newcomer.connect_to(&api);
        assert_eq!(old.heartbeat().await.status, Status::Ok);
        let response = newcomer.heartbeat().await;
        assert_eq!((response.status, newcomer.owned.len()), (Status::Ok, 0), "{response:?}");
    }
    assert_eq!((old.owned.len(), old.draining.len()), (3, 0));
    let response = newcomer.heartbeat().await;
    assert_eq!(response.assignment.pending_shards.len(), 3, "{response:?}");
    assert!(response.assignment.assigned_shards.is_empty(), "{response:?}");
    for api in [one.api(), other.api()] {
        let health = health(&api).await;
        assert_eq!(
            (&health["status"], &health["unreplicatedGroups"]),
            (&"DEGRADED".into(), &1.into()),
            "{health}"
        );
        assert!(health["reason"].as_str().unwrap().contains("redis.wait-replicas"), "{health}");
        assert!(api.metric("rsc_replica_shortfall_total").await > 0.0);
    }
    one.wait_for_log("commit is under-replicated").await;

    redis.resume(1);
    wait_until("the newcomer has its shards", async || {
        newcomer.heartbeat().await;
        newcomer.owned.len() == 3
    })
    .await;
    for (daemon, member) in [(&one, &mut old), (&other, &mut newcomer)] {
        member.connect_to(&daemon.api());
        assert_eq!(member.heartbeat().await.status, Status::Ok);
        wait_until("the coordinator sees that replication has recovered", async || {
            // Replication is checked only after a metadata change.
            let mut transient = Member::new(&daemon.api(), &group, "c");
            transient.heartbeat().await;
            transient.leave().await;
            health(&daemon.api()).await["status"] == "UP"
        })
        .await;
    }
}

#[tokio::test]
async fn no_coordinator_revokes_a_shard_for_a_member_that_joins_without_replicas() {
    let settings = SentinelSettings { replicas: 1, down_after_ms: 60_000, ..Default::default() };
    let redis = RedisSentinel::start_with(settings);
    let (one, other) = (daemon(&redis).start(), daemon(&redis).start());
    wait_for_replicas(&one.api()).await;
    let group = one.api().create_stream("orders", 6).await;
    let mut members = vec![Member::new(&other.api(), &group, "a")];
    heartbeat_until_stable(&other.api(), &group, &mut members).await;

    redis.cut_replication();
    members.push(Member::new(&one.api(), &group, "b"));
    for _ in 0..3 {
        for member in members.iter_mut().rev() {
            assert_eq!(member.heartbeat().await.status, Status::Ok);
        }
        assert_eq!([members[0].owned.len(), members[1].owned.len()], [6, 0]);
    }

    redis.resume(1);
    wait_until("the new member has its share", async || {
        members[0].heartbeat().await;
        members[1].heartbeat().await;
        members[1].owned.len() == 3
    })
    .await;
}

#[tokio::test]
async fn health_reports_no_loss_for_a_join_that_was_never_confirmed() {
    let settings = SentinelSettings { replicas: 1, down_after_ms: 60_000, ..Default::default() };
    let redis = RedisSentinel::start_with(settings);
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    wait_for_replicas(&api).await;
    let group = api.create_stream("orders", 2).await;
    let mut members = vec![Member::new(&api, &group, "a")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let master = redis.server(redis.master());
    let key = Keys::default().metadata(&group);
    let before_join = master.dump(&key).await.unwrap();
    redis.cut_replication();
    Member::new(&api, &group, "b").heartbeat().await;
    members[0].heartbeat().await;

    master.restore(&key, &before_join).await;

    assert_eq!(members[0].heartbeat().await.status, Status::SyncMetadata);
    assert_eq!(members[0].owned.len(), 2);
    let report = health(&api).await["persistenceProblems"].to_string();
    assert!(!report.contains("lost writes"), "{report}");
}

#[tokio::test]
async fn dead_replica_does_not_delay_renewals() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        down_after_ms: 60_000,
        ..Default::default()
    });
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    wait_for_replicas(&api).await;
    let mut members = Vec::new();
    for number in 0..24 {
        let group = api.create_stream(&format!("orders{number}"), 4).await;
        let mut one = vec![Member::new(&api, &group, "a")];
        heartbeat_until_stable(&api, &group, &mut one).await;
        members.append(&mut one);
    }
    redis.cut_replication();
    let joining: Vec<Member> = members.iter().map(|member| Member::new(&api, member.group(), "b")).collect();
    let all = members.into_iter().chain(joining);
    let tasks = all.map(|mut member| {
        tokio::spawn(async move {
            for _ in 0..4 {
                assert_eq!(member.heartbeat().await.status, Status::Ok);
            }
            (member.id().to_owned(), member.owned.len())
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        let (id, owned) = task.await.unwrap();
        // A shard is not revoked for a member to which it cannot be granted.
        assert_eq!(owned, if id == "a" { 4 } else { 0 });
    }
    // Reporting ownership in a join does not bypass the check.
    let group = rsc_protocol::GroupKey::new("orders0", "orders0").unwrap();
    let mut claims = rsc_testkit::join_request("c");
    claims.owned_shards = (0..4).map(|shard_index| rsc_protocol::ShardRef { shard_index }).collect();
    let response = api.heartbeat(&group, &claims).await;
    assert!(response.assignment.assigned_shards.is_empty(), "{response:?}");
    redis.resume(1);
    wait_for_replicas(&api).await;
    let body = json!({"requestedBy": "test", "reason": "test", "force": true});
    for number in 0..24 {
        let group =
            rsc_protocol::GroupKey::new(format!("orders{number}"), format!("orders{number}")).unwrap();
        api.delete(&group_path(&group), &body).await.success();
    }
    assert_eq!(health(&api).await["unreplicatedGroups"], 0, "deleted groups are not counted");
}

#[tokio::test]
async fn no_change_is_reported_without_replicas() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        down_after_ms: 60_000,
        ..Default::default()
    });
    let master = redis.server(redis.master());
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    wait_for_replicas(&api).await;
    let stream = Stream::create(&api, "orders", 1, &["billing"]).await;
    let group = group_path(stream.group());
    let body = |extra: serde_json::Value| {
        let mut body = json!({"requestedBy": "test", "reason": "test"});
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        body
    };
    master.exec(&["XADD", "orders:0", "1-1", "n", "1"]);
    master.exec(&["XADD", "orders:0", "1-2", "n", "2"]);
    master.exec(&["XREADGROUP", "GROUP", "billing", "a", "STREAMS", "orders:0", ">"]);
    let retention = "/coord/v1/streams/orders/retention";
    api.post(retention, &body(json!({"windowMs": 1_000}))).await.success();

    // The replica stays connected, so it confirms a `WAIT` that follows no write.
    redis.pause(1);
    let pause = format!("{group}/pause");
    for _attempt in 0..2 {
        let message = api.post(&pause, &body(json!({}))).await.expect_error(ErrorCode::RedisUnavailable);
        assert!(message.contains("too few Redis replicas") && message.contains("may have been"), "{message}");
    }
    master.exec(&["XACK", "orders:0", "billing", "1-1"]);
    let changes = [
        ("/coord/v1/streams/orders/scale".to_owned(), scale_body(2)),
        (retention.to_owned(), body(json!({"windowMs": 2_000}))),
        (format!("{group}/skip"), body(json!({"shardIndex": 0, "id": "1-2"}))),
    ];
    for (path, body) in &changes {
        api.post(path, body).await.expect_error(ErrorCode::RedisUnavailable);
    }
    api.try_create_stream("other", 1).await.expect_error(ErrorCode::RedisUnavailable);
    api.delete(&group, &body(json!({}))).await.expect_error(ErrorCode::RedisUnavailable);
    assert_eq!(master.query::<u64>(&["XLEN", "orders:0"]), 2, "the acknowledgement is not confirmed");
    assert!(!master.exists("orders:billing:dlq"));
    assert_eq!(api.get("/coord/v1/streams/orders/producer-routing").await.success()["shardCount"], 1);
    let report = health(&api).await;
    let shortfall = &report["store"]["replicaShortfalls"][0];
    assert_eq!((&shortfall["required"], &shortfall["confirmed"]), (&1.into(), &0.into()), "{report}");
    assert!(report["reason"].as_str().unwrap().contains("streams wait"), "{report}");
    assert_eq!(api.metric("rsc_redis_missing_replicas").await, 1.0);

    redis.resume(1);
    wait_for_replicas(&api).await;
    assert_eq!(api.metric("rsc_redis_missing_replicas").await, 0.0);
    wait_until("the message is trimmed", async || master.query::<u64>(&["XLEN", "orders:0"]) == 1).await;
    for (path, body) in changes.iter().rev() {
        api.post(path, body).await.success();
    }
}

#[tokio::test]
async fn creation_that_loses_the_replica_midway_can_be_repeated() {
    let master = RedisServer::start();
    let replica = master.start_replica();
    let proxy = Proxy::start(master.port());
    let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()])
        .set("redis", "command-timeout", COMMAND_TIMEOUT)
        .set("redis", "wait-replicas", "1")
        .start();
    let api = daemon.api();
    wait_for_replicas(&api).await;
    let mut indexing = proxy.delay_next("SADD");

    let (created, ()) = tokio::join!(api.try_create_stream("orders", 1), async {
        indexing.reached().await;
        replica.kill();
        indexing.release();
    });

    created.expect_error(ErrorCode::RedisUnavailable);
    let _replica = master.start_replica();
    wait_until("the stream is created", async || {
        api.try_create_stream("orders", 1).await.status.is_success()
    })
    .await;
}

#[tokio::test]
async fn changes_wait_for_the_replicas_of_every_node() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls().join(","))
        .long_lease()
        .set("redis", "command-timeout", COMMAND_TIMEOUT)
        .set("redis", "wait-replicas", "1")
        .start();
    let api = daemon.api();
    // Find a stream whose only shard is alone on its node.
    let keys = Keys::default();
    let shared = [cluster.master_of(&keys.groups()), cluster.master_of(&keys.streams())];
    let node = cluster.masters().into_iter().find(|node| !shared.contains(node)).unwrap();
    let is_isolated = |prefix: &String| {
        let others = [format!("{prefix}:billing"), format!("{prefix}:billing:dlq"), prefix.clone()];
        cluster.master_of(&format!("{prefix}:0")) == node
            && others.iter().all(|key| cluster.master_of(key) != node)
    };
    let prefix = (0..).map(|number| format!("orders{number}")).find(is_isolated).unwrap();
    wait_for_replicas(&api).await;
    let stream = Stream::create(&api, &prefix, 1, &["billing"]).await;
    let dead_letters = format!("{prefix}:billing:dlq");
    cluster.command_for::<()>(&dead_letters, &["XADD", &dead_letters, "*", "n", "1"]);
    let length = |key: &str| cluster.command_for::<u64>(key, &["XLEN", key]);
    let replica = cluster.replica_of(node);

    cluster.pause(replica);
    stream.try_scale(&scale_body(2)).await.expect_error(ErrorCode::RedisUnavailable);
    assert_eq!(stream.counts().await, [(1, None)]);
    let redrive = format!("{}/dead-letters/redrive", group_path(stream.group()));
    let body = json!({"requestedBy": "test", "reason": "test", "all": true});
    api.post(&redrive, &body).await.expect_error(ErrorCode::RedisUnavailable);
    assert_eq!((length(&dead_letters), length(&stream.key(0))), (1, 0));

    cluster.resume(replica);
    wait_until("the redrive is finished", async || length(&dead_letters) == 0).await;
    assert_eq!(length(&stream.key(0)), 1);
}

/// Renewals never wait for replicas, so a planned failover can lose them. That must not page.
#[tokio::test]
async fn lost_renewals_start_a_correction_without_an_alert() {
    let redis = RedisSentinel::start_with(SentinelSettings {
        replicas: 1,
        down_after_ms: 60_000,
        ..Default::default()
    });
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    wait_for_replicas(&api).await;
    let group = api.create_stream("orders", 2).await;
    let mut members = vec![Member::new(&api, &group, "a")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let master = redis.server(redis.master());
    let key = Keys::default().metadata(&group);
    let before_renewal = master.dump(&key).await.unwrap();
    members[0].heartbeat().await;

    master.restore(&key, &before_renewal).await;
    members[0].heartbeat().await;
    assert_eq!(api.metric("rsc_correction_started_total").await, 1.0);
    assert_eq!(api.metric("rsc_metadata_version_regression_total").await, 0.0);
    assert_eq!(api.metric("rsc_metadata_loss_detected_total").await, 0.0);
    let health = api.get("/coord/v1/monitoring/health").await.success();
    assert!(!health["persistenceProblems"].to_string().contains("lost writes"), "{health}");
}
