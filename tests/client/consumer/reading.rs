//! Message ordering, redelivery and dead letters.

use std::sync::Arc;

use rsc_client::consumer::{BoxError, Message};
use rsc_testkit::wait_until;

use crate::support::{
    ConsumerEvent, add_message, add_messages, add_with_distinct_keys, consumer_builder, failing_handler,
    gated_handler, ms, pending_entries, recording_handler, setup, setup_with, short_lease, wait_until_acked,
};

#[tokio::test]
async fn retries_errors_panics_and_undecodable_messages_without_blocking_other_keys() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_with_distinct_keys(&redis, 0..6).await;
    redis.command::<String>(&["XADD", "orders:0", "*", "rsc-key", "undecodable", "something", "else"]).await;
    let seen = log.clone();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .max_retry_delay(ms(200))
        .start(move |message: Message| {
            let seen = seen.clone();
            async move {
                let number: u64 = message.text("number")?.parse()?;
                seen.record_delivery(&message);
                match (number, message.delivery_count()) {
                    (1, 1) => Err(BoxError::from("no")),
                    (3, 1) => panic!("no"),
                    _ => Ok(()),
                }
            }
        })
        .await
        .unwrap();
    log.wait_for_messages(8).await;
    let (first, mut again): (Vec<_>, Vec<_>) =
        log.deliveries().into_iter().partition(|(_, deliveries)| *deliveries == 1);
    assert_eq!(first, [0, 1, 2, 3, 4, 5].map(|number| (number, 1)));
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (3, 2)]);
    wait_until(
        "only the undecodable one is left",
        async || matches!(pending_entries(&redis, 0).await.as_slice(), [(_, _, count)] if *count >= 3),
    )
    .await;
    add_with_distinct_keys(&redis, 6..7).await;
    wait_until("new messages are read", async || log.numbers().contains(&6)).await;
    consumer.stop().await;
}

#[tokio::test]
async fn acks_only_after_dead_letter_is_stored() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let id = add_message(&redis, 0, 7).await;
    add_message(&redis, 0, 8).await;
    redis.exec(&["SET", "orders:g:dlq", "not a stream"]);
    let builder = |id| consumer_builder(&daemon, &redis, &log, id).max_retry_delay(ms(50)).max_deliveries(2);
    let consumer = builder("a").start(failing_handler(&log, 7)).await.unwrap();
    // The retries go on beyond the limit.
    log.wait_for_messages(4).await;
    consumer.stop().await;
    assert_eq!(pending_entries(&redis, 0).await.len(), 2, "both stay pending while storing fails");
    redis.exec(&["DEL", "orders:g:dlq"]);
    let consumer = builder("b").start(failing_handler(&log, 7)).await.unwrap();
    wait_until_acked(&redis, 1).await;
    consumer.stop().await;
    type Entries = Vec<(String, Vec<String>)>;
    let dead: Entries = redis.command(&["XRANGE", "orders:g:dlq", "-", "+"]).await;
    assert_eq!(dead.len(), 1);
    assert_eq!(dead[0].1[..4], ["rsc-stream", "orders:0", "rsc-id", id.as_str()]);
    let deliveries = log.numbers().iter().filter(|number| **number == 7).count().to_string();
    assert_eq!(dead[0].1[4..6], ["rsc-deliveries", deliveries.as_str()]);
    assert_eq!(dead[0].1[10..], ["number", "7"]);
}

#[tokio::test]
async fn claims_previous_owners_messages_first_and_removes_its_name() {
    let (redis, daemon, _stream, log) = setup_with(1, short_lease).await;
    add_messages(&redis, 1, 0..300).await;
    for (name, count) in [("dead:1", "120"), ("dead:2", "80")] {
        let read: redis::Value = redis
            .command(&["XREADGROUP", "GROUP", "g", name, "COUNT", count, "STREAMS", "orders:0", ">"])
            .await;
        assert_ne!(read, redis::Value::Nil);
    }
    redis.command::<i64>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "idle"]).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .read_ahead(16)
        .start(recording_handler(&log))
        .await
        .unwrap();
    log.wait_for_messages(300).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), (0..300).collect::<Vec<_>>(), "in the order of the stream, no duplicates");
    let deliveries = |wanted: u64| {
        let has_count = |event: &ConsumerEvent| matches!(event, ConsumerEvent::Delivered { deliveries: n, .. } if *n == wanted);
        log.all().iter().filter(|event| has_count(event)).count()
    };
    assert_eq!((deliveries(1), deliveries(2)), (100, 200));
    wait_until("only its own name is left", async || {
        let names: Vec<Vec<redis::Value>> = redis.command(&["XINFO", "CONSUMERS", "orders:0", "g"]).await;
        names.len() == 1
    })
    .await;
    consumer.stop().await;
}

#[tokio::test]
async fn reports_progress_and_capacity() {
    let (redis, daemon, stream, log) = setup(1).await;
    let (first, second) = (add_message(&redis, 0, 1).await, add_message(&redis, 0, 2).await);
    let gate = Arc::new(tokio::sync::Semaphore::new(1));
    let consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(gated_handler(&log, &gate)).await.unwrap();
    let reported = async || {
        let path = "/coord/v1/monitoring/streams/orders/groups/g/members";
        stream.api.get(path).await.success()["members"][0].clone()
    };
    wait_until("the first is reported as acknowledged, the second as delivered", async || {
        let row = &reported().await["shardProgress"][0];
        row["lastAckedId"] == first.as_str() && row["lastDeliveredId"] == second.as_str()
    })
    .await;
    wait_until("the consumer is reported as busy", async || reported().await["activeConsumerWorkers"] == 1)
        .await;
    let row = reported().await;
    assert_eq!(row["runtimeMaxConcurrency"], 1);
    assert_eq!(row["shardProgress"][0]["pendingCount"], 1, "{row}");
    assert_eq!(row["shardProgress"][0]["streamKey"], "orders:0");
    gate.add_permits(1);
    wait_until("the consumer is reported as idle and done", async || {
        let row = reported().await;
        row["activeConsumerWorkers"] == 0 && row["shardProgress"][0]["lastAckedId"] == second.as_str()
    })
    .await;
    consumer.stop().await;
}
