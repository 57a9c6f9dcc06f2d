//! A busy or slow key does not starve the others. The client's unit tests cover the scheduler's rules.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use rsc_client::consumer::{BoxError, Message};
use rsc_client::producer::{self, Producer};
use rsc_testkit::wait_until;

use crate::support::{EventLog, add_keyed, consumer_builder, ms, setup};

/// Returns a handler that records each message after 5 ms.
fn steady_handler(log: &EventLog) -> impl Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + use<> {
    let log = log.clone();
    move |message| {
        let log = log.clone();
        Box::pin(async move {
            tokio::time::sleep(ms(5)).await;
            log.record_delivery(&message);
            Ok(())
        })
    }
}

/// The busy keys need more than a minute, so the other key is handled only if it passes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_keys_pass_busy_ones_at_every_concurrency() {
    const BACKLOG: u64 = 12_000;
    for (concurrency, busy_keys) in [(16, &["a"][..]), (1, &["a", "b", "c"])] {
        let (redis, daemon, _stream, log) = setup(1).await;
        let busy = busy_keys.iter().copied().cycle().take(BACKLOG as usize);
        add_keyed(&redis, busy.chain(["other"])).await;
        let builder = consumer_builder(&daemon, &redis, &log, "a").concurrency(concurrency).read_ahead(128);
        let _consumer = builder.start(steady_handler(&log)).await.unwrap();
        wait_until("the other key is handled", async || log.numbers().contains(&BACKLOG)).await;
        let passed_at = log.numbers().len();
        assert!(passed_at < BACKLOG as usize / 2, "{passed_at} at concurrency {concurrency}");

        log.wait_for_messages(passed_at + 200).await;
        let first_key = log.numbers().into_iter().filter(|number| number % busy_keys.len() as u64 == 0);
        let first_key: Vec<u64> = first_key.filter(|number| *number < BACKLOG).collect();
        assert!(first_key.iter().copied().eq((0..).step_by(busy_keys.len()).take(first_key.len())));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_keys_pass_a_busy_one_through_a_resize() {
    const BACKLOG: u64 = 12_000;
    let (redis, daemon, stream, log) = setup(2).await;
    let publish = async |messages: Vec<(String, u64)>| {
        let builder = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders");
        let producer = builder.start().await.unwrap();
        for chunk in messages.chunks(1_000) {
            let message = |(key, number): &(String, u64)| {
                producer::Message::new(key.clone()).field("number", number.to_string())
            };
            for outcome in producer.publish_batch(chunk.iter().map(message).collect::<Vec<_>>()).await {
                outcome.unwrap();
            }
        }
    };
    let others = |first: u64| (first..first + 300).map(|number| ((number % 300).to_string(), number));
    publish((0..BACKLOG).map(|number| ("busy".to_owned(), number)).chain(others(BACKLOG)).collect()).await;
    stream.scale(4).await;
    publish(others(BACKLOG + 300).collect()).await;
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").concurrency(16).start(steady_handler(&log)).await;
    let count_others = || log.numbers().iter().filter(|number| **number >= BACKLOG).count();
    wait_until("the other keys are handled", async || count_others() == 600).await;
    assert!(log.numbers().len() < BACKLOG as usize / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_backlog_passes_keys_that_keep_timing_out() {
    const BAD_KEYS: u64 = 4;
    const HEALTHY: u64 = 2_000;
    let (redis, daemon, _stream, log) = setup(1).await;
    let bad_calls = Arc::new(AtomicUsize::new(0));
    let handler = {
        let log = log.clone();
        let bad_calls = Arc::clone(&bad_calls);
        move |message: Message| {
            let is_bad = message.key().is_some_and(|key| key.starts_with(b"bad"));
            if is_bad {
                bad_calls.fetch_add(1, Ordering::Relaxed);
            } else {
                log.record_delivery(&message);
            }
            async move {
                if is_bad {
                    std::future::pending::<()>().await;
                }
                Ok::<(), BoxError>(())
            }
        }
    };
    let keys = |prefix: &str, count: u64| Vec::from_iter((0..count).map(|key| format!("{prefix}-{key}")));
    add_keyed(&redis, keys("bad", BAD_KEYS).iter().map(String::as_str)).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").handler_timeout(ms(1_000));
    let _consumer = builder.max_retry_delay(ms(1)).start(handler).await.unwrap();
    wait_until("each bad key has failed", async || bad_calls.load(Ordering::Relaxed) > BAD_KEYS as usize)
        .await;

    add_keyed(&redis, keys("good", HEALTHY).iter().map(String::as_str)).await;
    let bad_calls_before = bad_calls.load(Ordering::Relaxed);
    log.wait_for_messages(HEALTHY as usize).await;
    // One timeout per read would be at least 15.
    let timeouts = bad_calls.load(Ordering::Relaxed) - bad_calls_before;
    assert!(timeouts <= 10, "{timeouts}");
}
