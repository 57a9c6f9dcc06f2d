//! Monitoring endpoints and process metrics.

use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, RevokingState};
use rsc_testkit::{Api, Daemon, Member, RedisServer, group_path, heartbeat_until_stable, monitoring_path};
use serde_json::{Value, json};

async fn view(api: &Api, group: &GroupKey, what: &str) -> Value {
    api.get(&format!("{}/{what}", monitoring_path(group))).await.success()
}

fn shards(indexes: &[u32]) -> Value {
    indexes.iter().map(|index| json!({"shardIndex": index})).collect()
}

#[tokio::test]
async fn shows_each_stage_of_handoff() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;

    let empty = view(&api, &group, "assignments").await;
    assert_eq!((&empty["targetAssignment"], &empty["currentAssignments"]), (&json!({}), &json!({})));
    assert_eq!(empty["unownedShards"][3], json!({"shardIndex": 3, "state": "UNOWNED"}));
    assert_eq!(view(&api, &group, "members").await["members"], json!([]));

    let mut first = Member::new(&api, &group, "a");
    first.drains_slowly = true;
    heartbeat_until_stable(&api, &group, std::slice::from_mut(&mut first)).await;
    let stable = view(&api, &group, "assignments").await;
    assert_eq!(stable["state"], "STABLE");
    assert_eq!(stable["targetAssignment"], json!({"a": shards(&[0, 1, 2, 3])}));
    assert_eq!(stable["currentAssignments"], stable["targetAssignment"]);
    assert_eq!(stable["grantedAssignments"], stable["targetAssignment"]);
    for list in ["holds", "revokeProgress", "pendingShards", "unownedShards", "invariantViolations"] {
        assert_eq!(stable[list], json!([]), "{list}");
    }

    // A second member joins. The first has not received the revocation yet.
    let mut second = Member::new(&api, &group, "b");
    second.heartbeat().await;
    let before_revoke = view(&api, &group, "assignments").await;
    let (kept, moved): (Vec<u32>, Vec<u32>) = {
        let target = before_revoke["targetAssignment"]["a"].as_array().unwrap();
        let kept: Vec<u32> =
            target.iter().map(|row| u32::try_from(row["shardIndex"].as_u64().unwrap()).unwrap()).collect();
        let moved = (0..4).filter(|shard| !kept.contains(shard)).collect();
        (kept, moved)
    };
    assert_eq!((kept.len(), moved.len()), (2, 2), "{before_revoke}");
    assert_eq!(before_revoke["state"], "RECONCILING");
    assert_eq!(before_revoke["pendingShards"].as_array().unwrap().len(), 2);
    let pending = &before_revoke["pendingShards"][0];
    assert_eq!(
        (&pending["memberId"], &pending["state"], &pending["heldBy"], pending["shardIndex"].as_u64()),
        (&json!("b"), &json!("DRAINING"), &json!("a"), Some(moved[0].into()))
    );
    assert_eq!(before_revoke["revokeProgress"][0]["state"], Value::Null, "{before_revoke}");
    assert!(before_revoke["revokeProgress"][0]["deadline"].is_string(), "{before_revoke}");

    // The first member reports that it is draining.
    first.heartbeat().await;
    first.heartbeat().await;
    assert_eq!(
        first.draining.values().collect::<Vec<_>>(),
        [&RevokingState::Draining, &RevokingState::Draining]
    );
    let draining = view(&api, &group, "assignments").await;
    let row = &draining["revokeProgress"][0];
    assert_eq!(
        (&row["memberId"], &row["state"], &row["inFlight"], row["shardIndex"].as_u64()),
        (&json!("a"), &json!("DRAINING"), &json!(1), Some(moved[0].into()))
    );
    let members = view(&api, &group, "members").await["members"].clone();
    let row = &members[0];
    assert_eq!((&row["memberId"], &row["state"]), (&json!("a"), &json!("ACTIVE")), "{row}");
    assert_eq!((&row["assignedShards"], &row["currentShards"]), (&shards(&kept), &shards(&kept)));
    assert_eq!((&row["targetShards"], &row["pendingShards"]), (&shards(&kept), &json!([])));
    assert_eq!(row["revokingShards"][1], json!({"shardIndex": moved[1], "state": "DRAINING", "inFlight": 1}));
    assert_eq!(row["memberEpoch"], row["confirmedMemberEpoch"]);
    assert_eq!((&row["runtimeMaxConcurrency"], &row["activeConsumerWorkers"]), (&json!(4), &json!(0)));
    assert_eq!(row["instanceId"], first.instance_id.clone().unwrap());
    let lease = row["leaseRemainingMs"].as_i64().unwrap();
    assert!((1..=15_000).contains(&lease), "{row}");
    assert!(row["rebalanceDeadlineAt"].is_string() && row["lastHeartbeatAt"].is_string(), "{row}");
    let waiting = &members[1];
    assert_eq!((&waiting["pendingShards"], &waiting["assignedShards"]), (&shards(&moved), &json!([])));

    // It releases the shards, which now wait for the second member's heartbeat.
    first.finish_drains();
    first.heartbeat().await;
    let free = view(&api, &group, "assignments").await;
    assert_eq!(free["pendingShards"][0]["state"], "PENDING", "{free}");
    let unowned = json!({"shardIndex": moved[0], "targetMemberId": "b", "state": "PENDING"});
    assert_eq!(free["unownedShards"][0], unowned);
    let mut both = [first, second];
    heartbeat_until_stable(&api, &group, &mut both).await;
    let [mut first, _] = both;

    // A member that leaves stays listed.
    first.leave().await;
    let members = view(&api, &group, "members").await["members"].clone();
    let row = &members[0];
    assert_eq!(
        (&row["state"], &row["termination"], &row["leaseRemainingMs"]),
        (&json!("EXPIRED"), &json!("LEFT"), &json!(0))
    );
    assert!(row["terminatedAt"].is_string(), "{row}");
}

#[tokio::test]
async fn reports_invariant_violations() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let mut members = [Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    assert_eq!(view(&api, &group, "assignments").await["invariantViolations"], json!([]));
    // Corrupt the metadata so that both members own every shard.
    let mut aggregate = redis.snapshot(&group).await.unwrap();
    for member in ["a", "b"] {
        aggregate["members"][member]["currentAssignment"] = shards(&[0, 1]);
    }
    let key = Keys::default().metadata(&group);
    redis::cmd("HSET")
        .arg(&key)
        .arg("aggregate")
        .arg(aggregate.to_string())
        .exec_async(&mut redis.connection().await)
        .await
        .unwrap();
    let view = view(&api, &group, "assignments").await;
    let violations = view["invariantViolations"].as_array().unwrap();
    assert!(violations.iter().any(|found| found["invariant"] == "one-holder"), "{view}");
    assert!(violations[0]["detail"].is_string(), "{view}");
}

#[tokio::test]
async fn health_reports_corrupt_and_missing_groups() {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().start();
    let instance_id = daemon.ready_field("instance_id").unwrap();
    let api = daemon.api();
    let health = async || api.get("/coord/v1/monitoring/health").await.success();
    let up = health().await;
    assert_eq!((&up["status"], &up["groupCount"]), (&json!("UP"), &json!(0)), "{up}");
    assert_eq!(up["store"], json!({"kind": "redis", "reachable": true}));
    assert_eq!((&up["instanceId"], &up["version"]), (&json!(instance_id), &json!(env!("CARGO_PKG_VERSION"))));
    assert!(up["uptimeMs"].is_u64(), "{up}");
    assert_eq!(daemon.ready_field("store").as_deref(), Some("redis"));

    let broken = api.create_stream("broken", 1).await;
    let deleted = api.create_stream("gone", 1).await;
    let fine = api.create_stream("fine", 1).await;
    let mut connection = redis.connection().await;
    let keys = Keys::default();
    let damage = redis::cmd("HSET").arg(keys.metadata(&broken)).arg("aggregate").arg("{").to_owned();
    damage.exec_async(&mut connection).await.unwrap();
    redis::cmd("DEL").arg(keys.metadata(&deleted)).exec_async(&mut connection).await.unwrap();

    let list = api.get("/coord/v1/monitoring/groups").await.success();
    assert_eq!(list["missing"], json!([keys.metadata(&deleted)]), "{list}");
    let groups = list["groups"].as_array().unwrap();
    let find = |name: &str| groups.iter().find(|group| group["streamPrefix"] == name).unwrap();
    assert_eq!((&find("fine")["healthy"], &find("fine")["state"]), (&json!(true), &json!("EMPTY")));
    assert_eq!(
        (&find("broken")["healthy"], &find("broken")["errorCode"]),
        (&json!(false), &json!("GROUP_METADATA_CORRUPT"))
    );

    let degraded = health().await;
    assert_eq!(degraded["status"], "DEGRADED", "{degraded}");
    assert_eq!(degraded["unhealthyGroups"][0]["streamPrefix"], "broken", "{degraded}");
    assert_eq!(degraded["missing"], list["missing"]);

    // The summary works for a corrupt group; detailed views do not.
    let summary = api.get(&monitoring_path(&broken)).await.success();
    assert_eq!(
        (&summary["healthy"], &summary["errorCode"]),
        (&json!(false), &json!("GROUP_METADATA_CORRUPT"))
    );
    let members = api.get(&format!("{}/members", monitoring_path(&broken))).await;
    members.expect_error(ErrorCode::GroupMetadataCorrupt);
    let actor = view(&api, &fine, "actor").await;
    assert_eq!(
        (&actor["streamPrefix"], &actor["instanceId"]),
        (&json!("fine"), &json!(instance_id)),
        "{actor}"
    );
    assert!(
        actor["state"].is_string() && actor["inboxDepth"].is_u64() && actor["restarts"].is_u64(),
        "{actor}"
    );
    let mut summary = api.get(&monitoring_path(&fine)).await.json();
    for field in ["flow", "problems"] {
        assert!(summary.as_object_mut().unwrap().remove(field).is_some(), "{field}");
    }
    assert_eq!(summary, api.get(&group_path(&fine)).await.json());
}

#[tokio::test]
async fn exports_http_metrics_with_bounded_labels() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    Member::new(&api, &group, "a-member").heartbeat().await;
    api.get("/coord/v1/made/up").await.expect_error(ErrorCode::NotFound);
    let response = api.get("/metrics").await;
    assert_eq!(response.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    let text = String::from_utf8(response.body).unwrap();
    for series in [
        "rsc_http_requests_total{route=\"heartbeat\",method=\"POST\",status=\"200\",error_code=\"\"} 1",
        "rsc_http_requests_total{route=\"unknown\",method=\"GET\",status=\"404\",error_code=\"NOT_FOUND\"} 1",
        "rsc_http_request_seconds_bucket{route=\"heartbeat\",le=\"+Inf\"} 1",
        "rsc_terminating 0",
        concat!("rsc_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
    ] {
        assert!(text.lines().any(|line| line == series), "{series}\n{text}");
    }
    assert!(!text.contains("made/up"), "{text}");
}

/// An instance without an actor for the group must report the problem too.
#[tokio::test]
async fn wrong_type_mutex_key_makes_group_unhealthy() {
    let redis = RedisServer::start();
    let (daemon, other) = (Daemon::redis(&redis).start(), Daemon::redis(&redis).start());
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    api.create_stream("bills", 2).await;
    let mutex = Keys::default().mutex(&group);
    redis.command::<redis::Value>(&["LPUSH", &mutex, "x"]).await;
    for api in [&api, &other.api()] {
        let list = api.get("/coord/v1/monitoring/groups").await.success();
        let healthy: Vec<_> = list["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| (group["streamPrefix"].as_str().unwrap(), group["healthy"].as_bool().unwrap()))
            .collect();
        assert_eq!(healthy, [("bills", true), ("orders", false)], "{list}");
        let failing = &list["groups"][1];
        assert_eq!(failing["errorCode"], "REDIS_KEY_INVALID");
        assert!(failing["message"].as_str().unwrap().contains("holds a list, not a mutex"), "{failing}");
        assert_eq!(failing["shardCount"], 2, "metadata should still be shown: {failing}");
        let health = api.get("/coord/v1/monitoring/health").await.success();
        assert_eq!(health["status"], "DEGRADED", "{health}");
        // Reads and routing need no mutex.
        view(api, &group, "members").await;
        api.get("/coord/v1/streams/orders/groups/orders/producer-routing").await.success();
    }
    redis.command::<redis::Value>(&["DEL", &mutex]).await;
    let list = api.get("/coord/v1/monitoring/groups").await.success();
    assert_eq!(list["groups"][1]["healthy"], true, "{list}");
}

#[tokio::test]
async fn reports_compatibility() {
    let daemon = Daemon::memory().start();
    let found = daemon.api().get("/coord/v1/monitoring/compatibility").await.success();
    assert_eq!(
        found,
        json!({
            "version": env!("CARGO_PKG_VERSION"), "protocolVersions": [1], "schemaVersion": 4, "layoutVersion": 3,
            "hash": "murmur3_32", "longPolling": true, "defaultShardCount": 12, "maxShardCount": 10_000
        })
    );
}
