//! The consumer recovers from Redis failures without a restart or a busy loop.

use std::collections::BTreeSet;
use std::time::Instant;

use rsc_client::consumer::AckMode;
use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};
use rustix::process::Signal;

use crate::support::{
    EventLog, add_message, add_messages, consumer_builder, failing_handler, ms, pending_entries,
    recording_handler, setup_with, wait_until_acked,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_redis_restart() {
    let redis = RedisServer::start_durable();
    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let log = EventLog::default();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .max_retry_delay(ms(300))
        .start(recording_handler(&log))
        .await
        .unwrap();
    for round in 0..3 {
        add_messages(&redis, 2, round * 100..round * 100 + 100).await;
        let all = |log: &EventLog| log.numbers().into_iter().collect::<BTreeSet<_>>().len();
        wait_until("all messages are handled", async || all(&log) as u64 == (round + 1) * 100).await;
        redis.restart(Signal::KILL);
    }
    wait_until("everything is acknowledged", async || {
        pending_entries(&redis, 0).await.is_empty() && pending_entries(&redis, 1).await.is_empty()
    })
    .await;
    assert!(!log.shard_events().iter().any(|shard| shard.starts_with('!')), "{:?}", log.shard_events());
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_hung_redis() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(20_000, 20_000)).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .command_timeout(ms(300))
        .max_retry_delay(ms(500))
        .start(recording_handler(&log))
        .await
        .unwrap();
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    redis.pause();
    wait_until("its commands time out", async || {
        let health = consumer.health().await;
        health.shards.iter().any(|shard| shard.last_error.is_some())
    })
    .await;
    redis.resume();
    add_messages(&redis, 1, 2..50).await;
    wait_until("all messages are handled and acknowledged", async || {
        log.numbers().into_iter().collect::<BTreeSet<_>>() == (1..50).collect()
            && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backs_off_while_redis_group_is_missing() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(20_000, 20_000)).await;
    let consumer = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until("the message is acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    redis.command::<i64>(&["XGROUP", "DESTROY", "orders:0", "g"]).await;
    let before = redis.call_count("xreadgroup") + redis.call_count("xpending");
    wait_until("nothing was read for two seconds", async || {
        consumer.health().await.shards[0].since_read > ms(2_000)
    })
    .await;
    let calls = redis.call_count("xreadgroup") + redis.call_count("xpending") - before;
    assert!(calls <= 20, "{calls} commands in about 2 s");
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$"]).await;
    add_message(&redis, 0, 2).await;
    log.wait_for_messages(2).await;
    redis.command::<i64>(&["DEL", "orders:0"]).await;
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$", "MKSTREAM"]).await;
    add_message(&redis, 0, 3).await;
    log.wait_for_messages(3).await;
    assert_eq!(log.numbers(), [1, 2, 3]);
    consumer.stop().await;
}

/// `AckMode::Auto` assumes `XACKDEL` at first, which this server may lack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_before_redis() {
    let port = rsc_testkit::free_port();
    let (elsewhere, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(3_000, 20_000)).await;
    let consumer = consumer_builder(&daemon, &elsewhere, &log, "a")
        .redis(format!("redis://127.0.0.1:{port}"))
        .ack_mode(AckMode::Auto)
        .start(recording_handler(&log))
        .await
        .unwrap();
    let redis = RedisServer::try_start(port).unwrap();
    redis.command::<String>(&["XGROUP", "CREATE", "orders:0", "g", "$", "MKSTREAM"]).await;
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until("the message is acknowledged", async || pending_entries(&redis, 0).await.is_empty()).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drains_backlog_while_redis_is_full() {
    let (redis, mut first, _stream, log) = setup_with(2, |daemon| daemon.lease(20_000, 20_000)).await;
    add_messages(&redis, 2, 0..200).await;
    // A crashed consumer has left messages pending.
    redis.exec(&["XREADGROUP", "GROUP", "g", "dead", "COUNT", "10", "STREAMS", "orders:0", ">"]);
    first.terminate();
    first.wait_for_exit();
    redis.exec(&["SCRIPT", "FLUSH"]);
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);

    let daemon = Daemon::redis(&redis).lease(20_000, 20_000).start();
    let start = async |id: &str| {
        consumer_builder(&daemon, &redis, &log, id)
            .max_retry_delay(ms(200))
            .max_deliveries(1)
            .start(failing_handler(&log, 199))
            .await
            .unwrap()
    };
    let a = start("a").await;
    wait_until_acked(&redis, 2).await;
    assert_eq!(log.numbers().into_iter().collect::<BTreeSet<_>>().len(), 200);
    assert!(redis.exists("orders:g:dlq"));
    let b = start("b").await;
    wait_until("a shard is handed off", async || b.owned_shards().len() == 1).await;
    a.stop().await;
    wait_until("the other shard is handed off", async || b.owned_shards().len() == 2).await;
    assert!(!log.shard_events().iter().any(|shard| shard.starts_with('!')), "{:?}", log.shard_events());
    b.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn releases_shards_while_only_it_cannot_use_redis() {
    const LEASE_MS: u64 = 8_000;
    let (redis, daemon, _stream, log) = setup_with(2, |daemon| daemon.lease(LEASE_MS, 60_000)).await;
    let set_user =
        |rules: &str| redis.exec(&format!("ACL SETUSER app {rules}").split(' ').collect::<Vec<_>>());
    set_user("on >pw ~* +@all");
    let proxy = Proxy::start(redis.port());
    let builder = consumer_builder(&daemon, &redis, &log, "a")
        .redis(format!("redis://app:pw@127.0.0.1:{}", proxy.port()));
    let a = builder.start(recording_handler(&log)).await.unwrap();
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    let lose_password = |is_lost| {
        set_user(if is_lost { "resetpass >other" } else { ">pw" });
        redis.exec(&["CLIENT", "KILL", "USER", "app"]);
    };
    let partition = |is_partitioned| proxy.set_partitioned(is_partitioned);
    let is_balanced = async || a.owned_shards().len() == 1 && b.owned_shards().len() == 1;
    wait_until("each owns one shard", is_balanced).await;
    for set_fault in [&lose_password as &dyn Fn(bool), &partition] {
        let started = Instant::now();
        set_fault(true);
        wait_until("a leaves", async || a.member_health().lease_remaining.is_zero()).await;
        assert!(started.elapsed() < ms(2 * LEASE_MS), "left after {:?}", started.elapsed());
        wait_until("b owns both shards", async || b.owned_shards().len() == 2).await;
        assert!(a.health().await.to_string().contains("not in the group: redis"), "{}", a.health().await);
        set_fault(false);
        wait_until("a rejoins", is_balanced).await;
    }
    assert_eq!(a.stop().await.drained.len(), 1);
}

/// After a move to another server, a consumer with the old address still reaches the coordinator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_waits_at_most_a_lease_for_an_acknowledgement() {
    const LEASE_MS: u64 = 3_000;
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(LEASE_MS, 600_000)).await;
    let proxy = Proxy::start(redis.port());
    let builder = consumer_builder(&daemon, &redis, &log, "a").redis(proxy.redis_url());
    let a = builder.drain_timeout(ms(300_000)).start(recording_handler(&log)).await.unwrap();
    add_message(&redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    let mut acknowledgement = proxy.delay_next("XACK");
    add_message(&redis, 0, 2).await;
    acknowledgement.reached().await;
    proxy.set_partitioned(true);

    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    tokio::time::timeout(ms(4 * LEASE_MS), a.stop()).await.expect("a still waits for Redis");
    wait_until_acked(&redis, 1).await;
    b.stop().await;
}
