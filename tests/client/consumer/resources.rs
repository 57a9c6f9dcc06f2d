//! Limits on connections and memory, and the cost of a takeover.

use std::sync::Arc;
use std::time::Duration;

use rsc_testkit::{Proxy, Stream, wait_until};
use tokio::sync::Semaphore;

use crate::support::{
    add_message, add_messages, consumer_builder, gated_handler, ms, pending_entries, recording_handler,
    setup, wait_for_heartbeats, wait_until_acked,
};

/// Two of the consumers read the same shard in different groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_a_process_share_three_connections_until_the_last_is_dropped() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let _mail = Stream::create(&daemon.api(), "mail", 1, &["g", "audit"]).await;
    let mut consumers = Vec::new();
    for (stream, group) in [("orders", "g"), ("mail", "g"), ("mail", "audit")] {
        let builder = consumer_builder(&daemon, &redis, &log, "a").stream(stream).group(group);
        consumers.push(builder.start(recording_handler(&log)).await.unwrap());
    }
    let connections = async || redis.client_ports("rsc-consumer").await.len();
    add_message(&redis, 0, 0).await;
    redis.exec(&["XADD", "mail:0", "*", "number", "1"]);
    log.wait_for_messages(3).await;
    wait_until("one read blocks", async || redis.info("clients").unwrap()["blocked_clients"] == "1").await;
    wait_until("three connections are open", async || connections().await == 3).await;

    // This consumer has opened the connections.
    consumers.remove(0).stop().await;
    redis.exec(&["XADD", "mail:0", "*", "number", "2"]);
    log.wait_for_messages(5).await;
    assert_eq!(log.numbers()[3..], [2, 2]);

    drop(consumers);
    wait_until("the connections are closed", async || connections().await == 0).await;
}

/// The message does not wait for the periodic read, which comes after 5 s.
#[tokio::test]
async fn message_wakes_idle_shard() {
    let (redis, daemon, _stream, log) =
        crate::support::setup_with(1, |daemon| daemon.lease(600_000, 600_000)).await;
    let never = Duration::from_mins(10);
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_retry_delay(never);
    let consumer = builder.start(recording_handler(&log)).await.unwrap();
    for (number, idle) in [(0, 2_600), (1, 300)] {
        // The first wait is longer than the command timeout.
        wait_until("the shard is idle", async || {
            consumer.health().await.shards.first().is_some_and(|shard| shard.since_read > ms(idle))
        })
        .await;
        add_message(&redis, 0, number).await;
        let added_at = std::time::Instant::now();
        wait_until("the message is handled", async || log.numbers().contains(&number)).await;
        assert!(added_at.elapsed() < ms(2_000), "handled after {:?}", added_at.elapsed());
    }
    assert_eq!(consumer.stop().await.drained, [0]);
}

/// Small messages come first, so one read returns far more bytes than expected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_ahead_stays_within_byte_budget() {
    let (redis, daemon, _stream, log) = setup(2).await;
    add_messages(&redis, 2, 0..40).await;
    let payload = "x".repeat(100_000);
    for number in 40..140 {
        let (key, number) = (format!("orders:{}", number % 2), number.to_string());
        redis.exec(&["XADD", &key, "*", "number", &number, "payload", &payload]);
    }
    // This one exceeds the whole budget.
    redis.exec(&["XADD", "orders:0", "*", "number", "140", "payload", &payload.repeat(20)]);
    let gate = Arc::new(Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").max_buffer_bytes(1_000_000);
    let consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
    let in_flight = async || consumer.health().await.shards.iter().map(|it| it.in_flight).collect::<Vec<_>>();
    wait_until("each shard has 20 small and 4 large messages", async || in_flight().await == [24, 24]).await;
    wait_for_heartbeats(&consumer, 2).await;
    assert_eq!(in_flight().await, [24, 24]);
    gate.add_permits(141);
    log.wait_for_messages(141).await;
    for shard in 0..2 {
        let deliveries: Vec<_> =
            log.deliveries().into_iter().filter(|(number, _)| number % 2 == shard).collect();
        assert_eq!(deliveries, (shard..141).step_by(2).map(|number| (number, 1)).collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_copes_with_deleted_messages_and_slow_housekeeping() {
    let (redis, daemon, _stream, log) = setup(1).await;
    add_messages(&redis, 1, 0..5_000).await;
    redis.exec(&["XREADGROUP", "GROUP", "g", "dead", "STREAMS", "orders:0", ">"]);
    redis.exec(&["XTRIM", "orders:0", "MAXLEN", "2"]);
    let proxy = Proxy::start(redis.port());
    let mut housekeeping = proxy.delay_next("CONSUMERS");
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
    let _consumer = builder.command_timeout(ms(500)).start(recording_handler(&log)).await.unwrap();
    housekeeping.reached().await;
    add_message(&redis, 0, 5_000).await;
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [4_998, 4_999, 5_000]);
    wait_until_acked(&redis, 1).await;
    assert_eq!(pending_entries(&redis, 0).await, []);
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watches_256_shards_with_three_connections() {
        let (redis, daemon, _stream, log) = setup(256).await;
        // The group is already past these messages, so they must not wake the consumer.
        add_messages(&redis, 256, 0..256).await;
        for shard in 0..256 {
            redis.exec(&["XGROUP", "SETID", &format!("orders:{shard}"), "g", "$"]);
        }
        let builder = consumer_builder(&daemon, &redis, &log, "a");
        let consumer = builder.start(recording_handler(&log)).await.unwrap();
        wait_until("idle shards are no longer polled", async || {
            let health = consumer.health().await;
            health.shards.len() == 256
                && health.shards.iter().filter(|it| it.since_read > ms(500)).count() > 64
        })
        .await;
        add_messages(&redis, 256, 256..768).await;
        log.wait_for_messages(512).await;
        wait_until("three connections are open", async || {
            redis.client_ports("rsc-consumer").await.len() == 3
        })
        .await;
    }

    mod exclusive {
        use rsc_client::consumer::Consumer;
        use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

        use crate::support::{EventLog, ms, recording_handler, wait_for_heartbeats};

        /// With the longest names, the progress of 2,000 shards alone would exceed the limit of a request body.
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn heartbeats_stay_small_with_many_shards_and_long_names() {
            const SHARDS: u32 = 2_000;
            let redis = RedisServer::start();
            let daemon = Daemon::redis(&redis).long_lease().start();
            let name = "s".repeat(500);
            Stream::create(&daemon.api(), &name, SHARDS, &["g"]).await;
            let builder =
                Consumer::builder().coordinator(daemon.url()).redis(redis.url()).stream(&name).group("g");
            let builder = builder.command_timeout(ms(30_000));
            let consumer = builder.start(recording_handler(&EventLog::default())).await.unwrap();

            wait_until("all shards are owned", async || consumer.owned_shards().len() == SHARDS as usize)
                .await;
            wait_for_heartbeats(&consumer, 2).await;

            assert!(!consumer.stop().await.unconfirmed);
        }
    }
}
