//! `rsc settings`, `pause`, `resume` and `seek`, and the options of `rsc create`.

use std::collections::HashMap;

use redis::streams::StreamReadReply;
use rsc_protocol::ErrorCode;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{
    Cli, Daemon, Member, Proxy, RedisServer, Stream, group_path, heartbeat_until_stable, monitoring_path,
    wait_until,
};
use serde_json::json;

/// Runs `rsc` and checks its exit code and a part of its output.
async fn expect(cli: &Cli, line: &str, code: i32, text: &str) {
    let run = cli.run(&line.split(' ').collect::<Vec<_>>()).await;
    assert!(run.code == code && (run.stdout.contains(text) || run.stderr.contains(text)), "{line}: {run:?}");
}

/// Adds the messages `1-0` to `{count}-0`.
fn publish(redis: &RedisServer, key: &str, count: u32) {
    redis.remove_retention();
    let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i .. '-0', 'n', i) end";
    redis.exec(&["EVAL", script, "1", key, &count.to_string()]);
}

/// Reads new messages of `orders:0` as group `g`, leaving them pending.
fn read(redis: &RedisServer, count: &str) -> Vec<String> {
    let reply: StreamReadReply =
        redis.query(&["XREADGROUP", "GROUP", "g", "c", "COUNT", count, "STREAMS", "orders:0", ">"]);
    reply.keys.into_iter().flat_map(|key| key.ids).map(|message| message.id).collect()
}

/// Checks the position of the only Redis group on `key`, and returns its row of `XINFO GROUPS`.
fn expect_position(
    redis: &RedisServer,
    key: &str,
    cursor: &str,
    pending: i64,
) -> HashMap<String, redis::Value> {
    let mut groups: Vec<HashMap<String, redis::Value>> = redis.query(&["XINFO", "GROUPS", key]);
    let group = groups.remove(0);
    assert_eq!(group["last-delivered-id"], redis::Value::BulkString(cursor.into()));
    assert_eq!(group["pending"], redis::Value::Int(pending));
    group
}

/// Like [`expect_position`], and checks `lag` on servers that report it.
fn expect_group(redis: &RedisServer, key: &str, cursor: &str, pending: i64, lag: i64) {
    let group = expect_position(redis, key, cursor, pending);
    assert!(group.get("lag").is_none_or(|found| *found == redis::Value::Int(lag)), "{group:?}");
}

#[tokio::test]
async fn seek_accepts_a_future_id_only_if_the_shards_have_reached_it() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let cli = Cli::for_daemon(&daemon);
    expect(&cli, "create orders g --shards 2", 0, "created").await;
    redis.exec(&["XADD", "orders:0", "99999999999999-0", "n", "1"]);
    for (to, code, text) in [
        ("99999999999999-0", 2, "99999999999999-0 is in the future"),
        ("99999999999999-1 --shard 0", 2, "is in the future"),
        ("18446744073709551615-0 --shard 0", 2, "is in the future"),
        ("99999999999999-0 --shard 0", 0, "skips 0"),
        ("1700000000000-0", 0, "skips 0"),
    ] {
        expect(&cli, &format!("seek orders g --to {to} --reason r --dry-run"), code, text).await;
    }
}

#[tokio::test]
async fn settings_are_validated_and_audited() {
    let daemon = Daemon::with_own_redis().start();
    let cli = Cli::for_daemon(&daemon);
    for (line, code, text) in [
        (
            "create orders g --lease 1s",
            2,
            "the lease must be at least 2s, but is 1s; the limit is coordination.min-",
        ),
        ("create orders g --rebalance-timeout 5s", 2, "shorter than the lease of 15000 ms"),
        ("create orders g", 0, "created"),
        ("settings orders g --lease 3s --dry-run", 0, "nothing was changed: lease 3s"),
        ("settings orders g", 0, "lease 15s (default), rebalance timeout 1m (default)"),
        (
            "settings orders g --lease 2m",
            0,
            "lease 2m, rebalance timeout 2m (default), heartbeat interval 3s",
        ),
        ("settings orders g --lease 3s --rebalance-timeout 5s", 0, "5s, heartbeat interval 600ms"),
        ("settings orders g --lease 2s --dry-run", 0, "takes full effect later"),
        ("settings orders g --lease 6s", 2, "5000 ms is shorter than the lease of 6000 ms"),
        ("settings orders g --rebalance-timeout 2h", 2, "coordination.max-group-rebalance-timeout"),
        ("describe orders g", 0, "rebalance timeout"),
        ("settings orders g --reset", 0, "lease 15s (default), rebalance timeout 1m (default)"),
        ("events orders g", 0, "the lease is now 3000 ms"),
        ("audit", 0, "change_settings"),
        ("pause orders g --for 0s", 2, "the duration of a pause must be at least 1ms, but is 0"),
        ("resume orders g --shard 1", 0, "nothing was changed: no shard is paused"),
        ("pause orders g", 0, "all shards are paused until resumed"),
        ("pause orders g --shard 1 --for 1h", 0, "only when the last of its pauses has ended"),
        ("resume orders g", 0, "no shard is paused"),
        ("pause orders g --shard 12", 3, "does not read shard 12"),
        ("seek orders g --to 2999-01-01T00:00:00Z --reason r", 2, "is in the future"),
    ] {
        expect(&cli, line, code, text).await;
    }
    for body in [json!({"requestedBy": "ops", "shard": [1]}), json!({"requestedBy": "ops", "shards": []})] {
        let response = daemon.api().post("/coord/v1/streams/orders/groups/g/pause", &body).await;
        response.expect_error(ErrorCode::InvalidRequest);
    }
}

#[tokio::test]
async fn paused_shard_is_reported_as_paused_and_delays_a_scale_in() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let mut members = [Member::without_instance_id(&api, stream.group(), "old")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    publish(&redis, "orders:1", 1);
    expect(&cli, "pause orders g --shard 1 --for 1h --reason poison", 0, "shard 1 is paused until 2").await;
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let assignments = api.checked_assignments(stream.group()).await;
    let (shard, problems) = (&assignments["shards"][1], assignments["problems"].as_array().unwrap());
    assert_eq!((&shard["state"], problems.len()), (&json!("PAUSED"), 1), "{assignments}");
    assert!(shard["until"].is_string() && shard["until"] == problems[0]["until"], "{assignments}");
    expect(&cli, "groups", 0, "PAUSED").await;
    expect(&cli, "describe orders g", 0, "1 member reads 1 shard").await;
    let id = stream.scale(1).await;
    stream.wait_for(&id, MigrationState::Draining).await;
    expect(&cli, "describe orders g", 0, "should continue: rsc resume orders g").await;
    expect(&cli, "resume orders g", 0, "no shard is paused").await;
    assert_eq!(members[0].heartbeat().await.assignment.assigned_shards.len(), 2);
}

#[tokio::test]
async fn seek_counts_and_replays_in_order_after_a_coordinator_crash() {
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).set("coordination", "member-lease-ttl", "1m").start();
    let mut daemon = start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 1, &["g"]).await;
    let (group, mut members) = (stream.group(), [Member::new(&api, stream.group(), "m")]);
    heartbeat_until_stable(&api, group, &mut members).await;
    publish(&redis, "orders:0", 5_000);
    redis.exec(&["XTRIM", "orders:0", "MINID", "11"]);
    read(&redis, "2490");
    redis.exec(&["XACK", "orders:0", "g", "11-0", "2000-0"]);
    for (to, effect) in [
        ("earliest", "skips 0 messages and replays 2490"),
        ("latest", "skips 4988 messages and replays 0"),
        ("3001-0", "skips 2988 messages and replays 0"),
        ("1970-01-01T00:00:00.021Z", "skips 9 messages and replays 2480"),
    ] {
        expect(&cli, &format!("seek orders g --to {to} --reason r --dry-run"), 0, effect).await;
    }
    for to in ["21-0", "30s"] {
        expect(&cli, &format!("seek orders g --to {to} --reason r"), 2, "add --yes").await;
    }
    expect(&cli, "seek orders g --to 21-0 --reason r --no-wait --yes", 0, "replays 2480").await;
    expect(&cli, "describe orders g", 0, "waiting until no member can be reading").await;
    expect(&cli, "scale orders 2 --reason r --dry-run", 4, "SEEK_IN_PROGRESS").await;
    daemon.kill();
    // The lag of Redis 7.0 still includes the ten messages that were trimmed unread.
    expect_position(&redis, "orders:0", "2500-0", 2_488);

    let daemon = start();
    members[0].connect_to(&daemon.api());
    wait_until("the shard is granted again", async || {
        !members[0].heartbeat().await.assignment.assigned_shards.is_empty()
    })
    .await;
    expect_group(&redis, "orders:0", "20-18446744073709551615", 0, 4_980);
    assert_eq!(read(&redis, "3"), ["21-0", "22-0", "23-0"]);
    expect_group(&redis, "orders:0", "23-0", 3, 4_977);
}

#[tokio::test]
async fn latest_is_resolved_when_requested_and_never_moves_back() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "m")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    publish(&redis, "orders:0", 3);
    publish(&redis, "orders:1", 3);
    expect(&cli, "seek orders g --to latest --reason r --no-wait", 0, "skips 6 messages").await;
    for key in ["orders:0", "orders:1"] {
        redis.exec(&["XADD", key, "4-0", "n", "4"]);
    }
    read(&redis, "4");
    members[0].leave().await;
    wait_until("the seek ends", async || api.group(stream.group()).await.controls.is_empty()).await;
    expect_group(&redis, "orders:0", "4-0", 1, 0);
    expect_group(&redis, "orders:1", "3-0", 0, 1);
}

#[tokio::test]
async fn seek_needs_the_permission_and_the_redis_group_and_can_be_cancelled() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 2, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "m")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    publish(&redis, "orders:0", 1);
    redis.exec(&["XGROUP", "DESTROY", "orders:1", "g"]);
    expect(&cli, "seek orders g --to latest --reason r", 3, "no consumer group g on orders:1").await;
    expect(&cli, "seek orders g --to latest --reason r --shard 0 --no-wait", 0, "skips 1 message ").await;
    expect(&cli, "seek orders g --cancel", 0, "the seek has ended").await;
    expect_group(&redis, "orders:0", "0-0", 0, 1);
    redis.exec(&["ACL", "SETUSER", "default", "-xgroup", "+xgroup|create"]);
    let body = json!({"to": "latest", "shards": [0], "requestedBy": "ops", "reason": "r"});
    let response = api.post(&format!("{}/seek", group_path(stream.group())), &body).await;
    assert!(response.expect_error(ErrorCode::RedisCommandDenied).contains("+xgroup|setid"));
    assert!(api.get(&monitoring_path(stream.group())).await.json()["controls"].is_null());
}

#[tokio::test]
async fn seek_waits_through_a_restart_of_the_only_coordinator() {
    let redis = RedisServer::start();
    let mut first = Daemon::redis(&redis).long_lease().start();
    let stream = Stream::create(&first.api(), "orders", 1, &["g"]).await;
    let proxy = Proxy::start(first.port());
    let cli = Cli::for_urls(&[&proxy.http_url()]);
    let mut poll = proxy.delay_next("/settings");
    let restart = async {
        poll.reached().await;
        first.kill();
        poll.release();
        let second = Daemon::redis(&redis).long_lease().start();
        proxy.set_upstream(Some(second.port()));
        second
    };
    let (run, second) = tokio::join!(cli.run(&["seek", "orders", "g", "--to", "earliest"]), restart);
    let run = run.expect_success();
    assert!(run.stderr.contains("retrying") && run.stdout.contains("the seek has ended"), "{run:?}");
    assert!(second.api().get(&monitoring_path(stream.group())).await.json()["controls"].is_null());
}

#[tokio::test]
async fn start_position_applies_only_to_existing_shards() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    for key in ["orders:0", "orders:2"] {
        publish(&redis, key, 3);
    }
    expect(&cli, "create orders g --shards 2 --start latest", 0, "created").await;
    expect_group(&redis, "orders:0", "3-0", 0, 0);
    expect(&cli, "scale orders 3 --reason r --output json", 0, "reshard-").await;
    expect_group(&redis, "orders:2", "0-0", 0, 3);
}

#[tokio::test]
async fn start_position_never_moves_an_existing_read_position() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    publish(&redis, "orders:0", 3);
    expect(&cli, "create orders g --shards 1", 0, "created").await;
    expect(&cli, "delete orders g --reason r", 0, "deleted").await;
    expect(&cli, "create orders g --shards 1 --start latest", 2, "rsc seek").await;
    expect_group(&redis, "orders:0", "0-0", 0, 3);
    read(&redis, "1");
    redis.exec(&["DEL", "redis-stream:coord:{orders:g}:tombstone"]);
    expect(&cli, "create orders g --shards 1 --start latest", 2, "rsc seek").await;

    // A failed attempt leaves a Redis consumer group on shard 0.
    publish(&redis, "mail:0", 3);
    redis.exec(&["SET", "mail:1", "x"]);
    for _ in 0..2 {
        expect(&cli, "create mail g --shards 2 --start latest", 5, "PROVISIONING_FAILED").await;
    }
    redis.exec(&["DEL", "mail:1"]);
    redis.exec(&["EVAL", "redis.pcall('XGROUP', 'CREATE', KEYS[1], 'g', 0)", "1", "mail:0"]);
    expect(&cli, "create mail g --shards 2 --start latest", 0, "created").await;
    expect_group(&redis, "mail:0", "3-0", 0, 0);
}

#[tokio::test]
async fn delayed_move_of_another_coordinator_has_no_effect_after_the_grant() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let slow = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();
    let group = Stream::create(&slow.api(), "orders", 1, &["g"]).await.group().clone();
    publish(&redis, "orders:0", 3);
    // Only a cursor move contains the highest ID.
    let mut delayed = proxy.delay_next(&EntryId::MAX.to_string());
    expect(&Cli::for_daemon(&slow), "seek orders g --to 2-0 --reason r --no-wait --yes", 0, "skips 1").await;
    delayed.reached().await;
    let other = Daemon::redis(&redis).long_lease().start();
    let mut member = Member::new(&other.api(), &group, "m");
    wait_until("the shard is granted", async || {
        !member.heartbeat().await.assignment.assigned_shards.is_empty()
    })
    .await;
    assert_eq!(read(&redis, "1"), ["2-0"]);
    delayed.release();
    slow.wait_for_log("cursor move missed its deadline").await;
    expect_group(&redis, "orders:0", "2-0", 1, 1);
}
