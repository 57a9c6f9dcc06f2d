//! A Redis node that is filling up, is full or may evict messages.

use reqwest::Method;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::instance::{Health, HealthStatus};
use rsc_protocol::memory::{MemoryCondition, MemoryHolder};
use rsc_protocol::problems::{Action, ProblemKind, Severity};
use rsc_testkit::{
    Api, Cli, Daemon, Member, RedisCluster, RedisServer, Stream, heartbeat_until_stable, wait_until,
};
use serde_json::{Value, json};

const HEALTH: &str = "/coord/v1/monitoring/health";

/// Adds `megabytes` of messages, in 1,000 messages per megabyte.
fn add(redis: &RedisServer, key: &str, megabytes: u32) {
    let script = "for i = 1, 1000 do redis.call('XADD', KEYS[1], '*', 'a', string.rep('x', 1000)) end";
    for _ in 0..megabytes {
        redis.exec(&["EVAL", script, "1", key]);
    }
}

/// Sets `maxmemory` so that 95% of it is used.
fn fill(redis: &RedisServer) {
    fill_to(redis, 95);
}

fn fill_to(redis: &RedisServer, percent: u64) {
    let info: String = redis.query(&["INFO", "memory"]);
    let used: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
    redis.exec(&["CONFIG", "SET", "maxmemory", &(used * 100 / percent).to_string()]);
}

/// Creates a stream whose group has acknowledged all of its messages.
async fn acknowledged_stream(api: &Api, redis: &RedisServer, prefix: &str, window: Value, megabytes: u32) {
    Stream::create(api, prefix, 1, &["reader"]).await;
    let request = json!({"windowMs": window, "requestedBy": "test", "reason": "test"});
    api.post(&format!("/coord/v1/streams/{prefix}/retention"), &request).await.success();
    let key = format!("{prefix}:0");
    add(redis, &key, megabytes);
    redis.exec(&["XGROUP", "SETID", &key, "reader", "$"]);
}

#[tokio::test]
async fn filling_node_shows_in_every_view() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "100ms");
    let daemon = daemon.set("lag", "stall-timeout", "5m").start();
    let api = daemon.api();
    Stream::create(&api, "orders", 2, &["billing"]).await;
    Stream::create(&api, "empty", 1, &["reader"]).await;
    add(&redis, "orders:0", 10);
    add(&redis, "orders:1", 10);
    acknowledged_stream(&api, &redis, "audit", json!(3_600_000), 10).await;
    acknowledged_stream(&api, &redis, "clicks", Value::Null, 5).await;
    add(&redis, "orders:billing:dlq", 2);
    assert_eq!(api.get(HEALTH).await.parse::<Health>().memory_problems, []);

    let expected = [
        ("orders", 20_000, MemoryHolder::Backlog, Some("billing")),
        ("audit", 10_000, MemoryHolder::RetentionWindow, None),
        ("clicks", 5_000, MemoryHolder::NoRetention, None),
        ("orders", 2_000, MemoryHolder::DeadLetters, Some("billing")),
    ];
    wait_until("health lists the streams", async || {
        fill(&redis);
        let health: Health = api.get(HEALTH).await.parse();
        let streams = health.memory_problems.iter().flat_map(|node| &node.largest_streams);
        let rows = streams
            .map(|row| (row.stream_prefix.as_str(), row.length, row.held_by, row.consumer_group.as_deref()));
        rows.eq(expected) && health.status == HealthStatus::Degraded
    })
    .await;

    let cli = Cli::for_daemon(&daemon);
    for (command, detail) in [
        (&["health"][..], "no retention"),
        (&["health"], "retention window: rsc retention audit"),
        (&["lag"], "dead letters of group \"billing\""),
        (&["groups"], "Shrink the largest streams"),
        (&["lag", "orders", "billing"], "REDIS_MEMORY: Redis is filling up"),
    ] {
        let output = cli.run(command).await.stdout;
        assert!(output.contains("% of maxmemory") && output.contains(detail), "{command:?}: {output}");
    }
    let groups = cli.run(&["groups"]).await.stdout;
    assert_eq!(groups.matches("Redis is filling up").count(), 1, "{groups}");
    for stream in ["audit", "empty"] {
        let output = cli.run(&["describe", stream, "reader"]).await.stdout;
        assert!(!output.contains("REDIS_MEMORY"), "{output}");
    }
    assert!(
        api.metric("rsc_redis_memory_used_bytes").await / api.metric("rsc_redis_memory_max_bytes").await
            > 0.9
    );
    assert_eq!(api.metric("rsc_redis_large_stream_length").await, 37_000.0);

    redis.exec(&["CONFIG", "SET", "maxmemory", "1gb"]);
    wait_until("the node is no longer listed", async || {
        api.get(HEALTH).await.parse::<Health>().memory_problems.is_empty()
    })
    .await;
}

#[tokio::test]
async fn group_that_fills_redis_gets_the_step_of_its_own_problem() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "100ms").start();
    let api = daemon.api();
    Stream::create(&api, "orders", 1, &["billing"]).await;
    add(&redis, "orders:0", 10);
    let wait_for_action = async |expected: Action| {
        wait_until("the shard's problem and the node's stream have the step", async || {
            fill_to(&redis, 77);
            let health: Health = api.get(HEALTH).await.parse();
            let problems = health.group_warnings.iter().flat_map(|group| &group.problems);
            let of_shards = problems.filter(|problem| problem.kind == ProblemKind::RedisMemory);
            let streams = health.memory_problems.iter().flat_map(|node| &node.largest_streams);
            let steps = of_shards.flat_map(|problem| &problem.next_step);
            let steps = steps.chain(streams.map(|stream| &stream.next_step));
            steps.map(|step| &step.action).eq([&expected; 3])
        })
        .await;
    };
    wait_for_action(Action::ShowMembers).await;
    Cli::for_daemon(&daemon).run(&["pause", "orders", "billing"]).await.expect_success();
    wait_for_action(Action::Resume).await;
    rsc_testkit::Tool::on(&redis).doctor().await.expect("memory", "warning", "Redis is filling up");
}

/// Returns the kind and severity of the first problem of a stream's group `g`.
async fn first_problem(api: &Api, stream: &str) -> Option<(ProblemKind, Severity)> {
    let path = format!("/coord/v1/monitoring/streams/{stream}/groups/g");
    let group: GroupResponse = api.get(&path).await.parse();
    group.problems.first().map(|problem| (problem.kind, problem.severity))
}

#[tokio::test]
async fn full_node_is_the_first_error_of_the_groups_with_shards_on_it() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
    let daemon = daemon.long_lease().set("lag", "sample-interval", "100ms").start();
    let api = daemon.api();
    let full = cluster.master_of("orders:0");
    let names = (0..).map(|number| format!("other{number}"));
    let other = names.take(100).find(|name| cluster.master_of(&format!("{name}:0")) != full).unwrap();
    for stream in ["orders", &other] {
        Stream::create(&api, stream, 1, &["g"]).await;
    }
    let error = Some((ProblemKind::RedisMemory, Severity::Error));

    cluster.node(full).exec(&["CONFIG", "SET", "maxmemory", "1"]);
    wait_until("the group has the error", async || first_problem(&api, "orders").await == error).await;
    assert_ne!(first_problem(&api, &other).await, error);
    assert_eq!(api.get(HEALTH).await.parse::<Health>().status, HealthStatus::Degraded);
    wait_until("the alert's metric is set", async || api.metric("rsc_redis_out_of_memory").await == 1.0)
        .await;

    cluster.node(full).exec(&["CONFIG", "SET", "maxmemory", "0"]);
    wait_until("the error ends", async || first_problem(&api, "orders").await != error).await;
}

#[tokio::test]
async fn eviction_policy_is_reported_without_the_config_command() {
    let redis = RedisServer::start_with(&[
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "allkeys-lru",
        "--rename-command",
        "CONFIG",
        "HIDDEN",
    ]);
    let daemon = Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "100ms").start();
    let cli = Cli::for_daemon(&daemon);
    let detail = "has maxmemory-policy allkeys-lru, so it can delete unprocessed messages when it is full.";
    daemon.wait_for_log(detail).await;
    let created = cli.run(&["create", "orders", "g"]).await.expect_success();
    assert!(created.stderr.contains(detail), "{created:?}");
    rsc_testkit::Tool::on(&redis).doctor().await.expect("eviction", "warning", detail);
    let names_policy = async |command: &[&str]| cli.run(command).await.stdout.contains(detail);
    wait_until("health names the policy", async || names_policy(&["health"]).await).await;
    assert!(names_policy(&["describe", "orders", "g"]).await);
    assert_eq!(daemon.api().get(HEALTH).await.parse::<Health>().status, HealthStatus::Up);
    assert_eq!(daemon.api().metric("rsc_redis_may_evict").await, 1.0);

    redis.exec(&["HIDDEN", "SET", "maxmemory-policy", "volatile-lru"]);
    wait_until("the warning ends", async || !names_policy(&["health"]).await).await;
}

#[tokio::test]
async fn missing_limit_is_a_warning_unless_it_is_hidden() {
    const WARNING: &str = "maxmemory is not set";
    let redis = RedisServer::start_with(&["--maxmemory", "0"]);
    let daemon = Daemon::redis(&redis).long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    assert!(cli.run(&["create", "orders", "g"]).await.expect_success().stderr.contains(WARNING));
    let health_warns = async || cli.run(&["health"]).await.expect_success().stdout.contains(WARNING);
    wait_until("health has the warning", health_warns).await;
    let health: Health = daemon.api().get(HEALTH).await.parse();
    assert_eq!(
        (health.status, health.memory_problems[0].condition),
        (HealthStatus::Up, MemoryCondition::NoLimit)
    );
    assert_eq!(daemon.api().metric("rsc_redis_may_evict").await, 0.0);
    assert!(!cli.run(&["describe", "orders", "g"]).await.expect_success().stdout.contains(WARNING));

    redis.exec(&["ACL", "SETUSER", "default", "-info"]);
    assert!(!cli.run(&["create", "clicks", "g"]).await.expect_success().stderr.contains(WARNING));
    wait_until("the warning ends", async || !health_warns().await).await;
}

#[tokio::test]
async fn key_that_fills_redis_is_named_only_to_those_who_may_see_keys() {
    let users = "[security]\nusers = [\n\
        { username = 'root', password = 'pw', roles = ['ADMIN'] },\n\
        { username = 'viewer', password = 'pw', roles = ['READ'] },\n]\n";
    let redis = RedisServer::start();
    let builder = || Daemon::redis(&redis).long_lease().set("lag", "sample-interval", "100ms");
    let open = builder().start();
    let stream = Stream::create(&open.api(), "orders", 1, &["billing"]).await;
    let member = Member::without_instance_id(&open.api(), stream.group(), "m1");
    heartbeat_until_stable(&open.api(), stream.group(), &mut [member]).await;
    let secure = builder().secure(users).start();
    redis.exec(&["XADD", "orders:0", "5-0", "a", "b"]);
    add(&redis, "orders:0", 10);
    // The owner has stopped reading, although it has idle handlers.
    redis.exec(&["XREADGROUP", "GROUP", "billing", "m1", "COUNT", "1000", "STREAMS", "orders:0", ">"]);
    let row = json!({"id": "5-0", "state": "FAILING", "key": "s3cret", "attempts": 1, "queueLength": 900});
    let report = json!({"memberId": "m1", "hasIdleHandlers": true, "keys": [row]});
    redis.exec(&["HSET", "orders:{orders:0}:billing:mailbox", "report", &report.to_string()]);

    let api = secure.api();
    let get = async |user: &str, path: &str| {
        let request = api.request(Method::GET, &format!("/coord/v1/monitoring/{path}"));
        api.send(request.basic_auth(user, Some("pw"))).await.success().to_string()
    };
    let cli = Cli::for_daemon(&open);
    wait_until("both instances name the key", async || {
        fill(&redis);
        get("root", "health").await.contains("s3cret")
            && cli.run(&["health"]).await.stdout.contains("key: \"s3cret\"")
    })
    .await;
    for path in ["health", "lag", "groups", "streams/orders/groups/billing"] {
        assert!(get("root", path).await.contains(r#""key":"s3cret""#), "{path}");
        let text = get("viewer", path).await;
        assert!(text.contains("discard its backlog") && !text.contains("s3cret"), "{path}: {text}");
    }
    assert!(!secure.log().contains("s3cret"));
}

#[tokio::test]
async fn small_stream_is_not_blamed_for_other_keys() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).set("lag", "sample-interval", "100ms").start();
    let api = daemon.api();
    Stream::create(&api, "orders", 1, &["billing"]).await;
    redis.exec(&["XADD", "orders:0", "*", "a", "b"]);
    redis.exec(&["SETRANGE", "cache", "20000000", "x"]);
    let mut text = String::new();
    wait_until("the group's node is filling", async || {
        fill(&redis);
        text = api.get(HEALTH).await.success().to_string();
        text.contains("REDIS_MEMORY")
    })
    .await;
    assert!(text.contains("redis-cli --memkeys") && !text.contains("heldBy"), "{text}");
    let lag = api.get("/coord/v1/monitoring/streams/orders/groups/billing/lag").await.success().to_string();
    assert!(!lag.contains("REDIS_MEMORY"), "{lag}");
}

#[tokio::test]
async fn filling_node_lists_only_the_callers_streams() {
    let users = "[security]\nusers = [\n\
        { username = 'root', password = 'pw', roles = ['ADMIN'] },\n\
        { username = 'shop', password = 'pw', roles = ['READ'], streams = ['orders'] },\n]\n";
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).secure(users).set("lag", "sample-interval", "100ms").start();
    let api = daemon.api();
    for stream in ["orders", "secret"] {
        let request = api.request(Method::POST, &format!("/coord/v1/streams/{stream}/groups/g"));
        let body = json!({"initialShardCount": 1, "requestedBy": "test"});
        api.send(request.basic_auth("root", Some("pw")).json(&body)).await.success();
    }
    add(&redis, "secret:0", 20);
    add(&redis, "orders:0", 1);
    let get = async |user: &str, path: &str| {
        let request = api.request(Method::GET, &format!("/coord/v1/monitoring/{path}"));
        api.send(request.basic_auth(user, Some("pw"))).await.success()
    };
    wait_until("both streams are listed", async || {
        fill(&redis);
        get("root", "health").await["memoryProblems"][0]["largestStreams"][1].is_object()
    })
    .await;
    for path in ["health", "lag", "groups"] {
        let text = get("shop", path).await.to_string();
        assert!(text.contains("% of maxmemory") && !text.contains("secret"), "{path}: {text}");
    }
}
