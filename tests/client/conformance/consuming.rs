//! The scenarios of a consumer.

use std::time::{Duration, Instant};

use rsc_testkit::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Fixture;
use super::fixture::wait_quietly;
use super::worker::{Call, End, Language};
use crate::support::{read_count, wait_until_acked};

pub(super) async fn keys_stay_in_order_through_retries(language: Language) {
    for batches in [Value::Null, json!({ "maxMessages": 20 })] {
        let fixture = Fixture::start(language, 3).await;
        let action_of = |number| match number % 50 {
            0 => json!({ "outcome": "fail", "times": 2 }),
            _ => json!({ "waitMs": 5 }),
        };
        fixture.publish((0..140).map(|number| ((number % 7).to_string(), action_of(number)))).await;
        let worker = fixture.consume_batches(json!({ "concurrency": 4, "retryDelay": 10 }), batches);
        let mut handled = worker.wait_until_handled(140).await;
        handled.sort_by_key(|number| number % 7);
        assert_eq!(handled, Vec::from_iter((0..7).flat_map(|key| (key..140).step_by(7))));
        wait_until_acked(&fixture.redis, 3).await;
    }
}

pub(super) async fn concurrency_limits_the_calls(language: Language) {
    let one_message = json!({ "maxMessages": 1 });
    for (options, batches, expected) in [
        (json!({}), Value::Null, 16),
        (json!({ "concurrency": 3 }), Value::Null, 3),
        (json!({ "order": "shard" }), Value::Null, 1),
        (json!({}), one_message, 1),
    ] {
        let fixture = Fixture::start(language, 1).await;
        fixture.publish((0..20).map(|key| (key.to_string(), fixture.job()))).await;
        let worker = fixture.consume_batches(options, batches);
        worker.wait_for_calls(expected).await;
        wait_quietly().await;
        assert_eq!(worker.calls().len(), expected);
    }
}

/// A worker throws its `Permanent` as the cause of another error.
pub(super) async fn outcome_decides_what_happens_to_a_message(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", json!({ "outcome": "permanent" })), ("b", json!({ "outcome": "fail" }))]).await;
    let worker = fixture.consume(json!({ "maxDeliveries": 3, "retryDelay": 10 }));
    let letters = fixture.dead_letters(2).await;
    assert_eq!([&letters[0]["rsc-deliveries"], &letters[1]["rsc-deliveries"]], ["1", "3"]);
    assert!(letters[0]["rsc-error"].contains("no account"), "{letters:?}");
    assert!(letters[1]["rsc-error"].contains("out of stock"), "{letters:?}");

    let published_at = Instant::now();
    let declined = json!({ "outcome": "declined", "gate": fixture.gate() });
    fixture.publish([("c", declined), ("c", json!({}))]).await;
    // Four calls have failed, and five are declined, with a delay of 300 ms after each.
    worker.wait_for_calls(9).await;
    assert!(published_at.elapsed() > Duration::from_secs(1));
    fixture.open_gate();
    assert_eq!(worker.wait_until_handled(2).await, [0, 1]);
    assert!(worker.deliveries()[4..].iter().all(|(_, delivery_count)| *delivery_count == 1));
}

pub(super) async fn timeout_cancels_the_handler(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", json!({ "waitMs": 15_000 }))]).await;
    let worker = fixture.consume(json!({ "handlerTimeout": 2_000, "maxDeliveries": 2 }));
    worker.expect_cancellation().await;
    let retry = &worker.wait_for_calls(2).await[1].messages[0];
    assert_eq!((retry.delivery_count, retry.last_error.as_deref()), (2, Some("timed out after 2s")));
    assert_eq!(fixture.dead_letters(1).await[0]["rsc-error"], "timed out after 2s");
}

pub(super) async fn handler_that_goes_on_after_its_timeout_keeps_only_its_key(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let mut stubborn = fixture.job();
    stubborn["isStubborn"] = true.into();
    fixture.publish([("a", stubborn), ("a", json!({})), ("b", json!({}))]).await;
    let worker = fixture.consume(json!({ "concurrency": 1, "handlerTimeout": 2_000 }));
    assert_eq!(worker.wait_until_handled(1).await, [2]);
    wait_quietly().await;
    fixture.open_gate();
    worker.expect_cancellation().await;
    assert_eq!(worker.wait_until_handled(3).await, [2, 0, 1]);
}

pub(super) async fn lost_shard_cancels_the_handler(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job())]).await;
    let worker = fixture.consume(json!({ "memberId": "first" }));
    worker.wait_for_calls(1).await;
    let audit = json!({ "requestedBy": "test", "reason": "test" });
    fixture.daemon.api().delete("/coord/v1/streams/orders/groups/g/members/first", &audit).await.success();
    worker.expect_cancellation().await;
    assert_eq!(worker.wait_until_handled(1).await, [0]);
}

pub(super) async fn failed_batch_dead_letters_only_the_faulty_message(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let action_of = |number| match number {
        47 => json!({ "outcome": "fail" }),
        58 => json!({ "outcome": "permanent" }),
        _ => json!({}),
    };
    fixture.publish((0..100).map(|number| ((number % 10).to_string(), action_of(number)))).await;
    let options = json!({ "maxDeliveries": 2, "retryDelay": 10 });
    let worker = fixture.consume_batches(options, json!({ "maxMessages": 20 }));
    let mut handled = worker.wait_until_handled(98).await;
    handled.sort_unstable();
    assert_eq!(handled, Vec::from_iter((0..100).filter(|number| ![47, 58].contains(number))));
    let letters = fixture.dead_letters(2).await;
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| &letter["data"])), ["47", "58"]);
    assert_eq!(worker.calls().iter().map(|call| call.messages.len()).max(), Some(20));
}

pub(super) async fn batch_per_key_has_the_waiting_messages_of_one_key(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish((0..48).map(|number| ((number % 16).to_string(), fixture.job()))).await;
    let worker = fixture.consume_batches(json!({}), json!({ "maxMessages": 100, "perKey": true }));
    worker.wait_for_calls(16).await;
    fixture.publish((0..48).map(|number| ((number % 16).to_string(), json!({})))).await;
    wait_until("all are read", async || read_count(&fixture.redis, 0).await == 96).await;
    wait_quietly().await;
    fixture.open_gate();
    worker.wait_until_handled(96).await;
    let has_one_key = |call: &Call| call.messages.iter().all(|message| message.key == call.messages[0].key);
    // A key has two batches, or three if a slow consumer was still reading when the gate opened.
    assert!(worker.calls().len() <= 48 && worker.calls().iter().all(has_one_key), "{:?}", worker.calls());
}

/// The keys come from a field, as those of another producer do.
pub(super) async fn tenant_leaves_handlers_for_the_others(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let add = |key: &str, number: &str, action: Value| {
        let action = action.to_string();
        fixture.redis.exec(&["XADD", "orders:0", "*", "customer", key, "data", number, "action", &action]);
    };
    (0..20).for_each(|number| add(&format!("acme:{number}"), "0", fixture.job()));
    let worker = fixture.consume(json!({ "tenantSeparator": ":", "keyField": "customer" }));
    worker.wait_for_calls(12).await;
    wait_quietly().await;
    add("other:1", "1", json!({}));
    assert_eq!(worker.wait_until_handled(1).await, [1]);
}

pub(super) async fn missing_key_field_causes_one_warning(language: Language) {
    let fixture = Fixture::start(language, 2).await;
    fixture.publish([("has an rsc-key", json!({}))]).await;
    fixture.redis.exec(&["XADD", "orders:0", "*", "customerId", "a", "data", "1"]);
    let worker = fixture.consume(json!({ "keyField": "customerId", "concurrency": 1 }));
    worker.wait_until_handled(2).await;
    wait_quietly().await;
    assert_eq!(worker.count_logged("customerId"), 0);

    for shard in ["orders:0", "orders:0", "orders:1"] {
        fixture.redis.exec(&["XADD", shard, "*", "customer_id", "a", "data", "2"]);
    }
    worker.wait_until_handled(5).await;
    wait_until("the field is named", async || worker.count_logged("customerId") > 0).await;
    wait_quietly().await;
    assert_eq!(worker.count_logged("customerId"), 1);
}

pub(super) async fn shutdown_waits_for_handlers_until_the_drain_ends(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job()), ("a", json!({ "waitMs": 100_000, "times": 1 }))]).await;
    let mut first = fixture.consume(json!({ "memberId": "first", "drainTimeout": 50_000 }));
    first.wait_for_calls(1).await;
    let mut second = fixture.consume(json!({ "memberId": "second", "drainTimeout": 100 }));
    fixture.wait_for_member("second", "state", "ACTIVE").await;
    first.signal(Signal::TERM);
    fixture.wait_for_member("first", "state", "LEAVING").await;
    fixture.open_gate();
    assert_eq!(first.reply().await, json!({ "drained": [0], "abandoned": [] }));
    first.wait_for_exit().await;
    assert_eq!(Vec::from_iter(first.calls().iter().map(|call| call.end)), [Some(End::Returned)]);

    assert_eq!(second.wait_for_calls(1).await[0].numbers(), [1]);
    second.signal(Signal::TERM);
    assert_eq!(second.reply().await, json!({ "drained": [], "abandoned": [0] }));
    second.wait_for_exit().await;
}

pub(super) async fn with_handoff_wait_a_job_keeps_only_its_key(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job()), ("a", json!({}))]).await;
    let mut first = fixture.consume(json!({ "memberId": "first", "handoffWait": 0 }));
    first.wait_for_calls(1).await;
    let second = fixture.consume(json!({ "memberId": "second" }));
    fixture.wait_for_member("second", "state", "ACTIVE").await;
    first.signal(Signal::TERM);
    fixture.wait_for_member("first", "state", "EXPIRED").await;
    fixture.publish([("b", json!({}))]).await;
    second.wait_until_handled(1).await;
    wait_quietly().await;
    assert_eq!(second.deliveries(), [(0, 1)]);
    fixture.open_gate();
    first.wait_for_exit().await;
    second.wait_until_handled(2).await;
    assert_eq!(first.wait_until_handled(1).await, [0]);
    assert_eq!(second.deliveries(), [(0, 1), (1, 1)]);
}

pub(super) async fn keys_continue_at_once_after_a_crash(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job()), ("a", json!({}))]).await;
    let first = fixture.consume(json!({ "memberId": "first", "maxDeliveries": 1 }));
    first.wait_for_calls(1).await;
    let second = fixture.consume(json!({ "memberId": "second", "maxDeliveries": 1, "will": false }));
    fixture.wait_for_member("first", "hasWill", true).await;
    fixture.wait_for_member("second", "state", "ACTIVE").await;
    first.signal(Signal::KILL);
    second.wait_until_handled(2).await;
    // One crash does not show that the running message was its cause, and does not count for the other one.
    assert_eq!(second.deliveries(), [(0, 2), (1, 1)]);
    fixture.wait_for_member("second", "hasWill", false).await;
}

pub(super) async fn kill_after_sigterm_is_no_crash(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", json!({ "waitMs": 100_000 }))]).await;
    let first = fixture.consume(json!({ "memberId": "first", "drainTimeout": 50_000 }));
    first.wait_for_calls(1).await;
    fixture.wait_for_member("first", "hasWill", true).await;
    first.signal(Signal::TERM);
    wait_until("the stop is stored", async || fixture.stored_attempts() == "stopping").await;
    first.signal(Signal::KILL);

    let second = fixture.consume(json!({}));
    second.wait_for_calls(1).await;
    assert_eq!(second.deliveries(), [(0, 2)]);
    // One attempt has ended without a failure, as a stop. After a crash, this would be `running-1-1`.
    assert_eq!(fixture.stored_attempts(), "running-1-0-0-1");
}

pub(super) async fn key_of_a_long_job_continues_after_a_kill(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job()), ("a", json!({}))]).await;
    let first = fixture.consume(json!({ "memberId": "first", "handoffWait": 0 }));
    first.wait_for_calls(1).await;
    fixture.wait_for_member("first", "hasWill", true).await;
    first.signal(Signal::TERM);
    fixture.wait_for_member("first", "state", "EXPIRED").await;
    let second = fixture.consume(json!({}));
    fixture.publish([("b", json!({}))]).await;
    second.wait_until_handled(1).await;
    assert_eq!(second.deliveries(), [(0, 1)], "the job has not kept its key");

    first.signal(Signal::KILL);
    second.wait_until_handled(3).await;
    assert_eq!(second.deliveries()[1..], [(0, 2), (1, 1)]);
}

pub(super) async fn keys_continue_at_once_if_only_the_parent_is_killed(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("a", fixture.job())]).await;
    let first = fixture.consume(json!({}));
    first.wait_for_calls(1).await;
    first.signal_parent(Signal::KILL);
    let second = fixture.consume(json!({}));
    second.wait_until_handled(1).await;
    assert_eq!(second.deliveries(), [(0, 2)]);
}

pub(super) async fn frozen_parent_loses_its_keys_and_starts_no_old_call(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    fixture.publish([("running", fixture.job())]).await;
    let first = fixture.consume(json!({}));
    first.wait_for_calls(1).await;
    first.signal_parent(Signal::STOP);
    // Their calls wait in the pipe.
    fixture.publish((0..10).map(|key| (key.to_string(), json!({})))).await;
    let mut second = fixture.consume(json!({}));
    second.wait_until_handled(11).await;
    second.signal(Signal::TERM);
    second.wait_for_exit().await;

    first.signal_parent(Signal::CONT);
    first.expect_cancellation().await;
    fixture.publish([("running", json!({}))]).await;
    first.wait_until_handled(1).await;
    assert_eq!(first.deliveries(), [(0, 1), (0, 1)]);
}
