//! Lag samples, message-flow health, shard repair and warnings about unread messages.

use std::time::Instant;

use reqwest::Method;
use rsc_protocol::lag::{GroupLag, LagHistory};
use rsc_protocol::problems::{Action, Problem, ProblemKind as Kind};
use rsc_protocol::resize::MigrationState;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{
    Api, Cli, Daemon, DaemonBuilder, Member, RedisCluster, RedisServer, Stream, group_path,
    heartbeat_until_stable, monitoring_path, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const HEALTH: &str = "/coord/v1/monitoring/health";

fn daemon(redis: &RedisServer) -> DaemonBuilder {
    let daemon = Daemon::redis(redis).long_lease().short_routing_ttl();
    daemon.set("lag", "sample-interval", "50ms").set("lag", "stall-timeout", "1s")
}

async fn run(redis: &RedisServer, command: &str) {
    let _: redis::Value = redis.command(&command.split(' ').collect::<Vec<_>>()).await;
}

async fn add(redis: &RedisServer, key: &str, count: u32) {
    let script = format!("for i = 1, {count} do redis.call('XADD', KEYS[1], '*', 'a', 'b') end");
    let _: redis::Value = redis.command(&["EVAL", &script, "1", key]).await;
}

/// Waits for a sample that satisfies `condition`.
async fn sample(api: &Api, group: &GroupKey, condition: impl Fn(&GroupLag) -> bool) -> GroupLag {
    let mut found = None;
    wait_until("the sample is as expected", async || {
        let lag: GroupLag = api.get(&format!("{}/lag", monitoring_path(group))).await.parse();
        found = Some(lag).filter(&condition);
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// Returns whether the group has been sampled, and is neither degraded nor behind.
fn flows(lag: &GroupLag) -> bool {
    lag.total.is_some()
        && !lag.problems.iter().any(|problem| problem.is_error() || problem.kind == Kind::Behind)
}

/// Waits for an error that satisfies `condition`.
async fn error(api: &Api, group: &GroupKey, condition: impl Fn(&Problem) -> bool) -> Problem {
    let is_wanted = |problem: &Problem| problem.is_error() && condition(problem);
    let lag = sample(api, group, |lag| lag.problems.iter().any(is_wanted)).await;
    lag.problems.into_iter().find(is_wanted).unwrap()
}

async fn problem(api: &Api, group: &GroupKey, kind: Kind) -> Problem {
    error(api, group, |problem| problem.kind == kind).await
}

/// Creates `orders` with three shards and these groups. Member `m1` owns the first group's shards.
async fn consumed_stream(api: &Api, groups: &[&str]) -> Stream {
    let stream = Stream::create(api, "orders", 3, groups).await;
    heartbeat_until_stable(api, stream.group(), &mut [Member::new(api, stream.group(), "m1")]).await;
    stream
}

#[tokio::test]
async fn every_instance_keeps_a_history_until_the_group_is_deleted() {
    let redis = RedisServer::start();
    let daemons = [daemon(&redis).start(), daemon(&redis).start()];
    let api = daemons[0].api();
    let stream = Stream::create(&api, "orders", 1, &["billing"]).await;
    let path = format!("{}/lag/history", monitoring_path(stream.group()));
    add(&redis, "orders:0", 3).await;
    for daemon in &daemons {
        wait_until("the history has the lag", async || {
            let history: LagHistory = daemon.api().get(&path).await.parse();
            history.points.last().is_some_and(|point| point.lag == 3)
        })
        .await;
    }
    let audit_fields = json!({"requestedBy": "test", "reason": "test"});
    api.delete(&group_path(stream.group()), &audit_fields).await.success();
    api.get(&path).await.expect_error(ErrorCode::GroupNotFound);
}

#[tokio::test]
async fn error_and_tenant_of_a_problem_need_the_messages_role() {
    let users = "[security]\nusers = [\n\
        { username = 'root', password = 'pw', roles = ['ADMIN'] },\n\
        { username = 'viewer', password = 'pw', roles = ['READ'] },\n]\n";
    let redis = RedisServer::start();
    let open = daemon(&redis).start();
    let stream = Stream::create(&open.api(), "orders", 3, &["billing"]).await;
    let member = Member::without_instance_id(&open.api(), stream.group(), "m1");
    heartbeat_until_stable(&open.api(), stream.group(), &mut [member]).await;
    let secure = daemon(&redis).secure(users).start();
    run(&redis, "XADD orders:1 5-0 a b").await;
    run(&redis, "XREADGROUP GROUP billing m1 STREAMS orders:1 >").await;
    let row =
        json!({"id": "5-0", "state": "FAILING", "attempts": 1, "lastError": "s3cret", "queueLength": 1});
    let report = json!({"memberId": "m1", "harmed": {"failing": 10, "outOf": 10}, "keys": [row]});
    run(&redis, &format!("HSET orders:{{orders:1}}:billing:mailbox report {report}")).await;
    run(&redis, "XADD orders:2 5-0 a b").await;
    run(&redis, "XREADGROUP GROUP billing m1 STREAMS orders:2 >").await;
    let tenants = json!({"separator": ":", "backlogs": [{"hash": 1, "waiting": 10}], "largest": "s3cret"});
    let report = json!({"memberId": "m1", "queuedId": "5-0", "tenants": tenants});
    run(&redis, &format!("HSET orders:{{orders:2}}:billing:mailbox report {report}")).await;

    let api = secure.api();
    let get = async |user: &str, path: &str| {
        let request = api.request(Method::GET, &format!("/coord/v1/monitoring/{path}"));
        api.send(request.basic_auth(user, Some("pw"))).await.success().to_string()
    };
    wait_until("health has the problem", async || get("root", "health").await.contains("FAILING")).await;
    wait_until("a problem names the tenant", async || {
        get("root", "lag").await.contains(r#""tenant":"s3cret""#)
    })
    .await;
    let group =
        ["", "/lag", "/members", "/assignments"].map(|view| format!("streams/orders/groups/billing{view}"));
    for path in group.iter().map(String::as_str).chain(["groups", "lag"]) {
        assert!(get("root", path).await.contains(r#""commonError":"s3cret""#), "{path}");
        let text = get("viewer", path).await;
        assert!(text.contains("1 key is failing") && !text.contains("s3cret"), "{path}: {text}");
    }
    assert!(!get("root", "health").await.contains("s3cret"));
    assert!(secure.log().contains("1 key is failing") && !secure.log().contains("s3cret"));
}

#[tokio::test]
async fn outage_without_pending_messages_is_an_error_until_its_owner_reports_a_success() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["billing"]).await;
    let member = Member::without_instance_id(&api, stream.group(), "m1");
    heartbeat_until_stable(&api, stream.group(), &mut [member]).await;
    let store_harmed = async |keys: u64| {
        let report = json!({"memberId": "m1", "harmed": {"deadLettered": keys, "outOf": 20}});
        run(&redis, &format!("HSET orders:{{orders:1}}:billing:mailbox report {report}")).await;
    };
    let has_outage = |lag: &GroupLag| lag.problems.iter().any(|it| it.kind == Kind::Failing && it.is_error());
    sample(&api, stream.group(), |lag| lag.dead_letters == Some(0)).await;

    store_harmed(10).await;
    add(&redis, "orders:1", 5).await;
    run(&redis, "XREADGROUP GROUP billing m1 NOACK STREAMS orders:1 >").await;
    add(&redis, &rsc_protocol::keys::dead_letter_key(stream.group()), 5).await;
    assert_eq!(sample(&api, stream.group(), has_outage).await.harmed_keys_percent, 50);
    // The error outlasts both the rate of dead letters and the stall timeout.
    let seen_at = Instant::now();
    sample(&api, stream.group(), |lag| {
        assert!(has_outage(lag), "{lag:?}");
        seen_at.elapsed().as_secs() >= 2
    })
    .await;

    store_harmed(0).await;
    sample(&api, stream.group(), |lag| !has_outage(lag)).await;
    let health = Cli::for_urls(&[&daemon.url()]).run(&["health"]).await.stdout;
    assert!(health.contains("is ready\nwarning: orders/billing: DEAD_LETTERS"), "{health}");
}

#[tokio::test]
async fn hung_consumer_shows_in_every_view() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["billing", "idle"]).await;
    let member = Member::without_instance_id(&api, stream.group(), "m1");
    heartbeat_until_stable(&api, stream.group(), &mut [member]).await;
    // The member writes reports, but they do not account for its messages.
    run(&redis, r#"HSET orders:{orders:1}:billing:mailbox report {"memberId":"m1"}"#).await;
    add(&redis, "orders:1", 14_100).await;
    run(&redis, "XREADGROUP GROUP billing m1 COUNT 10 STREAMS orders:1 >").await;

    let billing = stream.group();
    let lag = sample(&api, billing, |lag| {
        // On a slow machine, a stale sample is an error too.
        !lag.stale && lag.problems.iter().any(Problem::is_error) && lag.total.unwrap().pending == 10
    })
    .await;
    let (total, stalled) = (lag.total.unwrap(), &lag.problems[0]);
    assert_eq!((total.lag, total.unread, total.lag_is_at_least), (14_100, 14_090, false));
    assert!((900..600_000).contains(&total.oldest_unacked_age_ms), "{total:?}");
    assert_eq!((stalled.kind, stalled.member_id.as_deref()), (Kind::Stalled, Some("m1")));
    assert_eq!(lag.shards.iter().map(|shard| shard.hot).collect::<Vec<_>>(), [false, true, false]);
    let no_consumer = problem(&api, &stream.groups[1], Kind::NoConsumer).await;
    assert!(no_consumer.next_step.unwrap().text.contains("Start a consumer"));

    wait_until("health names both groups", async || {
        let health = api.get(HEALTH).await.success();
        health["status"] == "DEGRADED" && health["degradedGroups"][1]["consumerGroup"].is_string()
    })
    .await;
    api.get("/readyz").await.success();
    api.get("/livez").await.success();
    for (metric, sum) in
        [("rsc_group_lag", 28_200.0), ("rsc_shard_pending", 10.0), ("rsc_group_degraded", 2.0)]
    {
        wait_until(metric, async || api.metric(metric).await == sum).await;
    }
    assert_eq!(api.metric("rsc_degraded").await, 0.0, "the coordinator itself has no problem");
    let cli = Cli::for_daemon(&daemon);
    for command in [
        "health",
        "scale orders 4 --reason r --dry-run",
        "lag",
        "lag orders billing",
        "describe orders billing",
        "groups",
        "describe orders billing --shard 1",
    ] {
        let text = cli.run(&command.split(' ').collect::<Vec<_>>()).await.expect_success().stdout;
        assert!(text.contains("STALLED: No progress"), "{command}:\n{text}");
    }
    let sorted = cli.run(&["lag", "orders", "billing", "--sort", "lag"]).await.expect_success().stdout;
    assert!(sorted.lines().nth(2).unwrap().starts_with("1 "), "{sorted}");
    let list = cli.run(&["lag", "orders", "--limit", "1", "--output", "json"]).await.expect_success().json();
    assert_eq!((&list["groupCount"], list["groups"].as_array().unwrap().len()), (&json!(2), 1));
    assert_eq!(
        (cli.run(&["lag", "nope"]).await.code, cli.run(&["lag", "orders", "nope"]).await.code),
        (3, 3)
    );

    run(&redis, "XGROUP SETID orders:1 idle $").await;
    sample(&api, &stream.groups[1], flows).await;
}

#[tokio::test]
async fn repair_restores_keys_and_groups_without_skipping() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing", "other"]).await;
    add(&redis, "orders:2", 5).await;
    run(&redis, "XREADGROUP GROUP other a NOACK STREAMS orders:2 >").await;
    run(&redis, "DEL orders:1").await;
    run(&redis, "XGROUP DESTROY orders:2 billing").await;
    for (cause, shard) in [("key does not exist", "1"), ("group does not exist", "2")] {
        let found = error(&api, stream.group(), |problem| problem.detail.contains(cause)).await;
        assert_eq!(found.kind, Kind::ShardMissing);
        assert_eq!((found.shards.to_string().as_str(), found.member_id.as_deref()), (shard, Some("m1")));
        assert_eq!(found.next_step.unwrap().action, Action::RepairShards);
    }
    let cli = Cli::for_daemon(&daemon);
    let repair = async |flags: &[&str]| {
        cli.run(&[&["repair", "shards", "orders", "--reason", "test"], flags].concat()).await
    };
    let plan = repair(&["--dry-run"]).await.expect_success().stdout;
    assert!(plan.contains("\"billing\" at the start of shards 1-2, with 5 messages"), "{plan}");
    run(&redis, "RENAME orders:0 saved").await;
    run(&redis, "SET orders:0 text").await;
    error(&api, stream.group(), |problem| problem.detail.contains("not a stream")).await;
    assert!(repair(&[]).await.stderr.contains("orders:0 holds a string"));
    assert!(!redis.exists("orders:1"), "neither a dry run nor a rejected repair changes anything");
    run(&redis, "RENAME saved orders:0").await;

    repair(&[]).await.expect_success();
    let lag =
        sample(&api, stream.group(), |lag| lag.problems.iter().all(|it| it.kind != Kind::ShardMissing)).await;
    assert_eq!(lag.total.unwrap().lag, 5);
    let other = sample(&api, &stream.groups[1], flows).await;
    assert_eq!(other.total.unwrap().lag, 0, "existing cursors stay");
    let audit = api.get("/coord/v1/monitoring/audit").await.success();
    let entry = &audit["entries"][0]["entry"];
    assert_eq!(
        (&entry["action"], &entry["after"]["groups"][0]["messages"]),
        (&json!("repair_shards"), &json!(5))
    );
    assert_eq!(repair(&["--output", "json"]).await.expect_success().json()["groups"], json!([]));
    let body = json!({"requestedBy": "test", "reason": "test"});
    api.post("/coord/v1/streams/nope/repair", &body).await.expect_error(ErrorCode::StreamNotFound);
}

#[tokio::test]
async fn two_coordinators_sample_and_repair_a_cluster() {
    let cluster = RedisCluster::start();
    let start = || {
        let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
        daemon.long_lease().set("lag", "sample-interval", "50ms").start()
    };
    let (one, other) = (start(), start());
    let group = one.api().create_stream("orders", 6).await;
    for key in (0..6).map(|shard| format!("orders:{shard}")) {
        cluster.command_for::<String>(&key, &["XADD", &key, "*", "a", "b"]);
    }
    cluster.command_for::<u64>("orders:4", &["DEL", "orders:4"]);
    assert_eq!(problem(&other.api(), &group, Kind::ShardMissing).await.shards.to_string(), "4");
    let body = json!({"requestedBy": "test", "reason": "test"});
    one.api().post("/coord/v1/streams/orders/repair", &body).await.success();
    let total = sample(&other.api(), &group, flows).await.total.unwrap();
    assert_eq!((total.lag, total.lag_is_at_least), (5, false));
}

#[tokio::test]
async fn deleting_an_unread_message_in_the_middle_is_not_trimming() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing"]).await;
    sample(&api, stream.group(), |lag| lag.total.is_some()).await;
    let script = "for i = 1, 50 do redis.call('XADD', KEYS[1], i .. '-0', 'n', i) end
                  redis.call('XDEL', KEYS[1], '25-0')";
    redis.exec(&["EVAL", script, "1", "orders:0"]);
    let lag = sample(&api, stream.group(), |lag| lag.total.is_some_and(|total| total.lag == 49)).await;
    assert!(lag.problems.iter().all(|problem| problem.kind != Kind::Trimmed), "{lag:?}");

    run(&redis, "XTRIM orders:0 MINID 11-0").await;
    let message = problem(&api, stream.group(), Kind::Trimmed).await.detail;
    assert!(message.ends_with("trimming removed at least 10 unread messages."), "{message}");
}

#[tokio::test]
async fn deleting_the_last_unread_message_is_not_trimming_once_the_shard_is_empty() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing"]).await;
    let script = "redis.call('XADD', KEYS[1], '*', 'n', 1)
                  redis.call('XDEL', KEYS[1], redis.call('XADD', KEYS[1], '*', 'n', 2))";
    redis.exec(&["EVAL", script, "1", "orders:0"]);
    sample(&api, stream.group(), |lag| lag.total.is_some_and(|total| total.lag == 1)).await;
    run(&redis, "XREADGROUP GROUP billing a NOACK STREAMS orders:0 >").await;
    run(&redis, "XTRIM orders:0 MAXLEN 0").await;
    let lag = sample(&api, stream.group(), |lag| lag.total.is_some_and(|total| total.length == 0)).await;
    // Redis 6.2 does not record deletions.
    let records_deletions = !redis.info("server").unwrap()["redis_version"].starts_with("6.");
    let is_reported = lag.problems.iter().any(|problem| problem.kind == Kind::Trimmed);
    assert!(!(records_deletions && is_reported), "{lag:?}");
}

#[tokio::test]
async fn reports_trimming_of_pending_messages() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing"]).await;
    redis.remove_retention();
    for key in ["orders:0", "orders:1", "orders:2"] {
        let script = "for i = 1, 50 do redis.call('XADD', KEYS[1], i .. '-0', 'n', i) end";
        redis.exec(&["EVAL", script, "1", key]);
        run(&redis, &format!("XREADGROUP GROUP billing dead STREAMS {key} >")).await;
    }
    // Like retention and `XACKDEL`, this removes only acknowledged messages.
    run(&redis, "XACK orders:2 billing 1-0 2-0").await;
    run(&redis, "XDEL orders:2 1-0").await;
    run(&redis, "XTRIM orders:2 MINID 3-0").await;
    run(&redis, "XTRIM orders:0 MAXLEN 0").await;
    run(&redis, "XTRIM orders:1 MAXLEN 10").await;
    let lag = sample(&api, stream.group(), |lag| lag.total.is_some_and(|total| total.length == 58)).await;
    let trimmed = lag.problems.iter().find(|problem| problem.kind == Kind::Trimmed).unwrap();
    assert_eq!((trimmed.is_error(), trimmed.shards.len()), (true, 2), "{lag:?}");
    assert!(trimmed.detail.ends_with("trimming removed at least 90 pending messages."), "{lag:?}");
}

#[tokio::test]
async fn reports_stalled_scale_in_and_late_messages() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["billing"]).await;
    run(&redis, "XGROUP CREATE orders:2 legacy 0").await;
    add(&redis, "orders:2", 250).await;
    run(&redis, "XGROUP SETID orders:2 billing $").await;
    let accepted = stream.scale_with(2, &json!({})).await;
    let expected =
        "waits for group \"legacy\", which is unmanaged, to finish 250 unprocessed messages in shard 2";
    assert!(accepted.warnings.iter().any(|warning| warning.contains(expected)), "{accepted:?}");
    let stalled = problem(&api, stream.group(), Kind::ResizeBlocked).await;
    assert!(stalled.detail.contains("\"legacy\" is not draining shard 2"), "{stalled:?}");
    run(&redis, "XGROUP DESTROY orders:2 legacy").await;
    stream.wait_for(&accepted.resharding_id, MigrationState::Deprecated).await;
    sample(&api, stream.group(), flows).await;
    add(&redis, "orders:2", 1).await;
    let stranded = problem(&api, stream.group(), Kind::Stranded).await;
    assert_eq!(stranded.next_step.unwrap().action, Action::Resize { shard_count: 3 });

    // This is what remains of a seek whose metadata is lost.
    run(&redis, "XGROUP SETID orders:2 billing 0").await;
    wait_until("the advice is to seek", async || {
        let rewound = problem(&api, stream.group(), Kind::Stranded).await;
        matches!(rewound.next_step.unwrap().action, Action::Seek { .. })
    })
    .await;
}

#[tokio::test]
async fn paused_shard_is_not_stuck_until_resumed() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = api.create_stream("orders", 2).await;
    cli.run(&["pause", "orders", "orders", "--shard", "0", "--reason", "test"]).await.expect_success();
    add(&redis, "orders:0", 1).await;
    add(&redis, "orders:1", 1).await;
    assert_eq!(problem(&api, &group, Kind::NoConsumer).await.shards.to_string(), "1");
    run(&redis, "XGROUP SETID orders:1 orders $").await;
    assert!(sample(&api, &group, flows).await.shards[0].paused);
    cli.run(&["resume", "orders", "orders", "--reason", "test"]).await.expect_success();
    assert_eq!(problem(&api, &group, Kind::NoConsumer).await.shards.to_string(), "0");
}

#[tokio::test]
async fn stale_sample_is_not_healthy() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    sample(&api, &group, flows).await;
    run(&redis, "ACL SETUSER default -xinfo").await;
    let lag = sample(&api, &group, |lag| lag.stale).await;
    assert!(
        lag.sample_age_ms.unwrap() >= 1_000
            && lag.problems[0].next_step.as_ref().unwrap().action == Action::RunDoctor,
        "{lag:?}"
    );
    assert_eq!(api.get(HEALTH).await.success()["degradedGroups"][0]["problems"][0]["kind"], "SAMPLE_STALE");
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    assert!(metrics.contains("kind=\"SAMPLE_STALE\"") && !metrics.contains("rsc_group_lag{"), "{metrics}");
    run(&redis, "ACL SETUSER default +@all").await;
    sample(&api, &group, flows).await;
}

#[tokio::test]
async fn degraded_group_keeps_its_series_under_the_cap() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).set("telemetry", "max-metric-groups", "1").start();
    let api = daemon.api();
    consumed_stream(&api, &["billing"]).await;
    api.create_stream("parcels", 1).await;
    add(&redis, "parcels:0", 7).await;
    wait_until("the degraded group is scraped", async || api.metric("rsc_group_lag").await == 7.0).await;
}

#[tokio::test]
async fn sampler_stays_within_its_budget() {
    let redis = RedisServer::start();
    let daemon =
        daemon(&redis).set("lag", "sample-interval", "1ms").set("lag", "max-reads-per-second", "100").start();
    daemon.api().create_stream("orders", 20).await;
    // Each shard costs two XINFO calls, which Redis 6.2 counts together.
    let reads = || redis.call_count("xinfo|stream") + redis.call_count("xinfo") / 2;
    let started = Instant::now();
    // Creating the shards has read them too.
    let earlier_reads = reads();
    wait_until("100 shards were read", async || reads() >= earlier_reads + 100).await;
    // Eight shards are read at once and paid for afterwards, and 20 ms of the budget can be saved up.
    assert!(started.elapsed().as_millis() >= 850, "{:?}", started.elapsed());
}

#[tokio::test]
async fn operations_warn_about_unread_messages() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let expect =
        |warnings: &Value, part: &str| assert!(warnings.to_string().contains(part), "{part}: {warnings}");
    add(&redis, "orders:3", 300).await;
    let created = cli.run(&["create", "orders", "billing", "--shards", "2"]).await.expect_success();
    expect(&json!(created.stderr), "will not read 300 unprocessed messages in shard 3");
    let stream = Stream {
        api: api.clone(),
        prefix: "orders".to_owned(),
        groups: vec![GroupKey::new("orders", "billing").unwrap()],
    };

    run(&redis, "XGROUP CREATE orders:0 legacy 0").await;
    run(&redis, "XGROUP CREATE orders:1 legacy 0").await;
    let missed = "does not exist on shards 2-3, and misses the messages in 2 of 4 shards";
    expect(&json!(stream.plan(4).await.warnings), missed);
    let scaled = stream.scale_with(4, &json!({"deprecatedAfter": "2100-01-01T00:00:00Z"})).await;
    expect(&json!(scaled.warnings), missed);
    let rolled_back = json!(stream.roll_back(&scaled.resharding_id).await.warnings);
    expect(&rolled_back, "which has no consumers, to finish 300 unprocessed messages in shard 3");
    expect(&rolled_back, "will never read 300 unprocessed messages in shard 3");

    let body = json!({"requestedBy": "test", "reason": "test", "force": true});
    let deleted = api.delete(&group_path(stream.group()), &body).await.success();
    expect(&deleted["warnings"], "leaves 300 unprocessed messages in shard 3");

    let parcels = Stream::create(&api, "parcels", 1, &["billing"]).await;
    assert_eq!(parcels.plan(2).await.warnings, [""; 0]);
    add(&redis, "parcels:0", 1).await;
    let emptied = cli.run(&["scale", "parcels", "0", "--reason", "test"]).await.expect_success();
    expect(&json!(emptied.stderr), "to finish 1 unprocessed message in shard 0");
}

#[tokio::test]
async fn dead_letters_and_stream_size_show_in_every_view() {
    let redis = RedisServer::start();
    // A rate covers six samples, within which a busy machine must make all changes and see them.
    let daemon = daemon(&redis).set("lag", "sample-interval", "1s").start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = consumed_stream(&api, &["billing"]).await;
    sample(&api, stream.group(), |lag| lag.dead_letters == Some(0)).await;
    assert_eq!(api.get(&monitoring_path(stream.group())).await.success().get("problems"), None);
    add(&redis, "orders:0", 500).await;
    run(&redis, "XREADGROUP GROUP billing m1 NOACK STREAMS orders:0 >").await;
    add(&redis, "orders:billing:dlq", 500).await;
    let is_flowing = |lag: &GroupLag| {
        [lag.publish_rate, lag.ack_rate, lag.dead_letter_rate]
            .iter()
            .all(|rate| rate.is_some_and(|rate| rate.0 > 0.0))
    };
    assert_eq!(sample(&api, stream.group(), is_flowing).await.dead_letters, Some(500));

    wait_until("the metric", async || api.metric("rsc_group_dead_letters").await == 500.0).await;
    assert_eq!(api.get("/coord/v1/monitoring/lag").await.success()["deadLetters"], 500);
    assert_eq!(
        api.get(&monitoring_path(stream.group())).await.success()["problems"][0]["kind"],
        "DEAD_LETTERS"
    );
    let listed = &api.get("/coord/v1/monitoring/streams").await.success()["streams"][0];
    assert!(listed["length"] == 500 && listed["memoryBytes"].as_u64() > Some(500), "{listed}");
    assert!(listed["publishRate"].is_number(), "{listed}");
    for command in
        ["lag", "lag orders billing", "groups", "describe orders billing", "describe orders billing"]
    {
        let text = cli.run(&command.split(' ').collect::<Vec<_>>()).await.expect_success().stdout;
        assert!(text.contains("500 dead letters"), "{command}: {text}");
        let is_list = !command.contains("billing");
        assert!(is_list || text.contains("rsc dlq list"), "{command}: {text}");
    }
}

#[tokio::test]
async fn reports_trimming_that_a_consumer_has_passed_before_the_next_sample() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing"]).await;
    sample(&api, stream.group(), |lag| lag.total.is_some()).await;
    let script = "for i = 1, 1985 do redis.call('XADD', KEYS[1], 'MAXLEN', 200, '*', 'a', 'b') end
                  redis.call('XREADGROUP', 'GROUP', 'billing', 'm1', 'NOACK', 'STREAMS', KEYS[1], '>')";
    redis.exec(&["EVAL", script, "1", "orders:0"]);
    let message = problem(&api, stream.group(), Kind::Trimmed).await.detail;
    assert!(message.ends_with("trimming removed at least 1785 unread messages."), "{message}");
}

/// Delivers and acknowledges `count` messages of a shard. Unlike `NOACK`, this loses `entries-read`.
fn handle(redis: &RedisServer, key: &str, count: u32) {
    let script = "local read = redis.call('XREADGROUP', 'GROUP', 'billing', 'm1', 'COUNT', ARGV[1], 'STREAMS', KEYS[1], '>')
        for _, message in ipairs(read[1][2]) do redis.call('XACK', KEYS[1], 'billing', message[1]) end";
    redis.exec(&["EVAL", script, "1", key, &count.to_string()]);
}

/// Handles 5,000 messages in each of shards 0 and 1, and trims those of shard 0.
async fn handle_and_trim(redis: &RedisServer) {
    for key in ["orders:0", "orders:1"] {
        add(redis, key, 5_000).await;
        handle(redis, key, 5_000);
    }
    run(redis, "XTRIM orders:0 MAXLEN 0").await;
}

/// Checks the figures after `handle_and_trim`, on a server that may have lost `entries-read` since.
async fn expect_only_real_losses(redis: &RedisServer, api: &Api, group: &GroupKey) {
    let expect_no_loss = async |length: u64| {
        let lag = sample(api, group, |lag| lag.total.is_some_and(|total| total.length == length)).await;
        assert!(lag.problems.iter().all(|problem| problem.kind != Kind::Trimmed), "{lag:?}");
        lag.total.unwrap()
    };
    add(redis, "orders:1", 2_000).await;
    let total = expect_no_loss(7_000).await;
    assert!(total.lag == 2_000 || (total.lag < 2_000 && total.lag_is_at_least), "{total:?}");
    handle(redis, "orders:1", 2_000);
    run(redis, "XTRIM orders:1 MAXLEN 0").await;
    assert_eq!(expect_no_loss(0).await.lag, 0);

    add(redis, "orders:0", 50).await;
    expect_no_loss(50).await;
    run(redis, "XTRIM orders:0 MAXLEN 10").await;
    let message = problem(api, group, Kind::Trimmed).await.detail;
    assert!(message.ends_with("trimming removed at least 40 unread messages."), "{message}");
}

#[tokio::test]
async fn restart_of_redis_is_not_trimming() {
    let redis = RedisServer::start_with(&["--appendonly", "yes"]);
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = consumed_stream(&api, &["billing"]).await;
    handle_and_trim(&redis).await;
    let is_handled = |lag: &GroupLag| lag.total.is_some_and(|total| (total.length, total.lag) == (5_000, 0));
    sample(&api, stream.group(), is_handled).await;
    redis.restart(Signal::TERM);
    // The coordinator answers with errors until it has reconnected.
    let path = format!("{}/lag", monitoring_path(stream.group()));
    wait_until("Redis is back", async || api.get(&path).await.status.is_success()).await;
    expect_only_real_losses(&redis, &api, stream.group()).await;
}

#[tokio::test]
async fn promotion_of_a_replica_is_not_trimming() {
    let master = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &master.port().to_string()]);
    wait_until("the replica is connected", async || {
        replica.info("replication").is_ok_and(|info| info["master_link_status"] == "up")
    })
    .await;
    let first = daemon(&master).start();
    let stream = consumed_stream(&first.api(), &["billing"]).await;
    handle_and_trim(&master).await;
    drop(first);
    master.exec(&["SET", "last-write", "1"]);
    wait_until("the replica has caught up", async || replica.exists("last-write")).await;
    run(&replica, "REPLICAOF NO ONE").await;
    let second = daemon(&replica).start();
    expect_only_real_losses(&replica, &second.api(), stream.group()).await;
}

#[tokio::test]
async fn idle_streams_are_sampled_only_when_their_counters_change() {
    let redis = RedisServer::start();
    let daemon =
        daemon(&redis).set("lag", "sample-interval", "300ms").set("lag", "stall-timeout", "3s").start();
    let api = daemon.api();
    let quiet = api.create_stream("quiet", 300).await;
    let orders = api.create_stream("orders", 2).await;
    // A sample calls both commands, and a read of the counters only `XINFO STREAM`.
    let samples = || redis.call_count("xlen");
    let counter_reads = || redis.call_count("xinfo|stream").saturating_sub(samples());
    wait_until("the counters are read", async || counter_reads() >= 300).await;

    let samples_before = samples();
    let reads_before = counter_reads();
    add(&redis, "orders:1", 1).await;
    assert_eq!(problem(&api, &orders, Kind::NoConsumer).await.shards.to_string(), "1");
    wait_until("the counters are read five times", async || counter_reads() >= reads_before + 5 * 300).await;
    // A read of the counters that times out on a busy machine is followed by a sample.
    assert!(samples() - samples_before < 3 * 300, "the idle stream was sampled");
    add(&redis, "quiet:7", 1).await;
    problem(&api, &quiet, Kind::NoConsumer).await;
}
