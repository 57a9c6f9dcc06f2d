//! Consumer behaviour on slow or interrupted Redis connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::{BoxError, Message, Shard};
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    ConsumerEvent, EventLog, add_message, consumer_builder, consumer_builder_at, ms, pending_entries,
    recording_handler, setup, setup_with, short_lease, wait_for_heartbeats, wait_until_acked,
};

/// A full batch is 480 KiB, more than the proxy forwards within the timeout of a read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shrinks_batches_on_slow_network() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let proxy = Proxy::start(redis.port());
    let payload = "x".repeat(8 * 1024);
    for number in 0..60 {
        redis
            .command::<String>(&["XADD", "orders:0", "*", "number", &number.to_string(), "payload", &payload])
            .await;
    }
    proxy.limit_bandwidth(160 * 1024);
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .redis(proxy.redis_url())
        .read_ahead(64)
        .command_timeout(ms(500))
        .start(recording_handler(&log))
        .await
        .unwrap();
    let all: BTreeSet<u64> = (0..60).collect();
    wait_until("all messages are handled", async || {
        log.numbers().into_iter().collect::<BTreeSet<_>>() == all
    })
    .await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.shard_events(), ["+0"], "the shard is never lost");
    let mut numbers = log.numbers();
    let in_order = numbers.is_sorted();
    numbers.dedup();
    assert!(in_order && numbers.len() == 60, "no duplicates, in order: {numbers:?}");
    proxy.limit_bandwidth(0);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_ack_after_lease_expiry() {
    let (redis, daemon, _stream, log) = setup_with(1, short_lease).await;
    let (network, proxy) = (Proxy::start(daemon.port()), Proxy::start(redis.port()));
    add_message(&redis, 0, 1).await;
    let gate = Arc::new(Semaphore::new(0));
    let (seen, gated) = (log.clone(), Arc::clone(&gate));
    let consumer = consumer_builder_at(network.http_url(), &redis, &log, "a")
        .redis(proxy.redis_url())
        .command_timeout(ms(300))
        .start(move |message: Message| {
            let (seen, gated) = (seen.clone(), Arc::clone(&gated));
            async move {
                seen.record_delivery(&message);
                if message.delivery_count() == 1 {
                    gated.acquire().await.unwrap().forget();
                }
                Ok::<(), BoxError>(())
            }
        })
        .await
        .unwrap();
    log.wait_for_messages(1).await;
    proxy.set_upstream(None);
    network.set_partitioned(true);
    gate.add_permits(1);
    wait_until("the lease expires", async || consumer.health().await.member.lease_remaining.is_zero()).await;
    proxy.set_upstream(Some(redis.port()));
    network.set_partitioned(false);
    // Another member could have claimed the message in the meantime.
    wait_until("the message is redelivered and acknowledged", async || {
        log.numbers() == [1, 1] && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reassignment_waits_for_on_lost() {
    let redis = RedisServer::start();
    let daemon = short_lease(Daemon::redis(&redis)).start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let network = Proxy::start(daemon.port());
    let (log, gate) = (EventLog::default(), Arc::new(Semaphore::new(0)));
    let (reported, gated) = (log.clone(), Arc::clone(&gate));
    let consumer = consumer_builder_at(network.http_url(), &redis, &log, "a")
        .on_lost(move |shard: Shard| {
            let (log, gate) = (reported.clone(), Arc::clone(&gated));
            async move {
                gate.acquire().await.unwrap().forget();
                log.push(ConsumerEvent::Lost { member: shard.member_id().to_owned(), shard: shard.index() });
            }
        })
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("the consumer has the shard", async || log.shard_events() == ["+0"]).await;
    network.set_partitioned(true);
    let lease = async || consumer.health().await.member.lease_remaining;
    wait_until("the lease expires", async || lease().await.is_zero()).await;
    network.set_partitioned(false);
    wait_until("the consumer is a member again", async || !lease().await.is_zero()).await;
    add_message(&redis, 0, 1).await;
    wait_for_heartbeats(&consumer, 3).await;
    assert_eq!((log.shard_events(), log.numbers()), (vec!["+0".to_owned()], vec![]));
    gate.add_permits(10);
    log.wait_for_messages(1).await;
    assert_eq!(log.shard_events(), ["+0", "!0", "+0"]);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uses_new_consumer_name_per_start_and_keeps_recent_names() {
    let (redis, daemon, _stream, log) = setup(1).await;
    redis.command::<i64>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "recent"]).await;
    let proxy = Proxy::start(redis.port());
    for number in 0..2 {
        let mut listing = proxy.delay_next("CONSUMERS");
        let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
        let consumer = builder.start(recording_handler(&log)).await.unwrap();
        add_message(&redis, 0, number).await;
        listing.reached().await;
        listing.release();
        wait_until("the message is handled", async || log.numbers().contains(&number)).await;
        wait_for_heartbeats(&consumer, 2).await;
        consumer.stop().await;
    }
    let rows: Vec<std::collections::HashMap<String, redis::Value>> =
        redis.command(&["XINFO", "CONSUMERS", "orders:0", "g"]).await;
    let mut names: Vec<String> =
        rows.iter().map(|row| redis::from_redis_value(row["name"].clone()).unwrap()).collect();
    names.sort();
    assert!(names.len() == 3 && names[2] == "recent", "{names:?}");
    assert!(names[0].starts_with("a:") && names[1].starts_with("a:"), "{names:?}");
}

mod exclusive {
    use std::time::Instant;

    use super::*;

    const SHARDS: u32 = 12;

    /// Handles a backlog of large messages over 100 Mbit/s, while the same process reads a second stream.
    async fn assert_backlog_delays_no_other_stream(is_pending: bool) {
        let (redis, daemon, _stream, log) = setup(SHARDS).await;
        let _mail = Stream::create(&daemon.api(), "mail", 1, &["g"]).await;
        let payload = "x".repeat(100_000);
        let mut connection = redis.connection().await;
        for shard in 0..SHARDS {
            let key = format!("orders:{shard}");
            let mut pipeline = redis::pipe();
            for number in 0..50 {
                pipeline.cmd("XADD").arg(&[key.as_str(), "*", "payload", &payload, "rsc-key"]).arg(number);
            }
            if is_pending {
                pipeline.cmd("XREADGROUP").arg(&["GROUP", "g", "dead", "STREAMS", &key, ">"]);
            }
            pipeline.query_async::<()>(&mut connection).await.unwrap();
        }
        let proxy = Proxy::start(redis.port());
        proxy.limit_bandwidth(12_500_000);
        let mail_log = EventLog::default();
        let mail = consumer_builder(&daemon, &redis, &mail_log, "a").redis(proxy.redis_url()).stream("mail");
        let _mail = mail.start(recording_handler(&mail_log)).await.unwrap();
        wait_until("the shard is assigned", async || mail_log.shard_events() == ["+0"]).await;
        let orders = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
        let _orders = orders.start(recording_handler(&log)).await.unwrap();

        let began_at = Instant::now();
        let mut longest_wait = Duration::ZERO;
        while log.numbers().len() < 400 {
            let handled = mail_log.numbers().len();
            redis.exec(&["XADD", "mail:0", "*", "number", "0"]);
            let added_at = Instant::now();
            mail_log.wait_for_messages(handled + 1).await;
            longest_wait = longest_wait.max(added_at.elapsed());
            assert!(began_at.elapsed() < rsc_testkit::DEADLINE, "the backlog is not being handled");
        }
        assert!(longest_wait < ms(1_000), "waited {longest_wait:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reading_a_backlog_delays_no_other_stream() {
        assert_backlog_delays_no_other_stream(false).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn claiming_a_backlog_delays_no_other_stream() {
        assert_backlog_delays_no_other_stream(true).await;
    }
}
