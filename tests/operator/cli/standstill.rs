//! Consumers that send heartbeats and do not read, and what a coordinator says of a group that another one serves.

use crate::support::{
    Cli, Daemon, Member, RedisServer, Stream, heartbeat_until_stable, monitoring_path, wait_until,
};
use serde_json::Value;

/// Beats a member that never starts to read.
async fn heartbeat_without_reading(lazy: &mut Member) {
    lazy.heartbeat().await;
    lazy.owned.clear();
}

#[tokio::test]
async fn a_member_that_never_reads_what_it_was_granted_is_named_with_what_to_do_everywhere() {
    let daemon = Daemon::memory().lease(8_000, 20_000).start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut lazy = Member::new(&api, stream.group(), "lazy");
    let granted = "member \"lazy\" was granted shards 0-3 and has not reported yet that it reads, since 20";
    let mut explained = String::new();
    wait_until("it does not just take its time", async || {
        heartbeat_without_reading(&mut lazy).await;
        explained = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        explained.contains("though it sends heartbeats")
    })
    .await;
    for part in [granted, "look at that consumer, or evict it", "  rsc evict orders g lazy --reason TEXT"] {
        assert!(explained.contains(part), "{part} is missing in {explained}");
    }
    heartbeat_without_reading(&mut lazy).await;
    let groups = cli.run(&["groups"]).await.expect_success().stdout;
    assert!(
        groups.contains("warning: orders/g: member \"lazy\" sends heartbeats and does not read"),
        "{groups}"
    );
    let members = cli.run(&["members", "orders", "g"]).await.expect_success().stdout;
    let row: Vec<&str> =
        members.lines().find(|line| line.starts_with("lazy ")).unwrap().split_whitespace().collect();
    assert_eq!(row[3], "-", "it reads nothing: {members}");
    assert!(
        members.contains("member \"lazy\" does not read shards 0-3, which it was granted since 20"),
        "{members}"
    );
    heartbeat_without_reading(&mut lazy).await;
    let of_member = cli.run(&["explain", "orders", "g", "--member", "lazy"]).await.expect_success().stdout;
    assert!(
        of_member.contains("- it was granted shards 0-3 and has not reported yet that it reads, since 20"),
        "{of_member}"
    );
    // However many heartbeats it has sent.
    let history = api.get(&format!("{}/history?limit=100", monitoring_path(stream.group()))).await.success();
    let entries = history["entries"].as_array().unwrap();
    assert!(entries.len() <= 5, "{history}");
}

#[tokio::test]
async fn a_removed_shard_whose_reader_reads_nothing_is_said_to_stand_still() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(8_000, 20_000).short_routing_ttl().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "w1")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    for shard in [2, 3] {
        redis.command::<String>(&["XADD", &stream.key(shard), "*", "a", "b"]).await;
    }
    stream.scale(2).await;
    let waited = cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "0s"]).await;
    assert!(!waited.stderr.contains("by itself"), "it takes a consumer: {waited:?}");
    let mut explained = String::new();
    wait_until("it has stood still for long", async || {
        members[0].heartbeat().await;
        explained = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        explained.contains("nothing has moved since")
    })
    .await;
    members[0].heartbeat().await;
    let waited = cli.run(&["scale", "orders", "2", "--reason", "r", "--wait", "--timeout", "0s"]).await;
    assert!(
        waited.stderr.contains("nothing has moved for long: look at who has to read what is left"),
        "{waited:?}"
    );
    members[0].heartbeat().await;
    let migrations = cli.run(&["migrations", "orders"]).await.expect_success().stdout;
    for text in [&explained, &waited.stderr, &migrations] {
        for part in [
            "\"w1\" has to read shards 2-3 (orders:2 to orders:3) for consumer group \"g\", and nothing has moved there since 20",
            "look at that consumer first. It may have a long record in hand",
            "  shards 2-3 (orders:2 to orders:3), read by \"w1\", drain since 20",
            " has 2 undelivered and 0 pending records (UNDELIVERED); nothing has moved since 20",
            "  rsc evict orders g w1 --reason TEXT",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }
    members[0].heartbeat().await;
    let path = format!("{}/migrations", monitoring_path(stream.group()));
    let reported = api.get(&path).await.success()["migrations"][0].clone();
    assert_eq!(reported["waitsFor"], "shards 2-3 are not proven empty", "{reported}");
    let since = |shard: usize| reported["drain"][shard]["waitsFor"][0]["stillSince"].as_str().unwrap();
    assert_eq!(since(0), since(1), "one reader, one last movement: {reported}");
    // It reads after all. It works on one shard after the other: who moves in one of them is not stuck in the other.
    let read = ["XREADGROUP", "GROUP", "g", "w1", "STREAMS", &stream.key(3), ">"];
    redis.command::<redis::Value>(&read).await;
    wait_until("it moves", async || {
        members[0].heartbeat().await;
        let shown = cli.run(&["explain", "orders", "g"]).await.expect_success().stdout;
        !shown.contains("nothing has moved") && !shown.contains("rsc evict")
    })
    .await;
}

/// An instance that nobody talks to knows the leases, and not whether the other one is in service.
#[tokio::test]
async fn whoever_watches_another_coordinator_serve_a_group_announces_no_end_that_does_not_hold() {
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
    wait_until("one is silent, and the other one at work", async || {
        a.heartbeat().await;
        seen = assignments().await;
        seen["reasons"][0]["reason"] == "SILENT" && seen["servedElsewhere"] == true
    })
    .await;
    assert_eq!(seen.get("expiresNobodyBefore"), None, "{seen}");
    let instant = |value: &Value| serde_json::from_value::<rsc_protocol::Timestamp>(value.clone()).unwrap();
    let until = instant(&seen["reasons"][0]["until"]);
    assert_eq!(until.since(instant(&seen["reasons"][0]["silentSince"])), LEASE_MS, "{seen}");
    let message = seen["reasons"][0]["message"].as_str().unwrap();
    assert!(message.contains("another coordinator serves the group"), "{message}");

    // Both fall silent, for who served them is gone: the other one takes over, no earlier than it says.
    active.kill();
    wait_until("it tells of a, too", async || {
        seen = assignments().await;
        seen["reasons"]
            .as_array()
            .unwrap()
            .iter()
            .any(|row| row["memberId"] == "a" && row["reason"] == "SILENT")
    })
    .await;
    let reported =
        seen["reasons"].as_array().unwrap().iter().find(|row| row["memberId"] == "a").unwrap().clone();
    assert!(
        reported["message"].as_str().unwrap().contains("at the latest (another coordinator served"),
        "{reported}"
    );
    let mut terminated_at = Value::Null;
    wait_until("a is gone", async || {
        let members = standby.api().get(&format!("{}/members", monitoring_path(&group))).await.success();
        terminated_at = members["members"][0]["terminatedAt"].clone();
        !terminated_at.is_null()
    })
    .await;
    let (announced, terminated_at) = (instant(&reported["until"]), instant(&terminated_at));
    // Announced times are rounded up by less than that.
    assert!(terminated_at.since(announced) > -200, "{terminated_at}, and announced was {announced}");
}
