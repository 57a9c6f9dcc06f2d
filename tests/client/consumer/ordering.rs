//! Parallel processing by key, retries in place and dead letters.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rsc_client::consumer::{BoxError, Consumer, Message, Order, Permanent};
use rsc_testkit::wait_until;
use tokio::sync::Semaphore;

use crate::support::{
    add_keyed, consumer_builder, failing_handler, gated_handler, ms, number, pending_entries,
    recording_handler, setup, wait_for_heartbeats, wait_until_acked,
};

type Entries = Vec<(String, Vec<String>)>;

#[tokio::test]
async fn runs_one_message_per_key_up_to_the_concurrency() {
    for (order, running) in [(Order::Key, &[0, 1, 3][..]), (Order::Shard, &[0])] {
        let (redis, daemon, _stream, log) = setup(1).await;
        add_keyed(&redis, ["a", "b", "a", "c", "d"]).await;
        let gate = Arc::new(Semaphore::new(0));
        let builder = consumer_builder(&daemon, &redis, &log, "a").concurrency(3).order(order);
        let consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
        wait_until("all messages are read", async || pending_entries(&redis, 0).await.len() == 5).await;
        wait_for_heartbeats(&consumer, 2).await;
        assert_eq!(log.numbers(), running);
        gate.add_permits(5);
        wait_until_acked(&redis, 1).await;
        consumer.stop().await;
    }
}

#[tokio::test]
async fn by_default_runs_sixteen_messages_or_one_batch() {
    for (is_batched, expected) in [(false, 16), (true, 1)] {
        let (redis, daemon, _stream, log) = setup(1).await;
        let keys: Vec<String> = (0..20).map(|key| key.to_string()).collect();
        add_keyed(&redis, keys.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let gate = Arc::new(Semaphore::new(0));
        let handler = gated_handler(&log, &gate);
        let builder =
            Consumer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders").group("g");
        let consumer = if is_batched {
            builder.start_batched(1, move |mut batch: Vec<Message>| handler(batch.remove(0))).await.unwrap()
        } else {
            builder.start(handler).await.unwrap()
        };
        wait_until("the handlers are taken", async || log.numbers().len() >= expected).await;
        wait_for_heartbeats(&consumer, 2).await;
        assert_eq!(log.numbers().len(), expected);
        gate.add_permits(keys.len());
        consumer.stop().await;
    }
}

/// The failing key has more messages than the normal read-ahead.
#[tokio::test]
async fn failing_message_blocks_only_its_key_and_is_reported() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, [["stuck"; 500].as_slice(), &["other"; 3]].concat()).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(10)).stalled_after(ms(100));
    let consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    wait_until("the other key is handled", async || log.numbers().contains(&502)).await;
    assert_eq!(log.numbers().into_iter().collect::<BTreeSet<_>>(), [0, 500, 501, 502].into());
    wait_until("the consumer is unhealthy", async || !consumer.health().await.is_ok()).await;
    let report = consumer.health().await.to_string();
    assert!(report.starts_with(&format!("orders:0: message {} has failed ", ids[0])), "{report}");
    assert!(report.ends_with(": out of stock"), "{report}");
}

/// The failing key has more messages than the normal read-ahead, so some are parked and fetched again.
#[tokio::test]
async fn key_field_orders_and_isolates_messages_of_other_producers() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let keys = [["stuck"; 200].as_slice(), &["other"; 3]].concat();
    let mut rows = redis::pipe();
    for (number, key) in keys.iter().enumerate() {
        rows.cmd("XADD").arg(("orders:0", "*", "key", key, "number", number));
    }
    rows.exec(&mut redis::Client::open(redis.url()).unwrap()).unwrap();
    let is_failing = Arc::new(AtomicBool::new(true));
    let handled = Arc::new(Mutex::new(Vec::new()));
    let handler = {
        let is_failing = Arc::clone(&is_failing);
        let handled = Arc::clone(&handled);
        move |message: Message| {
            let number = number(&message);
            if number == 0 && is_failing.load(Ordering::Relaxed) {
                return std::future::ready(Err("out of stock"));
            }
            handled.lock().unwrap().push((message.key_text().map(str::to_owned), number));
            std::future::ready(Ok(()))
        }
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").key_field("key").concurrency(4);
    let _consumer = builder.retry_delay(ms(500)).max_retry_delay(ms(500)).start(handler).await.unwrap();

    wait_until("the other key is handled", async || handled.lock().unwrap().len() >= 3).await;
    let path = "/coord/v1/monitoring/streams/orders/groups/g/pending";
    let is_reported = async || {
        let row = &daemon.api().get(path).await.success()["keys"][0];
        row["state"] == "FAILING" && row["key"] == "stuck"
    };
    wait_until("the failing key is reported", is_reported).await;
    is_failing.store(false, Ordering::Relaxed);
    wait_until("all are handled", async || handled.lock().unwrap().len() >= keys.len()).await;

    let row = |number: u64| (Some(keys[number as usize].to_owned()), number);
    assert_eq!(*handled.lock().unwrap(), (200..203).chain(0..200).map(row).collect::<Vec<_>>());
}

#[tokio::test]
async fn backoff_doubles_up_to_max_retry_delay() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"]).await;
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&attempts);
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(25)).max_retry_delay(ms(100));
    let handler = move |message: Message| {
        recorded.lock().unwrap().push((Instant::now(), message.last_error().map(str::to_owned)));
        std::future::ready(Err(format!("attempt {}", message.delivery_count())))
    };
    let _consumer = builder.start(handler).await.unwrap();
    // Without the cap, this would take more than an hour.
    wait_until("there are 20 attempts", async || attempts.lock().unwrap().len() >= 20).await;
    let attempts = attempts.lock().unwrap();
    for (pair, min) in attempts.windows(2).zip([20, 40, 80, 80]) {
        assert!(pair[1].0 - pair[0].0 >= ms(min), "{attempts:?}");
    }
    assert_eq!((&attempts[0].1, attempts[2].1.as_deref()), (&None, Some("attempt 2")));
}

#[tokio::test]
async fn revocation_ends_backoff_and_next_owner_keeps_order() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a", "a", "b"]).await;
    let hour = Duration::from_secs(3_600);
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(hour).max_retry_delay(hour);
    let a = builder.drain_timeout(hour).start(failing_handler(&log, 0)).await.unwrap();
    log.wait_for_messages(2).await;
    let stopped = tokio::time::timeout(rsc_testkit::DEADLINE, a.stop()).await.unwrap();
    assert_eq!(stopped.drained, [0]);
    let _b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.deliveries(), [(0, 1), (2, 1), (0, 2), (1, 1)]);
}

#[tokio::test]
async fn dead_letters_permanent_errors_at_once_and_timeouts_at_the_limit() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a", "a", "a"]).await;
    let seen = log.clone();
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(1)).handler_timeout(ms(50));
    let handler = move |message: Message| {
        seen.record_delivery(&message);
        async move {
            match number(&message) {
                0 => Err(BoxError::from(Permanent::new("unknown product"))),
                1 => std::future::pending().await,
                _ => Ok(()),
            }
        }
    };
    let _consumer = builder.max_deliveries(2).start(handler).await.unwrap();
    log.wait_for_messages(4).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.deliveries(), [(0, 1), (1, 1), (1, 2), (2, 1)]);
    let dead: Entries = redis.command(&["XRANGE", "orders:g:dlq", "-", "+"]).await;
    let expected = |number: usize, deliveries: u64, error: &str| {
        format!(
            "rsc-stream orders:0 rsc-id {} rsc-deliveries {deliveries} rsc-group g rsc-error {error} \
             rsc-key a number {number}",
            ids[number]
        )
    };
    let dead: Vec<String> = dead.iter().map(|(_, fields)| fields.join(" ")).collect();
    assert_eq!(dead, [expected(0, 1, "unknown product"), expected(1, 2, "timed out after 50ms")]);
}

#[tokio::test]
async fn failed_batch_dead_letters_only_the_faulty_message() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_keyed(&redis, ["a"; 40]).await;
    let (applied, largest) = (log.clone(), Arc::new(Mutex::new(0)));
    let sizes = Arc::clone(&largest);
    let handler = move |batch: Vec<Message>| {
        let is_faulty = batch.iter().any(|message| number(message) == 20);
        if is_faulty {
            let mut largest = sizes.lock().unwrap();
            *largest = batch.len().max(*largest);
        } else {
            batch.iter().for_each(|message| applied.record_delivery(message));
        }
        std::future::ready(if is_faulty { Err("out of stock") } else { Ok(()) })
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").concurrency(4).max_deliveries(1);
    let _consumer = builder.start_batched(100, handler).await.unwrap();
    log.wait_for_messages(39).await;
    assert_eq!(log.numbers(), (0..20).chain(21..40).collect::<Vec<_>>());
    assert!(*largest.lock().unwrap() > 1);
    assert_eq!(redis.command::<u64>(&["XLEN", "orders:g:dlq"]).await, 1);
}

#[tokio::test]
async fn skips_messages_for_other_groups() {
    let (redis, daemon, _stream, log) = setup(1).await;
    for (number, group) in [("0", "other"), ("1", "g")] {
        redis.exec(&["XADD", "orders:0", "*", "rsc-only-group", group, "number", number]);
    }
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [1]);
}
