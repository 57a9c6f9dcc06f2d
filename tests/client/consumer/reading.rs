//! Panics, takeovers and progress reports.

use std::sync::Arc;

use rsc_client::consumer::{BoxError, Message};
use rsc_testkit::wait_until;

use crate::support::{
    ConsumerEvent, add_message, add_messages, consumer_builder, gated_handler, read_count, recording_handler,
    setup, setup_with, short_lease, wait_until_acked,
};

#[tokio::test]
async fn panic_is_a_failed_attempt() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_message(&redis, 0, 0).await;
    let seen = log.clone();
    let handler = move |message: Message| {
        seen.record_delivery(&message);
        async move {
            match message.delivery_count() {
                1 => panic!("the first attempt fails"),
                _ => Ok::<(), BoxError>(()),
            }
        }
    };
    let _consumer = consumer_builder(&daemon, &redis, &log, "a").start(handler).await.unwrap();
    wait_until("the message is read", async || read_count(&redis, 0).await == 1).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.deliveries(), [(0, 1), (0, 2)]);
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
