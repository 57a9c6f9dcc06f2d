//! `rsc erase` on a stream without consumers.

use std::process::Stdio;

use rsc_protocol::GroupKey;
use rsc_protocol::erasure::EraseResponse;
use rsc_protocol::keys::{fence_key, mailbox_key};
use rsc_testkit::{ChildGuard, Cli, Member, Stream, rsc_path, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Fixture;

const ERASE: &str = "/coord/v1/streams/orders/erase";

impl Fixture {
    /// Returns the last value of each entry of the stream at `key`.
    fn last_values(&self, key: &str) -> Vec<String> {
        let entries: Vec<(String, Vec<String>)> = self.redis.query(&["XRANGE", key, "-", "+"]);
        entries.into_iter().map(|(_, mut fields)| fields.pop().unwrap()).collect()
    }

    /// Makes the member `m`, which only sends a heartbeat, the owner of all shards in `group`.
    async fn add_silent_owner(&self, group: &str) {
        let group = GroupKey::new("orders", group).unwrap();
        Member::without_instance_id(&self.daemon.api(), &group, "m").heartbeat().await;
    }

    /// Adds the message `1-0` of the customer 7 to shard 0, pending in a silent owner in `billing`.
    async fn add_pending_message(&self) {
        self.add_silent_owner("billing").await;
        self.exec("XADD orders:0 1-0 customer 7");
        self.exec("XREADGROUP GROUP billing m STREAMS orders:0 >");
    }

    async fn wait_for_skip_request(&self) {
        let mailbox = mailbox_key("orders", 0, "billing");
        let is_stored = async || self.redis.query::<bool>(&["HEXISTS", &mailbox, "requests"]);
        wait_until("the owner has a request", is_stored).await;
    }

    /// Does what an owner in `group` does to skip the message of [`Self::add_pending_message`].
    fn skip_pending_message(&self, group: &str) {
        self.exec(&format!("XADD orders:{group}:dlq * rsc-stream orders:0 rsc-id 1-0 customer 7"));
        self.exec(&format!("XACK orders:0 {group} 1-0"));
    }

    /// Sends one step of erasing the key `k`, with further `fields`.
    async fn erase_step(&self, mut fields: Value) -> EraseResponse {
        fields["key"] = "k".into();
        fields["requestedBy"] = "test".into();
        fields["reason"] = "test".into();
        self.daemon.api().post(ERASE, &fields).await.parse()
    }
}

#[tokio::test]
async fn erases_a_prefix_in_every_state_and_nothing_else() {
    let fixture = Fixture::new().await;
    Stream::create(&fixture.daemon.api(), "orders:eu", 1, &["g"]).await;
    for key in ["a7:acknowledged", "a7:pending", "a70:1", "a7:unread", "b"] {
        fixture.exec(&format!("XADD orders:0 * rsc-key {key}"));
    }
    fixture.exec("XREADGROUP GROUP billing gone COUNT 1 NOACK STREAMS orders:0 >");
    fixture.exec("XREADGROUP GROUP billing gone COUNT 2 STREAMS orders:0 >");
    fixture.exec("XREADGROUP GROUP mail gone COUNT 2 STREAMS orders:0 >");
    fixture.exec("XADD orders:eu:0 * rsc-key a7:1");
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:0 rsc-id 1-0 rsc-key a70:1");
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:1 rsc-id 1-0 rsc-key a7:1");
    fixture.exec("XADD orders:mail:dlq * rsc-stream orders:0 rsc-id 1-0 rsc-key a7:1");
    fixture.expect("delete orders mail", 0, &[]).await;

    let plan = ["would erase 3 messages and 2 dead letters", "a7:acknowledged, a7:pending, a7:unread"];
    fixture.expect("erase orders --prefix a7: --dry-run", 0, &plan).await;
    fixture.expect("erase orders --prefix a7 --dry-run", 0, &["4 messages", "such as \"a70\""]).await;
    fixture.expect("erase orders --key a7 --reason r", 0, &["nothing matches", "use --prefix"]).await;
    let nothing = fixture.rsc("erase orders --prefix * --reason r --output json").await.expect_success();
    assert_eq!(nothing.json()["isUnchanged"], true);
    fixture.expect("erase orders --prefix a7:", 2, &["--reason is required"]).await;
    fixture.expect("erase order --prefix a7: --reason r", 3, &["STREAM_NOT_FOUND", "see rsc streams"]).await;
    assert_eq!(fixture.length("orders:0"), 5);

    fixture
        .expect("erase orders --prefix a7: --reason r", 0, &["erased 3 messages and 2 dead letters"])
        .await;
    assert_eq!(fixture.last_values("orders:0"), ["a70:1", "b"]);
    assert_eq!(fixture.last_values("orders:billing:dlq"), ["a70:1"]);
    assert_eq!((fixture.length("orders:mail:dlq"), fixture.length("orders:eu:0")), (0, 1));
    let pending: Vec<redis::Value> = fixture.redis.query(&["XPENDING", "orders:0", "billing", "-", "+", "9"]);
    assert_eq!(pending.len(), 1);

    let seek = fixture.rsc("seek orders billing --to earliest --dry-run").await.expect_success();
    assert!(!format!("{seek:?}").contains("history"), "{seek:?}");
    let audit = fixture.rsc("audit --output json").await.expect_success().stdout;
    assert!(audit.contains("\"erase\"") && !audit.contains("a7:"), "{audit}");
    let table = fixture.rsc("audit").await.expect_success().stdout;
    let is_erasure = |row: &str| row.contains("DONE") && row.contains("3 messages and 2 dead letters");
    assert!(table.lines().any(is_erasure) && table.contains("UNCHANGED"), "{table}");
    assert!(!fixture.daemon.log().contains("a7:"));
}

#[tokio::test]
async fn plan_spares_later_messages_but_not_later_copies() {
    let fixture = Fixture::new().await;
    fixture.exec("XADD orders:0 1-0 rsc-key k data early");
    let plan = fixture.erase_step(json!({"dryRun": true})).await;
    assert!(!plan.is_complete);

    fixture.exec("XADD orders:0 2-0 rsc-key k data late");
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:0 rsc-id 1-0 rsc-key k data early");
    fixture.expect("dlq redrive orders billing --all", 0, &[]).await;
    fixture.exec("XADD orders:mail:dlq * rsc-stream orders:0 rsc-id 1-0 rsc-key k data early");
    fixture.exec("XADD orders:mail:dlq * rsc-stream orders:0 rsc-id 2-0 rsc-key k data late");

    let response = fixture.erase_step(json!(plan.confirm_with)).await;
    assert!(response.is_complete);
    assert_eq!((response.result.messages, response.result.dead_letters), (2, 1));
    assert_eq!([fixture.last_values("orders:0"), fixture.last_values("orders:1")].concat(), ["late"]);
    assert_eq!(fixture.last_values("orders:mail:dlq"), ["late"]);
}

#[tokio::test]
async fn key_field_comes_before_the_routing_key_and_a_full_redis_is_no_obstacle() {
    let fixture = Fixture::new().await;
    for fields in ["customer 7", "rsc-key 7", "rsc-key order-1 customer 7", "rsc-key 7 customer 8"] {
        fixture.exec(&format!("XADD orders:1 * {fields}"));
    }
    fixture.exec("XADD orders:mail:dlq * rsc-stream orders:1 rsc-id 1-0 rsc-field-key 7 customer 7");
    fixture.expect("erase orders --key 7 --dry-run", 2, &["name that field with --key-field"]).await;
    let mistyped = ["nothing matches among 5 messages", "has the field \"custmer\""];
    fixture.expect("erase orders --key 8 --key-field custmer --reason r", 3, &mistyped).await;

    fixture.exec("CONFIG SET maxmemory 1");
    let erased = ["erased 3 messages and 1 dead letter"];
    fixture.expect("erase orders --key 7 --key-field customer --reason r", 0, &erased).await;
    assert_eq!(fixture.last_values("orders:1"), ["8"]);
    fixture.expect("erase orders --key 7 --key-field customer --reason r", 0, &["nothing matches"]).await;
}

/// The cases share one test, because the erasure waits 10 s for them.
#[tokio::test]
async fn names_the_calls_and_members_that_may_still_have_a_message() {
    let fixture = Fixture::new().await;
    fixture.exec("XADD orders:0 1-0 rsc-key k");
    fixture.exec("XADD orders:1 2-0 rsc-key k");

    // The call for 1-0 has timed out, and someone has acknowledged its message.
    fixture.add_silent_owner("billing").await;
    fixture.exec("XGROUP SETID orders:0 billing 1-0");
    let row = json!({"id": "1-0", "state": "OVERDUE", "key": "k", "attempts": 1, "queueLength": 1});
    let report = json!({"memberId": "m", "keyList": "COMPLETE", "keys": [row]});
    let mailbox = mailbox_key("orders", 0, "billing");
    fixture.exec(&format!("HSET {mailbox} report {report}"));

    // The call for 2-0 runs in the shard's former owner.
    fixture.exec("XREADGROUP GROUP billing former STREAMS orders:1 >");
    let fence = fence_key("orders", 1);
    let records = json!({"r": {"memberId": "former", "leaseMs": 60_000, "stamp": "s"}});
    let keys = json!({"r": [{"keyHash": 1, "ids": ["2-0"]}]});
    fixture.exec(&format!("HSET {fence} retained:billing {records} retained-keys:billing {keys}"));

    // A member of the deleted group has read 2-0, and still has its lease.
    fixture.add_silent_owner("mail").await;
    fixture.exec("XREADGROUP GROUP mail m STREAMS orders:1 >");
    fixture.expect("delete orders mail --force --reason r", 0, &[]).await;

    let expected = [
        "erased 0 messages and 0 dead letters from stream orders, and could not erase 2 messages",
        "group billing still has message 1-0@0: a call is still running in member \"m\"",
        "group billing still has message 2-0@1: a call is still running in member \"former\"",
        "group mail still has message 2-0@1: the group is deleted",
    ];
    fixture.expect("erase orders --key k --reason r", 1, &expected).await;
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:1")), (1, 1));
    let stored: String = fixture.redis.query(&["HGET", &mailbox, "report"]);
    assert!(stored.contains("OVERDUE"), "a repeat must find the call too: {stored}");
}

#[tokio::test]
async fn erases_the_dead_letters_of_a_group_that_is_created_meanwhile() {
    let fixture = Fixture::new().await;
    fixture.add_pending_message().await;
    let erased = ["erased 1 message and 2 dead letters"];
    let erase = fixture.expect("erase orders --key 7 --key-field customer --reason r", 0, &erased);
    let owners = async {
        fixture.wait_for_skip_request().await;
        fixture.expect("create orders late", 0, &[]).await;
        fixture.skip_pending_message("late");
        fixture.skip_pending_message("billing");
    };
    tokio::join!(erase, owners);
    assert_eq!((fixture.length("orders:billing:dlq"), fixture.length("orders:late:dlq")), (0, 0));
}

#[tokio::test]
async fn interrupted_erasure_says_so_and_its_repeat_finds_the_skipped_message() {
    let mut fixture = Fixture::new().await;
    fixture.add_pending_message().await;
    let command = "erase orders --key 7 --key-field customer --reason r";
    let cli = Cli::for_daemon(&fixture.daemon);
    let mut process = cli.command(&[&rsc_path()], &Vec::from_iter(command.split(' ')));
    let mut child = ChildGuard::new(process.stderr(Stdio::piped()).spawn().unwrap());
    fixture.wait_for_skip_request().await;

    child.signal(Signal::INT);
    let output = child.wait().await;
    let advice = "is incomplete; run the same command again";
    assert!(String::from_utf8_lossy(&output.stderr).contains(advice), "{output:?}");
    assert_eq!(output.status.code(), Some(1));

    // This ends the running step, so the owner follows its request while no erasure runs.
    fixture.restart();
    fixture.skip_pending_message("billing");
    fixture.expect(command, 0, &["erased 1 message and 1 dead letter"]).await;
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:billing:dlq")), (0, 0));
}
