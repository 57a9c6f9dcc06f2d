//! The operator's view of key order: waiting groups, the override and repairs.

use std::time::{Duration, Instant};

use rsc_protocol::hash::key_hash;
use rsc_protocol::keys::{Keys, fence_key};
use rsc_protocol::lag::GroupLag;
use rsc_protocol::ordering::{HeldKey, KeyWatermark, OrderStatus, WaitCause};
use rsc_protocol::problems::ProblemKind;
use rsc_protocol::resize::{MigrationKind, MigrationState};
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatRequest};
use rsc_testkit::{
    Api, Cli, Daemon, DaemonBuilder, Member, RedisServer, Stream, Tool, group_path, heartbeat_until_stable,
    monitoring_path, wait_until,
};
use serde_json::{Value, json};

fn daemon(redis: &RedisServer) -> DaemonBuilder {
    let daemon = Daemon::redis(redis).long_lease().short_routing_ttl();
    daemon.set("lag", "sample-interval", "50ms").set("lag", "stall-timeout", "1s")
}

fn start_without_monitoring(redis: &RedisServer) -> Daemon {
    let daemon = Daemon::redis(redis).long_lease().short_routing_ttl();
    daemon.set("lag", "sample-interval", "0s").start()
}

/// Runs `rsc` and checks its exit code and parts of its output, which it returns.
async fn expect(cli: &Cli, line: &str, code: i32, parts: &[&str]) -> String {
    let run = cli.run(&line.split(' ').collect::<Vec<_>>()).await;
    let text = format!("{}{}", run.stdout, run.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(run.code == code && parts.iter().all(|part| text.contains(part)), "{line}: {parts:?}: {run:?}");
    text
}

/// Adds messages with consecutive IDs, one per millisecond.
fn add(redis: &RedisServer, key: &str, ids: std::ops::RangeInclusive<u32>) {
    redis.remove_retention();
    let script = "for i = ARGV[1], ARGV[2] do redis.call('XADD', KEYS[1], i .. '-0', 'n', i) end";
    redis.exec(&["EVAL", script, "1", key, &ids.start().to_string(), &ids.end().to_string()]);
}

fn fence_epoch(redis: &RedisServer, shard: u32) -> Option<u64> {
    redis.query(&["HGET", &fence_key("orders", shard), "epoch"])
}

async fn status(api: &Api, group: &GroupKey) -> OrderStatus {
    api.get(&format!("{}/ordering", monitoring_path(group))).await.parse()
}

async fn resize(stream: &Stream, count: u32) {
    stream.scale(count.into()).await;
    stream.settle_at(count).await;
}

async fn last_audit_entry(api: &Api) -> Value {
    api.get("/coord/v1/monitoring/audit").await.success()["entries"][0]["entry"].clone()
}

#[tokio::test]
async fn resize_does_not_wait_for_a_group_without_consumers() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    expect(&cli, "create orders g --shards 3", 0, &[]).await;
    expect(&cli, "give-up-order orders g --reason r", 4, &["GROUP_NOT_WAITING"]).await;
    add(&redis, "orders:0", 1..=2);
    let idle = ["warning: group g has no consumers", "shard 0 (no owner, 2 messages left)", "completed"];
    expect(&cli, "scale orders 4 --reason r --wait", 0, &idle).await;
}

#[tokio::test]
async fn names_members_that_ignore_the_watermark() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let [mut old, mut new] = ["old", "new"].map(|id| Member::new(&api, stream.group(), id));
    let beat = async |member: &mut Member, watermark| {
        let request = HeartbeatRequest { watermark, ..member.request() };
        member.send(&request).await;
    };
    beat(&mut old, None).await;
    beat(&mut new, Some(0)).await;
    assert_eq!(stream.plan(3).await.groups[0].unordered_members, ["old"]);
    beat(&mut old, None).await;
    beat(&mut old, Some(0)).await;
    assert_eq!(stream.plan(3).await.warnings, [""; 0]);
    beat(&mut new, None).await;
    let planned = stream.plan(3).await.warnings;
    assert!(planned[0].contains(": \"new\"; producers cannot be listed"), "{planned:?}");
    assert_eq!(stream.scale_with(3, &json!({})).await.warnings, planned);
}

#[tokio::test]
async fn warns_of_a_writer_that_may_not_keep_key_order() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let publish = |key| redis.exec(&["XADD", key, "*", "rsc-key", "a", "rsc-epoch", "1"]);
    publish("orders:0");
    assert!(!expect(&cli, "scale orders 4 --dry-run", 0, &[]).await.contains("another client"));

    redis.exec(&["XADD", "orders:1", "*", "key", "a"]);
    publish("orders:1");
    let warning = ["another client has written to shard 1, last at", "keys can lose their order in a resize"];
    expect(&cli, "scale orders 4 --dry-run", 0, &warning).await;
    expect(&cli, "scale orders 4 --deprecated-after 1h", 0, &warning).await;
    let id = &stream.migrations_of(stream.group()).await.migrations[0].resharding_id;
    expect(&cli, &format!("rollback orders g {id}"), 0, &warning).await;
}

#[tokio::test]
async fn shows_the_wait_and_gives_up_one_resize_at_a_time() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let group = stream.group();
    add(&redis, "orders:0", 1..=5);
    resize(&stream, 3).await;
    let first = fence_epoch(&redis, 0).unwrap();
    add(&redis, "orders:0", 6..=9);
    add(&redis, "orders:2", 1..=4);
    resize(&stream, 4).await;
    heartbeat_until_stable(&api, group, &mut [Member::new(&api, group, "m")]).await;
    redis.exec(&["XREADGROUP", "GROUP", "g", "m", "STREAMS", "orders:0", ">"]);
    redis.exec(&["XACK", "orders:0", "g", "1-0", "2-0"]);

    let wait = "wait for shard 0 of member \"m\" (3 messages left)";
    expect(&cli, "describe orders g", 0, &[wait, &format!("epoch {first}")]).await;
    expect(&cli, "scale orders 4 --reason r --wait --timeout 1ms", 1, &[wait]).await;
    wait_until("only the blocking shard is stalled", async || {
        let lag: GroupLag = api.get(&format!("{}/lag", monitoring_path(group))).await.parse();
        let kinds: Vec<_> = lag
            .problems
            .iter()
            .filter(|it| it.kind == ProblemKind::Stalled)
            .map(|it| (it.kind, it.shards.to_string()))
            .collect();
        kinds == [(ProblemKind::Stalled, "0".to_owned())]
    })
    .await;
    expect(&cli, "lag orders g", 0, &["waiting", "newer messages wait for this"]).await;
    wait_until("the wait is scraped", async || api.metric("rsc_group_order_wait_shards").await == 1.0).await;

    let path = format!("{}/give-up-order", group_path(group));
    api.post(&path, &json!({"requestedBy": " "})).await.expect_error(ErrorCode::InvalidRequest);
    expect(&cli, "give-up-order orders g --reason r --dry-run", 0, &["would give up", "3 messages left"])
        .await;
    assert_eq!(status(&api, group).await.next_epoch, Some(first));
    // Of two identical requests, exactly one has an effect.
    let body = json!({"requestedBy": "a", "reason": "r", "epoch": first});
    let (one, other) = tokio::join!(api.post(&path, &body), api.post(&path, &body));
    let (won, lost) = if one.status.is_success() { (one, other) } else { (other, one) };
    assert_eq!(won.success()["hasLaterResize"], true);
    lost.expect_error(ErrorCode::GroupNotWaiting);
    api.post(&path, &body).await.expect_error(ErrorCode::GroupNotWaiting);
    expect(&cli, "describe orders g", 0, &["shards 0, 2 of member \"m\" (11 messages left)"]).await;

    expect(&cli, "give-up-order orders g --reason r", 0, &["gave up key order"]).await;
    let entry = last_audit_entry(&api).await;
    assert_eq!(entry["before"], json!({"watermark": first, "waitingFor": [0, 2]}));
    assert_eq!(entry["after"], json!({"watermark": fence_epoch(&redis, 0)}));
    expect(&cli, "events orders g", 0, &["an operator gave up key order", "step fenced"]).await;
    expect(
        &cli,
        "scale orders 4 --reason r --wait --output json",
        0,
        &["\"completed\":true", "\"heldKeys\":[]"],
    )
    .await;
}

/// Adds `count` stamped messages to a shard, spread over `keys`.
fn add_keyed(redis: &RedisServer, shard: u32, keys: &[&str], count: u32) {
    let script = "for i = 1, ARGV[1] do
        redis.call('XADD', KEYS[1], '*', 'rsc-key', ARGV[3 + i % (#ARGV - 2)], 'rsc-epoch', ARGV[2])
    end";
    let key = format!("orders:{shard}");
    let count = count.to_string();
    let epoch = fence_epoch(redis, shard).unwrap().to_string();
    redis.exec(&[&["EVAL", script, "1", &key, &count, &epoch], keys].concat());
}

/// Long-polls until the member is sent exactly these held keys, and returns its lowest fencing token.
async fn await_held_keys(member: &mut Member, epoch: u64, held: &[(&str, u64)]) -> u64 {
    let held = held.iter().map(|(key, epoch)| HeldKey { key_hash: key_hash(key.as_bytes()), epoch: *epoch });
    let expected = KeyWatermark::new(epoch, held.collect());
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut watermark = Some(0);
    let mut hash = String::new();
    loop {
        let key_watermark_hash = Some(hash);
        let request =
            HeartbeatRequest { watermark, key_watermark_hash, wait_ms: Some(30_000), ..member.request() };
        let response = member.send(&request).await;
        if response.key_watermark.as_ref() == Some(&expected) {
            let tokens = response.assignment.assigned_shards.iter().filter_map(|shard| shard.fencing_token);
            return tokens.min().unwrap().0;
        }
        assert!(Instant::now() < deadline, "expected {expected:?}: {response:?}");
        watermark = response.watermark;
        hash = response.key_watermark_hash.unwrap_or_default();
    }
}

#[tokio::test]
async fn holds_only_blocked_keys_through_several_resizes() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let group = stream.group();
    let mut member = Member::new(&api, group, "m");
    heartbeat_until_stable(&api, group, std::slice::from_mut(&mut member)).await;
    let epoch = || fence_epoch(&redis, 0).unwrap();
    let first = epoch();
    add_keyed(&redis, 3, &["a"], 20_000);
    add_keyed(&redis, 1, &["b"], 3);
    redis.exec(&["XREADGROUP", "GROUP", "g", "m", "COUNT", "10000", "STREAMS", "orders:3", ">"]);

    let scale_in = stream.scale(2).await;
    let second = epoch();
    await_held_keys(&mut member, second, &[("a", first), ("b", first)]).await;
    expect(&cli, "describe orders g", 0, &["newer messages of 2 keys wait"]).await;
    expect(&cli, "lag orders g", 0, &["KEY_ORDER_WAIT", "2 keys wait"]).await;

    // Shard 3 cannot drain, so the next resize replaces the scale-in.
    add_keyed(&redis, 0, &["b"], 1);
    stream.wait_for(&scale_in, MigrationState::Draining).await;
    resize(&stream, 8).await;
    let third = epoch();
    let token = await_held_keys(&mut member, third, &[("a", first), ("b", first)]).await;
    redis.exec(&["XGROUP", "SETID", "orders:1", "g", "$"]);
    assert!(await_held_keys(&mut member, third, &[("a", first), ("b", second)]).await > token);
    redis.exec(&["XGROUP", "SETID", "orders:0", "g", "$"]);
    await_held_keys(&mut member, third, &[("a", first)]).await;
    let held = status(&api, group).await;
    assert_eq!((held.watermark, held.held_key_count, held.wait_cause), (first, 1, None));

    redis.exec(&["XADD", "orders:0", "*", "rsc-epoch", &third.to_string()]);
    resize(&stream, 9).await;
    let has_cause = async || status(&api, group).await.wait_cause == Some(WaitCause::MessageWithoutKey);
    wait_until("the cause is reported", has_cause).await;
    expect(&cli, "describe orders g", 0, &["all keys wait because an older message has no key"]).await;
}

#[tokio::test]
async fn scale_wait_names_the_held_keys_once_the_others_flow() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    heartbeat_until_stable(&api, stream.group(), &mut [Member::new(&api, stream.group(), "m")]).await;
    add_keyed(&redis, 1, &["stuck"], 2);
    redis.exec(&["XREADGROUP", "GROUP", "g", "m", "STREAMS", "orders:1", ">"]);
    let named =
        ["orders has 3 shards and the other keys flow", "group g: key \"stuck\"", "rsc pending orders g"];
    let shown = expect(&cli, "scale orders 3 --reason r --wait", 0, &named).await;
    assert!(!shown.contains("completed"), "{shown}");

    let scale_in = async || {
        let arguments = ["scale", "orders", "1", "--reason", "r", "--wait", "--output", "json"];
        cli.run(&arguments).await.expect_success().json()
    };
    let outcome = scale_in().await;
    let keys = outcome["heldKeys"].as_array().unwrap();
    assert_eq!((&outcome["completed"], keys.len()), (&json!(false), 1), "{outcome}");
    assert_eq!((&keys[0]["consumerGroup"], &keys[0]["key"]), (&json!("g"), &json!("stuck")));

    expect(&cli, "evict orders g m --reason r", 0, &[]).await;
    expect(&cli, "scale orders 1 --reason r --wait --timeout 4s", 1, &["did not complete"]).await;
}

#[tokio::test]
async fn counts_only_older_messages_of_a_large_backlog() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    add(&redis, "orders:0", 1..=30_000);
    add(&redis, "orders:1", 1..=300);
    resize(&stream, 3).await;
    add(&redis, "orders:0", 30_001..=50_000);
    add(&redis, "orders:1", 301..=900);
    let rows = status(&api, stream.group()).await.waiting_for;
    assert!((1_000..=30_000).contains(&rows[0].remaining) && rows[0].remaining_is_at_least, "{rows:?}");
    assert_eq!((rows[1].remaining, rows.len()), (300, 2));
}

#[tokio::test]
async fn replayed_shard_is_not_stranded() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    // A retention pass that is already running would trim messages with old IDs.
    for _ in 0..3 {
        redis.exec(&["XADD", "orders:1", "*", "n", "1"]);
    }
    redis.exec(&["XGROUP", "SETID", "orders:1", "g", "$"]);
    resize(&stream, 1).await;
    expect(&cli, "create orders late", 0, &[]).await;
    expect(&cli, "describe orders late", 0, &["removed shard 1", "3 messages left"]).await;
    let offsets = api.get(&format!("{}/offsets", monitoring_path(stream.group()))).await.success();
    assert_eq!(offsets["unreadDeprecatedShards"], json!([]));
    assert_eq!(Tool::on(&redis).doctor().await.level("shard.unread"), None);
    let plan = stream.plan(1).await;
    assert!(plan.shards_to_drain.is_empty() && plan.warnings.is_empty(), "{plan:?}");
}

#[tokio::test]
async fn restores_a_lost_fence_without_monitoring() {
    let redis = RedisServer::start();
    let start = || start_without_monitoring(&redis);
    let first = start();
    let stream = Stream::create(&first.api(), "orders", 2, &["g"]).await;
    resize(&stream, 3).await;
    wait_until("the wait ends", async || status(&stream.api, stream.group()).await.next_epoch.is_none())
        .await;
    // A new coordinator has no pass of the migration left that could raise the fence.
    drop(first);
    let epoch = fence_epoch(&redis, 1);
    redis.exec(&["DEL", &fence_key("orders", 1)]);
    let _second = start();
    wait_until("the fence is restored", async || fence_epoch(&redis, 1) == epoch).await;
}

/// Grows a stream, loses that in all keys but those of the `surviving` shards, and checks that a message in
/// the last shard is delivered.
async fn expect_repair_of_lost_growth(counts: &[u32], grown: u32, surviving: std::ops::Range<u32>) {
    let redis = RedisServer::start();
    let first = start_without_monitoring(&redis);
    let mut stream = Stream::create(&first.api(), "orders", counts[0], &["g"]).await;
    for count in &counts[1..] {
        resize(&stream, *count).await;
    }
    let before = redis.dump_all().await;
    resize(&stream, grown).await;
    let last = grown - 1;
    add(&redis, &stream.key(last), 1..=2);
    drop(first);
    let shard_keys = |shard| [stream.key(shard), fence_key("orders", shard)];
    for key in (0..grown).filter(|shard| !surviving.contains(shard)).flat_map(shard_keys) {
        match before.get(&key) {
            Some(dump) => redis.restore(&key, dump).await,
            None => redis.exec(&["DEL", &key]),
        }
    }
    let metadata = Keys::default().metadata(stream.group());
    redis.restore(&metadata, &before[&metadata]).await;

    let second = start_without_monitoring(&redis);
    stream.connect_to(&second.api());
    let mut member = Member::new(&second.api(), stream.group(), "m");
    wait_until("a member reads the last shard", async || {
        member.heartbeat().await;
        member.owned.contains(&last)
    })
    .await;
    let count = counts[counts.len() - 1];
    let [repair, reason] =
        [format!("repair to {count} shard"), format!("Redis lost a resize to {grown} shards")];
    expect(&Cli::for_daemon(&second), "migrations orders", 0, &[&repair, &reason]).await;
    member.leave().await;
    redis.exec(&["XGROUP", "SETID", &stream.key(last), "g", "$"]);
    stream.settle_at(count).await;
}

#[tokio::test]
async fn repairs_a_lost_resize_without_monitoring() {
    expect_repair_of_lost_growth(&[2], 4, 0..4).await;
}

/// On a cluster, one node can have the metadata, the old shards and some of the added ones.
#[tokio::test]
async fn repairs_a_lost_growth_that_only_added_shards_show() {
    expect_repair_of_lost_growth(&[1], 4, 2..4).await;
}

/// A producer that still has the lost layout raises the fence of the shard that it writes to.
#[tokio::test]
async fn repairs_a_lost_growth_that_only_a_kept_shard_shows() {
    expect_repair_of_lost_growth(&[8, 1], 8, 7..8).await;
}

#[tokio::test]
async fn damaged_fence_of_an_unused_shard_does_not_stop_a_resize() {
    let redis = RedisServer::start();
    let daemon = start_without_monitoring(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    redis.exec(&["SET", &fence_key("orders", 3), "damaged"]);
    resize(&stream, 2).await;
}

#[tokio::test]
async fn older_fences_of_kept_shards_do_not_undo_a_shrink() {
    let redis = RedisServer::start();
    let daemon = start_without_monitoring(&redis);
    let stream = Stream::create(&daemon.api(), "orders", 4, &["g"]).await;
    add(&redis, "orders:4", 1..=1);
    resize(&stream, 3).await;
    let kept_epoch = fence_epoch(&redis, 3);
    resize(&stream, 1).await;
    // Even a request that changes nothing has the planner compare the fences.
    resize(&stream, 1).await;
    let rows = stream.migrations_of(stream.group()).await.migrations;
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.kind)), [MigrationKind::Resize; 2]);
    assert_eq!(fence_epoch(&redis, 3), kept_epoch);
    assert_eq!(fence_epoch(&redis, 4), None, "another application's stream is only inspected");
}

#[tokio::test]
async fn reports_missing_fence_permissions() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    expect(&cli, "create orders g --shards 1", 0, &[]).await;
    assert!(Tool::on(&redis).doctor().await.level("shard.rights").is_none());
    assert!(redis.exists(&fence_key("orders", 0)));
    let without_mailboxes = ["resetkeys", "~redis-stream:*", "~*[0-9]", "~*:fence:*"];
    redis.exec(&[&["ACL", "SETUSER", "default"], &without_mailboxes[..]].concat());
    Tool::on(&redis).doctor().await.expect(
        "shard.rights",
        "error",
        "EVALSHA, TYPE, HGET, HSET, HDEL, UNLINK",
    );
    // These patterns include the shards but not their fences.
    redis.exec(&["ACL", "SETUSER", "default", "resetkeys", "~redis-stream:*", "~*:[0-9]", "~*:[0-9][0-9]*"]);
    wait_until("health names the fence", async || {
        let health = api.get("/coord/v1/monitoring/health").await.success().to_string();
        health.contains("orders:fence:{orders:0}") && !health.contains("more like this")
    })
    .await;
    let report = Tool::on(&redis).doctor().await;
    assert_eq!(report.expect("shard.rights", "error", "HGETALL, HGET, HMGET, HSET, HDEL").subject, "orders");
    expect(&cli, "create denied g --shards 1", 5, &["the health report shows"]).await;
    wait_until("health names the fence of the denied stream", async || {
        api.get("/coord/v1/monitoring/health").await.success().to_string().contains("denied:fence:")
    })
    .await;
}

#[tokio::test]
async fn backup_keeps_the_watermark() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    add(&redis, "orders:0", 1..=1);
    resize(&stream, 2).await;
    drop(daemon);
    let before = redis.snapshot(stream.group()).await.unwrap()["ordering"].clone();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup").to_str().unwrap().to_owned();
    Tool::on(&redis).run(&["backup", &file]).await.expect_success();
    redis.exec(&["DEL", &Keys::default().metadata(stream.group())]);
    Tool::on(&redis).run(&["restore", &file]).await.expect_success();
    assert!(before["watermark"].as_u64() < before["layout"]["epoch"].as_u64(), "{before}");
    assert_eq!(redis.snapshot(stream.group()).await.unwrap()["ordering"], before);
}

#[tokio::test]
async fn forged_fence_changes_nothing() {
    let redis = RedisServer::start();
    let daemon = daemon(&redis).start();
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    resize(&stream, 2).await;
    let (key, next) = ("orders:fence:{orders:1}", (fence_epoch(&redis, 1).unwrap() + 2).to_string());
    for (epoch, max) in [("9007199254740992", "2"), ("4503599627370496", "2"), (&next, "1048576")] {
        redis.exec(&["HSET", key, "epoch", epoch, "maxShardCount", max]);
        let response = stream.try_scale(&rsc_testkit::scale_body(3)).await;
        response.expect_error(rsc_protocol::ErrorCode::RedisKeyInvalid);
        stream.expect_settled_at(2).await;
    }
    redis.exec(&["DEL", key]);
    resize(&stream, 3).await;
}
