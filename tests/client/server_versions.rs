//! Optional commands and ACL permissions across Redis and Valkey versions.
//!
//! `scripts/test servers` repeats these tests on each supported server.

use rsc_client::consumer::{AckMode, BoxError, FailureMode, Message};
use rsc_client::producer::Producer;
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

use crate::support::{
    EventLog, add_message, consumer_builder, failing_handler, ms, pending_entries, recording_handler,
    wait_for_heartbeats, wait_until_acked,
};

/// A one-shard stream. The coordinator uses a separate Redis, so all commands are the client's.
struct Fixture {
    redis: RedisServer,
    _coordinator_redis: RedisServer,
    daemon: Daemon,
    log: EventLog,
}

impl Fixture {
    async fn new() -> Fixture {
        let (redis, coordinator_redis) = (RedisServer::start(), RedisServer::start());
        let daemon = Daemon::redis(&coordinator_redis).lease(6_000, 20_000).start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        redis.command::<()>(&["XGROUP", "CREATE", "orders:0", "g", "0", "MKSTREAM"]).await;
        Fixture { redis, _coordinator_redis: coordinator_redis, daemon, log: EventLog::default() }
    }

    async fn length(&self) -> u64 {
        self.redis.command(&["XLEN", "orders:0"]).await
    }

    /// Creates an ACL user and returns its URL.
    async fn user(&self, permissions: &str) -> String {
        let expected: Vec<&str> = permissions.split_whitespace().collect();
        self.redis.command::<()>(&[&["ACL", "SETUSER", "app", "on", ">pw"], &expected[..]].concat()).await;
        format!("redis://app:pw@127.0.0.1:{}", self.redis.port())
    }

    /// Returns the entries of `ACL LOG`.
    async fn denied(&self) -> Vec<String> {
        let rows: Vec<Vec<redis::Value>> = self.redis.command(&["ACL", "LOG"]).await;
        rows.iter().map(|row| format!("{row:?}")).collect()
    }
}

/// Extracts the permissions from the `ACL SETUSER` example in a guide.
fn documented(text: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix("ACL SETUSER ")).unwrap();
    line.split_once(">secret ").unwrap().1.to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_on_ack_only_if_asked_and_supported() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let can = redis.has_command("XACKDEL").await;
    let builder = consumer_builder(&fixture.daemon, redis, log, "a").ack_mode(AckMode::Auto);
    let consumer = builder.start(recording_handler(log)).await.unwrap();
    for number in 0..10 {
        add_message(redis, 0, number).await;
    }
    log.wait_for_messages(10).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(fixture.length().await, if can { 0 } else { 10 });
    consumer.stop().await;
    let result = consumer_builder(&fixture.daemon, redis, log, "b")
        .ack_mode(AckMode::XackDel)
        .start(recording_handler(log))
        .await;
    assert_eq!(result.is_ok(), can, "{:?}", result.err());
    if let Ok(consumer) = result {
        consumer.stop().await;
    }
    // The default never deletes.
    let consumer =
        consumer_builder(&fixture.daemon, redis, log, "c").start(recording_handler(log)).await.unwrap();
    add_message(redis, 0, 10).await;
    log.wait_for_messages(11).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(fixture.length().await, if can { 1 } else { 11 });
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falls_back_to_xack_without_xackdel_permission() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    if !redis.has_command("XACKDEL").await {
        eprintln!("skipped: {} has no XACKDEL", redis.version().await);
        return;
    }
    let url = fixture.user("~* +@all -xackdel").await;
    let consumer = consumer_builder(&fixture.daemon, redis, log, "a")
        .redis(&url)
        .ack_mode(AckMode::Auto)
        .start(recording_handler(log))
        .await
        .unwrap();
    for number in 0..10 {
        add_message(redis, 0, number).await;
    }
    log.wait_for_messages(10).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(fixture.length().await, 10);
    let denied = fixture.denied().await;
    assert!(denied.len() == 2, "XACKDEL is tried once in the script and once alone: {denied:?}");
    assert!(denied.iter().all(|entry| entry.contains("xackdel")), "{denied:?}");
    consumer.stop().await;
    // `AckMode::XackDel` does not fall back.
    let strict = consumer_builder(&fixture.daemon, redis, log, "b")
        .redis(&url)
        .ack_mode(AckMode::XackDel)
        .drain_timeout(ms(500))
        .start(recording_handler(log))
        .await
        .unwrap();
    add_message(redis, 0, 10).await;
    log.wait_for_messages(11).await;
    let stopped = strict.stop().await;
    assert_eq!((stopped.abandoned, pending_entries(redis, 0).await.len()), (vec![0], 1));
}

/// A handler that fails at the first delivery.
fn failing(
    log: &EventLog,
) -> impl Fn(Message) -> std::future::Ready<Result<(), BoxError>> + Send + Sync + 'static {
    let log = log.clone();
    move |message| {
        log.record_delivery(&message);
        let fails = message.delivery_count() == 1;
        std::future::ready(if fails { Err(BoxError::from("not yet")) } else { Ok(()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uses_xnack_if_supported() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let builder = |url: String| {
        consumer_builder(&fixture.daemon, redis, log, "a")
            .redis(url)
            .failure_mode(FailureMode::Xnack)
            .max_retry_delay(ms(1_500))
            .start(failing(log))
    };
    if !redis.has_command("XNACK").await {
        let error = builder(redis.url()).await.err().unwrap().to_string();
        assert!(error.contains("XNACK"), "{error}");
        return;
    }
    let consumer = builder(redis.url()).await.unwrap();
    add_message(redis, 0, 1).await;
    log.wait_for_messages(1).await;
    wait_until("the message has no consumer", async || {
        pending_entries(redis, 0).await.first().is_some_and(|(_, name, _)| name.is_empty())
    })
    .await;
    log.wait_for_messages(2).await;
    wait_until_acked(redis, 1).await;
    consumer.stop().await;
    // Without the permission, the message stays pending and is still redelivered.
    let consumer = builder(fixture.user("~* +@all -xnack").await).await.unwrap();
    add_message(redis, 0, 2).await;
    log.wait_for_messages(4).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(log.numbers(), [1, 1, 2, 2]);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_deleted_pending_message() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let first = add_message(redis, 0, 1).await;
    add_message(redis, 0, 2).await;
    let read = ["XREADGROUP", "GROUP", "g", "dead", "COUNT", "2", "STREAMS", "orders:0", ">"];
    let _: redis::Value = redis.command(&read).await;
    redis.command::<i64>(&["XDEL", "orders:0", &first]).await;
    let consumer =
        consumer_builder(&fixture.daemon, redis, log, "a").start(recording_handler(log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until_acked(redis, 1).await;
    assert_eq!(log.numbers(), [2]);
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_are_sufficient() {
    let fixture = Fixture::new().await;
    let (redis, log) = (&fixture.redis, &fixture.log);
    let mut permissions = documented(include_str!("../../docs/guides/consuming.md"));
    for (command, permission) in [("XACKDEL", " +xackdel"), ("XNACK", " +xnack")] {
        if redis.has_command(command).await {
            permissions += permission;
        }
    }
    let url = fixture.user(&permissions).await;
    // Simulate a crashed consumer with two pending messages, one of them deleted.
    let deleted = add_message(redis, 0, 100).await;
    add_message(redis, 0, 0).await;
    let read = ["XREADGROUP", "GROUP", "g", "dead", "COUNT", "2", "STREAMS", "orders:0", ">"];
    let _: redis::Value = redis.command(&read).await;
    redis.command::<i64>(&["XDEL", "orders:0", &deleted]).await;
    redis.command::<()>(&["XGROUP", "CREATECONSUMER", "orders:0", "g", "unused"]).await;
    let consumer = consumer_builder(&fixture.daemon, redis, log, "a")
        .redis(&url)
        .max_retry_delay(ms(200))
        .max_deliveries(2)
        .start(failing_handler(log, 7))
        .await
        .unwrap();
    for number in 1..10 {
        add_message(redis, 0, number).await;
    }
    wait_until("the failing message is dead-lettered", async || {
        redis.command::<u64>(&["XLEN", "orders:g:dlq"]).await == 1
    })
    .await;
    wait_until_acked(redis, 1).await;
    wait_until("idle names are removed", async || {
        let names: Vec<std::collections::HashMap<String, redis::Value>> =
            redis.command(&["XINFO", "CONSUMERS", "orders:0", "g"]).await;
        names.len() == 1
    })
    .await;
    assert!(consumer.health().await.is_ok(), "{}", consumer.health().await);
    wait_for_heartbeats(&consumer, 1).await;
    consumer.stop().await;
    assert_eq!(fixture.denied().await, [""; 0]);
    // Repeat for the producer.
    let permissions = documented(include_str!("../../docs/guides/producing.md"));
    for (more, capacity) in [("", None), (" +xlen", Some(1_000))] {
        let url = fixture.user(&format!("reset on >pw {permissions}{more}")).await;
        let mut builder =
            Producer::builder().coordinator(fixture.daemon.url()).redis(url).stream("orders").group("g");
        if let Some(capacity) = capacity {
            builder = builder.capacity(capacity);
        }
        let producer = builder.start().await.unwrap();
        producer.publish("key", [("number", "1")]).await.unwrap();
        producer.close().await;
        assert_eq!(fixture.denied().await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permission_errors_link_to_client_guides() {
    let fixture = Fixture::new().await;
    let url = fixture.user("~* +@all -xadd -evalsha").await;
    let builder =
        Producer::builder().coordinator(fixture.daemon.url()).redis(url).stream("orders").group("g");
    let producer = builder.start().await.unwrap();
    let error = producer.publish("key", [("number", "1")]).await.unwrap_err();
    assert!(!error.may_be_published() && !error.is_retryable());
    let error = error.to_string();
    assert!(error.contains("NOPERM") && error.contains("docs/guides/producing.md"), "{error}");
    assert!(error.contains("docs/guides/consuming.md"), "{error}");
    assert!(!error.contains("operations/redis.md"), "{error}");
}
