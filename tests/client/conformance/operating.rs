//! The scenarios of a producer and of a group's client.

use std::collections::BTreeMap;

use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::fence_key;
use rsc_testkit::{Daemon, Proxy, wait_until};
use serde_json::{Value, json};

use super::Fixture;
use super::fixture::wait_quietly;
use super::worker::{Language, Worker, base64};

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const BINARY: &[u8] = b"\xff\x00\n";
const NOWHERE: &str = "127.0.0.1:1";

pub(super) fn publish(options: Value, message: Value) -> Value {
    json!({ "command": "publish", "options": options, "messages": [message] })
}

pub(super) fn message(key: &str, data: impl Into<Value>) -> Value {
    json!({ "key": base64(key), "data": data.into(), "fields": {} })
}

pub(super) async fn bytes_arrive_exactly(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let data = json!({ "text": "\"\\ é\n\u{1F600}", "float": 0.123_456_789_012_345_6, "none": null });
    let large = "é".repeat(100_000);
    let fields = json!({ "bytes": base64(BINARY), "é": base64(&large), "empty": "" });
    let mut command = publish(json!({}), json!({ "key": base64(BINARY), "data": data, "fields": fields }));
    command["traceparent"] = TRACEPARENT.into();
    fixture.worker().ask(command).await;

    let entries: Vec<(String, BTreeMap<String, Vec<u8>>)> =
        fixture.redis.query(&["XRANGE", "orders:0", "-", "+"]);
    let (_, stored) = &entries[0];
    assert!(stored["rsc-key"] == BINARY && stored["bytes"] == BINARY && stored["é"] == large.as_bytes());
    assert_eq!(serde_json::from_slice::<Value>(&stored["data"]).unwrap(), data);

    let received = &fixture.consume(json!({})).wait_for_calls(1).await[0].messages[0];
    let mut expected = fields;
    expected["data"] = base64(&stored["data"]).into();
    assert!(received.key == base64(BINARY) && received.fields == expected, "the bytes have changed");
    assert_eq!((&received.data, received.traceparent.as_deref()), (&data, Some(TRACEPARENT)));
}

pub(super) async fn id_identifies_a_message(language: Language) {
    let fixture = Fixture::start(language, 2).await;
    let operator = fixture.worker();
    // Redis counts on from a last ID that lies in the future, so both messages get this entry ID.
    let entry_id = "4000000000000-1";
    let key_of = |shard| {
        ["a", "b", "c", "d", "e"].into_iter().find(|key| shard_of(key.as_bytes(), 2) == Some(shard)).unwrap()
    };
    let keys_and_ids = [(key_of(0), "4000000000000-1@0"), (key_of(1), "4000000000000-1@1")];
    for (shard, (key, id)) in keys_and_ids.into_iter().enumerate() {
        let stream_key = format!("orders:{shard}");
        fixture.redis.exec(&["XSETID", &stream_key, "4000000000000-0"]);
        let mut failing = message(key, shard);
        failing["fields"]["action"] = base64(r#"{"outcome": "fail"}"#).into();
        let expected = json!([{ "shard": shard, "streamKey": stream_key, "id": id, "entryId": entry_id }]);
        assert_eq!(operator.ask(publish(json!({}), failing)).await, expected);
    }

    let consumer = fixture.consume(json!({ "maxDeliveries": 2, "retryDelay": 10 }));
    let calls = consumer.wait_for_calls(4).await;
    fixture.dead_letters(2).await;
    for (key, id) in keys_and_ids {
        let attempts =
            calls.iter().flat_map(|call| &call.messages).filter(|message| message.key == base64(key));
        let ids = attempts.map(|message| (message.id.as_str(), message.entry_id.as_str()));
        assert_eq!(Vec::from_iter(ids), [(id, entry_id); 2]);
        let letters = operator.ask(json!({ "command": "deadLetters", "key": base64(key) })).await;
        assert_eq!([&letters[0]["id"], &letters[0]["entryId"]], [id, entry_id]);
    }
}

pub(super) async fn failed_message_stops_only_its_key_in_a_batch(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let messages = [message("a", 0), message("a", "x".repeat(200)), message("a", 2), message("b", 3)];
    let command = json!({ "command": "publish", "options": { "maxMessageSize": 100 }, "messages": messages });
    let reply = fixture.worker().ask(command).await;
    assert_eq!(reply, json!({ "results": [null, "InvalidMessageError", "PublishError", null] }));
    assert_eq!(fixture.consume(json!({ "concurrency": 1 })).wait_until_handled(2).await, [0, 3]);
    assert_eq!(fixture.redis.query::<u64>(&["XLEN", "orders:0"]), 2);
}

pub(super) async fn failure_stops_its_key_in_calls_that_wait_for_room(language: Language) {
    /// Node, Java and Go pass no other call to their child while 16 MiB are pending.
    const WHOLE_WINDOW: usize = 17 << 20;
    let mut fixture = Fixture::start(language, 1).await;
    let proxy = Proxy::start(fixture.redis.port());
    let worker = Worker::start(language, &[]);
    let options = json!({
        "coordinator": fixture.daemon.url(),
        "redis": proxy.redis_url(),
        "publishTimeout": 60_000,
        "commandTimeout": 60_000,
    });
    let begin = async |key: &str, data: &str, padding: usize| {
        let command = json!({
            "command": "beginPublish",
            "options": options,
            "key": base64(key),
            "data": data,
            "padding": padding,
        });
        worker.ask(command).await
    };
    let outcomes = async || worker.ask(json!({ "command": "awaitPublishes" })).await;
    let fence = fence_key("orders", 0);
    let mut first_batch = proxy.delay_next("a-first");
    let mut next_batch = proxy.delay_next("-waiting");

    begin("a", "a-first", WHOLE_WINDOW).await;
    first_batch.reached().await;
    begin("a", "a-waiting", 0).await;
    begin("b", "b-waiting", 0).await;
    wait_quietly().await;
    // The shard is full only for the first batch. A coordinator would remove the mark earlier.
    fixture.daemon.kill();
    fixture.redis.exec(&["HSET", &fence, "fullAt", "1"]);
    first_batch.release();
    next_batch.reached().await;
    fixture.redis.exec(&["HDEL", &fence, "fullAt"]);
    next_batch.release();

    let retryable = |class: &str| json!({ "class": class, "isRetryable": true });
    assert_eq!(outcomes().await, json!([retryable("OutOfMemoryError"), retryable("PublishError"), null]));
    for retried in ["a-first", "a-waiting"] {
        begin("a", retried, 0).await;
        assert_eq!(outcomes().await, json!([null]));
    }
    let entries: Vec<(String, BTreeMap<String, String>)> =
        fixture.redis.query(&["XRANGE", "orders:0", "-", "+"]);
    let stored = Vec::from_iter(entries.iter().map(|(_, fields)| fields["data"].trim_matches('"')));
    assert_eq!(stored, ["b-waiting", "a-first", "a-waiting"]);
}

pub(super) async fn group_acts_on_one_key(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([(); 3].map(|()| (BINARY, json!({ "outcome": "fail", "gate": fixture.gate() })))).await;
    let consumer = fixture.consume(json!({ "retryDelay": 300_000, "maxRetryDelay": 300_000 }));
    let operator = fixture.worker();
    let ask = async |command| operator.ask(json!({ "command": command, "key": base64(BINARY) })).await;
    let wait_for_attempts = async |attempts| {
        let expected =
            json!({ "state": "FAILING", "waiting": 3, "attempts": attempts, "hasNextAttempt": true });
        wait_until("the key is failing", async || ask("status").await == expected).await;
    };

    wait_for_attempts(1).await;
    assert_eq!(ask("retry").await, 1);
    wait_for_attempts(2).await;
    assert_eq!(ask("skip").await, 3);
    wait_until("all are skipped", async || ask("deadLetters").await.as_array().unwrap().len() == 3).await;
    let first = &ask("deadLetters").await[0];
    assert_eq!((&first["key"], &first["data"]), (&base64(BINARY).into(), &0.into()));
    fixture.open_gate();
    assert_eq!(ask("redrive").await, 3);
    assert_eq!(consumer.wait_until_handled(3).await, [0, 1, 2]);
}

pub(super) async fn skip_cancels_the_handler(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("chat", fixture.job())]).await;
    let consumer = fixture.consume(json!({}));
    consumer.wait_for_calls(1).await;
    let operator = fixture.worker();
    let skip = json!({ "command": "skip", "key": base64("chat"), "cancel": true });
    // A skip is refused until the consumer has stored its first report.
    wait_until("the skip is accepted", async || operator.ask(skip.clone()).await["class"].is_null()).await;
    fixture.publish([("other", json!({})), ("chat", json!({}))]).await;
    consumer.expect_cancellation().await;
    consumer.wait_until_handled(2).await;
    assert_eq!(fixture.dead_letters(1).await.len(), 1);
}

pub(super) async fn errors_have_their_classes(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let secured = Daemon::redis(&fixture.redis)
        .secure("[[security.users]]\nusername = 'app'\npassword = 'pw'\nroles = ['MEMBER']\n")
        .start();
    let worker = fixture.worker();
    let publish_to = |coordinator: &str, redis: &str| {
        let options = json!({ "coordinator": coordinator, "redis": redis, "publishTimeout": 5_000 });
        publish(options, message("a", 0))
    };
    let status = |options: Value| json!({ "command": "status", "key": base64("a"), "options": options });
    let (coordinator, redis) = (fixture.daemon.url(), fixture.redis.url());
    let reserved = json!({ "key": base64("a"), "data": 0, "fields": { "rsc-key": base64("b") } });
    let mut unknown_stream = publish(json!({}), message("a", 0));
    unknown_stream["stream"] = "unknown".into();
    let mut unknown_group = status(json!({}));
    unknown_group["group"] = "unknown".into();

    for (command, class, is_retryable) in [
        (publish(json!({}), reserved), "InvalidMessageError", false),
        (unknown_stream, "RejectedError", false),
        (publish_to(NOWHERE, &redis), "ConfigError", false),
        (publish_to(&secured.url(), &redis), "AuthenticationError", false),
        (publish_to(&format!("http://{NOWHERE}"), &redis), "RoutingError", true),
        (publish_to(&coordinator, &format!("redis://{NOWHERE}")), "UnavailableError", true),
        (unknown_group, "RejectedError", false),
        (
            status(json!({ "coordinator": format!("http://{NOWHERE}"), "timeout": 100 })),
            "CoordinatorError",
            false,
        ),
    ] {
        let expected = json!({ "class": class, "isRetryable": is_retryable });
        assert_eq!(worker.ask(command.clone()).await, expected, "{command}");
    }
    fixture.redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let full = worker.ask(publish(json!({}), message("a", 0))).await;
    assert_eq!(full, json!({ "class": "OutOfMemoryError", "isRetryable": true }));
    let invalid = worker.ask(json!({ "command": "consume", "options": { "concurrency": 0 } })).await;
    assert_eq!(invalid["class"], "ConfigError");
}
