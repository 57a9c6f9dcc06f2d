//! `rsc restore` on a running group. Members resynchronize through a metadata correction, without
//! overlapping reads (ADR 0002).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use rsc_protocol::admin::GroupState;
use rsc_protocol::keys::Keys;
use rsc_protocol::{ErrorCode, GroupKey, Status};
use rsc_testkit::{
    Cli, ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, Member, RedisServer, Tool, group_path,
    heartbeat_until_stable, settle, wait_until,
};
use serde_json::json;
use tempfile::TempDir;

use crate::support::expect_recovery;

const LEASE: Duration = Duration::from_secs(4);

fn daemon(redis: &RedisServer) -> DaemonBuilder {
    Daemon::redis(redis).lease(LEASE.as_millis() as u64, 16_000)
}

/// A Redis server and a directory for one backup.
struct Fixture {
    redis: RedisServer,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Fixture { redis: RedisServer::start(), directory: tempfile::tempdir().unwrap() }
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("backup")
    }

    async fn backup(&self) {
        let file = self.file();
        Tool::on(&self.redis).run(&["backup", file.to_str().unwrap(), "--force"]).await.expect_success();
    }

    async fn restore(&self, force: bool) {
        let file = self.file();
        let mut arguments = vec!["restore", file.to_str().unwrap()];
        if force {
            arguments.push("--force");
        }
        let run = Tool::on(&self.redis).run(&arguments).await.expect_success();
        assert!(run.stdout.starts_with("restored "), "{run:?}");
    }

    async fn correction_active(&self, group: &GroupKey) -> bool {
        self.redis.snapshot(group).await.unwrap()["metadataCorrection"].is_object()
    }
}

#[tokio::test]
async fn restored_deleted_group_grants_nothing_for_one_lease() {
    let fixture = Fixture::new();
    let daemon = daemon(&fixture.redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    fixture.backup().await;
    let mut readers = vec![Member::new(&api, &group, "a")];
    heartbeat_until_stable(&api, &group, &mut readers).await;
    let forced = json!({"requestedBy": "test", "reason": "a mistake", "force": true});
    api.delete(&group_path(&group), &forced).await.success();
    let rejected = Tool::on(&fixture.redis).run(&["restore", fixture.file().to_str().unwrap()]).await;
    assert_eq!(rejected.code, 1, "{rejected:?}");
    assert!(rejected.stdout.contains("was deleted at"), "{rejected:?}");

    fixture.restore(true).await;
    let restored = Instant::now();
    // `a` is unaware of the restore and reads until its lease expires.
    let mut newcomer = Member::new(&api, &group, "c");
    wait_until("the coordinator discovers the group", async || {
        let response = api.try_heartbeat(&group, &newcomer.request()).await;
        response.status.is_success() && response.json()["status"] == "OK"
    })
    .await;
    wait_until("the newcomer reads", async || {
        newcomer.heartbeat().await;
        !newcomer.owned.is_empty()
    })
    .await;
    assert!(restored.elapsed() >= LEASE * 9 / 10, "granted after {:?}", restored.elapsed());
    assert_eq!(readers[0].heartbeat().await.status, Status::UnknownMemberId);
    readers.push(newcomer);
    expect_recovery(&fixture.redis, &api, &group, &mut readers).await;
}

#[tokio::test]
async fn restore_over_newer_metadata_is_not_reported_as_lost_writes() {
    let fixture = Fixture::new();
    let daemon = daemon(&fixture.redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 4).await;
    let mut members = vec![Member::new(&api, &group, "a")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    fixture.backup().await;
    members.push(Member::new(&api, &group, "b"));
    heartbeat_until_stable(&api, &group, &mut members).await;

    fixture.restore(true).await;

    let doctor = Tool::on(&fixture.redis).run(&["doctor"]).await.stdout;
    assert!(doctor.contains("resynchronising") && !doctor.contains("lost writes"), "{doctor}");
    expect_recovery(&fixture.redis, &api, &group, &mut members).await;
    let health = Cli::for_daemon(&daemon).run(&["health"]).await.stdout;
    assert!(!health.contains("lost writes"), "{health}");
    assert_eq!(api.metric("rsc_metadata_version_regression_total").await, 0.0);
    assert_eq!(api.metric("rsc_metadata_loss_detected_total").await, 0.0);
}

/// Both restores have the same revisions, so only `writeId` can invalidate a coordinator's cache.
#[tokio::test]
async fn each_restore_has_a_new_write_id() {
    let fixture = Fixture::new();
    let coordinator = daemon(&fixture.redis).start();
    let group = coordinator.api().create_stream("orders", 4).await;
    drop(coordinator);
    fixture.backup().await;
    let mut restored = Vec::new();
    for _ in 0..2 {
        fixture.redis.command::<()>(&["DEL", &Keys::default().metadata(&group)]).await;
        fixture.restore(false).await;
        let mut version = Vec::new();
        for field in ["revision", "liveRevision", "writeId"] {
            version.push(fixture.redis.metadata_field(&group, field).await.unwrap());
        }
        let correction =
            fixture.redis.snapshot(&group).await.unwrap()["metadataCorrection"]["requestedAt"].clone();
        restored.push((version, correction));
    }
    let [(first, first_correction), (second, second_correction)] = &restored[..] else { panic!() };
    assert_eq!(first[..2], second[..2]);
    assert_ne!(first[2], second[2]);
    assert_ne!(first_correction, second_correction);
}

#[tokio::test]
async fn restores_under_load_cause_no_overlapping_reads() {
    let fixture = Fixture::new();
    let (one, other) = (daemon(&fixture.redis).start(), daemon(&fixture.redis).start());
    let (api, balancer) = (one.api(), LoadBalancer::new(&[&one.api(), &other.api()]));
    let group = api.create_stream("orders", 8).await;
    let factory = ConsumerFactory::new(&group, &balancer);
    let mut consumers = factory.start_many(3);
    settle(&api, &group, &consumers, 8).await;
    for (round, is_key_lost) in [false, true].into_iter().enumerate() {
        fixture.backup().await;
        // Replace one member after the backup.
        consumers.push(factory.start(&format!("later{round}")));
        let removed = consumers.remove(0);
        if is_key_lost {
            removed.leave().await;
        } else {
            removed.crash().await;
        }
        settle(&api, &group, &consumers, 8).await;
        let response_count =
            |name: &str| consumers.iter().map(|consumer| consumer.response_count(name)).sum::<u64>();
        let before = response_count("SYNC_METADATA");
        if is_key_lost {
            fixture.redis.command::<()>(&["DEL", &Keys::default().metadata(&group)]).await;
            wait_until("a heartbeat is rejected", async || response_count("GROUP_METADATA_MISSING") > 0)
                .await;
        }
        fixture.restore(!is_key_lost).await;
        wait_until("a member receives SYNC_METADATA", async || response_count("SYNC_METADATA") > before)
            .await;
        settle(&api, &group, &consumers, 8).await;
        assert_eq!(api.group(&group).await.state, GroupState::Stable);
        assert!(!fixture.correction_active(&group).await);
        factory.journal.expect_no_overlap();
    }
    for consumer in consumers {
        consumer.leave().await;
    }
    factory.journal.expect_no_overlap();
    assert!(factory.journal.len() > 8, "shards have moved");
}

#[tokio::test]
async fn restore_replaces_unsupported_layout() {
    let fixture = Fixture::new();
    let mut newer = daemon(&fixture.redis).start();
    let group = newer.api().create_stream("orders", 4).await;
    let mut members = vec![Member::new(&newer.api(), &group, "a"), Member::new(&newer.api(), &group, "b")];
    heartbeat_until_stable(&newer.api(), &group, &mut members).await;
    fixture.backup().await;
    // Simulate a write by a newer release.
    let key = Keys::default().metadata(&group);
    let next = (rsc_protocol::LATEST_STORAGE_FORMAT + 1).to_string();
    newer.terminate();
    newer.wait_for_exit();
    fixture.redis.command::<i64>(&["HSET", &key, "layoutVersion", &next]).await;
    let written: Vec<(String, String)> = fixture.redis.command(&["HGETALL", &key]).await;

    let older = daemon(&fixture.redis).start();
    let api = older.api();
    for member in &mut members {
        member.connect_to(&api);
        let response = api.try_heartbeat(&group, &member.request()).await;
        let reason = response.expect_error(ErrorCode::GroupMetadataCorrupt);
        assert!(reason.contains(&format!("layoutVersion {next}")) && reason.contains("upgrade"), "{reason}");
    }
    assert_eq!(fixture.redis.command::<Vec<(String, String)>>(&["HGETALL", &key]).await, written);

    fixture.restore(true).await;
    expect_recovery(&fixture.redis, &api, &group, &mut members).await;
}
