//! `rsc retention`. The store tests cover the trim script.

use rsc_protocol::ErrorCode;
use rsc_testkit::{Daemon, Member, RedisCluster, Stream, Tool, wait_until};
use serde_json::json;

use super::Fixture;

#[tokio::test]
async fn frees_a_full_redis_and_survives_a_restart() {
    let mut fixture = Fixture::new().await;
    fixture.fill("orders:0", 25_000);
    fixture.fill("orders:1", 5);
    for command in [
        "XGROUP SETID orders:0 billing $",
        "XGROUP SETID orders:0 mail 1-24990",
        "XGROUP SETID orders:1 billing $",
        "XGROUP DESTROY orders:1 mail",
        "CONFIG SET maxmemory 1",
    ] {
        fixture.exec(command);
    }
    let holders = [
        "\"mail\" holds back shard 0: it has not read message 1-24991",
        "\"mail\" holds back shard 1: its Redis consumer group is missing",
    ];
    fixture.expect("retention orders --window 1h --reason r --dry-run", 0, &holders).await;
    fixture.expect("retention orders", 0, &["is off"]).await;
    assert_eq!(fixture.length("orders:0"), 25_000);

    fixture.expect("retention orders --window 1h --reason r", 0, &["at least 10000 messages"]).await;
    wait_until("the shard is trimmed", async || fixture.length("orders:0") == 10).await;
    fixture.expect("audit", 0, &["set_retention"]).await;
    fixture.restart();
    fixture.exec("XREADGROUP GROUP mail c NOACK STREAMS orders:0 >");
    wait_until("the new coordinator trims", async || fixture.length("orders:0") == 0).await;
    assert_eq!(fixture.length("orders:1"), 5);
}

#[tokio::test]
async fn waits_for_a_seek() {
    let fixture = Fixture::new().await;
    for key in ["orders:0", "orders:1"] {
        fixture.fill(key, 3);
        fixture.exec(&format!("XGROUP SETID {key} billing $"));
        fixture.exec(&format!("XGROUP SETID {key} mail $"));
    }
    // The member never releases its shards, so the seek cannot move the cursor.
    let api = fixture.daemon.api();
    Member::new(&api, fixture.stream.group(), "m").heartbeat().await;
    let seek = json!({"to": "earliest", "shards": [0], "requestedBy": "t", "reason": "r"});
    api.post("/coord/v1/streams/orders/groups/billing/seek", &seek).await.success();
    fixture
        .expect("retention orders --window 0s --reason r", 0, &["shard 0: it is seeking to earliest"])
        .await;
    wait_until("the batch ends", async || api.metric("rsc_trimmed_messages_total").await > 0.0).await;
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:1")), (3, 0));
}

#[tokio::test]
async fn rejects_bad_requests() {
    let fixture = Fixture::new().await;
    for mut body in [
        json!({}),
        json!({"windowMs": -1}),
        json!({"windowMs": u64::MAX}),
        json!({"windowMs": 0, "dryrun": true}),
    ] {
        (body["requestedBy"], body["reason"]) = (json!("t"), json!("r"));
        let response = fixture.daemon.api().post("/coord/v1/streams/orders/retention", &body).await;
        response.expect_error(ErrorCode::InvalidRequest);
    }
    fixture.expect("retention other --window 1h --reason r", 3, &["STREAM_NOT_FOUND"]).await;
    fixture.exec("ACL SETUSER default -xtrim");
    fixture.expect("retention orders --window 1h --reason r", 5, &["XTRIM", "REDIS_COMMAND_DENIED"]).await;
    assert!(!fixture.redis.exists("redis-stream:coord:streams"));
}

#[tokio::test]
async fn restore_brings_back_a_lost_setting_only() {
    let fixture = Fixture::new().await;
    let (directory, tool) = (tempfile::tempdir().unwrap(), Tool::on(&fixture.redis));
    let file = directory.path().join("backup").to_str().unwrap().to_owned();
    fixture.expect("retention orders --window 2h --reason r", 0, &[]).await;
    tool.run(&["backup", &file]).await.expect_success();
    fixture.exec("DEL redis-stream:coord:streams");
    for (flags, expected) in [(&["--dry-run"][..], "is off"), (&[], "window of 2h")] {
        tool.run(&[&["restore", &file], flags].concat()).await.expect_success();
        fixture.expect("retention orders", 0, &[expected]).await;
    }
    fixture.expect("retention orders --off --reason r", 0, &[]).await;
    for (flags, expected) in [(&[][..], "is off"), (&["--force"], "window of 2h")] {
        tool.run(&[&["restore", &file], flags].concat()).await.expect_success();
        fixture.expect("retention orders", 0, &[expected]).await;
    }
}

#[tokio::test]
async fn redrives_trims_and_deletes_on_a_cluster() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
    let daemon = daemon.long_lease().start();
    let (api, root) = (daemon.api(), "/coord/v1/streams/orders");
    Stream::create(&api, "orders", 6, &["g"]).await;
    let keys: Vec<String> = (0..6).map(|shard| format!("orders:{shard}")).collect();
    let run = |key: &str, command: &[&str]| cluster.command_for::<redis::Value>(key, command);
    let all =
        |command, expected| keys.iter().all(|key| run(key, &[command, key]) == redis::Value::Int(expected));
    let body = |name: &str, value| json!({"requestedBy": "t", "reason": "r", name: value});
    api.post(&format!("{root}/retention"), &body("windowMs", json!(null))).await.success();
    for key in &keys {
        run(key, &["XADD", key, "1-1", "n", "1"]);
        run(key, &["XGROUP", "SETID", key, "g", "$"]);
        run("orders:g:dlq", &["XADD", "orders:g:dlq", "*", "rsc-stream", key, "n", "2"]);
    }
    api.post(&format!("{root}/groups/g/dead-letters/redrive"), &body("all", json!(true))).await.success();
    assert!(all("XLEN", 2));
    api.post(&format!("{root}/retention"), &body("windowMs", json!(0))).await.success();
    wait_until("the shards are trimmed", async || all("XLEN", 1)).await;
    api.delete(&format!("{root}/groups/g"), &body("fromRedis", json!(true))).await.success();
    assert!(keys.iter().all(|key| run(key, &["XINFO", "GROUPS", key]) == redis::Value::Array(Vec::new())));
    api.delete(root, &body("deleteData", json!(true))).await.success();
    assert!(all("EXISTS", 0));
}

#[tokio::test]
async fn reports_and_keeps_settings_that_it_cannot_read() {
    const SETTINGS: &str = "redis-stream:coord:streams";
    const NEWER: &str = r#"{"retentionWindowMs":0,"legalHold":true}"#;
    let fixture = Fixture::new().await;
    fixture.redis.exec(&["HSET", SETTINGS, "orders", NEWER]);
    fixture.fill_acknowledged("orders:0", "1-1");
    fixture.exec("XADD orders:billing:dlq 1-1 n 1");

    for command in [
        "dlq purge orders billing --all --reason r",
        "retention orders",
        "retention orders --window 1h --reason r",
        "create orders audit",
        "delete-stream orders --force --reason r",
    ] {
        fixture.expect(command, 5, &["REDIS_KEY_INVALID", "legalHold"]).await;
    }
    fixture.expect("create orders billing --if-not-exists", 0, &[]).await;
    fixture.expect("dlq list orders billing", 0, &["1-1"]).await;
    fixture.expect("streams", 0, &["unknown"]).await;
    let is_reported = async || fixture.rsc("health").await.stdout.contains("settings are unreadable");
    wait_until("health reports the settings", is_reported).await;
    Tool::on(&fixture.redis).doctor().await.expect("retention", "warning", "legalHold");
    assert_eq!(fixture.redis.query::<String>(&["HGET", SETTINGS, "orders"]), NEWER);
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:billing:dlq")), (1, 1));

    fixture.redis.exec(&["HSET", SETTINGS, "orders", r#"{"retentionWindowMs":0}"#]);
    wait_until("trimming resumes", async || fixture.length("orders:0") == 0).await;
    assert!(!is_reported().await);
}
