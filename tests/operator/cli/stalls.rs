//! Reports about stalled consumers and about groups served by another coordinator.

use rsc_testkit::{
    Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, monitoring_path, wait_until,
};
use serde_json::Value;

async fn heartbeat_without_reading(lazy: &mut Member) {
    lazy.heartbeat().await;
    lazy.owned.clear();
}

#[tokio::test]
async fn reports_unconfirmed_grant() {
    let daemon = Daemon::memory().lease(8_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut lazy = Member::new(&api, stream.group(), "lazy");
    let granted = "Member \"lazy\" has not confirmed shards 0-3, granted ";
    let mut explained = String::new();
    wait_until("the grant is overdue", async || {
        heartbeat_without_reading(&mut lazy).await;
        explained = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
        explained.contains("warning: REBALANCING")
    })
    .await;
    for part in [granted, "stop its process and evict it", ": rsc evict orders g lazy"] {
        assert!(explained.contains(part), "{part} is missing in {explained}");
    }
    heartbeat_without_reading(&mut lazy).await;
    let groups = cli.run(&["groups"]).await.expect_success().stdout;
    assert!(groups.contains("warning: orders/g: REBALANCING: A member has not started reading"), "{groups}");
    assert!(!groups.contains(granted) && groups.contains(": rsc describe orders g"), "{groups}");
    let members = cli.run(&["describe", "orders", "g", "--all"]).await.expect_success().stdout;
    let row: Vec<&str> =
        members.lines().find(|line| line.starts_with("lazy ")).unwrap().split_whitespace().collect();
    assert_eq!(row[3], "-", "it reads nothing: {members}");
    assert!(members.contains(granted), "{members}");
    heartbeat_without_reading(&mut lazy).await;
    let of_member = cli.run(&["describe", "orders", "g", "--member", "lazy"]).await.expect_success().stdout;
    assert!(of_member.contains(granted), "{of_member}");
    // Heartbeats must not add history entries.
    let history = api.get(&format!("{}/history?limit=100", monitoring_path(stream.group()))).await.success();
    let entries = history["entries"].as_array().unwrap();
    assert!(entries.len() <= 5, "{history}");
}

#[tokio::test]
async fn reports_stalled_drain() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl();
    let daemon = daemon.set("lag", "sample-interval", "50ms").set("lag", "stall-timeout", "2s").start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "w1")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    for shard in [2, 3] {
        redis.command::<String>(&["XADD", &stream.key(shard), "*", "a", "b"]).await;
    }
    stream.scale(2).await;
    let mut explained = String::new();
    wait_until("the stall is detected", async || {
        members[0].heartbeat().await;
        explained = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
        // The two shards can be found stalled in different samples.
        explained.contains("is not draining shards 2-3")
    })
    .await;
    members[0].heartbeat().await;
    let waited = cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "0s"]).await;
    members[0].heartbeat().await;
    let migrations = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    for text in [&explained, &waited.stderr, &migrations] {
        for part in [
            "RESIZE_BLOCKED: The resize is blocked\n  Member \"w1\" is not draining shards 2-3.",
            "next step: Look for a failing or hanging message: rsc pending orders g",
            "  shards 2-3 (orders:2 to orders:3), read by \"w1\", are draining since 20",
            " has 2 undelivered and 0 pending messages (UNDELIVERED)",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }
    members[0].heartbeat().await;
    let path = format!("{}/migrations", monitoring_path(stream.group()));
    let reported = api.get(&path).await.success()["migrations"][0].clone();
    assert_eq!(reported["waitsFor"], "shards 2-3 are not yet drained", "{reported}");
    let read = ["XREADGROUP", "GROUP", "g", "w1", "NOACK", "STREAMS", "orders:2", "orders:3", ">", ">"];
    redis.command::<redis::Value>(&read).await;
    wait_until("the stall clears", async || {
        members[0].heartbeat().await;
        let shown = cli.run(&["describe", "orders", "g"]).await.expect_success().stdout;
        !shown.contains("no progress") && !shown.contains("RESIZE_BLOCKED")
    })
    .await;
}

/// A standby knows the leases, but not whether the active instance is in a grace period.
#[tokio::test]
async fn standby_reports_accurate_expiry_time() {
    const LEASE_MS: i64 = 6_000;
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).lease(6_000, 60_000).start();
    let (mut active, standby) = (start(), start());
    let api = active.api();
    let group = api.create_stream("orders", 2).await;
    let mut members = [Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let assignments =
        async || standby.api().get(&format!("{}/assignments", monitoring_path(&group))).await.success();
    let [mut a, b] = members;
    drop(b);
    let mut seen = Value::Null;
    wait_until("the standby reports b as silent", async || {
        a.heartbeat().await;
        seen = assignments().await;
        seen["problems"][0]["kind"] == "MEMBER_SILENT" && seen["servedByOtherInstance"] == true
    })
    .await;
    assert_eq!(seen.get("expirySuspendedUntil"), None, "{seen}");
    let instant = |value: &Value| serde_json::from_value::<rsc_protocol::Timestamp>(value.clone()).unwrap();
    let until = instant(&seen["problems"][0]["until"]);
    assert_eq!(until.since(instant(&seen["problems"][0]["since"])), LEASE_MS, "{seen}");
    let message = seen["problems"][0]["detail"].as_str().unwrap();
    assert!(message.contains("another coordinator serves the group"), "{message}");

    // The standby takes over, and announces the latest time at which it will expire the member.
    active.kill();
    wait_until("the standby reports a as silent", async || {
        seen = assignments().await;
        seen["problems"]
            .as_array()
            .unwrap()
            .iter()
            .any(|row| row["memberId"] == "a" && row["kind"] == "MEMBER_SILENT")
    })
    .await;
    let reported =
        seen["problems"].as_array().unwrap().iter().find(|row| row["memberId"] == "a").unwrap().clone();
    assert!(
        reported["detail"].as_str().unwrap().contains("at the latest (another coordinator served"),
        "{reported}"
    );
    let mut terminated_at = Value::Null;
    wait_until("a expires", async || {
        let members = standby.api().get(&format!("{}/members", monitoring_path(&group))).await.success();
        terminated_at = members["members"][0]["terminatedAt"].clone();
        !terminated_at.is_null()
    })
    .await;
    let terminated_at = instant(&terminated_at);
    // It waits a lease and a poll interval after the last write that it saw, less clock jitter.
    let silent_for = terminated_at.since(instant(&reported["since"]));
    assert!(silent_for > LEASE_MS + LEASE_MS / 3 - 200, "expired after {silent_for} ms");
    // Allow for a late tick on a busy machine.
    let announced = instant(&reported["until"]);
    assert!(
        terminated_at.since(announced) < LEASE_MS / 3,
        "expired at {terminated_at}, announced {announced}"
    );
}
