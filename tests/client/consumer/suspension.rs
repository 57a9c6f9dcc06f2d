//! A consumer that the application keeps out of its group.

use std::sync::Arc;

use rsc_client::consumer::{Consumer, ConsumerBuilder};
use rsc_testkit::{RedisServer, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, add_message, consumer_builder, gated_handler, pending_entries, recording_handler, setup,
    setup_with, wait_until_acked,
};

/// Returns a suspended consumer whose drain waits for message 0, and the gate that holds the message.
async fn start_draining(
    builder: ConsumerBuilder,
    redis: &RedisServer,
    log: &EventLog,
) -> (Consumer, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let consumer = builder.start(gated_handler(log, &gate)).await.unwrap();
    add_message(redis, 0, 0).await;
    log.wait_for_messages(1).await;
    consumer.drain_and_suspend("test");
    wait_until("the shard is draining", async || consumer.owned_shards().is_empty()).await;
    (consumer, gate)
}

#[tokio::test]
async fn consumer_that_starts_suspended_joins_when_resumed() {
    let (redis, daemon, stream, log) = setup(1).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").suspended("warming up");
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    let other = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("b has the shard", async || other.owned_shards() == [0]).await;
    assert_eq!(daemon.api().group(stream.group()).await.live_members, 1);
    assert!(consumer.member_health().last_error.unwrap().contains("warming up"));

    other.stop().await;
    consumer.resume();
    wait_until("a has the shard", async || consumer.owned_shards() == [0]).await;
}

#[tokio::test]
async fn suspend_cancels_a_running_drain() {
    let (redis, daemon, stream, log) = setup_with(1, |daemon| daemon.lease(60_000, 600_000)).await;
    let (consumer, _gate) = start_draining(consumer_builder(&daemon, &redis, &log, "a"), &redis, &log).await;
    assert_eq!(log.shard_events(), ["+0"]);

    consumer.suspend("test");
    wait_until("the shard is given up", async || log.shard_events().len() == 2).await;
    wait_until("it has left", async || daemon.api().group(stream.group()).await.live_members == 0).await;
    assert_eq!(pending_entries(&redis, 0).await.len(), 1);
}

#[tokio::test]
async fn resume_during_a_drain_finishes_it_and_rejoins() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let (consumer, gate) = start_draining(consumer_builder(&daemon, &redis, &log, "a"), &redis, &log).await;

    consumer.resume();
    gate.add_permits(2);
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(2).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.deliveries(), [(0, 1), (1, 1)]);
    assert_eq!(consumer.owned_shards(), [0]);
}
