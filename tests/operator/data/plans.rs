//! A confirmed plan limits the change, and times in requests have one meaning.

use rsc_protocol::ErrorCode;
use rsc_testkit::{Member, Response, wait_until};
use serde_json::{Value, json};

use super::Fixture;

const STREAM: &str = "/coord/v1/streams/orders";
const BILLING: &str = "/coord/v1/streams/orders/groups/billing";
const MESSAGES: &str = "/coord/v1/monitoring/streams/orders/groups/billing/messages";

/// A request whose dry run has been answered.
struct Planned<'a> {
    fixture: &'a Fixture,
    method: &'static str,
    path: String,
    body: Value,
    plan: Value,
}

impl Fixture {
    async fn send(&self, method: &str, path: &str, mut body: Value) -> Response {
        body["requestedBy"] = "ada".into();
        body["reason"] = "r".into();
        let api = self.daemon.api();
        if method == "DELETE" { api.delete(path, &body).await } else { api.post(path, &body).await }
    }

    async fn plan(&self, method: &'static str, path: &str, body: Value) -> Planned<'_> {
        let mut dry_run = body.clone();
        dry_run["dryRun"] = true.into();
        let plan = self.send(method, path, dry_run).await.success();
        Planned { fixture: self, method, path: path.to_owned(), body, plan }
    }

    fn cursor(&self, key: &str) -> String {
        self.redis.query(&["EVAL", "return redis.call('XINFO', 'GROUPS', KEYS[1])[1][8]", "1", key])
    }

    async fn wait_for_end_of_seek(&self) {
        let api = self.daemon.api();
        let path = format!("{BILLING}/settings");
        wait_until("the seek ends", async || api.get(&path).await.success()["controls"]["seek"].is_null())
            .await;
    }
}

impl Planned<'_> {
    async fn confirm(&self) -> Response {
        let mut body = self.body.clone();
        for (name, value) in self.plan["confirmWith"].as_object().unwrap() {
            body[name] = value.clone();
        }
        self.fixture.send(self.method, &self.path, body).await
    }

    async fn expect_outdated(&self, change: &str) {
        let message = self.confirm().await.expect_error(ErrorCode::PlanOutdated);
        assert!(message.contains(change), "{message}");
    }
}

#[tokio::test]
async fn seek_gives_up_nothing_beyond_its_plan_and_outdates_others() {
    let fixture = Fixture::new().await;
    let path = format!("{BILLING}/seek");
    fixture.fill("orders:0", 5);
    fixture.exec("XGROUP SETID orders:0 billing 1-2");
    let seek = fixture.plan("POST", &path, json!({"to": "latest"})).await;
    assert_eq!(seek.plan["impact"]["skipped"], 3);

    fixture.exec("XGROUP SETID orders:0 billing 0");
    seek.expect_outdated("more unprocessed messages").await;

    fixture.exec("XGROUP SETID orders:0 billing 1-3");
    fixture.exec("XADD orders:0 2-0 n later");
    fixture.exec("XADD orders:1 2-0 n later");
    fixture.exec("XGROUP SETID orders:1 billing $");
    let retention = fixture.plan("POST", &format!("{STREAM}/retention"), json!({"windowMs": 0})).await;
    let impact = seek.confirm().await.success()["impact"].take();
    assert_eq!((&impact["skipped"], &impact["replayed"]), (&json!(2), &json!(0)));
    fixture.wait_for_end_of_seek().await;
    assert_eq!([fixture.cursor("orders:0"), fixture.cursor("orders:1")], ["1-5", "2-0"]);
    // The seek has ended, and has made messages trimmable that no handler has seen.
    retention.expect_outdated("has changed").await;

    let replay = fixture.plan("POST", &path, json!({"to": "earliest"})).await;
    fixture.stream.scale(3).await;
    replay.expect_outdated("has changed").await;
    // The first reply may have been lost, and the seek has nothing left to skip.
    assert_eq!(seek.confirm().await.success()["impact"]["skipped"], 0);
}

#[tokio::test]
async fn discard_that_has_ended_outdates_a_retention_plan() {
    let fixture = Fixture::new().await;
    let shards = ["orders:0", "orders:1"];
    for shard in shards {
        fixture.exec(&format!("XADD {shard} 1-1 rsc-key k"));
        fixture.exec(&format!("XGROUP SETID {shard} mail $"));
    }
    let path = format!("{STREAM}/retention");
    let retention = fixture.plan("POST", &path, json!({"windowMs": 0})).await;
    assert_eq!(retention.plan["trimmable"], 0);

    let discard = json!({"key": "k", "backlog": true, "discard": true});
    fixture.send("POST", &format!("{BILLING}/skip"), discard).await.success();
    // An owner carries it out.
    for shard in shards {
        fixture.exec(&format!("XGROUP SETID {shard} billing $"));
    }
    retention.expect_outdated("has had a skip").await;
    fixture.plan("POST", &path, json!({"windowMs": 0})).await.confirm().await.success();
}

#[tokio::test]
async fn stream_deletion_covers_only_the_groups_and_messages_of_its_plan() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    let body = json!({"deleteData": true, "force": true});
    let before_group = fixture.plan("DELETE", STREAM, body.clone()).await;
    fixture.send("POST", &format!("{STREAM}/groups/new"), json!({})).await.success();
    before_group.expect_outdated("has changed").await;

    let before_member = fixture.plan("DELETE", STREAM, body.clone()).await;
    let mut member = Member::new(&api, fixture.stream.group(), "m");
    member.heartbeat().await;
    before_member.expect_outdated("live members").await;

    let before_message = fixture.plan("DELETE", STREAM, body.clone()).await;
    fixture.exec("XADD orders:1 * n 1");
    before_message.expect_outdated("new messages").await;
    assert_eq!(fixture.length("orders:1"), 1);

    let while_written = fixture.plan("DELETE", STREAM, body).await;
    assert_eq!(while_written.plan["isBeingWritten"], true);
    fixture.exec("XADD orders:0 * n 2");
    member.heartbeat().await;
    assert_eq!(while_written.confirm().await.success()["messages"], 2);
}

#[tokio::test]
async fn group_deletion_covers_only_the_group_and_backlog_of_its_plan() {
    let fixture = Fixture::new().await;
    let deletion = fixture.plan("DELETE", BILLING, json!({})).await;
    let removal = fixture.plan("DELETE", BILLING, json!({"fromRedis": true})).await;
    fixture.send("DELETE", BILLING, json!({})).await.success();
    removal.expect_outdated("has changed").await;
    let of_deleted_group = fixture.plan("DELETE", BILLING, json!({"fromRedis": true})).await;
    fixture.send("POST", BILLING, json!({})).await.success();
    for planned in [deletion, removal, of_deleted_group] {
        planned.expect_outdated("has changed").await;
    }

    let before_message = fixture.plan("DELETE", BILLING, json!({"fromRedis": true})).await;
    fixture.exec("XADD orders:0 * n 1");
    before_message.expect_outdated("new messages").await;
    let while_written = fixture.plan("DELETE", BILLING, json!({"fromRedis": true})).await;
    assert_eq!(while_written.plan["removal"]["isBeingWritten"], true);
    fixture.exec("XADD orders:0 * n 2");
    while_written.confirm().await.success();
}

#[tokio::test]
async fn resize_and_rollback_apply_only_to_the_stream_of_their_plan() {
    let fixture = Fixture::new().await;
    let path = format!("{STREAM}/scale");
    let growth = fixture.plan("POST", &path, json!({"targetShardCount": 3})).await;
    fixture.stream.scale(4).await;
    fixture.stream.settle_at(4).await;
    growth.expect_outdated("has changed").await;

    let shrinking =
        fixture.plan("POST", &path, json!({"targetShardCount": 3, "deprecatedAfter": "1h"})).await;
    let started = shrinking.confirm().await.success();
    assert!(shrinking.plan["deprecatedAfter"].is_string());
    assert_eq!(started["migrations"][0]["deprecatedAfter"], shrinking.plan["deprecatedAfter"]);
    // The first reply may have been lost.
    assert_eq!(shrinking.confirm().await.success()["reshardingId"], started["reshardingId"]);

    let path = format!("{BILLING}/migrations/{}/rollback", started["reshardingId"].as_str().unwrap());
    let rollback = fixture.plan("POST", &path, json!({})).await;
    fixture.send("POST", &format!("{STREAM}/groups/new"), json!({})).await.success();
    rollback.expect_outdated("has changed").await;
    fixture.plan("POST", &path, json!({})).await.confirm().await.success();
}

#[tokio::test]
async fn no_plan_overwrites_a_newer_setting() {
    let fixture = Fixture::new().await;
    for (path, planned, meanwhile) in [
        (format!("{STREAM}/retention"), json!({"windowMs": 1_000}), json!({"windowMs": 9_000})),
        (
            format!("{BILLING}/settings"),
            json!({"memberLeaseTtlMs": 20_000}),
            json!({"memberLeaseTtlMs": 30_000}),
        ),
        (format!("{BILLING}/pause"), json!({"durationMs": 60_000}), json!({})),
    ] {
        let outdated = fixture.plan("POST", &path, planned.clone()).await;
        fixture.send("POST", &path, meanwhile).await.success();
        outdated.expect_outdated("has changed").await;
        let current = fixture.plan("POST", &path, planned).await;
        current.confirm().await.success();
        // The first reply may have been lost.
        current.confirm().await.success();
    }

    fixture.exec("XGROUP DESTROY orders:0 mail");
    let repair = fixture.plan("POST", &format!("{STREAM}/repair"), json!({})).await;
    fixture.exec("DEL orders:1");
    repair.expect_outdated("has changed").await;
}

#[tokio::test]
async fn eviction_does_not_take_the_last_consumer_unannounced() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    let mut members = ["a", "b"].map(|id| Member::new(&api, fixture.stream.group(), id));
    for member in &mut members {
        member.heartbeat().await;
    }
    let first = fixture.plan("DELETE", &format!("{BILLING}/members/a"), json!({})).await;
    let second = fixture.plan("DELETE", &format!("{BILLING}/members/b"), json!({})).await;
    members[0].heartbeat().await;
    assert_eq!(first.confirm().await.success()["state"], "FENCED");
    second.expect_outdated("has changed").await;
}

#[tokio::test]
async fn times_are_resolved_or_refused_but_never_guessed() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    let ids = ["orders:0", "orders:1", "orders:0"].iter().zip(1..).map(|(key, millisecond)| {
        fixture.redis.query::<String>(&["XADD", key, &format!("170000000000{millisecond}-0"), "n", "1"])
    });
    let ids = Vec::from_iter(ids);
    let seek = format!("{BILLING}/seek");
    for (text, refusal) in [
        ("2027-01-05", "no time zone"),
        ("2027-01-05T12:00:00", "no time zone"),
        ("2027-01", "expected"),
        ("2027-10", "too small"),
        ("1700000000-0", "too small"),
        ("5", "such as 5m"),
    ] {
        let sought = fixture.send("POST", &seek, json!({"to": text})).await;
        let created =
            fixture.send("POST", &format!("{STREAM}/groups/new"), json!({"startPosition": text})).await;
        let searched = api.get(&format!("{MESSAGES}?from={text}")).await;
        for response in [sought, created, searched] {
            let message = response.expect_error(ErrorCode::InvalidRequest);
            assert!(message.contains(refusal), "{text}: {message}");
        }
    }

    let plan = fixture.plan("POST", &seek, json!({"to": "5m"})).await.plan;
    assert!(plan["confirmWith"]["to"].as_str().unwrap().ends_with('Z'), "{plan}");
    assert_eq!(
        (&plan["controls"]["seek"]["to"], &plan["impact"]["skipped"]),
        (&plan["confirmWith"]["to"], &json!(3))
    );

    let newest = async |query: &str| {
        let page = api.get(&format!("{MESSAGES}?{query}")).await.success();
        let ids =
            page["messages"].as_array().unwrap().iter().map(|row| row["id"].as_str().unwrap().to_owned());
        (Vec::from_iter(ids), page["toTime"].clone())
    };
    assert_eq!(newest("limit=2").await.0, [ids[2].clone(), ids[1].clone()]);
    let until_second = (vec![ids[1].clone(), ids[0].clone()], json!("2023-11-14T22:13:20.002Z"));
    assert_eq!(newest("to=2023-11-14T23:13:20.002%2B01:00").await, until_second);
    assert!(newest("from=5m").await.0.is_empty());
}
