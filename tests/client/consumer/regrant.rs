//! A shard that is granted back to a consumer while it is still draining.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rsc_client::consumer::{BoxError, Consumer, Message};
use rsc_protocol::FencingToken;
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    EventLog, Release, ThreadBlocker, add_message, consumer_builder, ms, pending_entries, recording_handler,
    setup,
};

/// Finds out which of its two shards `consumer` loses when a second consumer joins.
async fn shard_to_revoke(consumer: &Consumer, daemon: &Daemon, redis: &RedisServer) -> u32 {
    wait_until("a owns both shards", async || consumer.owned_shards() == [0, 1]).await;
    let log = EventLog::default();
    let b = consumer_builder(daemon, redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("b owns one shard", async || b.owned_shards().len() == 1).await;
    let shard = b.owned_shards()[0];
    b.stop().await;
    wait_until("a owns both shards again", async || consumer.owned_shards() == [0, 1]).await;
    shard
}

/// Joins as `b`, runs `meanwhile` once `consumer` is draining a shard, then leaves.
async fn join_and_leave(
    consumer: &Consumer,
    daemon: &Daemon,
    redis: &RedisServer,
    meanwhile: impl AsyncFnOnce(),
) {
    let log = EventLog::default();
    let b = consumer_builder(daemon, redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("a drains one", async || consumer.owned_shards().len() == 1).await;
    meanwhile().await;
    b.stop().await;
    assert_eq!(log.shard_events(), [""; 0], "b was given nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_with_new_token_and_prefetched_messages() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let (log, gate) = (EventLog::default(), Arc::new(Semaphore::new(0)));
    let tokens: Arc<Mutex<Vec<FencingToken>>> = Arc::default();
    let (seen, gated, seen_tokens) = (log.clone(), Arc::clone(&gate), Arc::clone(&tokens));
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .max_retry_delay(Duration::from_mins(10))
        .start(move |message: Message| {
            let (seen, gated) = (seen.clone(), Arc::clone(&gated));
            seen_tokens.lock().unwrap().push(message.fencing_token().unwrap());
            async move {
                seen.record_delivery(&message);
                gated.acquire().await?.forget();
                Ok::<(), BoxError>(())
            }
        })
        .await
        .unwrap();
    let shard = shard_to_revoke(&consumer, &daemon, &redis).await;
    for number in 0..10 {
        add_message(&redis, shard, number).await;
    }
    log.wait_for_messages(1).await;
    wait_until("the others are prefetched", async || pending_entries(&redis, shard).await.len() == 10).await;
    join_and_leave(&consumer, &daemon, &redis, async || ()).await;
    wait_until("the shard is back", async || consumer.owned_shards() == [0, 1]).await;
    assert_eq!(log.numbers(), [0], "no message is delivered while draining");
    gate.add_permits(100);
    log.wait_for_messages(10).await;
    assert_eq!(log.numbers(), (0..10).collect::<Vec<_>>(), "in their order, no duplicates");
    let tokens = tokens.lock().unwrap().clone();
    assert!(tokens[1..].iter().all(|token| *token > tokens[0]), "{tokens:?}");
    assert_eq!(consumer.stop().await.drained, [0, 1]);
    assert_eq!(pending_entries(&redis, shard).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn resumes_after_drain_timeout() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let (blocker, cancelled) = (ThreadBlocker::default(), Arc::new(AtomicBool::new(false)));
    let release = Release(blocker.clone());
    let (seen, reported) = (log.clone(), Arc::clone(&cancelled));
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .handler_timeout(ms(1_000))
        .start(move |message: Message| {
            seen.record_delivery(&message);
            let (blocker, reported) = (blocker.clone(), Arc::clone(&reported));
            async move {
                let watched = message.clone();
                tokio::spawn(async move {
                    watched.lost().await;
                    reported.store(true, Ordering::Relaxed);
                });
                // Let the spawned task start before this thread blocks.
                tokio::task::yield_now().await;
                blocker.block();
                // Yield, so that a cancelled handler is dropped before it completes.
                tokio::time::sleep(ms(20)).await;
                Ok::<(), BoxError>(())
            }
        })
        .await
        .unwrap();
    let shard = shard_to_revoke(&consumer, &daemon, &redis).await;
    add_message(&redis, shard, 0).await;
    log.wait_for_messages(1).await;
    join_and_leave(&consumer, &daemon, &redis, async || {
        wait_until("the handler is cancelled", async || cancelled.load(Ordering::Relaxed)).await;
    })
    .await;
    wait_until("the shard is back", async || consumer.owned_shards() == [0, 1]).await;
    drop(release);
    add_message(&redis, shard, 1).await;
    wait_until("new messages are handled and acknowledged", async || {
        log.numbers().contains(&1)
            && pending_entries(&redis, shard).await.iter().all(|(_, _, count)| *count == 1)
            && pending_entries(&redis, shard).await.len() <= 1
    })
    .await;
    assert_eq!(consumer.stop().await.drained, [0, 1]);
}
