//! A consumer reads only while it has a lease, and keeps the lease through short failures.

use std::assert_matches;
use std::io;
use std::time::Duration;

use rsc_client::Credentials;
use rsc_client::consumer::{BoxError, Message};
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, affinity_rank, wait_until};

use crate::support::{
    ConsumerEvent, EventLog, Release, ThreadBlocker, add_message, consumer_builder, consumer_builder_at, ms,
    pending_entries, recording_handler, setup_with, short_lease, wait_for_heartbeats,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_consumer_stops_before_new_owner_starts() {
    let (redis, daemon, _stream, log) = setup_with(1, short_lease).await;
    let network = Proxy::start(daemon.port());
    let a = consumer_builder_at(network.http_url(), &redis, &log, "a")
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("a has the shard", async || a.owned_shards() == [0]).await;
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    network.set_partitioned(true);
    wait_until("b has the shard", async || b.owned_shards() == [0]).await;
    assert!(a.owned_shards().is_empty());
    add_message(&redis, 0, 2).await;
    log.wait_for_messages(2).await;
    let lost = log
        .all()
        .iter()
        .position(|event| matches!(event, ConsumerEvent::Lost { member, .. } if member == "a"));
    let taken = log
        .all()
        .iter()
        .position(|event| matches!(event, ConsumerEvent::Assigned { member, .. } if member == "b"));
    assert!(lost.unwrap() < taken.unwrap(), "{:?}", log.all());
    assert_matches!(log.all().last(), Some(ConsumerEvent::Delivered { member, number: 2, .. }) if member == "b");
    // The consumer rejoins when the partition heals.
    network.set_partitioned(false);
    b.stop().await;
    wait_until("a has the shard again", async || a.owned_shards() == [0]).await;
    add_message(&redis, 0, 3).await;
    wait_until("a reads again", async || {
        matches!(log.all().last(), Some(ConsumerEvent::Delivered { member, number: 3, .. }) if member == "a")
    })
    .await;
    a.stop().await;
}

#[tokio::test]
async fn blocking_handler_does_not_delay_heartbeats() {
    let (redis, daemon, stream, log) = setup_with(1, |daemon| daemon.lease(2_500, 3_000)).await;
    add_message(&redis, 0, 1).await;
    let seen = log.clone();
    let (report, was_current) = std::sync::mpsc::channel();
    // The handler blocks the runtime's only thread for longer than the lease.
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .start(move |message: Message| {
            seen.record_delivery(&message);
            std::thread::sleep(ms(4_000));
            let _ = report.send(message.is_current());
            std::future::ready(Ok::<(), BoxError>(()))
        })
        .await
        .unwrap();
    wait_until("the message is acknowledged", async || {
        log.numbers() == [1] && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    assert_eq!(Vec::from_iter(was_current.try_iter()), [true]);
    let group = stream.api.group(stream.group()).await;
    assert_eq!(log.shard_events(), ["+0"], "{group:?}");
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_outliving_lease_is_not_acked_and_delays_rejoin() {
    let (redis, mut daemon, _stream, log) = setup_with(1, short_lease).await;
    add_message(&redis, 0, 1).await;
    let seen = log.clone();
    let blocker = ThreadBlocker::default();
    let release = Release(blocker.clone());
    let network = Proxy::start(daemon.port());
    let consumer = consumer_builder_at(network.http_url(), &redis, &log, "a")
        .start(move |message: Message| {
            let first = message.delivery_count() == 1;
            seen.record_delivery(&message);
            // The handler never yields, so it cannot be cancelled.
            if first {
                blocker.block();
            }
            std::future::ready(Ok::<(), BoxError>(()))
        })
        .await
        .unwrap();
    log.wait_for_messages(1).await;
    network.set_partitioned(true);
    wait_until("the lease expires", async || consumer.health().await.member.lease_remaining.is_zero()).await;
    network.set_partitioned(false);
    // The coordinator is reachable, but joining would declare that all old work has stopped.
    wait_until("health reports the running handler", async || {
        consumer.health().await.to_string().contains("waiting for a handler on lost shard")
    })
    .await;
    assert!(consumer.health().await.member.lease_remaining.is_zero());
    drop(release);
    wait_until("the message is handled again and acknowledged", async || {
        log.numbers() == [1, 1] && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    assert_matches!(log.all().last(), Some(ConsumerEvent::Delivered { deliveries: 2, .. }));
    consumer.stop().await;
    daemon.kill();
}

/// A log that blocks its thread for this long at the line that announces the drain of shard 0.
struct PauseAtDrain(Duration);

impl io::Write for PauseAtDrain {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if String::from_utf8_lossy(line).contains("releasing=[0]") {
            std::thread::sleep(self.0);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn drain_that_ends_after_lease_expiry_calls_on_lost() {
    const LEASE_MS: u64 = 6_000;
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(LEASE_MS, 20_000)).await;
    // The provider runs on the background thread, where a slow log then acts like a process pause.
    let provider = Credentials::provider(|| async {
        let writer = || PauseAtDrain(ms(LEASE_MS + 500));
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
        std::mem::forget(tracing::subscriber::set_default(subscriber));
        Ok::<_, BoxError>("unused".to_owned())
    });
    let consumer = consumer_builder(&daemon, &redis, &log, "a").credentials(provider);
    let consumer = consumer.start(recording_handler(&log)).await.unwrap();
    wait_until("the shard is assigned", async || log.shard_events() == ["+0"]).await;
    wait_for_heartbeats(&consumer, 2).await;
    consumer.stop().await;
    wait_until("the session ends", async || log.shard_events().len() == 2).await;
    assert_eq!(log.shard_events(), ["+0", "!0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_shard_while_preferred_coordinator_hangs_and_returns_to_it() {
    let redis = RedisServer::start();
    let mut daemons = [(); 2].map(|()| Daemon::redis(&redis).lease(6_000, 20_000).start());
    daemons.sort_by_key(|daemon| affinity_rank(daemon.port(), "g"));
    let [preferred, other] = daemons;
    let _stream = Stream::create(&preferred.api(), "orders", 1, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&other, &redis, &log, "a")
        .coordinator(preferred.url())
        .start(recording_handler(&log))
        .await
        .unwrap();
    let heartbeats = |daemon: &Daemon| daemon.log().matches("/heartbeat").count();
    wait_until("the consumer has the shard", async || consumer.owned_shards() == [0]).await;
    assert_eq!(heartbeats(&other), 0);

    preferred.pause();
    wait_for_heartbeats(&consumer, 3).await;
    preferred.resume();
    // The resumed coordinator also logs the heartbeat that timed out.
    let before = heartbeats(&preferred) + 1;
    wait_until("the consumer has returned", async || heartbeats(&preferred) > before + 1).await;
    assert_eq!(log.shard_events(), ["+0"]);
    consumer.stop().await;
}
