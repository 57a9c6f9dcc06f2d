//! A busy or slow key does not starve the others. `rsc-consumer-core` tests the scheduler's rules.

use futures_util::future::BoxFuture;
use rsc_client::consumer::{BoxError, Message};
use rsc_client::producer::{self, Producer};
use rsc_testkit::wait_until;

use crate::support::{EventLog, consumer_builder, ms, setup};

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
