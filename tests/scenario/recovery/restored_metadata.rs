//! The metadata key is deleted or replaced with an old dump behind the coordinator's back.

use std::time::{Duration, Instant};

use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, Status};
use rsc_testkit::{Daemon, Member, Proxy, RedisServer, group_path, heartbeat_until_stable, wait_until};
use serde_json::json;

use crate::support::expect_recovery;

const LEASE: Duration = Duration::from_secs(2);
/// A string that appears only in commits.
const COMMIT: &str = "memberLeaseExpiresAt";

fn lease_ms() -> u64 {
    LEASE.as_millis() as u64
}

fn metadata_key(group: &GroupKey) -> String {
    Keys::default().metadata(group)
}

#[tokio::test]
async fn commit_does_not_recreate_deleted_key() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let url = proxy.redis_url();
    let daemon = Daemon::builder(&["--redis-url", &url]).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let key = metadata_key(&group);

    // Test both a lease renewal and a full write.
    for newcomer in [false, true] {
        let dump = redis.dump(&key).await.unwrap();
        let before = redis.snapshot(&group).await.unwrap();
        let mut member = if newcomer { Member::new(&api, &group, "c") } else { members[0].clone() };
        let request = member.request();
        let mut commit = proxy.delay_next(COMMIT);
        let sending = tokio::spawn({
            let (api, group) = (api.clone(), group.clone());
            async move { api.try_heartbeat(&group, &request).await }
        });
        commit.reached().await;
        redis.command::<()>(&["DEL", &key]).await;
        commit.release();
        sending.await.unwrap().expect_error(ErrorCode::GroupMetadataMissing);
        assert!(redis.dump(&key).await.is_none(), "the key must not be recreated");
        for member in &mut members {
            api.try_heartbeat(&group, &member.request()).await.expect_error(ErrorCode::GroupMetadataMissing);
        }
        assert!(redis.dump(&key).await.is_none());

        redis.restore(&key, &dump).await;
        for member in &mut members {
            let owned = member.owned.clone();
            assert_eq!((member.heartbeat().await.status, &member.owned), (Status::Ok, &owned));
        }
        let now = redis.snapshot(&group).await.unwrap();
        for field in ["metadataVersion", "groupEpoch", "targetAssignments"] {
            assert_eq!(now[field], before[field], "{field} changed without a commit");
        }
    }
    members.push(Member::new(&api, &group, "c"));
    heartbeat_until_stable(&api, &group, &mut members).await;
}

#[tokio::test]
async fn commit_does_not_overwrite_older_metadata() {
    let redis = RedisServer::start();
    let proxy = Proxy::start(redis.port());
    let url = proxy.redis_url();
    let daemon = Daemon::builder(&["--redis-url", &url]).lease(lease_ms(), 8_000).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let key = metadata_key(&group);
    let dump = redis.dump(&key).await.unwrap();
    members.push(Member::new(&api, &group, "c"));
    heartbeat_until_stable(&api, &group, &mut members).await;

    let mut leaver = members.pop().unwrap();
    let mut commit = proxy.delay_next(COMMIT);
    let sending = tokio::spawn(async move { leaver.leave().await });
    commit.reached().await;
    redis.restore(&key, &dump).await;
    commit.release();
    // The leave is retried on the restored metadata, which does not contain `c`.
    assert_eq!(sending.await.unwrap().status, Status::UnknownMemberId);
    assert_eq!(api.metric("rsc_metadata_version_regression_total").await, 1.0);
    assert!(redis.snapshot(&group).await.unwrap()["metadataCorrection"].is_object());
    expect_recovery(&redis, &api, &group, &mut members).await;
}

#[tokio::test]
async fn dump_of_deleted_group_starts_correction() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).lease(lease_ms(), 8_000).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    let (key, tombstone) = (metadata_key(&group), Keys::default().tombstone(&group));
    let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let dump = redis.dump(&key).await.unwrap();
    let forced = json!({"requestedBy": "test", "reason": "test", "force": true});
    let deleted = Instant::now();
    api.delete(&group_path(&group), &forced).await.success();
    assert!(redis.dump(&tombstone).await.is_some());
    api.create_group(&group, 4).await;

    // A heartbeat from a member of the deleted group is not evidence of loss.
    let late = members[0].heartbeat_ignoring_response().await;
    assert_eq!(late.status, Status::UnknownMemberId);
    let mut newcomer = Member::new(&api, &group, "c");
    wait_until("the new group grants", async || {
        newcomer.heartbeat().await;
        !newcomer.owned.is_empty()
    })
    .await;
    assert!(
        deleted.elapsed() > LEASE * 9 / 10,
        "granted after {:?}, while a could still read",
        deleted.elapsed()
    );
    assert_eq!(api.metric("rsc_correction_started_total").await, 0.0);
    assert_eq!(api.metric("rsc_metadata_loss_detected_total").await, 0.0);
    newcomer.leave().await;
    heartbeat_until_stable(&api, &group, &mut members).await;

    // Overwrite the new group with the deleted one.
    redis.restore(&key, &dump).await;
    assert_eq!(members[0].heartbeat().await.status, Status::SyncMetadata);
    assert_eq!(api.metric("rsc_metadata_version_regression_total").await, 1.0);
    expect_recovery(&redis, &api, &group, &mut members).await;
    // The tombstone is removed, so a missing key now means loss rather than deletion.
    assert!(redis.dump(&tombstone).await.is_none());
    redis.command::<()>(&["DEL", &key]).await;
    api.try_heartbeat(&group, &members[0].request()).await.expect_error(ErrorCode::GroupMetadataMissing);
}
