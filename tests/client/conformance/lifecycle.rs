//! The scenarios of a consumer's start and of its own close.

use std::time::{Duration, Instant};

use rsc_testkit::{Proxy, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Fixture;
use super::worker::{Language, Worker};

/// The cases run side by side, so that they share one deadline.
pub(super) async fn start_waits_until_the_consumer_is_ready(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let control = async |action: &str| {
        let path = format!("/coord/v1/streams/orders/groups/g/{action}");
        fixture.daemon.api().post(&path, &json!({ "requestedBy": "test", "reason": "test" })).await.success();
    };
    let start = |coordinator: &str, redis: &str, mut command: Value| {
        let worker = Worker::start(language, &[("RSC_COORDINATOR", coordinator), ("RSC_REDIS_URL", redis)]);
        command["command"] = "consume".into();
        worker.send(&command);
        worker
    };
    let (coordinator, redis) = (fixture.daemon.url(), fixture.redis.url());

    control("pause").await;
    fixture.publish([("a", json!({}))]).await;
    let mut paused = fixture.consume(json!({ "memberId": "paused" }));
    fixture.wait_for_member("paused", "state", "ACTIVE").await;
    let standby = fixture.consume(json!({ "memberId": "standby" }));
    fixture.wait_for_member("standby", "state", "ACTIVE").await;

    let started_at = Instant::now();
    let failing = [
        (start(&coordinator, "redis://127.0.0.1:1", json!({})), "127.0.0.1:1"),
        (
            start("http://127.0.0.1:1", &redis, json!({ "batches": { "maxMessages": 5, "perKey": false } })),
            "127.0.0.1:1",
        ),
        (start(&coordinator, &redis, json!({ "group": "h" })), "group h does not exist"),
    ];
    let unreachable = Proxy::with_hook(None, ());
    let mut signalled = start(&unreachable.http_url(), &redis, json!({}));
    wait_until("the consumer tries to join", async || unreachable.accepted_connections() > 0).await;
    signalled.signal(Signal::TERM);
    signalled.wait_for_exit().await;

    for (worker, reason) in failing {
        assert_eq!(worker.reply().await["class"], "StartError");
        assert!(started_at.elapsed() >= Duration::from_secs(10));
        let error = worker.error().unwrap();
        assert!(error.starts_with("not ready after 10 s: ") && error.contains(reason), "{error}");
    }
    assert_eq!([signalled.error(), paused.error(), standby.error()], [None, None, None]);
    control("resume").await;
    paused.wait_until_handled(1).await;
    paused.signal(Signal::TERM);
    paused.wait_for_exit().await;
    fixture.publish([("a", json!({}))]).await;
    standby.wait_until_handled(1).await;
}

pub(super) async fn handler_can_close_its_own_consumer(language: Language) {
    let fixture = Fixture::start(language, 1).await;
    let closing = json!({ "waitMs": 50, "closes": true });
    fixture.publish([("a", json!({})), ("a", closing), ("a", json!({}))]).await;
    let mut first = fixture.consume(json!({}));
    assert_eq!(first.reply().await, json!({ "drained": [0], "abandoned": [] }));
    first.wait_for_exit().await;
    assert_eq!(first.wait_until_handled(2).await, [0, 1]);

    let second = fixture.consume(json!({}));
    assert_eq!(second.wait_for_calls(1).await[0].numbers(), [2], "the closing message is repeated");
}
