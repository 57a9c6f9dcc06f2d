//! Maintenance commands against Redis Cluster and Sentinel.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::GroupKey;
use rsc_protocol::keys::{Keys, shard_key};
use rsc_testkit::{Announced, Cli, ClusterSettings, Daemon, RedisCluster, RedisSentinel, RedisServer, Tool};

fn tool(cluster: &RedisCluster) -> Tool {
    Tool::at(&cluster.urls()[0]).set("redis", "mode", "cluster").set("redis", "command-timeout", "1s")
}

/// Returns the problems other than `persistence`, which the test servers disable.
fn problems(report: &rsc_testkit::DoctorReport) -> BTreeSet<&str> {
    report.problems().into_iter().filter(|id| *id != "persistence").collect()
}

fn masters_of(cluster: &RedisCluster, keys: impl Iterator<Item = String>) -> BTreeSet<usize> {
    keys.map(|key| cluster.master_of(&key)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_cover_all_cluster_masters() {
    let cluster = RedisCluster::start();
    let keys = Keys::default();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    let mut groups: Vec<GroupKey> = Vec::new();
    for number in 0..9 {
        groups.push(daemon.api().create_stream(&format!("stream-{number}"), 2).await);
    }
    drop(daemon);
    assert_eq!(
        masters_of(&cluster, groups.iter().map(|group| keys.metadata(group))).len(),
        3,
        "on every master"
    );

    let report = tool(&cluster).doctor().await;
    assert_eq!(problems(&report), BTreeSet::new(), "{report:#?}");
    report.expect("connection", "ok", "6 servers known");
    for id in [
        "nodes", "mode", "role", "commands", "eviction", "clock", "acl", "index", "records", "mutexes",
        "shards",
    ] {
        assert_eq!(report.level(id), Some("ok"), "{id}: {report:#?}");
    }
    report.expect("records", "ok", "9 groups");
    report.expect("shards", "ok", "18 shards");
    assert_eq!(
        report.findings.iter().filter(|finding| finding.message.contains("writes wait for all")).count(),
        3,
        "one finding per master"
    );

    // The index is rebuilt from the keys of all masters.
    let index = cluster.master_of(&keys.groups());
    cluster.command::<redis::Value>(index, &["DEL", &keys.groups()]);
    let unindexed = tool(&cluster).doctor().await;
    let found = unindexed.findings.iter().filter(|finding| finding.id == "index.unindexed").count();
    assert_eq!(found, 9, "{unindexed:#?}");
    tool(&cluster).run(&["repair", "index"]).await.expect_success();
    let entries: BTreeSet<String> = cluster.command(index, &["SMEMBERS", &keys.groups()]);
    assert_eq!(entries, groups.iter().map(|group| keys.metadata(group)).collect());

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let file = file.to_str().unwrap();
    tool(&cluster).run(&["backup", file]).await.expect_success();
    for master in cluster.masters() {
        cluster.command::<redis::Value>(master, &["FLUSHALL"]);
    }
    let run = tool(&cluster).run(&["restore", file]).await.expect_success();
    let restored = run.stdout.lines().filter(|line| line.starts_with("restored "));
    assert_eq!(restored.count(), 2 * 9, "each group, and the retention of its stream: {run:?}");
    for group in &groups {
        let exists: bool = cluster.command_for(&keys.metadata(group), &["EXISTS", &keys.metadata(group)]);
        assert!(exists, "{group}");
    }
    let report = tool(&cluster).doctor().await;
    assert_eq!(
        problems(&report),
        BTreeSet::from(["metadata.correction", "shard.missing"]),
        "streams are not backed up"
    );
    assert_eq!(report.level("records"), Some("ok"));
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_slot_is_named_and_hides_no_other_group() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    api.create_stream("mail", 1).await;
    let key = Keys::default().metadata(&group);
    let from = cluster.master_of(&key);
    let to = cluster.masters().into_iter().find(|master| *master != from).unwrap();
    let moving = cluster.start_slot_move(cluster.slot_of(&key), to);
    // Multi-key commands get `TRYAGAIN` while the slot is partly migrated.
    moving.move_key(&key);
    let slot = format!("slot {} ", cluster.slot_of(&key));
    let cli = Cli::for_daemon(&daemon);
    let tool_of_cluster = tool(&cluster);
    let (groups, streams, health, report) = tokio::join!(
        cli.run(&["groups"]),
        cli.run(&["streams"]),
        cli.run(&["health"]),
        tool_of_cluster.doctor()
    );
    let groups = groups.expect_success().stdout;
    assert!(groups.contains("mail") && groups.contains("UNAVAILABLE"), "{groups}");
    assert!(health.stdout.contains(&slot) && health.stdout.contains("redis-cli --cluster fix"), "{health:?}");
    assert!(streams.expect_success().stdout.contains("mail"));
    report.expect("records", "unknown", "TRYAGAIN");
    let finding = report.expect("slots", "error", &slot);
    assert!(finding.hint.as_ref().unwrap().contains("redis-cli --cluster fix"), "{finding:?}");
    moving.finish();
    let report = tool(&cluster).doctor().await;
    assert_eq!(problems(&report), BTreeSet::new(), "{report:#?}");
    report.expect("records", "ok", "2 groups");
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_master_does_not_hide_other_findings() {
    let cluster = RedisCluster::start();
    let keys = Keys::default();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    let mut groups: Vec<GroupKey> = Vec::new();
    for number in 0..9 {
        groups.push(daemon.api().create_stream(&format!("stream-{number}"), 1).await);
    }
    drop(daemon);
    let index = cluster.master_of(&keys.groups());
    let dead = cluster.masters().into_iter().find(|master| *master != index).expect("three masters");
    let (on_dead, others): (Vec<GroupKey>, Vec<GroupKey>) =
        groups.into_iter().partition(|group| cluster.master_of(&keys.metadata(group)) == dead);
    assert!(!on_dead.is_empty() && !others.is_empty());
    // A problem that is only found by reading the metadata.
    let damaged = keys.metadata(&others[0]);
    let _: i64 = cluster.command(cluster.master_of(&damaged), &["EXPIRE", &damaged, "1000"]);
    // Keep the remaining masters serving their slots.
    for node in cluster.indices() {
        let _: String = cluster.command(node, &["CONFIG", "SET", "cluster-require-full-coverage", "no"]);
    }
    // Prevent a failover.
    cluster.kill(cluster.replica_of(dead));
    let seed = cluster.urls()[index].clone();
    cluster.kill(dead);
    let report = Tool::at(&seed)
        .set("redis", "mode", "cluster")
        .set("redis", "command-timeout", "500ms")
        .doctor()
        .await;
    let connections: Vec<_> = report.findings.iter().filter(|finding| finding.id == "connection").collect();
    assert_eq!(connections.len(), 1, "{report:#?}");
    report.expect("connection", "ok", "known");
    report.expect("records", "unknown", "could not be read");
    let found = report.expect("metadata.ttl", "error", "has a TTL");
    assert_eq!(found.subject, damaged, "{report:#?}");
    // The later checks still run.
    for id in ["mutexes", "shards"] {
        assert!(report.findings.iter().any(|finding| finding.id == id), "{id}: {report:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn distinguishes_unassigned_slots_from_unreachable_node() {
    let node = RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let report = Tool::on(&node).set("redis", "mode", "cluster").doctor().await;
    let finding = report.expect("connection", "error", "no node that serves slots");
    let hint = finding.hint.as_ref().unwrap();
    assert!(hint.contains("--cluster create") && !hint.contains("start the server"), "{finding:?}");
    assert!(!finding.message.contains("is unavailable"), "{finding:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_problems_per_node() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]).start();
    daemon.api().create_stream("orders", 6).await;
    drop(daemon);
    let [.., master] = cluster.masters()[..] else { panic!() };
    let port = |index: usize| cluster.node(index).port().to_string();
    // Revoke a permission on one master only.
    for index in cluster.indices() {
        let rules = ["ACL", "SETUSER", "anna", "on", ">pw", "~*", "+@all"];
        cluster.command::<redis::Value>(index, &rules);
    }
    cluster.command::<redis::Value>(master, &["ACL", "SETUSER", "anna", "-hset"]);
    let anna = tool(&cluster).set("redis", "username", "anna").set("redis", "password", "pw");
    let report = anna.doctor().await;
    report.expect("acl", "error", &format!("127.0.0.1:{}", port(master)));
    assert_eq!(problems(&report), BTreeSet::from(["acl"]));

    cluster.command::<redis::Value>(master, &["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    tool(&cluster).doctor().await.expect("eviction", "warning", &port(master));
    cluster.command::<redis::Value>(master, &["CONFIG", "SET", "maxmemory-policy", "noeviction"]);

    let waiting = tool(&cluster).set("redis", "wait-replicas", "2").doctor().await;
    let short =
        waiting.findings.iter().filter(|finding| finding.id == "replicas" && finding.level == "error");
    assert_eq!(short.count(), 3, "each master has one replica: {waiting:#?}");

    let replica = cluster.replica_of(master);
    cluster.pause(replica);
    let report = tool(&cluster).set("redis", "command-timeout", "500ms").doctor().await;
    cluster.resume(replica);
    let finding = report.expect("nodes", "error", &port(replica));
    assert!(finding.hint.as_ref().unwrap().contains("redis.node-mappings"), "{finding:?}");
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
async fn unreachable_announced_addresses_can_be_mapped() {
    let settings = ClusterSettings { announced: Announced::Ports, ..ClusterSettings::default() };
    let cluster = RedisCluster::start_with(settings);
    let report = tool(&cluster).doctor().await;
    let mappings: BTreeMap<String, String> = cluster.mappings();
    let masters = cluster.masters();
    let is_master =
        |real: &String| masters.iter().any(|&index| real.ends_with(&cluster.node(index).port().to_string()));
    for (announced, _) in mappings.iter().filter(|(_, real)| is_master(real)) {
        let finding = report.expect("nodes", "error", announced);
        assert!(finding.hint.as_ref().unwrap().contains("redis.node-mappings"), "{finding:?}");
    }
    assert_eq!(report.findings.iter().filter(|finding| finding.level == "ok").count(), 1, "{report:#?}");

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rsc.toml");
    let rows: String = mappings.iter().map(|(from, to)| format!("\"{from}\" = \"{to}\"\n")).collect();
    std::fs::write(&file, format!("[redis.node-mappings]\n{rows}")).unwrap();
    let run = tool(&cluster).run(&["doctor", "--config", file.to_str().unwrap()]).await.expect_success();
    assert!(run.stdout.contains("all servers are reachable"), "{run:?}");
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_mode_is_the_only_finding() {
    let server = RedisServer::start();
    for mode in ["cluster", "sentinel"] {
        let tool = Tool::on(&server).set("redis", "mode", mode).set("redis", "sentinel-master", "main");
        let tool = if mode == "cluster" { Tool::on(&server).set("redis", "mode", mode) } else { tool };
        let report = tool.doctor().await;
        report.expect("mode", "error", "runs as standalone");
        assert_eq!(report.findings.len(), 1, "{report:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_work_through_sentinels() {
    let redis = RedisSentinel::start();
    let tool = Tool::at(&redis.sentinel_urls()[0]).set("redis", "mode", "sentinel").set(
        "redis",
        "sentinel-master",
        redis.name(),
    );
    let daemon = Daemon::builder(&["--redis-mode", "sentinel", "--redis-url", &redis.sentinel_urls()[0]]);
    let daemon = daemon.set("redis", "sentinel-master", redis.name()).start();
    let group = daemon.api().create_stream("orders", 2).await;
    drop(daemon);
    let report = tool.doctor().await;
    assert_eq!(problems(&report), BTreeSet::new(), "{report:#?}");
    report.expect("connection", "ok", "3 servers known");
    report.expect("replicas", "info", "2 connected: writes wait for all that are in sync");
    report.expect("shards", "ok", "2 shards");

    // A replica's settings apply once it is promoted.
    let replica = redis.server(redis.replicas()[0]);
    replica.exec(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    tool.doctor().await.expect("replicas", "warning", "min-replicas-max-lag is 10");
    replica.exec(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    replica.exec(&["CONFIG", "SET", "replica-priority", "50"]);
    let waiting = tool.clone().set("redis", "wait-replicas", "1");
    waiting.doctor().await.expect("replicas", "info", "different priorities");
    replica.exec(&["CONFIG", "SET", "replica-priority", "0"]);
    let report = tool.doctor().await;
    report.expect("replicas", "info", "never promoted");
    assert_eq!(problems(&report), BTreeSet::new(), "{report:#?}");
    replica.exec(&["CONFIG", "SET", "replica-priority", "100"]);
    replica.exec(&["CONFIG", "SET", "repl-diskless-sync", "yes"]);
    replica.exec(&["CONFIG", "SET", "repl-diskless-sync-delay", "5"]);
    waiting.doctor().await.expect("replicas", "warning", "repl-diskless-sync-delay is 5");

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    tool.run(&["backup", file.to_str().unwrap()]).await.expect_success();
    let master = redis.server(redis.master());
    let key = Keys::default().metadata(&group);
    master.query::<redis::Value>(&["DEL", &key, &shard_key("orders", 0)]);
    let report = tool.doctor().await;
    report.expect("index.missing", "error", &key);
    let run = tool.run(&["restore", file.to_str().unwrap()]).await.expect_success();
    assert!(run.stdout.starts_with("restored "), "{run:?}");
    tool.doctor().await.expect("shard.missing", "error", "shard 0");
    drop(redis);
}
