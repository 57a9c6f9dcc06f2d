//! The scale, rollback and migration endpoints (protocol: "Resizing").

use std::collections::BTreeSet;

use reqwest::{Method, StatusCode};
use rsc_protocol::audit::AuditResponse;
use rsc_protocol::keys::Keys;
use rsc_protocol::resize::{MigrationResponse, MigrationState, Retire, ScalePlan, ScaleResponse};
use rsc_protocol::{ErrorCode, GroupKey, ShardRef};
use rsc_testkit::{Api, Daemon, RedisServer, Response, Stream, group_path, monitoring_path, scale_body};
use serde_json::{Value, json};

const INVALID: ErrorCode = ErrorCode::InvalidRequest;

fn refs(shards: std::ops::Range<u32>) -> Vec<ShardRef> {
    shards.map(|shard_index| ShardRef { shard_index }).collect()
}

fn with(body: &Value, field: &str, value: Value) -> Value {
    let mut body = body.clone();
    body[field] = value;
    body
}

fn without(body: &Value, field: &str) -> Value {
    let mut body = body.clone();
    body.as_object_mut().unwrap().remove(field);
    body
}

async fn roll_back_of(api: &Api, group: &GroupKey, id: &str, body: &Value) -> Response {
    api.post(&format!("{}/migrations/{id}/rollback", group_path(group)), body).await
}

fn roll_back_body() -> Value {
    json!({"requestedBy": "test", "reason": "no longer needed"})
}

/// Starts a server whose 60 s routing TTL keeps migrations from advancing during a test.
fn slow(redis: &RedisServer) -> Daemon {
    Daemon::redis(redis).long_lease().set("producer", "routing-cache-ttl", "60s").start()
}

#[tokio::test]
async fn rejects_invalid_requests_without_changes() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().set("streams", "max-shard-count", "100").start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["a", "b"]).await;
    let alone = Stream::create(&api, "alone", 3, &["alone"]).await;
    let before = redis.contents().await;
    let good = scale_body(5);
    let cases = [
        (with(&good, "targetShardCount", json!(-1)), "targetShardCount is -1: 0 to 100 are allowed"),
        (with(&good, "targetShardCount", json!(101)), "targetShardCount is 101"),
        (with(&good, "targetShardCount", json!(4_294_967_296_u64)), "targetShardCount is 4294967296"),
        (with(&good, "targetShardCount", json!(i64::MIN)), "targetShardCount"),
        (with(&good, "targetShardCount", json!(1e30)), "targetShardCount"),
        (with(&good, "targetShardCount", json!(2.5)), "targetShardCount"),
        (with(&good, "targetShardCount", json!("5")), "targetShardCount"),
        (with(&good, "targetShardCount", Value::Null), "targetShardCount"),
        (without(&good, "targetShardCount"), "missing field `targetShardCount`"),
        (with(&good, "requestedBy", json!(" ")), "requestedBy is blank"),
        (without(&good, "requestedBy"), "missing field `requestedBy`"),
        (with(&good, "requestedBy", json!("x".repeat(513))), "requestedBy has 513 bytes"),
        (with(&good, "reason", json!("x".repeat(1025))), "reason has 1025 bytes"),
        (with(&good, "retire", json!("BURN")), "retire"),
        (with(&good, "retire", json!("delete")), "retire"),
        (with(&good, "deprecatedAfter", json!("tomorrow")), "deprecatedAfter"),
        (with(&good, "deprecatedAfter", json!(17)), "deprecatedAfter"),
        (with(&good, "deprecatedAfter", json!("2026-02-30T00:00:00Z")), "deprecatedAfter"),
        (with(&good, "dryRun", json!("yes")), "dryRun"),
        (with(&good, "dryrun", json!(true)), "unknown field `dryrun`"),
        (with(&good, "shardCount", json!(5)), "unknown field `shardCount`"),
        (json!([good]), "expected an object"),
    ];
    let paths = [
        "/coord/v1/streams/orders/scale".to_owned(),
        format!("{}/scale", group_path(stream.group())),
        format!("{}/scale", group_path(alone.group())),
    ];
    for path in &paths {
        for (body, expected) in &cases {
            for dry_run in [None, Some(true)] {
                // Keep `dryRun` if it is the field under test.
                let body = match dry_run {
                    Some(dry_run) if body.is_object() && body.get("dryRun").is_none() => {
                        with(body, "dryRun", json!(dry_run))
                    }
                    _ => body.clone(),
                };
                let message = api.post(path, &body).await.expect_error(INVALID);
                assert!(message.contains(expected), "{path} {body}: {message}");
            }
        }
        // A misplaced `dryRun` must not cause a real change.
        let message = api.post(&format!("{path}?dryRun=true"), &good).await.expect_error(INVALID);
        assert!(message.contains("\"dryRun\""), "{path}: {message}");
        api.post_bytes(path, "").await.expect_error(INVALID);
        api.post_bytes(path, "{\"targetShardCount\": 5, \"targetShardCount\": 6}")
            .await
            .expect_error(INVALID);
        api.get(path).await.expect_error(ErrorCode::MethodNotAllowed);
    }
    for (body, expected) in [
        (json!({"requestedBy": "", "reason": "a"}), "requestedBy is blank"),
        (json!({"reason": "a"}), "missing field `requestedBy`"),
        (json!({"requestedBy": "a", "reason": "a", "force": true}), "unknown field `force`"),
    ] {
        let message = roll_back_of(&api, stream.group(), "reshard-1", &body).await.expect_error(INVALID);
        assert!(message.contains(expected), "{body}: {message}");
    }
    assert_eq!(redis.contents().await, before);
}

#[tokio::test]
async fn reports_missing_stream_group_and_migration() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["a", "b"]).await;
    let before = redis.contents().await;
    let missing = GroupKey::new("missing", "missing").unwrap();
    let other = GroupKey::new("orders", "c").unwrap();
    let stream_scale = "/coord/v1/streams/missing/scale";
    for body in [scale_body(5), scale_body(0), with(&scale_body(5), "dryRun", json!(true))] {
        let message = api.post(stream_scale, &body).await.expect_error(ErrorCode::StreamNotFound);
        assert!(message.contains("missing"), "{message}");
        for group in [&missing, &other] {
            let path = format!("{}/scale", group_path(group));
            api.post(&path, &body).await.expect_error(ErrorCode::GroupNotFound);
        }
    }
    for group in [&missing, &other] {
        for path in [group_path(group), monitoring_path(group)] {
            api.get(&format!("{path}/migrations/reshard-1")).await.expect_error(ErrorCode::GroupNotFound);
        }
        api.get(&format!("{}/migrations", monitoring_path(group)))
            .await
            .expect_error(ErrorCode::GroupNotFound);
        roll_back_of(&api, group, "reshard-1", &roll_back_body())
            .await
            .expect_error(ErrorCode::GroupNotFound);
    }
    for id in ["reshard-1", "noop", "%20x", "reshard-%EC%A3%BC"] {
        for path in [group_path(stream.group()), monitoring_path(stream.group())] {
            let response = api.get(&format!("{path}/migrations/{id}")).await;
            response.expect_error(ErrorCode::MigrationNotFound);
        }
        let response = roll_back_of(&api, stream.group(), id, &roll_back_body()).await;
        response.expect_error(ErrorCode::MigrationNotFound);
    }
    for id in ["", "%20", "%00", &"x".repeat(513)] {
        let response = roll_back_of(&api, stream.group(), id, &roll_back_body()).await;
        response.expect_error(INVALID);
        api.get(&format!("{}/migrations/{id}", group_path(stream.group()))).await.expect_error(INVALID);
    }
    assert_eq!(stream.migrations_of(stream.group()).await.migrations, []);
    assert_eq!(redis.contents().await, before);
}

#[tokio::test]
async fn scale_response_matches_subsequent_reads() {
    let redis = RedisServer::start();
    let daemon = slow(&redis);
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["b", "a"]).await;
    let more = json!({"retire": "DELETE", "deprecatedAfter": "2100-01-01T00:00:00Z"});
    let scaled = stream.scale_with(5, &more).await;
    let id = scaled.resharding_id.clone();
    assert!(id.starts_with("reshard-") && id.len() > 40, "{id}");
    assert_eq!((scaled.stream_prefix.as_str(), scaled.target_shard_count), ("orders", 5));
    assert_eq!(scaled.affected_consumer_groups, ["a", "b"]);
    assert_eq!(scaled.migrations.len(), 2);
    for (row, group) in scaled.migrations.iter().zip(&stream.groups) {
        assert_eq!((row.resharding_id.as_str(), row.stream_prefix.as_str()), (id.as_str(), "orders"));
        assert_eq!(row.consumer_group, group.consumer_group());
        assert_eq!((row.from_shard_count, row.to_shard_count, row.state), (3, 5, MigrationState::Active));
        assert_eq!((row.requested_by.as_str(), row.reason.as_str()), ("test", "load has changed"));
        assert_eq!(row.retire, Retire::Delete);
        assert_eq!(serde_json::to_value(row.deprecated_after).unwrap(), json!("2100-01-01T00:00:00.000Z"));
        assert!(row.activated_at.is_some() && row.updated_at >= row.created_at, "{row:?}");
        assert_eq!(
            (row.draining_shards.len(), row.retired_shards.len(), row.rollback.is_some()),
            (0, 0, false)
        );
        assert!(row.waits_for.contains("producers may use the former count until"), "{}", row.waits_for);
        let listed = stream.migrations_of(group).await;
        assert_eq!(listed.active_resharding_id.as_ref(), Some(&id));
        for path in [group_path(group), monitoring_path(group)] {
            let one: MigrationResponse = api.get(&format!("{path}/migrations/{id}")).await.parse();
            assert_eq!((&one, std::slice::from_ref(&one)), (row, listed.migrations.as_slice()));
        }
        let shown = api.group(group).await;
        assert_eq!((shown.shard_count, shown.active_migration.as_ref()), (5, Some(&id)));
        let routing = api.get(&format!("{}/producer-routing", group_path(group))).await.success();
        assert_eq!((&routing["shardCount"], routing["shards"].as_array().unwrap().len()), (&json!(5), 5));
    }
    assert_eq!(stream.shard_keys(&redis).await, (0..5).collect());
    let path = format!("{}/migrations/{id}", group_path(stream.group()));
    let head = api.send(api.request(Method::HEAD, &path)).await;
    assert_eq!((head.status, head.body.len()), (StatusCode::OK, 0));
}

#[tokio::test]
async fn scale_is_idempotent_and_rejects_other_targets() {
    let redis = RedisServer::start();
    let daemon = slow(&redis);
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["a", "b"]).await;
    let before = redis.contents().await;
    let noop = stream.scale_with(3, &json!({})).await;
    assert_eq!((noop.resharding_id.as_str(), noop.target_shard_count), ("noop", 3));
    assert_eq!((noop.affected_consumer_groups.len(), noop.migrations.len()), (2, 2));
    assert!(noop.migrations.iter().all(|row| row.resharding_id == "noop" && row.from_shard_count == 3));
    assert_eq!(redis.contents().await, before);

    let id = stream.scale(5).await;
    stream.wait_until_fenced().await;
    let dumped = redis.contents().await;
    assert_eq!(stream.scale(5).await, id);
    for target in [3, 4, 0, 6] {
        stream.expect_blocked_by(target, &id).await;
    }
    let through_group = format!("{}/scale", group_path(stream.group()));
    let message = api.post(&through_group, &scale_body(7)).await.expect_error(ErrorCode::ShardCountMismatch);
    assert!(message.contains("stream orders") && message.contains("scale the stream instead"), "{message}");
    assert_eq!(redis.contents().await, dumped);
    // During a rollback, the original target is rejected too.
    let row = stream.roll_back(&id).await;
    assert_eq!(row.state, MigrationState::RollingBack);
    for target in [5, 3, 4] {
        stream.expect_blocked_by(target, &id).await;
    }
    // Rollback is idempotent.
    let again = stream.roll_back(&id).await;
    assert_eq!((again.state, again.rollback), (MigrationState::RollingBack, row.rollback.clone()));
    // Only the first request is audited as a change. The newest entry is listed first.
    let audit: AuditResponse = api.get("/coord/v1/monitoring/audit").await.parse();
    let entries = audit.entries.into_iter().filter_map(|row| row.entry).filter(|it| it.action == "roll_back");
    let counts: Vec<_> = entries.map(|it| it.after.map(|after| after["shardCount"].clone())).collect();
    assert_eq!(counts, [None, Some(json!(3))]);
    let note = row.rollback.unwrap();
    assert_eq!((note.requested_by.as_str(), note.reason.as_str()), ("test", "no longer needed"));
    assert!(stream.counts().await.iter().all(|(count, running)| (*count, running) == (3, &Some(id.clone()))));
}

#[tokio::test]
async fn scales_stream_through_its_only_group() {
    let redis = RedisServer::start();
    let daemon = slow(&redis);
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 3, &["a"]).await;
    let path = format!("{}/scale", group_path(stream.group()));
    let plan: ScalePlan = api.post(&path, &with(&scale_body(2), "dryRun", json!(true))).await.parse();
    assert_eq!((plan.target_shard_count, plan.shards_to_drain), (2, refs(2..3)));
    let response = api.post(&path, &scale_body(2)).await;
    assert_eq!(response.status, StatusCode::ACCEPTED);
    let scaled: ScaleResponse = response.parse();
    assert_eq!(scaled.affected_consumer_groups, ["a"]);
    assert_eq!(stream.scale(2).await, scaled.resharding_id);
    assert_eq!(scaled.migrations[0].draining_shards, refs(2..3));
}

#[tokio::test]
async fn restricts_group_deletion_during_migration() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let api = daemon.api();
    let mut stream = Stream::create(&api, "orders", 3, &["a", "b"]).await;
    let late = GroupKey::new("orders", "late").unwrap();
    let by = json!({"requestedBy": "test"});
    // An unconsumed message keeps the migration in DRAINING.
    redis.command::<String>(&["XADD", "orders:2", "*", "k", "v"]).await;
    let id = stream.scale(2).await;
    stream.wait_for(&id, MigrationState::Draining).await;
    let three = json!({"requestedBy": "test", "initialShardCount": 3});
    api.post(&group_path(&late), &three).await.expect_error(ErrorCode::ShardCountMismatch);
    assert_eq!(redis.dump(&Keys::default().metadata(&late)).await, None);

    // Deleting a group requires `force`; the migration continues without it.
    let delete = json!({"requestedBy": "test", "reason": "not needed"});
    let deleted = stream.groups.pop().unwrap();
    let path = group_path(&deleted);
    let message = api.delete(&path, &delete).await.expect_error(ErrorCode::ActiveMigrationExists);
    assert!(message.contains(&id), "{message}");
    assert_eq!(api.group(&deleted).await.active_migration.as_ref(), Some(&id));
    api.delete(&path, &with(&delete, "force", json!(true))).await.success();
    api.get(&format!("{path}/migrations/{id}")).await.expect_error(ErrorCode::GroupNotFound);
    // Its Redis consumer group remains, now uncoordinated.
    let waits = stream.migration(&id).await[0].drain[0].waits_for.clone();
    let named: BTreeSet<(&str, bool)> =
        waits.iter().map(|wait| (wait.consumer_group.as_str(), wait.coordinated)).collect();
    assert_eq!(named, BTreeSet::from([("a", true), ("b", false)]), "{waits:?}");
    redis.command::<u64>(&["XTRIM", "orders:2", "MAXLEN", "0"]).await;
    stream.wait_for(&id, MigrationState::Deprecated).await;
    stream.expect_settled_at(2).await;

    let created = api.post(&group_path(&late), &by).await.success();
    assert_eq!(created["shardCount"], 2);
}
