//! Missing or corrupt metadata: the coordinator fails closed, writes nothing, and resumes once the
//! metadata is restored.

use std::time::Instant;

use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, Status};
use rsc_testkit::{
    Api, Daemon, Member, RedisServer, group_path, heartbeat_until_stable, join_request, wait_until,
};
use serde_json::{Value, json};

use crate::support::{OWN_LEASE, create_with_own_lease};

const GROUPS: &str = "/coord/v1/monitoring/groups";

fn metadata_key(group: &GroupKey) -> String {
    Keys::default().metadata(group)
}

/// A stream with two members that own two shards each.
async fn two_members(api: &Api, stream_prefix: &str) -> (GroupKey, Vec<Member>) {
    let group = api.create_stream(stream_prefix, 4).await;
    let members = join_two_members(api, &group).await;
    (group, members)
}

async fn join_two_members(api: &Api, group: &GroupKey) -> Vec<Member> {
    let mut members = vec![Member::new(api, group, "a"), Member::new(api, group, "b")];
    heartbeat_until_stable(api, group, &mut members).await;
    // One more heartbeat each, so that later ones leave the metadata unchanged.
    for member in &mut members {
        member.heartbeat().await;
    }
    members
}

/// Asserts that requests fail with `code` and that the group is reported as unhealthy.
async fn expect_fails_closed(api: &Api, group: &GroupKey, members: &mut [Member], code: ErrorCode) {
    for member in members {
        api.try_heartbeat(group, &member.request()).await.expect_error(code);
    }
    api.try_heartbeat(group, &join_request("newcomer")).await.expect_error(code);
    let path = group_path(group);
    api.get(&format!("{path}/producer-routing")).await.expect_error(code);
    api.post(&path, &json!({"requestedBy": "test"})).await.expect_error(code);
    let view = api.get(&path).await.success();
    assert_eq!((&view["healthy"], &view["errorCode"]), (&json!(false), &json!(code.as_str())), "{view}");
}

/// Asserts that the group works and still matches `before`.
async fn expect_untouched(api: &Api, group: &GroupKey, members: &mut [Member], before: &Value) {
    for member in members {
        let owned = member.owned.clone();
        let response = member.heartbeat().await;
        assert_eq!((response.status, &member.owned), (Status::Ok, &owned), "{response:?}");
    }
    let now = api.get(&group_path(group)).await.success();
    for field in ["state", "groupEpoch", "assignmentEpoch", "metadataVersion", "targetAssignmentSummary"] {
        assert_eq!(now[field], before[field], "{field} of {now}");
    }
    api.get(&format!("{}/producer-routing", group_path(group))).await.success();
}

mod priority {
    use super::*;

    #[tokio::test]
    async fn deleted_metadata_fails_closed_until_restored() {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).long_lease().start();
        let api = daemon.api();
        let (group, mut members) = two_members(&api, "orders").await;
        let before = api.get(&group_path(&group)).await.success();
        assert_eq!(before["state"], "STABLE");
        let key = metadata_key(&group);
        let dump = redis.dump(&key).await.unwrap();

        redis.command::<()>(&["DEL", &key]).await;
        expect_fails_closed(&api, &group, &mut members, ErrorCode::GroupMetadataMissing).await;
        assert_eq!(api.get(GROUPS).await.success()["missing"], json!([key]));
        // A new coordinator learns from the index that the metadata should exist.
        let newcomer = Daemon::redis(&redis).long_lease().start();
        expect_fails_closed(&newcomer.api(), &group, &mut members, ErrorCode::GroupMetadataMissing).await;
        assert!(redis.dump(&key).await.is_none());

        redis.restore(&key, &dump).await;
        expect_untouched(&api, &group, &mut members, &before).await;
        expect_untouched(&newcomer.api(), &group, &mut members, &before).await;
    }
}

#[tokio::test]
async fn no_member_expires_when_metadata_is_restored_after_a_lease() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = create_with_own_lease(&api, 4).await;
    let mut members = join_two_members(&api, &group).await;
    let before = api.get(&group_path(&group)).await.success();
    let key = metadata_key(&group);
    let dump = redis.dump(&key).await.unwrap();

    let deleted_at = Instant::now();
    redis.command::<()>(&["DEL", &key]).await;
    wait_until("more than a lease has passed", async || {
        expect_fails_closed(&api, &group, &mut members, ErrorCode::GroupMetadataMissing).await;
        assert!(redis.dump(&key).await.is_none());
        deleted_at.elapsed() > OWN_LEASE.mul_f64(1.2)
    })
    .await;

    redis.restore(&key, &dump).await;
    wait_until("expiry is enabled again", async || {
        expect_untouched(&api, &group, &mut members, &before).await;
        api.expiry_enabled(&group).await
    })
    .await;
    expect_untouched(&api, &group, &mut members, &before).await;
}

/// Runs `corrupt(redis, key, snapshot)` and expects an error message that contains `expected`.
async fn expect_rejected_and_preserved(corrupt: impl AsyncFnOnce(&RedisServer, &str, Value), expected: &str) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let (group, mut members) = two_members(&api, "orders").await;
    let (other, mut others) = two_members(&api, "parcels").await;
    let before = api.get(&group_path(&group)).await.success();
    let other_before = api.get(&group_path(&other)).await.success();
    let key = metadata_key(&group);
    let healthy = redis.dump(&key).await.unwrap();

    corrupt(&redis, &key, redis.snapshot(&group).await.unwrap()).await;
    let corrupted = redis.dump(&key).await.unwrap();
    assert_ne!(corrupted, healthy);
    for _ in 0..3 {
        expect_fails_closed(&api, &group, &mut members, ErrorCode::GroupMetadataCorrupt).await;
        expect_untouched(&api, &other, &mut others, &other_before).await;
    }
    let body = json!({"requestedBy": "test", "reason": "it is broken"});
    api.delete(&group_path(&group), &body).await.expect_error(ErrorCode::GroupMetadataCorrupt);
    let view = api.get(&group_path(&group)).await.success();
    assert!(view["message"].as_str().unwrap().contains(expected), "{view}");
    let listed = api.get(GROUPS).await.success();
    let healths: Vec<_> = listed["groups"].as_array().unwrap().iter().map(|row| &row["healthy"]).collect();
    assert_eq!(healths, [&json!(false), &json!(true)], "{listed}");
    let metrics = String::from_utf8(api.get("/metrics").await.body).unwrap();
    let counted = metrics.lines().any(|line| line.starts_with("rsc_metadata_corrupt_total"));
    assert!(counted, "{metrics}");
    assert_eq!(redis.dump(&key).await.unwrap(), corrupted);

    redis.restore(&key, &healthy).await;
    expect_untouched(&api, &group, &mut members, &before).await;
    expect_untouched(&api, &other, &mut others, &other_before).await;
}

/// Also changes `writeId`, so that the coordinator does not use its cached copy.
async fn write_fields(redis: &RedisServer, key: &str, fields: &[&str]) {
    redis.command::<()>(&[&["HSET", key, "writeId", "external"], fields].concat()).await;
}

#[tokio::test]
async fn rejects_invalid_json() {
    let corrupt = async |redis: &RedisServer, key: &str, snapshot: Value| {
        let text = snapshot.to_string();
        let half = &text[..text.len() / 2];
        write_fields(redis, key, &["aggregate", half]).await;
    };
    expect_rejected_and_preserved(corrupt, "field aggregate cannot be read").await;
}

#[tokio::test]
async fn rejects_newer_layout() {
    let corrupt = async |redis: &RedisServer, key: &str, _: Value| {
        write_fields(redis, key, &["layoutVersion", "4"]).await;
    };
    expect_rejected_and_preserved(corrupt, "layoutVersion 4 is not supported").await;
}
