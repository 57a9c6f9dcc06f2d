//! The replay window of shards that a scale-in has removed.

use rsc_protocol::keys::{fence_key, mailbox_key};
use rsc_testkit::{Stream, wait_until};
use serde_json::json;

use super::Fixture;

impl Fixture {
    /// Waits for a retention pass that starts after the call.
    async fn wait_for_a_pass(&self) {
        for _ in 0..2 {
            self.fill_acknowledged("clock:0", "*");
            wait_until("a pass has run", async || self.length("clock:0") == 0).await;
        }
    }
}

#[tokio::test]
async fn a_deleted_shard_stays_until_its_messages_leave_the_window() {
    let fixture = Fixture::new().await;
    Stream::create(&fixture.daemon.api(), "clock", 1, &["billing", "mail"]).await;
    fixture.expect("retention clock --window 0s --reason r", 0, &[]).await;
    fixture.expect("retention orders --window 24h --reason r", 0, &[]).await;
    fixture.fill_acknowledged("orders:1", "1-1");
    fixture.fill_acknowledged("orders:1", "*");
    let mailbox = mailbox_key("orders", 1, "mail");
    fixture.redis.exec(&["HSET", &mailbox, "report", "{}"]);
    fixture.expect("scale orders 1 --retire delete --reason r --wait", 0, &["completed"]).await;
    wait_until("the old message is trimmed", async || fixture.length("orders:1") < 2).await;
    fixture.expect("seek orders billing --to earliest --reason r --dry-run", 0, &["replays 1"]).await;

    fixture.expect("retention orders --off --reason r", 0, &[]).await;
    fixture.wait_for_a_pass().await;
    assert_eq!(fixture.length("orders:1"), 1);

    fixture.expect("retention orders --window 24h --reason r", 0, &[]).await;
    fixture.expect("delete orders billing --reason r", 0, &[]).await;
    fixture.expect("delete orders mail --reason r", 0, &[]).await;
    fixture.wait_for_a_pass().await;
    assert_eq!(fixture.length("orders:1"), 1);
    assert!(fixture.redis.exists(&fence_key("orders", 1)));

    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    wait_until("the shard is deleted", async || !fixture.redis.exists("orders:1")).await;
    assert!(!fixture.redis.exists(&fence_key("orders", 1)) && !fixture.redis.exists(&mailbox));
    assert!(fixture.redis.exists("orders:0"));
}

#[tokio::test]
async fn the_list_of_streams_counts_a_kept_shard() {
    let fixture = Fixture::new().await;
    fixture.fill_acknowledged("orders:0", "1-1");
    fixture.fill_acknowledged("orders:1", "1-1");
    fixture.fill_acknowledged("orders:1", "1-2");
    fixture.expect("scale orders 1 --retire keep --reason r --wait", 0, &["completed"]).await;
    // No sample from before the scale-in has this message.
    fixture.fill_acknowledged("orders:0", "1-2");
    let length = async || fixture.rsc("streams --output json").await.json()["streams"][0]["length"].as_u64();
    wait_until("both shards are counted", async || length().await == Some(4)).await;
}

#[tokio::test]
async fn a_replay_names_the_history_that_went_with_a_deleted_shard() {
    let fixture = Fixture::new().await;
    fixture.fill_acknowledged("orders:1", "4999-0");
    fixture.expect("scale orders 1 --retire delete --reason r --wait", 0, &["completed"]).await;
    let complete = ["complete only from 1970-01-01T00:00:05"];
    fixture.expect("seek orders billing --to earliest --reason r --dry-run", 0, &complete).await;
}

#[tokio::test]
async fn a_kept_shard_is_trimmed_after_its_groups_are_gone() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    let body = json!({"initialShardCount": 2, "requestedBy": "t",
        "consumerGroups": ["billing", "mail"]});
    api.post("/coord/v1/streams/plain", &body).await.success();
    fixture.redis.remove_retention();
    fixture.fill_acknowledged("plain:1", "1-1");
    fixture.expect("scale plain 1 --reason r --wait", 0, &["completed"]).await;
    fixture.expect("create plain new --start latest", 0, &[]).await;
    wait_until("the new group has replayed the kept shard", async || {
        let status = api.get("/coord/v1/monitoring/streams/plain/groups/new/ordering").await.success();
        status["replaying"] == json!([])
    })
    .await;
    fixture.exec("XGROUP DESTROY plain:1 new");
    for group in ["billing", "mail"] {
        fixture.expect(&format!("delete plain {group} --reason r"), 0, &[]).await;
        fixture.exec(&format!("XGROUP DESTROY plain:1 {group}"));
    }
    // No consumer group protects this message, and none has read it.
    fixture.exec("XADD plain:1 * n late");
    fixture.expect("retention plain --window 0s --reason r", 0, &["; 1 message can"]).await;
    wait_until("the drained message is trimmed", async || fixture.length("plain:1") == 1).await;
}

#[tokio::test]
async fn a_shard_that_is_used_again_is_not_deleted() {
    let fixture = Fixture::new().await;
    fixture.expect("retention orders --window 24h --reason r", 0, &[]).await;
    fixture.fill_acknowledged("orders:1", "*");
    fixture.expect("scale orders 1 --retire delete --reason r --wait", 0, &[]).await;
    fixture.expect("scale orders 2 --reason r --wait", 0, &[]).await;
    assert_eq!(fixture.length("orders:1"), 1);
    fixture.expect("retention orders --window 0s --reason r", 0, &[]).await;
    wait_until("the shard is trimmed", async || fixture.length("orders:1") == 0).await;
    fixture.expect("scale orders 1 --retire keep --reason r --wait", 0, &[]).await;
    for _ in 0..2 {
        fixture.fill_acknowledged("orders:0", "*");
        wait_until("a pass has run", async || fixture.length("orders:0") == 0).await;
    }
    assert!(fixture.redis.exists("orders:1"));
}
