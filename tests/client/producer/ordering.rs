//! Batching and the publish script on real Redis (protocol: "Key order across resizes").

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redis::streams::StreamRangeReply;
use rsc_client::producer::{Message, Producer, PublishError};
use rsc_protocol::hash::shard_of;
use rsc_testkit::{Proxy, wait_until};

use super::fixture::{
    NEW, OLD, SINGLE, builder, message, numbers, publish, run_script, start, start_redis, stored,
};

const FENCE: &str = "orders:fence:{orders:0}";

#[tokio::test]
async fn stale_producer_keeps_order_without_coordinator_at_each_step() {
    let keys: Vec<String> = (0..24).map(|key| format!("key-{key}")).collect();
    for raised in [&[][..], &[0], &[1], &[0, 1, 2]] {
        let redis = start_redis();
        let (stale, current) = (start(&redis, OLD).await, start(&redis, NEW).await);
        let publish_all = async |producer: &Producer, keys: &[String], numbers: std::ops::Range<u64>| {
            let calls = numbers.flat_map(|number| keys.iter().map(move |key| publish(producer, key, number)));
            join_all(calls).await.into_iter().for_each(|outcome| drop(outcome.unwrap()));
        };
        publish_all(&stale, &keys, 0..1).await;
        for shard in raised {
            assert_eq!(run_script(&redis, *shard, NEW, "").0, "OK");
        }
        // Only a raise of its previous shard tells the stale producer that this key has moved.
        let moved = keys.iter().position(|key| shard_of(key.as_bytes(), 3) == Some(2)).unwrap();
        let mut others = keys.clone();
        let moved = [others.remove(moved)];
        publish_all(&current, &moved, 1..2).await;
        publish_all(&stale, &moved, 2..5).await;
        assert_eq!(stale.health().shard_count, Some(3), "{raised:?}");
        publish_all(&stale, &others, 1..5).await;
        publish_all(&current, &keys, 5..6).await;

        // A consumer processes a key's messages by epoch, and then in shard order.
        let mut by_key = BTreeMap::<String, Vec<(u64, u64)>>::new();
        for shard in 0..3 {
            for (key, epoch, number) in stored(&redis, shard) {
                let layout = if number == 0 { OLD } else { NEW };
                assert_eq!(
                    (epoch, shard_of(key.as_bytes(), layout.shard_count)),
                    (Some(layout.epoch), Some(shard))
                );
                by_key.entry(key).or_default().push((layout.epoch, number));
            }
        }
        assert_eq!(by_key.len(), keys.len());
        for (key, mut messages) in by_key {
            messages.sort_by_key(|(epoch, _)| *epoch);
            assert!(messages.iter().map(|(_, number)| *number).eq(0..6), "{raised:?} {key} {messages:?}");
        }
    }
}

#[tokio::test]
async fn batches_concurrent_calls_in_submission_order() {
    let redis = start_redis();
    let producer = start(&redis, SINGLE).await;
    publish(&producer, "key", 0).await.unwrap();
    // The script has to be loaded again, as after a restart.
    redis.exec(&["SCRIPT", "FLUSH"]);
    redis.exec(&["CONFIG", "RESETSTAT"]);
    redis.pause();
    let clones = [producer.clone(), producer];
    let mut calls: Vec<_> = (1..=500).map(|n| publish(&clones[n as usize % 2], "key", n).boxed()).collect();
    calls.iter_mut().for_each(|call| assert!(call.now_or_never().is_none()));
    redis.resume();
    let ids: Vec<String> =
        join_all(calls).await.into_iter().map(|outcome| outcome.unwrap().entry_id).collect();
    assert!(numbers(&redis).into_iter().eq(0..=500));
    let range: StreamRangeReply = redis.query(&["XRANGE", "orders:0", "-", "+"]);
    assert!(range.ids.iter().skip(1).map(|entry| &entry.id).eq(&ids), "each call gets its own ID");
    let (by_hash, by_source) = (redis.call_count("evalsha"), redis.call_count("eval"));
    assert!((1..=3).contains(&by_hash) && by_source == 1, "{by_hash} {by_source}");
}

#[tokio::test]
async fn close_waits_for_a_resend_and_skips_cancelled_messages() {
    let redis = start_redis();
    let proxy = Proxy::start(redis.port());
    let producer = builder(&redis, SINGLE).await.redis(proxy.redis_url()).start().await.unwrap();
    publish(&producer, "key", 0).await.unwrap();
    redis.pause();
    proxy.disconnect_on_next_reply();
    // This message fills a batch, so that the others wait behind it.
    let mut resent = producer.publish_batch(vec![message(1).field("large", vec![0; 1 << 20])]).boxed();
    assert!((&mut resent).now_or_never().is_none());
    assert!(publish(&producer, "key", 2).now_or_never().is_none());
    let mut last = publish(&producer, "key", 3).boxed();
    assert!((&mut last).now_or_never().is_none());
    redis.resume();
    // Closing waits for the queued message.
    let (resent, last, ()) = tokio::join!(resent, last, producer.close());
    assert_matches!(resent[..], [Ok(_)]);
    last.unwrap();
    assert_eq!(numbers(&redis), [0, 1, 3]);
}

#[tokio::test]
async fn script_takes_the_widest_message_that_the_producer_accepts() {
    let widen = |fields| vec![(1..fields).fold(message(0), |message, _| message.field("f", "v"))];
    let redis = start_redis();
    let producer = start(&redis, SINGLE).await;
    producer.publish_batch(widen(3_900)).await.remove(0).unwrap();
    let error = producer.publish_batch(widen(3_901)).await.remove(0).unwrap_err();
    assert_matches!(error, PublishError::TooLarge { unit: "fields", .. }, "{error}");
}

#[tokio::test]
async fn reports_which_messages_a_failed_script_wrote() {
    let redis = start_redis();
    let (status, ids, _) = run_script(&redis, 1, SINGLE, "3 * number 1 9 * number");
    assert_eq!((status.as_str(), ids.len()), ("ERROR", 1));
    // Only two more IDs exist.
    redis.exec(&["XADD", "orders:0", &format!("{}-{}", u64::MAX, u64::MAX - 2), "number", "0"]);
    let outcomes = start(&redis, SINGLE).await.publish_batch((1..=4).map(message).collect()).await;
    assert_matches!(
        outcomes[..],
        [Ok(_), Ok(_), Err(PublishError::Rejected { .. }), Err(PublishError::Rejected { .. })]
    );
    assert_eq!(numbers(&redis), [0, 1, 2]);
}

#[tokio::test]
async fn explains_damaged_fence() {
    let redis = start_redis();
    let producer = start(&redis, SINGLE).await;
    for damage in [
        &["SET", FENCE, "x"][..],
        &["HSET", FENCE, "epoch", "99"],
        &["HSET", FENCE, "epoch", "99", "shardCount", "4000000000", "previousShardCount", "1"],
        &["HSET", FENCE, "epoch", "1e30", "shardCount", "1", "previousShardCount", "1"],
    ] {
        redis.exec(damage);
        let error = publish(&producer, "key", 0).await.unwrap_err();
        assert!(error.to_string().contains(&format!("DEL {FENCE}")), "{error}");
        assert!(!error.is_retryable() && !error.may_be_published(), "{error}");
        redis.exec(&["DEL", FENCE]);
    }
    publish(&producer, "key", 1).await.unwrap();
    assert_eq!((numbers(&redis), redis.query(&["HGET", FENCE, "epoch"])), (vec![1], SINGLE.epoch));
}

#[tokio::test]
async fn message_that_timed_out_is_not_sent_later() {
    let redis = start_redis();
    let builder = builder(&redis, SINGLE).await;
    let producer = builder.publish_timeout(Duration::from_millis(500)).start().await.unwrap();
    redis.exec(&["REPLICAOF", "127.0.0.1", "1"]);
    let error = publish(&producer, "key", 0).await.unwrap_err();
    assert!(error.is_retryable() && !error.may_be_published(), "{error}");
    redis.exec(&["REPLICAOF", "NO", "ONE"]);
    wait_until("the producer publishes again", async || publish(&producer, "key", 1).await.is_ok()).await;
    assert_eq!(numbers(&redis), [1]);
}

#[tokio::test]
async fn message_is_not_retryable_after_an_invalid_one_of_its_key() {
    let redis = start_redis();
    let builder = builder(&redis, SINGLE).await;
    let producer = builder.publish_timeout(Duration::from_millis(500)).start().await.unwrap();
    redis.exec(&["REPLICAOF", "127.0.0.1", "1"]);
    // After this wait, every valid message fails at once with a retryable error of its own.
    publish(&producer, "key", 0).await.unwrap_err();
    publish(&producer, "key", 0).await.unwrap_err();
    let outcomes = producer.publish_batch(vec![message(1), Message::new("key"), message(2)]).await;
    let retryable: Vec<_> = outcomes.into_iter().map(|outcome| outcome.unwrap_err().is_retryable()).collect();
    assert_eq!(retryable, [true, false, false]);
}

#[test]
fn mark_of_a_full_shard_refuses_only_messages_that_would_be_written() {
    let redis = start_redis();
    redis.exec(&["HSET", FENCE, "fullAt", "1"]);
    let status = |layout, messages| run_script(&redis, 0, layout, messages).0;
    assert_eq!(status(NEW, "3 * number 1"), "FULL");
    assert_eq!(status(NEW, "3 * number 1"), "FULL", "also once the fence is raised");
    assert_eq!(status(NEW, ""), "OK");
    assert_eq!(status(OLD, "3 * number 1"), "FENCED");
    assert!(numbers(&redis).is_empty());
    redis.exec(&["DEL", "orders:0"]);
    assert_eq!(status(NEW, "3 * number 1"), "NO_STREAM");
}
