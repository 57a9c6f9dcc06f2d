//! `GET /monitoring/grafana/…` and `/monitoring/compatibility`.

use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, Daemon, Member, RedisServer, Stream, heartbeat_until_stable};
use serde_json::{Value, json};

async fn rows(api: &Api, what: &str) -> Vec<Value> {
    let found = api.get(&format!("/coord/v1/monitoring/grafana/{what}")).await.success();
    let rows = found.as_array().unwrap().clone();
    for row in &rows {
        // Rows must not contain nested values.
        assert!(
            row.as_object().unwrap().values().all(|value| !value.is_object() && !value.is_array()),
            "{row}"
        );
    }
    rows
}

fn column(rows: &[Value], name: &str) -> Vec<Value> {
    rows.iter().map(|row| row[name].clone()).collect()
}

#[tokio::test]
async fn returns_flat_rows() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    Stream::create(&api, "orders", 2, &["a", "b"]).await;
    Stream::create(&api, "bills", 3, &["c"]).await;
    let group = GroupKey::new("orders", "a").unwrap();
    let mut members = [Member::new(&api, &group, "m"), Member::new(&api, &group, "n")];
    heartbeat_until_stable(&api, &group, &mut members).await;

    let groups = rows(&api, "groups").await;
    assert_eq!(column(&groups, "consumerGroup"), ["c", "a", "b"]);
    assert_eq!(column(&groups, "liveMembers"), [0, 2, 0]);
    assert_eq!(column(&groups, "healthy"), [true, true, true]);
    assert_eq!(column(&rows(&api, "groups?stream=orders&group=b").await, "consumerGroup"), ["b"]);
    assert_eq!(rows(&api, "groups?stream=nowhere").await, Vec::<Value>::new());

    assert_eq!(column(&rows(&api, "options/streams").await, "value"), ["bills", "orders"]);
    assert_eq!(column(&rows(&api, "options/consumer-groups?stream=orders").await, "text"), ["a", "b"]);
    assert_eq!(column(&rows(&api, "options/shards?stream=bills").await, "value"), ["0", "1", "2"]);

    let found = rows(&api, "members?stream=orders").await;
    assert_eq!(column(&found, "memberId"), ["m", "n"]);
    assert_eq!(column(&found, "assignedShards"), [1, 1]);
    assert!(found.iter().all(|row| row["leaseRemainingMs"].as_i64().unwrap() > 0), "{found:?}");

    let found = rows(&api, "assignments?group=a").await;
    assert_eq!(column(&found, "state"), ["OWNED", "OWNED"]);
    assert_eq!(column(&found, "targetMemberId"), column(&found, "holderMemberId"));
    assert_eq!(column(&rows(&api, "assignments?group=c").await, "state"), ["UNOWNED"; 3]);

    redis.command::<String>(&["XADD", "orders:1", "7-1", "name", "värde"]).await;
    let found = rows(&api, "shards?stream=orders&group=a").await;
    assert_eq!(column(&found, "length"), [0, 1]);
    assert_eq!(column(&found, "streamKey"), ["orders:0", "orders:1"]);
    let found = rows(&api, "messages?stream=orders&group=a&shard=1").await;
    assert_eq!(column(&found, "id"), ["7-1"]);
    assert_eq!(column(&found, "at"), ["1970-01-01T00:00:00.007Z"]);
    assert_eq!(column(&found, "fields"), [json!("[[\"name\",\"värde\"]]")]);
    for (path, fragment) in [
        ("messages?stream=orders&group=a", "shard is missing"),
        ("messages?stream=orders&group=a&shard=x", "index of a shard"),
        ("messages?stream=orders&shard=1", "group is missing"),
        ("groups?shard=1", "unknown query parameter"),
    ] {
        let response = api.get(&format!("/coord/v1/monitoring/grafana/{path}")).await;
        let message = response.expect_error(ErrorCode::InvalidRequest);
        assert!(message.contains(fragment), "{message}");
    }
}

#[tokio::test]
async fn draining_shard_shows_holder_and_target() {
    let daemon = Daemon::memory().long_lease().start();
    let api = daemon.api();
    let group = Stream::create(&api, "orders", 2, &["g"]).await.group().clone();
    let mut first = Member::new(&api, &group, "m");
    first.drains_slowly = true;
    heartbeat_until_stable(&api, &group, std::slice::from_mut(&mut first)).await;
    Member::new(&api, &group, "n").heartbeat().await;
    first.heartbeat().await;
    let found = rows(&api, "assignments").await;
    let draining: Vec<_> = found.iter().filter(|row| row["state"] == "DRAINING").collect();
    assert_eq!(draining.len(), 1, "{found:?}");
    assert_eq!((&draining[0]["holderMemberId"], &draining[0]["targetMemberId"]), (&json!("m"), &json!("n")));
    assert!(draining[0]["until"].is_string(), "{found:?}");
}

#[tokio::test]
async fn reports_compatibility() {
    let daemon = Daemon::memory().start();
    let found = daemon.api().get("/coord/v1/monitoring/compatibility").await.success();
    assert_eq!(
        found,
        json!({
            "version": env!("CARGO_PKG_VERSION"), "protocolVersions": [1], "schemaVersion": 3, "layoutVersion": 3,
            "hash": "murmur3_32", "waitingHeartbeats": true, "defaultShardCount": 12, "maxShardCount": 10_000
        })
    );
}
