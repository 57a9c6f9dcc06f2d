//! The pull API.

use std::time::Duration;

use rsc_client::consumer::{Declined, Delivery, Permanent, Receiver};
use rsc_testkit::{Proxy, wait_until};

use crate::support::{
    add_keyed, consumer_builder, consumer_builder_at, ms, number, pending_entries, setup, setup_with,
    short_lease, wait_until_acked,
};

async fn next_batch(receiver: &Receiver) -> Vec<Delivery> {
    let batch = tokio::time::timeout(rsc_testkit::DEADLINE, receiver.receive(100)).await;
    batch.unwrap().unwrap()
}

fn number_and_count(delivery: &Delivery) -> (u64, u64) {
    (number(delivery), delivery.delivery_count())
}

/// Receives until there are `expected.len()` deliveries, and checks their numbers and counts.
async fn receive(receiver: &Receiver, expected: &[(u64, u64)]) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while deliveries.len() < expected.len() {
        deliveries.extend(next_batch(receiver).await);
    }
    let found: Vec<_> = deliveries.iter().map(number_and_count).collect();
    assert_eq!(found, expected);
    deliveries
}

#[tokio::test]
async fn next_message_of_a_key_waits_for_the_ack() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a", "a", "b"]).await;
    let receiver = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(1)).subscribe().await.unwrap();
    let mut first = receive(&receiver, &[(0, 1), (2, 1)]).await;
    assert_eq!((first[0].key(), first[0].fields().len()), (Some(&b"a"[..]), 1));
    first.pop().unwrap().ack().unwrap();
    first.pop().unwrap().release();
    receive(&receiver, &[(0, 1)]).await.remove(0).fail("out of stock");
    drop(receive(&receiver, &[(0, 2)]).await);
    receive(&receiver, &[(0, 3)]).await.remove(0).ack().unwrap();
    let last = receive(&receiver, &[(1, 1)]).await.remove(0);

    // Stopping ends `receive` and waits for the unsettled delivery.
    receiver.consumer().begin_stop();
    assert!(receiver.receive(1).await.is_none());
    last.ack().unwrap();
    assert_eq!(receiver.consumer().stop().await.drained, [0]);
    assert_eq!(pending_entries(&redis, 0).await, []);
}

#[tokio::test]
async fn dead_letter_waits_for_earlier_message_of_its_key() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a", "a", "a"]).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(1)).max_deliveries(5);
    let receiver = builder.subscribe().await.unwrap();
    wait_until("all messages are buffered", async || {
        receiver.consumer().health().await.shards.first().is_some_and(|shard| shard.in_flight == 3)
    })
    .await;
    let mut batch = receiver.receive_in_order(2).await.unwrap();
    batch.remove(1).fail(Permanent::new("unknown product"));
    batch.remove(0).fail("out of stock");
    receive(&receiver, &[(0, 2)]).await.remove(0).ack().unwrap();
    receive(&receiver, &[(2, 1)]).await.remove(0).ack().unwrap();
    assert_eq!(redis.command::<u64>(&["XLEN", "orders:g:dlq"]).await, 1);
}

/// With a delivery limit, `receive` waits for Redis after it has taken a message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_receive_loses_and_counts_nothing() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"]).await;
    let proxy = Proxy::start(redis.port());
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url()).max_deliveries(1);
    let receiver = builder.command_timeout(Duration::from_secs(20)).subscribe().await.unwrap();
    let mut counting = proxy.delay_next("JUSTID");
    tokio::select! {
        batch = receiver.receive(1) => panic!("received {batch:?}"),
        () = counting.reached() => counting.release(),
    }
    receive(&receiver, &[(0, 1)]).await.remove(0).ack().unwrap();
    wait_until_acked(&redis, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_fails_after_the_shard_is_lost() {
    let (redis, daemon, _stream, log) = setup_with(1, short_lease).await;
    add_keyed(&redis, ["a"]).await;
    let network = Proxy::start(daemon.port());
    let receiver = consumer_builder_at(network.http_url(), &redis, &log, "a").subscribe().await.unwrap();
    let delivery = receive(&receiver, &[(0, 1)]).await.remove(0);
    network.set_partitioned(true);
    wait_until("the shard is lost", async || !delivery.is_current()).await;
    network.set_partitioned(false);
    assert_eq!(delivery.ack().unwrap_err().stream_key, "orders:0");
    receive(&receiver, &[(0, 2)]).await.remove(0).ack().unwrap();
}

#[tokio::test]
async fn keys_that_are_declined_together_come_back_separately() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a", "b"]).await;
    let receiver = consumer_builder(&daemon, &redis, &log, "a").subscribe().await.unwrap();
    let batch = receive(&receiver, &[(0, 1), (1, 1)]).await;
    Delivery::settle_batch(batch, Err(Declined::after(ms(50)).into()));

    // Either key may come back first, depending on how long the receiver held each.
    let first = next_batch(&receiver).await;
    assert_eq!(first.len(), 1);
    let second = next_batch(&receiver).await;
    let mut found: Vec<_> = first.iter().chain(&second).map(number_and_count).collect();
    found.sort_unstable();
    assert_eq!(found, [(0, 1), (1, 1)]);
}
