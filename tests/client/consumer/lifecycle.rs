//! Consumer startup, callbacks, draining and health.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rsc_client::consumer::{AckMode, BoxError, Consumer, Message, Shard, ShardHealth};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::FencingToken;
use rsc_testkit::{RedisServer, wait_until};

use crate::support::{
    ConsumerEvent, EventLog, add_message, consumer_builder, gated_handler, ms, pending_entries,
    recording_handler, set_rebalance_timeout, setup, setup_with, wait_for_heartbeats,
};

#[tokio::test]
async fn reading_and_handoff_wait_for_callbacks() {
    let (redis, daemon, _stream, log) = setup(2).await;
    add_message(&redis, 0, 1).await;
    add_message(&redis, 1, 2).await;
    let (gate, open) = (Arc::new(tokio::sync::Semaphore::new(0)), log.clone());
    let gated = Arc::clone(&gate);
    let a = consumer_builder(&daemon, &redis, &log, "a")
        .on_assigned(move |shard: Shard| {
            let (gate, log) = (Arc::clone(&gated), open.clone());
            async move {
                gate.acquire().await.unwrap().forget();
                log.push(ConsumerEvent::Assigned {
                    member: "a".into(),
                    shard: shard.index(),
                    fencing: FencingToken(0),
                });
            }
        })
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("the shards are assigned", async || a.owned_shards() == [0, 1]).await;
    // Allow time for a premature read.
    wait_for_heartbeats(&a, 3).await;
    assert_eq!(log.all(), []);
    gate.add_permits(2);
    log.wait_for_messages(2).await;
    for (shard, number) in [(0, 1), (1, 2)] {
        let at = |wanted: &ConsumerEvent| log.all().iter().position(|event| event == wanted).unwrap();
        let given = log
            .all()
            .iter()
            .position(|event| matches!(event, ConsumerEvent::Delivered { number: n, .. } if *n == number));
        assert!(
            at(&ConsumerEvent::Assigned { member: "a".into(), shard, fencing: FencingToken(0) })
                < given.unwrap()
        );
    }
    a.stop().await;
    let revoke_gate = Arc::new(tokio::sync::Semaphore::new(0));
    let (gated, log) = (Arc::clone(&revoke_gate), EventLog::default());
    let a = consumer_builder(&daemon, &redis, &log, "a")
        .on_revoked(move |_| {
            let gate = Arc::clone(&gated);
            async move { gate.acquire().await.unwrap().forget() }
        })
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("a owns both shards", async || a.owned_shards() == [0, 1]).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("a starts draining one", async || a.owned_shards().len() == 1).await;
    wait_for_heartbeats(&a, 3).await;
    wait_for_heartbeats(&b, 3).await;
    assert_eq!(b.owned_shards(), [0_u32; 0], "the handoff must wait for on_revoked");
    revoke_gate.add_permits(3);
    wait_until("b owns one shard", async || b.owned_shards().len() == 1).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callbacks_and_handlers_can_call_consumer_methods() {
    let (redis, daemon, _stream, _log) = setup(2).await;
    add_message(&redis, 0, 1).await;
    let held: Arc<Mutex<Option<Consumer>>> = Arc::default();
    for site in ["assigned", "handler", "revoked"] {
        let log = EventLog::default();
        let stopped = Arc::new(Mutex::new(Vec::new()));
        let use_all = move |consumer: Option<Consumer>, stopped: Arc<Mutex<Vec<usize>>>| async move {
            let consumer = consumer.unwrap();
            let _ = (consumer.member_id(), consumer.owned_shards(), consumer.health().await);
            consumer.begin_stop();
            let ends = consumer.stop().await;
            stopped.lock().unwrap().push(ends.drained.len() + ends.abandoned.len());
        };
        let callback = |at: &'static str| {
            let stopped = Arc::clone(&stopped);
            move |shard: Shard| {
                let stopped = Arc::clone(&stopped);
                async move {
                    if at == site {
                        use_all(shard.consumer().cloned(), stopped).await;
                    }
                }
            }
        };
        let (handled, holder) = (Arc::clone(&stopped), Arc::clone(&held));
        let consumer = consumer_builder(&daemon, &redis, &log, site)
            .max_retry_delay(ms(100))
            .on_assigned(callback("assigned"))
            .on_revoked(callback("revoked"))
            .start(move |_message: Message| {
                let (stopped, holder) = (Arc::clone(&handled), Arc::clone(&holder));
                async move {
                    if site == "handler" {
                        let consumer = holder.lock().unwrap().clone();
                        use_all(consumer, stopped).await;
                    }
                    Ok::<(), BoxError>(())
                }
            })
            .await
            .unwrap();
        *held.lock().unwrap() = Some(consumer.clone());
        if site == "revoked" {
            wait_until("the consumer has its shards", async || consumer.owned_shards() == [0, 1]).await;
            let ends = consumer.stop().await;
            assert_eq!(ends.drained, [0, 1]);
        }
        consumer.terminated().await.unwrap();
        wait_until(&format!("stop() has returned inside of {site}"), async || {
            !stopped.lock().unwrap().is_empty()
        })
        .await;
        held.lock().unwrap().take();
        if site == "assigned" {
            // Give the next iteration's handler a message.
            add_message(&redis, 0, 2).await;
        }
    }
}

#[tokio::test]
async fn drain_ends_before_the_groups_own_rebalance_timeout() {
    let (redis, daemon, _stream, log) = setup_with(2, |daemon| daemon.lease(5_000, 5_000)).await;
    set_rebalance_timeout(&daemon, 5_000).await;
    add_message(&redis, 1, 1).await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let a = consumer_builder(&daemon, &redis, &log, "a").start(gated_handler(&log, &gate)).await.unwrap();
    log.wait_for_messages(1).await;
    let other = EventLog::default();
    let _b = consumer_builder(&daemon, &redis, &other, "b").start(recording_handler(&other)).await.unwrap();
    other.wait_for_messages(1).await;
    wait_for_heartbeats(&a, 2).await;
    assert_eq!(log.shard_events()[2..], ["!1"], "the member is not fenced, so it keeps shard 0");
}

#[tokio::test]
async fn handoff_waits_for_a_handler_beyond_the_default_rebalance_timeout() {
    let (redis, daemon, _stream, log) = setup_with(2, |daemon| daemon.lease(5_000, 5_000)).await;
    add_message(&redis, 1, 1).await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").drain_timeout(ms(1));
    let a = builder.start(gated_handler(&log, &gate)).await.unwrap();
    log.wait_for_messages(1).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("a is draining the shard", async || a.owned_shards() == [0]).await;
    tokio::time::sleep(ms(7_000)).await;
    assert_eq!(b.owned_shards(), [0_u32; 0]);

    gate.add_permits(1);
    wait_until("b has the shard", async || b.owned_shards() == [1]).await;
    assert_eq!(pending_entries(&redis, 1).await, []);
    assert_eq!(log.numbers(), [1]);
}

#[tokio::test]
async fn drain_timeout_can_exceed_the_default_rebalance_timeout() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(5_000, 5_000)).await;
    add_message(&redis, 0, 1).await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").drain_timeout(ms(300_000));
    let consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
    log.wait_for_messages(1).await;
    consumer.begin_stop();
    tokio::time::sleep(ms(7_000)).await;

    gate.add_permits(1);
    assert_eq!(consumer.stop().await.drained, [0]);
    assert_eq!(pending_entries(&redis, 0).await, []);
}

#[tokio::test]
async fn stop_limits_a_running_handoff_to_the_drain_timeout() {
    let (redis, daemon, _stream, log) = setup(2).await;
    add_message(&redis, 1, 1).await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").drain_timeout(ms(1_000));
    let a = builder.start(gated_handler(&log, &gate)).await.unwrap();
    log.wait_for_messages(1).await;
    let _b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    wait_until("a is draining the shard", async || a.owned_shards() == [0]).await;

    let report = a.stop().await;
    assert!(report.abandoned.contains(&1) && !report.unconfirmed, "{report:?}");
}

#[tokio::test]
async fn dropped_consumer_loses_shards_and_stops_reading() {
    let (redis, daemon, _stream, log) = setup_with(1, |daemon| daemon.lease(2_500, 3_000)).await;
    let a = consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    // `on_lost` runs only if `on_assigned` did.
    wait_until("on_assigned has run", async || log.shard_events() == ["+0"]).await;
    drop(a);
    wait_until("on_lost has run", async || log.shard_events() == ["+0", "!0"]).await;
    add_message(&redis, 0, 1).await;
    let b = consumer_builder(&daemon, &redis, &log, "b").start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(1).await;
    assert_matches!(log.all().last(), Some(ConsumerEvent::Delivered { member, .. }) if member == "b");
    b.stop().await;
}

#[tokio::test]
async fn rejects_invalid_settings() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let start_error = async |builder: rsc_client::consumer::ConsumerBuilder| {
        builder.start(recording_handler(&log)).await.unwrap_err().to_string()
    };
    let builder = || consumer_builder(&daemon, &redis, &log, "a");
    let in_shard_order = builder().order(rsc_client::consumer::Order::Shard);
    let refused = in_shard_order.start_batched_per_key(10, |_| async { Ok::<(), String>(()) }).await;
    assert!(refused.unwrap_err().to_string().contains("cannot be combined with batches per key"));
    for (builder, expected) in [
        (builder().concurrency(0), "concurrency: must be between 1 and 1000"),
        (builder().read_ahead(0), "read_ahead: must be between 1 and 10000"),
        (builder().tenant_separator(""), "tenant_separator: must have between 1 and 16 bytes"),
        (
            builder().tenant_separator(":").order(rsc_client::consumer::Order::Shard),
            "tenant_separator: cannot be combined with shard order",
        ),
        (builder().max_deliveries(0), "max_deliveries"),
        (builder().max_buffer_bytes(0), "max_buffer_bytes: must be at least 1"),
        (builder().max_connections(1), "max_connections: must be at least 2"),
        (builder().handler_timeout(Duration::ZERO), "handler_timeout: must be at least 1 ms"),
        (builder().stream(".."), "stream: must not be `.` or `..`"),
        (builder().group("."), "group: must not be `.` or `..`"),
        (builder().member_id(".."), "memberId must not be `.` or `..`"),
        (builder().stream(""), "streamPrefix is blank"),
        (builder().group("a{b}"), "consumerGroup"),
        (builder().member_id("a\nb"), "memberId"),
        (builder().coordinator("localhost:8080"), "must start with http:// or https://"),
        (builder().redis("localhost"), "not a redis URL"),
        (
            builder().redis(ConnectionSettings {
                mode: RedisMode::Cluster,
                ..ConnectionSettings::new(redis.url())
            }),
            "ConnectionSettings::mode is cluster, but",
        ),
    ] {
        let error = start_error(builder).await;
        assert!(error.contains(expected), "{expected}: {error}");
    }
    if !redis.has_command("XACKDEL").await {
        let error = start_error(builder().ack_mode(AckMode::XackDel)).await;
        assert_eq!(error, "the server does not support XACKDEL, which requires Redis 8.2");
    }
    redis.command::<String>(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-command"]).await;
    let url = |password: &str| format!("redis://app:{password}@127.0.0.1:{}", redis.port());
    let error = start_error(builder().redis(url("wrong"))).await;
    assert!(error.contains("login failed") && !error.contains("wrong-"), "{error}");
    // `AckMode::Auto` works without `COMMAND`.
    let consumer =
        builder().redis(url("pw")).ack_mode(AckMode::Auto).start(recording_handler(&log)).await.unwrap();
    add_message(&redis, 0, 1).await;
    wait_until("the message is acknowledged", async || {
        log.numbers() == [1] && pending_entries(&redis, 0).await.is_empty()
    })
    .await;
    consumer.stop().await;
}

#[tokio::test]
async fn health_does_not_report_a_long_job_as_a_stall() {
    let (redis, daemon, _stream, log) = setup(2).await;
    for number in 0..10 {
        add_message(&redis, 0, number).await;
        add_message(&redis, 1, number).await;
    }
    let builder = consumer_builder(&daemon, &redis, &log, "a").read_ahead(2).stalled_after(ms(100));
    let receiver = builder.subscribe().await.unwrap();
    // One shard has the job, and the other waits for the application to become free.
    let _job = receiver.receive(1).await.unwrap();
    let is_idle =
        |shard: &ShardHealth| shard.in_flight > 0 && shard.since_read.min(shard.since_handled) > ms(100);
    wait_until("both shards have been idle for `stalled_after`", async || {
        receiver.consumer().health().await.shards.iter().filter(|shard| is_idle(shard)).count() == 2
    })
    .await;
    let health = receiver.consumer().health().await;
    assert!(health.shards.iter().all(|shard| shard.lag > Some(0) && !shard.is_stalled), "{health}");
}

#[tokio::test]
async fn health_reports_lag_and_stalls() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").read_ahead(2);
    let receiver = builder.stalled_after(ms(300)).handler_timeout(ms(300)).subscribe().await.unwrap();
    let consumer = receiver.consumer();
    wait_until("the consumer has the shard", async || consumer.owned_shards() == [0]).await;
    let health = consumer.health().await;
    assert!(health.is_ok() && health.to_string() == "ok", "{health}");
    assert_eq!(health.shards[0].lag, Some(0));
    for number in 0..10 {
        add_message(&redis, 0, number).await;
    }
    let overdue = receiver.receive(1).await.unwrap().remove(0);
    wait_until("the consumer is stalled", async || consumer.health().await.shards[0].is_stalled).await;
    let health = consumer.health().await;
    assert!(!health.is_ok());
    let waiting = health.shards[0].lag.unwrap();
    let expected = if redis.reports_lag("orders:0") { 6..=8 } else { 1..=1 };
    assert!(expected.contains(&waiting), "{health}");
    assert!(
        health.to_string().starts_with(&format!(
            "orders:0: {} waiting, none read for ",
            rsc_protocol::pluralize(waiting, "message")
        )),
        "{health}"
    );
    overdue.ack().unwrap();
    for _ in 1..10 {
        receiver.receive(1).await.unwrap().remove(0).ack().unwrap();
    }
    wait_until("the consumer is healthy again", async || consumer.health().await.is_ok()).await;
}

#[tokio::test]
async fn stops_promptly_if_never_joined() {
    let redis = RedisServer::start();
    let log = EventLog::default();
    let consumer = Consumer::builder()
        .coordinator(format!("http://127.0.0.1:{}", rsc_testkit::free_port()))
        .redis(redis.url())
        .stream("orders")
        .group("g")
        .drain_timeout(Duration::MAX)
        .without_waiting_until_ready()
        .start(recording_handler(&log))
        .await
        .unwrap();
    wait_until("a heartbeat fails", async || consumer.health().await.member.last_error.is_some()).await;
    let stopped = tokio::time::timeout(rsc_testkit::DEADLINE, consumer.stop()).await.unwrap();
    assert_eq!((stopped.drained.len(), stopped.abandoned.len()), (0, 0));
}

#[tokio::test]
async fn errors_omit_url_credentials() {
    let (redis, log) = (RedisServer::start(), EventLog::default());
    // A consumer sends no heartbeat until it has found its group in Redis.
    redis.exec(&["XGROUP", "CREATE", "orders:0", "g", "$", "MKSTREAM"]);
    let secret = Consumer::builder()
        .coordinator(format!("http://user:hunter2@127.0.0.1:{}/?token=hunter2", rsc_testkit::free_port()))
        .redis(redis.url())
        .stream("orders")
        .group("g")
        .without_waiting_until_ready()
        .start(recording_handler(&log))
        .await
        .unwrap();
    let last_error = || async { secret.health().await.member.last_error.clone() };
    let is_from_heartbeat = |error: String| !error.starts_with("not in the group");
    wait_until("a heartbeat fails", async || last_error().await.is_some_and(is_from_heartbeat)).await;
    let reported = last_error().await.unwrap();
    assert!(reported.contains("127.0.0.1") && !reported.contains("hunter2"), "{reported}");
    secret.stop().await;
}

/// Both consumers have the same host name and process ID, as containers can.
#[tokio::test]
async fn default_member_ids_are_unique() {
    let (redis, daemon, _stream, log) = setup(2).await;
    let start = async || {
        let builder =
            Consumer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders").group("g");
        builder.start(recording_handler(&log)).await.unwrap()
    };
    let (a, b) = (start().await, start().await);
    assert_ne!(a.member_id(), b.member_id());
    wait_until("each owns one shard", async || a.owned_shards().len() == 1 && b.owned_shards().len() == 1)
        .await;
    assert_eq!(a.stop().await.drained.len(), 1);
    // `b` may already have taken over the shard that `a` released.
    let stopped = b.stop().await;
    assert!(!stopped.drained.is_empty() && stopped.abandoned.is_empty(), "{stopped:?}");
}
