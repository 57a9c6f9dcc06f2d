//! `rsc repair index`.

use std::collections::BTreeSet;

use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, Daemon, RedisServer, Tool, group_path, join_request, wait_until};
use serde_json::{Value, json};

fn key_of(group: &GroupKey) -> String {
    Keys::default().metadata(group)
}

async fn index(redis: &RedisServer) -> BTreeSet<String> {
    redis.command(&["SMEMBERS", &Keys::default().groups()]).await
}

async fn run(redis: &RedisServer, command: &[&str]) {
    redis.command::<redis::Value>(command).await;
}

/// Runs the repair and returns its `(action, key)` pairs.
async fn repair(tool: &Tool, arguments: &[&str]) -> Vec<(String, String)> {
    let run =
        tool.run(&[&["repair", "index", "--output", "json"], arguments].concat()).await.expect_success();
    let document = run.json();
    assert_eq!((&document["version"], &document["index"]), (&json!(1), &json!("redis-stream:coord:groups")));
    assert_eq!(document["dryRun"], json!(arguments.contains(&"--dry-run")));
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let action = |action: &Value| {
        assert!(!text(&action["reason"]).is_empty());
        (text(&action["action"]), text(&action["key"]))
    };
    document["actions"].as_array().unwrap().iter().map(action).collect()
}

async fn deleted(api: &Api, group: &GroupKey) {
    let body = json!({"requestedBy": "test", "reason": "test"});
    api.delete(&group_path(group), &body).await.success();
}

#[tokio::test]
async fn reports_index_of_wrong_type() {
    let redis = RedisServer::start();
    let index = Keys::default().groups();
    run(&redis, &["SET", &index, "something"]).await;
    // The backup succeeds because it can scan instead.
    for (command, code) in [(&["repair", "index"][..], 1), (&["backup", "-"], 0)] {
        let run = Tool::on(&redis).run(command).await;
        assert_eq!(run.code, code, "{run:?}");
        for part in ["WRONGTYPE", &index, "is not a set", "RENAME", "rsc repair index"] {
            assert!(run.stderr.contains(part), "{part}: {run:?}");
        }
    }
    assert_eq!(redis.command::<String>(&["GET", &index]).await, "something", "the key is left unchanged");
}

#[tokio::test]
async fn removes_index_ttl() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    daemon.api().create_stream("orders", 1).await;
    drop(daemon);
    let key = Keys::default().groups();
    run(&redis, &["EXPIRE", &key, "1000"]).await;
    let left = async || redis.command::<i64>(&["TTL", &key]).await;
    let tool = Tool::on(&redis);
    tool.doctor().await.expect("index.ttl", "error", "has a TTL");
    let expected = vec![("persist".to_owned(), key.clone())];
    assert_eq!(repair(&tool, &["--dry-run"]).await, expected);
    assert!(left().await > 0, "a dry run does nothing");
    assert_eq!(repair(&tool, &[]).await, expected);
    assert_eq!(left().await, -1);
    assert_eq!(repair(&tool, &[]).await, vec![]);
    assert_eq!(tool.doctor().await.level("index.ttl"), None);
}

#[tokio::test]
async fn lost_index_is_rebuilt_from_the_keys() {
    let redis = RedisServer::start();
    let groups = {
        let daemon = Daemon::redis(&redis).start();
        // Include glob characters in the names.
        let names = ["orders", "with[brackets]*?", "a:b", "ü"];
        let mut groups = Vec::new();
        for name in names {
            groups.push(daemon.api().create_stream(name, 1).await);
        }
        groups
    };
    let others: Vec<String> = (0..3_000).map(|number| format!("other:{number}")).collect();
    let pairs: Vec<&str> = others.iter().flat_map(|key| [key.as_str(), "x"]).collect();
    run(&redis, &[&["MSET"], &pairs[..]].concat()).await;
    let complete = index(&redis).await;
    assert_eq!(complete, groups.iter().map(key_of).collect());
    let tool = Tool::on(&redis);
    assert_eq!(repair(&tool, &[]).await, []);
    let text = tool.run(&["repair", "index"]).await.expect_success().stdout;
    assert_eq!(text, "nothing to repair: the index matches the stored groups\n");

    run(&redis, &["DEL", &Keys::default().groups()]).await;
    let added: BTreeSet<(String, String)> =
        complete.iter().map(|key| ("add".to_owned(), key.clone())).collect();
    let planned = repair(&tool, &["--dry-run"]).await;
    assert_eq!(planned.into_iter().collect::<BTreeSet<_>>(), added);
    assert_eq!(index(&redis).await, BTreeSet::new(), "a dry run writes nothing");
    let text = tool.run(&["repair", "index", "--dry-run"]).await.expect_success().stdout;
    assert!(text.lines().all(|line| line.starts_with("would add    redis-stream:coord:{")), "{text}");
    assert_eq!(text.lines().count(), 4);

    // `COUNT` is only a hint, so the number of calls is approximate.
    let done = repair(&tool, &["--scan-count", "10", "--scan-pause", "0ms"]).await;
    assert_eq!(done.into_iter().collect::<BTreeSet<_>>(), added);
    assert_eq!(index(&redis).await, complete);
    let stats: String = redis.command(&["INFO", "commandstats"]).await;
    let scans = stats.lines().find(|line| line.starts_with("cmdstat_scan:")).unwrap();
    let calls: u64 = scans.split(['=', ',']).nth(1).unwrap().parse().unwrap();
    assert!(calls > 20, "{scans}");

    // A coordinator that starts now finds them.
    let daemon = Daemon::redis(&redis).long_lease().start();
    for group in &groups {
        daemon.api().group(group).await;
    }
}

#[tokio::test]
async fn other_prefixes_are_left_alone() {
    let redis = RedisServer::start();
    for prefix in ["one", "one:two", "on*"] {
        let daemon = Daemon::redis(&redis).set("store", "key-prefix", prefix).start();
        daemon.api().create_stream("orders", 1).await;
    }
    run(&redis, &["DEL", "one:groups", "one:two:groups", "on*:groups"]).await;
    let tool = Tool::on(&redis).set("store", "key-prefix", "on*");
    tool.run(&["repair", "index"]).await.expect_success();
    let keys: BTreeSet<String> = redis.command(&["KEYS", "*:groups"]).await;
    assert_eq!(keys, BTreeSet::from(["on*:groups".to_owned()]));
    let entries: BTreeSet<String> = redis.command(&["SMEMBERS", "on*:groups"]).await;
    assert_eq!(entries, BTreeSet::from(["on*:{orders:orders}:metadata".to_owned()]));
}

#[tokio::test]
async fn keeps_entry_of_lost_group_unless_remove_missing() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let (lost, deleted_group) = (api.create_stream("lost", 1).await, api.create_stream("gone", 1).await);
    deleted(&api, &deleted_group).await;
    drop(daemon);
    run(&redis, &["DEL", &key_of(&lost)]).await;
    run(&redis, &["SADD", &Keys::default().groups(), &key_of(&deleted_group), "no key at all"]).await;

    let tool = Tool::on(&redis);
    let plan: BTreeSet<(String, String)> =
        [("keep", key_of(&lost)), ("remove", key_of(&deleted_group)), ("keep", "no key at all".to_owned())]
            .map(|(action, key)| (action.to_owned(), key))
            .into();
    let set = |done: Vec<(String, String)>| done.into_iter().collect::<BTreeSet<_>>();
    assert_eq!(set(repair(&tool, &["--dry-run"]).await), plan);
    assert_eq!(index(&redis).await.len(), 3);
    assert_eq!(set(repair(&tool, &[]).await), plan);
    assert_eq!(index(&redis).await, BTreeSet::from([key_of(&lost), "no key at all".to_owned()]));
    let daemon = Daemon::redis(&redis).long_lease().start();
    let missing = daemon.api().try_heartbeat(&lost, &join_request("m")).await;
    missing.expect_error(ErrorCode::GroupMetadataMissing);

    let text = tool.run(&["repair", "index", "--remove-missing"]).await.expect_success().stdout;
    assert!(text.contains(&format!("removed      {}: ", key_of(&lost))), "{text}");
    assert_eq!(index(&redis).await, BTreeSet::new());
}

#[tokio::test]
async fn indexes_only_metadata_that_matches_its_key() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let group = daemon.api().create_stream("orders", 1).await;
    drop(daemon);
    let keys = Keys::default();
    let other = |name: &str| key_of(&GroupKey::new(name, name).unwrap());
    let (copied, newer, garbage, list) = (other("copied"), other("newer"), other("garbage"), other("list"));
    run(&redis, &["COPY", &key_of(&group), &copied]).await;
    run(&redis, &["COPY", &key_of(&group), &newer]).await;
    // Unreadable metadata that names the right group is still indexed.
    let aggregate =
        json!({"streamPrefix": "newer", "consumerGroup": "newer", "schemaVersion": 9}).to_string();
    run(&redis, &["HSET", &newer, "aggregate", &aggregate]).await;
    run(&redis, &["HSET", &garbage, "aggregate", "{"]).await;
    run(&redis, &["RPUSH", &list, "x"]).await;
    run(&redis, &["HSET", "redis-stream:coord:{nocolon}:metadata", "aggregate", "{"]).await;
    run(&redis, &["DEL", &keys.groups()]).await;

    let done: BTreeSet<(String, String)> = repair(&Tool::on(&redis), &[]).await.into_iter().collect();
    let expected = [
        ("add", key_of(&group)),
        ("add", newer.clone()),
        ("leave-out", copied),
        ("leave-out", garbage),
        ("leave-out", list),
        ("leave-out", "redis-stream:coord:{nocolon}:metadata".to_owned()),
    ];
    assert_eq!(done, expected.map(|(action, key)| (action.to_owned(), key)).into());
    assert_eq!(index(&redis).await, BTreeSet::from([key_of(&group), newer]));
}

#[tokio::test]
async fn scan_stops_at_time_limit() {
    let redis = RedisServer::start();
    let others: Vec<String> = (0..100).map(|number| format!("other:{number}")).collect();
    let pairs: Vec<&str> = others.iter().flat_map(|key| [key.as_str(), "x"]).collect();
    run(&redis, &[&["MSET"], &pairs[..]].concat()).await;
    let tool = Tool::on(&redis);
    let slow = ["repair", "index", "--scan-count", "1", "--scan-pause", "20ms", "--time-limit", "100ms"];
    let run = tool.run(&slow).await;
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stderr.contains("did not end within 100ms"), "{run:?}");
}

#[tokio::test]
async fn repairs_while_coordinator_runs() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let group = daemon.api().create_stream("orders", 1).await;
    for _ in 0..5 {
        run(&redis, &["DEL", &Keys::default().groups()]).await;
        Tool::on(&redis).run(&["repair", "index"]).await.expect_success();
        assert_eq!(index(&redis).await, BTreeSet::from([key_of(&group)]));
    }
    deleted(&daemon.api(), &group).await;
    wait_until("the deleted group is gone from the index", async || index(&redis).await.is_empty()).await;
    assert_eq!(repair(&Tool::on(&redis), &[]).await, []);
}
