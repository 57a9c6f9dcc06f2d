//! `rsc restore` loses the reply from Redis. It must not write twice or misreport the outcome.

use std::path::PathBuf;

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_testkit::{
    CommandOutput, Daemon, Member, Proxy, RedisServer, Tool, heartbeat_until_stable, wait_until,
};
use serde_json::Value;
use tempfile::TempDir;

/// A running group whose metadata is newer than its backup.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    directory: TempDir,
    group: GroupKey,
    members: Vec<Member>,
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(4_000, 16_000).start();
        let api = daemon.api();
        let group = api.create_stream("orders", 4).await;
        let mut members = vec![Member::new(&api, &group, "a")];
        heartbeat_until_stable(&api, &group, &mut members).await;
        let fixture = Fixture { redis, daemon, directory: tempfile::tempdir().unwrap(), group, members };
        let file = fixture.file();
        Tool::on(&fixture.redis).run(&["backup", file.to_str().unwrap()]).await.expect_success();
        let mut fixture = fixture;
        fixture.members.push(Member::new(&api, &fixture.group, "b"));
        heartbeat_until_stable(&api, &fixture.group, &mut fixture.members).await;
        fixture
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("backup")
    }

    /// Runs a forced restore through the proxy.
    async fn restore_through(&self, proxy: &Proxy) -> CommandOutput {
        let tool = Tool::at(&proxy.redis_url()).set("redis", "command-timeout", "4s");
        let file = self.file();
        tool.run(&["restore", file.to_str().unwrap(), "--force", "--output", "json"]).await
    }

    async fn correction_start(&self) -> Value {
        self.redis.snapshot(&self.group).await.unwrap()["metadataCorrection"]["requestedAt"].clone()
    }

    /// Counts the restores in the group's history.
    async fn restores(&self) -> usize {
        let history: redis::Value =
            self.redis.command(&["XRANGE", &Keys::default().history(&self.group), "-", "+"]).await;
        format!("{history:?}").matches("RESTORED").count()
    }
}

/// Returns the outcome and message reported for the group.
fn outcome(run: &CommandOutput) -> (String, String) {
    let row = &run.json()["groups"][0];
    (row["outcome"].as_str().unwrap().to_owned(), row["message"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn recognizes_applied_restore_after_later_commits() {
    let mut fixture = Fixture::new().await;
    let proxy = Proxy::start(fixture.redis.port());
    let mut lost_reply = proxy.lose_replies_to("'restored'");
    let api = fixture.daemon.api();
    let mut members = std::mem::take(&mut fixture.members);
    let meanwhile = async {
        lost_reply.reached().await;
        let written = fixture.redis.metadata_field(&fixture.group, "writeId").await;
        // Later commits replace the write id of the restore.
        members.push(Member::new(&api, &fixture.group, "c"));
        wait_until("the coordinator commits a join", async || {
            for member in &mut members {
                member.heartbeat().await;
            }
            let snapshot = fixture.redis.snapshot(&fixture.group).await.unwrap();
            snapshot["members"]["c"].is_object()
        })
        .await;
        assert_ne!(fixture.redis.metadata_field(&fixture.group, "writeId").await, written);
        let correction_start = fixture.correction_start().await;
        assert!(correction_start.is_string());
        lost_reply.release();
        correction_start
    };
    let (run, correction_start) = tokio::join!(fixture.restore_through(&proxy), meanwhile);
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (0, "restored"), "{run:?}");
    assert!(message.contains("the reply was lost"), "{run:?}");
    assert_eq!(fixture.correction_start().await, correction_start, "no second correction starts");
    assert_eq!(fixture.restores().await, 1);
    assert!(fixture.redis.snapshot(&fixture.group).await.unwrap()["members"]["c"].is_object());
}

#[tokio::test]
async fn does_not_repeat_restore_with_unknown_outcome() {
    let mut fixture = Fixture::new().await;
    // A running coordinator would react to the restore with a write of its own.
    fixture.daemon.terminate();
    fixture.daemon.wait_for_exit();
    let proxy = Proxy::start(fixture.redis.port());
    let mut lost_reply = proxy.lose_replies_to("'restored'");
    let metadata = Keys::default().metadata(&fixture.group);
    let meanwhile = async {
        lost_reply.reached().await;
        // Another writer removes all evidence of the restore.
        fixture.redis.command::<()>(&["HDEL", &metadata, "restoreId"]).await;
        fixture.redis.command::<()>(&["HSET", &metadata, "writeId", "external"]).await;
        let stored = fixture.redis.dump(&metadata).await;
        lost_reply.release();
        stored
    };
    let (run, stored) = tokio::join!(fixture.restore_through(&proxy), meanwhile);
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (1, "failed"), "{run:?}");
    assert!(message.contains("may have been restored") && message.contains("rsc doctor"), "{run:?}");
    assert!(fixture.redis.dump(&metadata).await == stored, "the external write is preserved");
    assert_eq!(fixture.restores().await, 1);
}

#[tokio::test]
async fn reports_unknown_outcome_when_redis_is_unreachable() {
    let fixture = Fixture::new().await;
    let proxy = Proxy::start(fixture.redis.port());
    let _lost_reply = proxy.lose_replies_to("'restored'");
    let file = fixture.file();
    let tool = Tool::at(&proxy.redis_url()).set("redis", "command-timeout", "1s").set(
        "redis",
        "connect-timeout",
        "1s",
    );
    let run = tool.run(&["restore", file.to_str().unwrap(), "--force", "--output", "json"]).await;
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (1, "failed"), "{run:?}");
    assert!(message.contains("may have been restored"), "{run:?}");
    assert_eq!(fixture.restores().await, 1);
}
