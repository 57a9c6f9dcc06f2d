//! Scenarios of an `rsc restore` whose answer is lost while the group lives on (ADR 0018): it is never done twice, and nothing
//! is said of it that is not so.

use std::path::PathBuf;

use crate::support::{
    CommandOutput, Daemon, Deaf, Member, RedisServer, Tool, heartbeat_until_stable, wait_until,
};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use serde_json::Value;
use tempfile::TempDir;

/// A group whose record is newer than its backup, with a member, and a coordinator at work.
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

    /// A forced restore over this way, which may take its time.
    async fn restore_through(&self, lost_reply: &Deaf) -> CommandOutput {
        let tool = Tool::at(&lost_reply.url).set("redis", "command-timeout", "4s");
        let file = self.file();
        tool.run(&["restore", file.to_str().unwrap(), "--force", "--output", "json"]).await
    }

    async fn correction_start(&self) -> Value {
        self.redis.snapshot(&self.group).await.unwrap()["metadataCorrection"]["requestedAt"].clone()
    }

    /// How many restores the group's history tells of.
    async fn restores(&self) -> usize {
        let history: redis::Value =
            self.redis.command(&["XRANGE", &Keys::default().history(&self.group), "-", "+"]).await;
        format!("{history:?}").matches("RESTORED").count()
    }
}

/// The outcome and the message about the one group.
fn outcome(run: &CommandOutput) -> (String, String) {
    let row = &run.json()["groups"][0];
    (row["outcome"].as_str().unwrap().to_owned(), row["message"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn restore_that_coordinators_have_built_upon_is_recognised_and_not_done_again() {
    let mut fixture = Fixture::new().await;
    let lost_reply = Deaf::to(&fixture.redis, "'restored'").await;
    let api = fixture.daemon.api();
    let mut members = std::mem::take(&mut fixture.members);
    let meanwhile = async {
        lost_reply.reached().await;
        let written = fixture.redis.metadata_field(&fixture.group, "writeId").await;
        // A structural write and some of leases: nothing is left of the restore's own stamp.
        members.push(Member::new(&api, &fixture.group, "c"));
        wait_until("the coordinator has built upon it", async || {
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
    let (run, correction_start) = tokio::join!(fixture.restore_through(&lost_reply), meanwhile);
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (0, "restored"), "{run:?}");
    assert!(message.contains("its answer was lost"), "{run:?}");
    assert_eq!(fixture.correction_start().await, correction_start, "no second round");
    assert_eq!(fixture.restores().await, 1);
    assert!(fixture.redis.snapshot(&fixture.group).await.unwrap()["members"]["c"].is_object());
}

#[tokio::test]
async fn restore_of_which_nothing_is_left_is_not_done_a_second_time_on_a_guess() {
    let fixture = Fixture::new().await;
    let lost_reply = Deaf::to(&fixture.redis, "'restored'").await;
    let metadata = Keys::default().metadata(&fixture.group);
    let meanwhile = async {
        lost_reply.reached().await;
        // Somebody else has put something in its place since.
        fixture.redis.command::<()>(&["HDEL", &metadata, "restoreId"]).await;
        fixture.redis.command::<()>(&["HSET", &metadata, "writeId", "somebody"]).await;
        let stored = fixture.redis.dump(&metadata).await;
        lost_reply.release();
        stored
    };
    let (run, stored) = tokio::join!(fixture.restore_through(&lost_reply), meanwhile);
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (1, "failed"), "{run:?}");
    assert!(message.contains("may have been restored") && message.contains("rsc doctor"), "{run:?}");
    assert!(fixture.redis.dump(&metadata).await == stored, "what somebody else has put there stays");
    assert_eq!(fixture.restores().await, 1);
}

/// The server goes away with the answer: nobody knows, and that is what is said.
#[tokio::test]
async fn restore_after_which_redis_is_away_is_not_called_failed_for_sure() {
    let fixture = Fixture::new().await;
    let lost_reply = Deaf::to(&fixture.redis, "'restored'").await;
    let file = fixture.file();
    let tool = Tool::at(&lost_reply.url).set("redis", "command-timeout", "300ms").set(
        "redis",
        "connect-timeout",
        "300ms",
    );
    let run = tool.run(&["restore", file.to_str().unwrap(), "--force", "--output", "json"]).await;
    let (outcome, message) = outcome(&run);
    assert_eq!((run.code, outcome.as_str()), (1, "failed"), "{run:?}");
    assert!(message.contains("may have been restored"), "{run:?}");
    assert_eq!(fixture.restores().await, 1);
}
