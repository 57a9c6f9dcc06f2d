//! Retries and crashes on a real Redis (protocol: "Retries" and "Crashes").
//!
//! `rsc-consumer-core` tests the rules themselves in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt;
use rsc_client::consumer::{BoxError, Delivery, Message, Permanent, Receiver};
use rsc_testkit::{Proxy, RedisServer, wait_until};

use crate::support::{add_keyed, consumer_builder, failing_handler, ms, number, pending_entries, setup};

/// Returns the `number` field of each dead letter, in ascending order.
fn dead_letters(redis: &RedisServer) -> Vec<u64> {
    let letters: Vec<(String, Vec<String>)> = redis.query(&["XRANGE", "orders:g:dlq", "-", "+"]);
    let mut numbers: Vec<u64> =
        letters.iter().map(|(_, fields)| fields.last().unwrap().parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

/// Calls `receive` until it returns a message without having to wait.
async fn poll(receiver: &Receiver) -> Delivery {
    let mut batch = None;
    wait_until("a message is delivered", async || {
        batch = receiver.receive(10).now_or_never().flatten();
        batch.is_some()
    })
    .await;
    batch.unwrap().remove(0)
}

#[tokio::test]
async fn permanent_error_is_dead_lettered_at_once_by_default_however_it_is_wrapped() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"; 4]).await;
    let seen = log.clone();
    let handler = move |message: Message| {
        seen.record_delivery(&message);
        let permanent = Permanent::new("unknown product");
        std::future::ready(Err::<(), BoxError>(match number(&message) {
            0 => permanent.into(),
            1 => anyhow::Error::new(permanent).into(),
            2 => anyhow::Error::new(permanent).context("cannot bill").into(),
            _ => std::io::Error::other(permanent).into(),
        }))
    };
    let _consumer = consumer_builder(&daemon, &redis, &log, "a").start(handler).await.unwrap();
    wait_until("all are dead-lettered", async || dead_letters(&redis) == [0, 1, 2, 3]).await;
    assert_eq!(log.numbers(), [0, 1, 2, 3]);
}

#[tokio::test]
async fn a_full_redis_takes_a_limited_amount_of_dead_letters() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let padding = "x".repeat(1 << 20);
    for key in 0..8 {
        redis.exec(&["XADD", "orders:0", "*", "rsc-key", &key.to_string(), "padding", &padding]);
    }
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let calls = Arc::new(AtomicUsize::new(0));
    let handler = {
        let calls = Arc::clone(&calls);
        move |_: Message| {
            calls.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Err::<(), BoxError>(std::io::Error::other("down").into()))
        }
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_retry_delay(ms(20)).max_deliveries(1);
    let _consumer = builder.start(handler).await.unwrap();
    wait_until("refused messages are retried", async || calls.load(Ordering::Relaxed) > 20).await;
    assert_eq!(redis.query::<u64>(&["XLEN", "orders:g:dlq"]), 4);
}

#[tokio::test]
async fn success_ends_a_message_whose_dead_letter_is_refused() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"; 3]).await;
    redis.exec(&["SET", "orders:g:dlq", "not a stream"]);
    let handled = log.clone();
    let handler = move |message: Message| {
        if message.delivery_count() < 5 {
            return std::future::ready(Err("connection refused"));
        }
        handled.record_delivery(&message);
        std::future::ready(Ok(()))
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_retry_delay(ms(20)).max_deliveries(2);
    let _consumer = builder.start(handler).await.unwrap();
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_that_never_waits_gets_its_retries() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"]).await;
    let receiver = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(1)).subscribe().await.unwrap();
    for count in 1..=3 {
        let delivery = poll(&receiver).await;
        assert_eq!(delivery.delivery_count(), count);
        delivery.fail("out of stock");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_does_not_get_a_message_whose_dead_letter_may_exist() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"]).await;
    let proxy = Proxy::start(redis.port());
    let mut storing = proxy.lose_replies_to("rsc-deliveries");
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url()).max_deliveries(1);
    let _consumer = builder.command_timeout(ms(300)).start(failing_handler(&log, 0)).await.unwrap();
    storing.reached().await;
    storing.release();
    wait_until("it is stored again", async || dead_letters(&redis).len() >= 2).await;
    assert_eq!(log.numbers(), [0]);
}

mod crashes {
    use rsc_testkit::Stream;

    use super::*;

    /// Stores an attempt of a consumer that no longer exists, whose wait is over.
    fn add_suspect(redis: &RedisServer, shard: &str, id: &str, name: &str) {
        redis.exec(&["XCLAIM", shard, "g", name, "0", id, "FORCE", "IDLE", "300000", "RETRYCOUNT", "5"]);
        redis.exec(&["XGROUP", "SETID", shard, "g", id]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn prime_suspects_take_turns_among_all_streams_of_the_process() {
        let (redis, daemon, _stream, log) = setup(1).await;
        Stream::create(&daemon.api(), "other", 1, &["g"]).await;
        let ids = add_keyed(&redis, ["first suspect"]).await;
        add_suspect(&redis, "orders:0", &ids[0], "dead:waiting-3-3");
        let orders = consumer_builder(&daemon, &redis, &log, "a").subscribe().await.unwrap();
        let first = orders.receive(1).await.unwrap().remove(0);

        let add_other = |key: &str| redis.query::<String>(&["XADD", "other:0", "*", "rsc-key", key]);
        add_suspect(&redis, "other:0", &add_other("second suspect"), "dead:waiting-3-3");
        add_other("healthy");
        let other = consumer_builder(&daemon, &redis, &log, "a").stream("other").subscribe().await.unwrap();
        let healthy = other.receive(1).await.unwrap().remove(0);
        assert_eq!(healthy.key_text(), Some("healthy"));
        assert!(tokio::time::timeout(ms(500), other.receive(1)).await.is_err());
        first.ack().unwrap();
        assert_eq!(other.receive(1).await.unwrap()[0].key_text(), Some("second suspect"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn polling_records_only_the_suspect_that_it_then_gets() {
        let (redis, daemon, _stream, log) = setup(1).await;
        let ids = add_keyed(&redis, ["a", "b"]).await;
        for id in &ids {
            add_suspect(&redis, "orders:0", id, "dead:waiting-3-3");
        }
        let receiver = consumer_builder(&daemon, &redis, &log, "a").subscribe().await.unwrap();
        wait_until("both are claimed", async || {
            receiver
                .consumer()
                .health()
                .await
                .shards
                .first()
                .is_some_and(|shard| shard.in_flight + shard.parked == 2)
        })
        .await;
        let _delivery = poll(&receiver).await;
        let pending = pending_entries(&redis, 0).await;
        assert!(pending[0].1.contains(":running") && pending[1].1.contains(":waiting"), "{pending:?}");
    }
}
