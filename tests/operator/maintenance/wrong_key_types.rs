//! How the API, `rsc doctor` and `rsc restore` report coordinator keys of the wrong Redis type.

use reqwest::StatusCode;
use rsc_protocol::ErrorCode;
use rsc_protocol::keys::Keys;
use rsc_testkit::{Daemon, RedisServer, Tool, monitoring_path};
use serde_json::json;

async fn run(redis: &RedisServer, command: &[&str]) {
    redis.command::<redis::Value>(command).await;
}

#[tokio::test]
async fn reports_wrong_type_of_history_and_tombstone() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("my orders", 1).await;
    let (keys, tool) = (Keys::default(), Tool::on(&redis));
    let (history, tombstone) = (keys.history(&group), keys.tombstone(&group));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("b");
    let file = file.to_str().unwrap();
    tool.run(&["backup", "--history", file]).await.expect_success();
    run(&redis, &["DEL", &history]).await;
    run(&redis, &["RPUSH", &history, "x"]).await;
    let response = api.get(&format!("{}/history", monitoring_path(&group))).await;
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    let message = response.expect_error(ErrorCode::RedisKeyInvalid);
    assert!(message.contains("holds a list, not a history") && message.contains(&history), "{message}");
    assert!(message.contains(&format!("RENAME '{history}'")) && !message.contains("try again"), "{message}");

    run(&redis, &["SET", &tombstone, "x"]).await;
    let report = tool.doctor().await;
    let finding = report.expect("history.type", "error", "holds a list");
    assert_eq!(finding.subject, history);
    let finding = report.expect("metadata.tombstone", "warning", "holds a string");
    assert_eq!((finding.subject.as_str(), report.level("records")), (tombstone.as_str(), None));
    assert!(finding.hint.as_ref().unwrap().ends_with(&format!("DEL '{tombstone}'")), "{finding:?}");

    // A restore that cannot write the history must not report full success.
    let restored = tool.run(&["restore", "--force", file]).await;
    assert_eq!(restored.code, 0, "the metadata is unchanged: {restored:?}");
    run(&redis, &["DEL", &keys.metadata(&group)]).await;
    let restored = tool.run(&["restore", "--force", "--output", "json", file]).await;
    assert_eq!(restored.code, 1, "{restored:?}");
    assert_eq!(restored.json()["groups"][0]["outcome"], "restored-without-history");
    assert!(restored.stdout.contains("WRONGTYPE") && restored.stdout.contains(&history), "{restored:?}");
    assert!(redis.command::<bool>(&["EXISTS", &keys.metadata(&group)]).await, "the metadata is restored");
    run(&redis, &["DEL", &history]).await;
    tool.run(&["restore", "--force", file]).await.expect_success();
    api.get(&format!("{}/history", monitoring_path(&group))).await.success();
    assert_eq!(tool.doctor().await.level("history.type"), None);
}

#[tokio::test]
async fn reports_wrong_type_of_mutex_and_index() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    let keys = Keys::default();
    let create = json!({"initialShardCount": 1, "requestedBy": "test"});
    for (key, part) in [
        (keys.stream_mutex("other"), "holds a list, not a mutex"),
        (keys.mutex(&rsc_protocol::GroupKey::new("other", "other").unwrap()), "holds a list, not a mutex"),
    ] {
        run(&redis, &["RPUSH", &key, "x"]).await;
        let response = api.post("/coord/v1/streams/other", &create).await;
        let message = response.expect_error(ErrorCode::RedisKeyInvalid);
        assert!(message.contains(part) && message.contains(&format!("DEL {key}")), "{message}");
        assert!(!message.contains("try again"), "{message}");
        run(&redis, &["DEL", &key]).await;
    }
    let index = keys.groups();
    // Every index entry without metadata is listed, even an invalid one.
    run(&redis, &["SADD", &index, "junk", "redis-stream:coord:{a}:metadata"]).await;
    let list = api.get("/coord/v1/monitoring/groups").await.success();
    assert_eq!(list["missing"], json!(["junk", "redis-stream:coord:{a}:metadata"]), "{list}");
    run(&redis, &["DEL", &index]).await;
    run(&redis, &["SET", &index, "x"]).await;
    let message = api.get("/coord/v1/monitoring/groups").await.expect_error(ErrorCode::RedisKeyInvalid);
    assert!(
        message.contains(&format!("RENAME {index}")) && message.contains("rsc repair index"),
        "{message}"
    );
    let health = api.get("/coord/v1/monitoring/health").await.success();
    assert!(health["reason"].as_str().unwrap().contains("rsc repair index"), "{health}");
    api.get(&monitoring_path(&group)).await.success();
}
