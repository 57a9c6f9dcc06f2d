//! What the library's consumer does where it cannot know what Redis has done (protocol 11): reads whose answers were lost, reads that came late,
//! names and records that changed between a look and what followed from it.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{
    ConsumerEvent, Daemon, EventLog, Proxy, RedisServer, Stream, add_message, add_messages, consumer_builder,
    pending_entries, recording_handler, wait_until,
};
use rsc_client::consumer::{BoxError, ConsumerBuilder, Message};
use tokio::sync::Semaphore;

const MS: fn(u64) -> Duration = Duration::from_millis;
/// Longer than any test.
const NEVER: Duration = Duration::from_secs(600);

async fn setup() -> (RedisServer, Daemon, Stream, EventLog, Proxy) {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let proxy = Proxy::start(redis.port()).await;
    (redis, daemon, stream, EventLog::default(), proxy)
}

/// Over the line, and soon out of patience.
fn with_short_timeouts(
    daemon: &Daemon,
    redis: &RedisServer,
    log: &EventLog,
    proxy: &Proxy,
) -> ConsumerBuilder {
    consumer_builder(daemon, redis, log, "a")
        .redis(proxy.redis_url())
        .command_timeout(MS(300))
        .block(MS(100))
        .redeliver_after(NEVER)
}

/// How often Redis has carried out a command.
async fn calls(redis: &RedisServer, command: &str) -> u64 {
    let stats: String = redis.command(&["INFO", "commandstats"]).await;
    let proxy = stats.lines().find(|proxy| proxy.starts_with(&format!("cmdstat_{command}:")));
    proxy.map_or(0, |proxy| proxy.split(['=', ',']).nth(1).unwrap().parse().unwrap())
}

/// Without the look at once, newer records would overtake; without the rest, the failed one would come again with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_read_took_whose_answer_was_lost_comes_before_newer_records_and_what_has_failed_rests() {
    let (redis, daemon, _stream, log, proxy) = setup().await;
    let seen = log.clone();
    let consumer = with_short_timeouts(&daemon, &redis, &log, &proxy)
        .start(move |message: Message| {
            seen.record_delivery(&message);
            let fails = message.text("number").is_ok_and(|number| number == "1000");
            std::future::ready(if fails { Err(BoxError::from("no")) } else { Ok(()) })
        })
        .await
        .unwrap();
    wait_until("it has the shard", async || consumer.owned_shards() == [0]).await;
    add_message(&redis, 0, 1_000).await;
    log.wait_for_messages(1).await;
    let read = calls(&redis, "xreadgroup").await;
    wait_until("it reads on", async || calls(&redis, "xreadgroup").await > read + 1).await;
    proxy.limit_bandwidth(1);
    add_messages(&redis, 1, 0..5).await;
    wait_until("a read has taken some", async || pending_entries(&redis, 0).await.len() > 1).await;
    wait_until("it is given up", async || {
        consumer.health().await.shards[0].since_read >= Duration::from_secs(1)
    })
    .await;
    add_messages(&redis, 1, 5..10).await;
    proxy.limit_bandwidth(0);
    proxy.set_upstream(Some(redis.port()));
    log.wait_for_messages(11).await;
    assert_eq!(log.numbers(), [&[1_000][..], &(0..10).collect::<Vec<_>>()].concat());
    wait_until("only what failed is pending", async || pending_entries(&redis, 0).await.len() == 1).await;
    assert_eq!(log.numbers().len(), 11);
    consumer.stop().await;
}

/// A read that comes late takes a record after everything was looked through: it is looked again for a while.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_late_read_takes_after_the_look_is_found() {
    let (redis, daemon, _stream, log, proxy) = setup().await;
    let gate = Arc::new(Semaphore::new(0));
    let (seen, gated) = (log.clone(), Arc::clone(&gate));
    let consumer = with_short_timeouts(&daemon, &redis, &log, &proxy)
        .batch(1)
        .start(move |message: Message| {
            let (seen, gated) = (seen.clone(), Arc::clone(&gated));
            async move {
                seen.record_delivery(&message);
                gated.acquire().await?.forget();
                Ok::<(), BoxError>(())
            }
        })
        .await
        .unwrap();
    wait_until("it has the shard", async || consumer.owned_shards() == [0]).await;
    let mut late = proxy.delay_next("XREADGROUP");
    late.reached().await;
    let scans = calls(&redis, "xpending").await;
    wait_until("it is given up, and what is pending is looked for", async || {
        calls(&redis, "xpending").await > scans
    })
    .await;
    // With one in its handler and one read ahead it reads nothing.
    add_message(&redis, 0, 0).await;
    log.wait_for_messages(1).await;
    add_message(&redis, 0, 1).await;
    wait_until("the second is read ahead", async || pending_entries(&redis, 0).await.len() == 2).await;
    add_message(&redis, 0, 2).await;
    late.release();
    wait_until("the late read takes the third", async || pending_entries(&redis, 0).await.len() == 3).await;
    gate.add_permits(10);
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [0, 1, 2]);
    consumer.stop().await;
}

/// The former owner's read is carried out after the shard has gone to another: what it takes is handled in its turn by the new one, as
/// a second delivery, and what was read behind it as a first one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_former_owners_late_read_takes_comes_before_newer_records() {
    let (redis, daemon, _stream, log, _line) = setup().await;
    let gate = Arc::new(Semaphore::new(0));
    let (seen, gated) = (log.clone(), Arc::clone(&gate));
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redeliver_after(NEVER)
        .batch(1)
        .start(move |message: Message| {
            let (seen, gated) = (seen.clone(), Arc::clone(&gated));
            async move {
                seen.record_delivery(&message);
                gated.acquire().await?.forget();
                Ok::<(), BoxError>(())
            }
        })
        .await
        .unwrap();
    let late = async || {
        let read = ["XREADGROUP", "GROUP", "g", "former", "COUNT", "2", "STREAMS", "orders:0", ">"];
        let _: redis::Value = redis.command(&read).await;
    };
    add_message(&redis, 0, 0).await;
    log.wait_for_messages(1).await;
    add_message(&redis, 0, 1).await;
    // With one in its handler and one read ahead it reads nothing.
    wait_until("the second is read ahead", async || pending_entries(&redis, 0).await.len() == 2).await;
    add_messages(&redis, 1, 2..4).await;
    late().await;
    add_messages(&redis, 1, 4..6).await;
    gate.add_permits(4);
    log.wait_for_messages(5).await;
    // Once more, and nothing newer comes: it is found all the same.
    wait_until("another is read ahead", async || pending_entries(&redis, 0).await.len() == 2).await;
    add_messages(&redis, 1, 6..8).await;
    late().await;
    gate.add_permits(10);
    log.wait_for_messages(8).await;
    let given = |event: ConsumerEvent| match event {
        ConsumerEvent::Delivered { number, deliveries, .. } => Some((number, deliveries)),
        _ => None,
    };
    let given: Vec<_> = log.all().into_iter().filter_map(given).collect();
    assert_eq!(given, [(0, 1), (1, 1), (2, 2), (3, 2), (4, 1), (5, 1), (6, 2), (7, 2)]);
    wait_until("all are acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    consumer.stop().await;
}

/// Removing a name removes what is pending under it: it is looked once more in the same step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_was_used_again_since_the_look_stays_with_what_is_pending_under_it() {
    let (redis, daemon, _stream, log, proxy) = setup().await;
    redis.command::<i64>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "old"]).await;
    let mut removal = proxy.delay_next("DELCONSUMER");
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(proxy.redis_url())
        .command_timeout(Duration::from_secs(20))
        .remove_idle_consumers_after(MS(1))
        .redeliver_after(MS(500))
        .start(recording_handler(&log))
        .await
        .unwrap();
    removal.reached().await;
    let id = add_message(&redis, 0, 7).await;
    let _: redis::Value =
        redis.command(&["XREADGROUP", "GROUP", "g", "old", "COUNT", "1", "STREAMS", "orders:0", ">"]).await;
    let before = pending_entries(&redis, 0).await;
    assert_eq!(before, [(id, "old".to_owned(), 1)]);
    removal.release();
    log.wait_for_messages(1).await;
    assert_eq!(log.numbers(), [7]);
    consumer.stop().await;
}

/// A claim comes back short because somebody else has acknowledged the record meanwhile: it was not deleted, and nobody says so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_cannot_be_claimed_any_more_is_not_taken_for_deleted() {
    let (redis, daemon, _stream, log, proxy) = setup().await;
    let id = add_message(&redis, 0, 1).await;
    let _: redis::Value =
        redis.command(&["XREADGROUP", "GROUP", "g", "dead", "COUNT", "1", "STREAMS", "orders:0", ">"]).await;
    let mut claim = proxy.delay_next("XCLAIM");
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(proxy.redis_url())
        .command_timeout(Duration::from_secs(20))
        .start(recording_handler(&log))
        .await
        .unwrap();
    claim.reached().await;
    redis.command::<i64>(&["XACK", "orders:0", "g", &id]).await;
    claim.release();
    // It has gone on, and acknowledges this one alone.
    add_message(&redis, 0, 2).await;
    log.wait_for_messages(1).await;
    wait_until("it is acknowledged", async || {
        calls(&redis, "xack").await >= 2 && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    assert_eq!((log.numbers(), calls(&redis, "xack").await), (vec![2], 2));
    consumer.stop().await;
}
