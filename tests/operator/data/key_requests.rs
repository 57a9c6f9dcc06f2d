//! The coordinator reads key lists and stores requests. No consumer follows them in these tests.

use rsc_protocol::hash::{key_hash, shard_of};
use rsc_protocol::key_list::{page_field, page_of};
use rsc_protocol::keys::{fence_key, mailbox_key, shard_key};
use rsc_protocol::{ErrorCode, HeartbeatRequest};
use rsc_testkit::{Daemon, Member, RedisServer, Response, Stream, wait_until};
use serde_json::{Value, json};

/// The group `g` of the stream `orders`, whose shard 0 has three pending messages of the key `a`.
struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
    stream: Stream,
}

impl Fixture {
    async fn new(shards: u32) -> Self {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).long_lease().start();
        let stream = Stream::create(&daemon.api(), "orders", shards, &["g"]).await;
        for id in ["1-1", "1-2", "1-3"] {
            redis.exec(&["XADD", "orders:0", id, "rsc-key", "a"]);
            redis.exec(&["XCLAIM", "orders:0", "g", "gone", "0", id, "FORCE", "RETRYCOUNT", "3", "JUSTID"]);
        }
        redis.exec(&["XGROUP", "SETID", "orders:0", "g", "1-3"]);
        Fixture { redis, daemon, stream }
    }

    /// Makes a member that only sends a heartbeat the owner of all shards.
    async fn add_owner(&self) -> Member {
        let mut member = Member::without_instance_id(&self.daemon.api(), self.stream.group(), "m");
        member.heartbeat().await;
        member
    }

    fn set(&self, shard: u32, field: &str, value: &str) {
        self.redis.exec(&["HSET", &mailbox_key("orders", shard, "g"), field, value]);
    }

    fn report(&self, shard: u32, coverage: Option<&str>) {
        self.set(shard, "report", &json!({"memberId": "m", "keyList": coverage}).to_string());
    }

    /// Lists the key `a` with three messages from `id`.
    fn list(&self, shard: u32, id: &str, state: &str) {
        let hash = key_hash(b"a");
        let row = json!({
            "hash": hash, "key": "a", "id": id, "state": state, "attempts": 3, "waiting": 3, "error": "down",
        });
        self.set(shard, &page_field(page_of(Some(hash))), &json!({"keys": [row]}).to_string());
    }

    /// Checks the state and the number of waiting messages of a key, and returns its status.
    async fn expect_status(&self, key: &str, state: &str, waiting: Option<u64>) -> Value {
        let path = format!("/coord/v1/monitoring/streams/orders/groups/g/pending?key={key}");
        let status = self.daemon.api().get(&path).await.success();
        assert_eq!(
            (status["state"].as_str(), status["waiting"].as_u64()),
            (Some(state), waiting),
            "{status}"
        );
        status
    }

    async fn post(&self, action: &str, mut body: Value) -> Response {
        body["requestedBy"] = "ada".into();
        self.daemon.api().post(&format!("/coord/v1/streams/orders/groups/g/{action}"), &body).await
    }

    fn requests(&self, shard: u32) -> String {
        let list: Option<String> =
            self.redis.query(&["HGET", &mailbox_key("orders", shard, "g"), "requests"]);
        list.unwrap_or_default()
    }
}

#[tokio::test]
async fn request_names_a_damaged_mailbox() {
    let fixture = Fixture::new(1).await;
    let mailbox = mailbox_key("orders", 0, "g");
    fixture.redis.exec(&["SET", &mailbox, "damaged"]);
    fixture.expect_status("a", "UNKNOWN", None).await;
    let response = fixture.post("skip", json!({"key": "a", "backlog": true})).await;
    let message = response.expect_error(ErrorCode::RedisKeyInvalid);
    assert!(message.contains(&mailbox), "{message}");
}

#[tokio::test]
async fn key_is_ok_only_if_every_list_is_complete() {
    let fixture = Fixture::new(2).await;
    assert_eq!(fixture.expect_status("a", "UNKNOWN", None).await["reason"], "shard 0 has no owner");
    let _owner = fixture.add_owner().await;
    fixture.report(0, Some("COMPLETE"));
    for coverage in [None, Some("PARTIAL"), Some("SHARD_BLOCKED")] {
        fixture.report(1, coverage);
        fixture.expect_status("a", "UNKNOWN", None).await;
    }
    fixture.report(1, Some("COMPLETE"));
    fixture.expect_status("a", "OK", Some(0)).await;
    fixture.set(1, &page_field(page_of(Some(key_hash(b"a")))), "damaged");
    fixture.expect_status("a", "UNKNOWN", None).await;
    fixture.expect_status("b", "OK", Some(0)).await;

    // No owner can make a listed key look healthy.
    fixture.list(0, "1-1", "OK");
    assert_eq!(fixture.expect_status("a", "UNKNOWN", Some(3)).await["isLowerBound"], true);
}

#[tokio::test]
async fn key_is_behind_while_its_shard_has_a_late_message() {
    let fixture = Fixture::new(2).await;
    let _owner = fixture.add_owner().await;
    let [first, second] = [0, 1].map(|shard| {
        ["a", "b", "c", "d"].into_iter().find(|key| shard_of(key.as_bytes(), 2) == Some(shard)).unwrap()
    });
    let mut report = json!({"memberId": "m", "keyList": "COMPLETE", "areKeysRouted": true});
    fixture.set(1, "report", &report.to_string());
    report["unlistedId"] = "1-1".into();
    fixture.set(0, "report", &report.to_string());
    assert_eq!(fixture.expect_status(first, "BEHIND", None).await["behindSince"], "1970-01-01T00:00:00.001Z");
    fixture.expect_status(second, "OK", Some(0)).await;

    fixture.redis.exec(&["XADD", "orders:1", "7-0", "rsc-key", second]);
    assert_eq!(
        fixture.expect_status(second, "BEHIND", None).await["behindSince"],
        "1970-01-01T00:00:00.007Z"
    );
    let discard = json!({"key": second, "backlog": true, "discard": true, "dryRun": true});
    let plan = fixture.post("skip", discard).await.success();
    assert_eq!(plan["confirmWith"]["lastIds"], json!([{"shardIndex": 1, "id": "7-0"}]));
    let audit = async || fixture.daemon.api().get("/coord/v1/monitoring/audit").await.success().to_string();
    let is_unknown =
        |text: String| text.contains("unknown and can be large") && text.contains("\"waiting\":null");
    assert!(is_unknown(plan.to_string()), "{plan}");
    wait_until("the audit entry has no count", async || is_unknown(audit().await)).await;
}

#[tokio::test]
async fn retry_covers_a_running_attempt_whatever_other_shards_support() {
    let fixture = Fixture::new(2).await;
    let _owner = fixture.add_owner().await;
    fixture.report(0, Some("COMPLETE"));
    for state in ["RUNNING", "OVERDUE"] {
        fixture.set(0, "requests", "");
        fixture.list(0, "1-1", state);
        assert_eq!(fixture.post("retry", json!({"key": "a"})).await.success()["running"], 1);
        assert_eq!(fixture.requests(0), "retry:1-1:3");
    }
}

#[tokio::test]
async fn retry_of_all_counts_failing_messages_and_lists_their_errors() {
    let fixture = Fixture::new(1).await;
    let keys = json!([
        {"id": "1-1", "state": "FAILING", "attempts": 3, "queueLength": 1, "lastError": "down"},
        {"id": "1-2", "state": "RUNNING", "attempts": 3, "queueLength": 1, "lastError": "down"},
        {"id": "1-3", "state": "RUNNING", "attempts": 1, "queueLength": 1},
    ]);
    fixture.set(0, "report", &json!({"memberId": "m", "keyList": "COMPLETE", "keys": keys}).to_string());
    let retried = fixture.post("retry", json!({"all": true})).await.success();
    assert_eq!(retried["errors"], json!([{"error": "down", "count": 2}]));
    assert_eq!(fixture.requests(0), "retry:1-1:3 retry:1-2:3");
}

#[tokio::test]
async fn status_adds_up_the_rows_that_still_apply() {
    let fixture = Fixture::new(2).await;
    let _owner = fixture.add_owner().await;
    fixture.redis.exec(&["XADD", &shard_key("orders", 1), "1-0", "rsc-key", "a"]);
    fixture.redis.exec(&["XREADGROUP", "GROUP", "g", "gone", "STREAMS", "orders:1", ">"]);
    for (shard, id, state) in [(0, "1-1", "FAILING"), (1, "1-0", "HELD")] {
        fixture.report(shard, Some("COMPLETE"));
        fixture.list(shard, id, state);
    }
    let status = fixture.expect_status("a", "FAILING", Some(6)).await;
    assert_eq!((&status["lastError"], &status["isLowerBound"]), (&json!("down"), &json!(false)));

    fixture.redis.exec(&["XACK", "orders:1", "g", "1-0"]);
    fixture.redis.exec(&["XACK", "orders:0", "g", "1-1"]);
    assert!(fixture.expect_status("a", "BUSY", Some(2)).await["lastError"].is_null());

    let records = r#"{"r": {"memberId": "former", "leaseMs": 60000, "stamp": "s"}}"#;
    let keys = json!({"r": [{"keyHash": key_hash(b"a"), "ids": ["1-2"]}]}).to_string();
    fixture.redis.exec(&["HSET", &fence_key("orders", 0), "retained:g", records, "retained-keys:g", &keys]);
    assert_eq!(fixture.expect_status("a", "RUNNING", Some(2)).await["shards"][0]["id"], "1-2");
}

#[tokio::test]
async fn backlog_request_is_stored_once_where_it_can_apply_until_a_seek() {
    let fixture = Fixture::new(2).await;
    let mut request = json!({"key": "a", "backlog": true, "discard": true, "dryRun": true});
    let plan = fixture.post("skip", request.clone()).await.success();
    request["dryRun"] = false.into();
    request["lastIds"] = plan["confirmWith"]["lastIds"].clone();
    let refusal = fixture.post("skip", request.clone()).await.expect_error(ErrorCode::InvalidRequest);
    assert!(refusal.contains("reason is required") && fixture.requests(0).is_empty(), "{refusal}");
    request["reason"] = "gone".into();

    // Neither a later message nor a later shard is covered.
    fixture.redis.exec(&["XADD", "orders:0", "1-4", "rsc-key", "a"]);
    fixture.stream.scale(3).await;
    fixture.redis.exec(&["XADD", "orders:2", "*", "rsc-key", "a"]);
    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    for _ in 0..2 {
        let backlog = fixture.post("skip", request.clone()).await.success()["backlog"].take();
        assert_eq!((&backlog["isFinished"], &backlog["shardsWithoutOwner"]), (&json!(false), &json!([0])));
        assert_eq!([0, 1, 2].map(|shard| fixture.requests(shard)), ["discard:1-3:YQ==", "", ""]);
    }
    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(fixture.expect_status("a", "UNKNOWN", None).await["isSkippingBacklog"], true);
    assert_eq!(fixture.expect_status("b", "UNKNOWN", None).await["isSkippingBacklog"], false);

    request["lastIds"] = json!([{"shardIndex": 0, "id": "1-5"}]);
    fixture.post("skip", request).await.expect_error(ErrorCode::InvalidRequest);
    fixture.post("seek", json!({"to": "earliest"})).await.success();
    wait_until("the seek removes the request", async || fixture.requests(0).is_empty()).await;
}

#[tokio::test]
async fn retries_leave_room_for_a_backlog_and_ended_requests_are_dropped() {
    let fixture = Fixture::new(1).await;
    fixture.report(0, Some("COMPLETE"));
    fixture.list(0, "1-1", "FAILING");
    fixture.set(0, "requests", "retry:0-9:1 discard:0-9:YQ== junk");
    fixture.post("retry", json!({"key": "a"})).await.success();
    assert_eq!(fixture.requests(0), "retry:1-1:3");

    let backlog = json!({"key": "a", "backlog": true});
    fixture.set(0, "requests", &"retry:1-2:1 ".repeat(5_000));
    assert_eq!(fixture.post("retry", json!({"all": true})).await.success()["remaining"], 1);
    fixture.post("skip", backlog.clone()).await.success();
    fixture.set(0, "requests", &"retry:1-2:1 ".repeat(5_461));
    fixture.post("skip", backlog).await.expect_error(ErrorCode::SkipListFull);
}

#[tokio::test]
async fn former_shard_gets_no_backlog_request_if_the_current_one_refuses_it() {
    let fixture = Fixture::new(1).await;
    let shards = (2..).find(|shards| shard_of(b"a", *shards) != Some(0)).unwrap();
    let current = shard_of(b"a", shards).unwrap();
    fixture.stream.scale(shards.into()).await;
    fixture.redis.exec(&["XADD", &shard_key("orders", current), "2-1", "rsc-key", "a"]);
    fixture.set(current, "requests", &"discard:2-1:Yg== ".repeat(3_855));

    let backlog = json!({"key": "a", "backlog": true});
    fixture.post("skip", backlog.clone()).await.expect_error(ErrorCode::SkipListFull);
    assert_eq!(fixture.requests(0), "");

    fixture.set(current, "requests", "");
    fixture.post("skip", backlog).await.success();
    assert_ne!(fixture.requests(0), "");
}

#[tokio::test]
async fn refuses_ambiguous_requests_and_owners_that_do_not_follow_them() {
    let fixture = Fixture::new(1).await;
    for (action, body) in [
        ("retry", json!({})),
        ("retry", json!({"all": true, "key": "a"})),
        ("skip", json!({"backlog": true})),
        ("skip", json!({"backlog": true, "key": "a", "error": "down"})),
        ("skip", json!({"cancel": true, "key": "a"})),
        ("skip", json!({"discard": true, "key": "a", "reason": "r"})),
    ] {
        fixture.post(action, body).await.expect_error(ErrorCode::InvalidRequest);
    }
    let _owner = fixture.add_owner().await;
    fixture.report(0, None);
    let retry = fixture.post("retry", json!({"all": true}));
    let skip = fixture.post("skip", json!({"key": "a", "backlog": true}));
    for response in <[Response; 2]>::from(tokio::join!(retry, skip)) {
        response.expect_error(ErrorCode::SkipNotSupported);
    }
    assert!(fixture.requests(0).is_empty());
}

/// The owner of a new shard stores the shard's first report only after `on_assigned`.
#[tokio::test]
async fn accepts_requests_for_an_owner_that_has_yet_to_report() {
    let fixture = Fixture::new(1).await;
    let mut owner = fixture.add_owner().await;
    let request = HeartbeatRequest { watermark: Some(0), ..owner.request() };
    owner.send(&request).await;
    let backlog = fixture.post("skip", json!({"key": "a", "backlog": true}));
    let message = fixture.post("skip", json!({"shardIndex": 0, "id": "1-1"}));
    for response in <[Response; 2]>::from(tokio::join!(backlog, message)) {
        response.success();
    }
    assert_eq!(fixture.requests(0).split(' ').count(), 2);
}

#[tokio::test]
async fn key_that_is_held_behind_its_own_failure_counts_once() {
    let fixture = Fixture::new(2).await;
    let _owner = fixture.add_owner().await;
    fixture.stream.scale(3).await;
    fixture.redis.exec(&["XADD", "orders:1", "2-0", "rsc-key", "a"]);
    fixture.redis.exec(&["XREADGROUP", "GROUP", "g", "m", "STREAMS", "orders:1", ">"]);
    for (shard, id, state, held) in [(0, "1-1", "FAILING", 0), (1, "2-0", "HELD", 1)] {
        let row = json!({"id": id, "state": state, "key": "a", "attempts": 1, "queueLength": 1});
        let report = json!({"memberId": "m", "blockedKeys": 1, "heldKeys": held, "keys": [row]});
        fixture.set(shard, "report", &report.to_string());
    }
    let pending =
        fixture.daemon.api().get("/coord/v1/monitoring/streams/orders/groups/g/pending").await.success();
    assert_eq!((&pending["blockedKeys"], pending["keys"].as_array().unwrap().len()), (&json!(1), 2));
}

#[tokio::test]
async fn backlog_skip_reports_what_was_done() {
    let fixture = Fixture::new(1).await;
    let _owner = fixture.add_owner().await;
    fixture.set(
        0,
        "report",
        &json!({"memberId": "m", "keyList": "COMPLETE", "areKeysRouted": true}).to_string(),
    );
    fixture.list(0, "1-1", "FAILING");
    // The owner handles the first of the three messages after all, and dead-letters the others.
    let owner = async {
        wait_until("the request is stored", async || !fixture.requests(0).is_empty()).await;
        for id in ["1-2", "1-3"] {
            let header = ["rsc-stream", "orders:0", "rsc-id", id, "rsc-key", "a"];
            fixture.redis.exec(&[&["XADD", "orders:g:dlq", "*"][..], &header[..]].concat());
        }
        fixture.set(0, "requests", "");
    };
    let (skip, ()) = tokio::join!(fixture.post("skip", json!({"key": "a", "backlog": true})), owner);
    let backlog = skip.success()["backlog"].take();
    assert_eq!((&backlog["waiting"], &backlog["skipped"]), (&json!(3), &json!(2)));

    let plan = fixture.post("skip", json!({"key": "b", "backlog": true, "dryRun": true})).await.success();
    assert_eq!((&plan["backlog"]["waiting"], &plan["warnings"]), (&json!(0), &json!([])));
}
