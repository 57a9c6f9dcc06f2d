//! A consumer that has lost a background task does not look as if it had been stopped.

use std::assert_matches;
use std::fmt;

use rsc_client::consumer::{BoxError, Consumer, MemberRejected};
use rsc_testkit::wait_until;
use tokio::runtime::Runtime;

use crate::support::{add_message, consumer_builder, setup};

/// Makes a worker panic outside of its handler.
#[derive(Debug)]
struct Unprintable;

impl fmt::Display for Unprintable {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        panic!("this error has no text")
    }
}

impl std::error::Error for Unprintable {}

async fn assert_fails(consumer: &Consumer) {
    wait_until("the consumer has terminated", async || consumer.member_health().is_terminated).await;
    let ended = consumer.terminated().await;
    assert_matches!(ended, Err(MemberRejected::TaskFailed { task: "worker", .. }));
    assert!(consumer.stop().await.unconfirmed);
}

#[tokio::test]
async fn panic_fails_the_consumer() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_message(&redis, 0, 1).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a");
    assert_fails(&builder.start(|_| async { Err(Unprintable) }).await.unwrap()).await;
}

#[tokio::test]
async fn end_of_the_runtime_of_its_handlers_fails_the_consumer() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a");
    let start = || Runtime::new().unwrap().block_on(builder.start(|_| async { Ok::<(), BoxError>(()) }));
    assert_fails(&std::thread::spawn(start).join().unwrap().unwrap()).await;
}
