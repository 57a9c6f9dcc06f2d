//! Helpers for running the client library's consumer in the test process.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rsc_client::consumer::{BoxError, Consumer, ConsumerBuilder, Message, Shard};
use rsc_protocol::FencingToken;
use rsc_testkit::{Daemon, DaemonBuilder, RedisServer, Stream, wait_until};
use tokio::sync::Semaphore;

/// A callback or handler invocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerEvent {
    Assigned { member: String, shard: u32, fencing: FencingToken },
    Revoked { member: String, shard: u32 },
    Lost { member: String, shard: u32 },
    Delivered { member: String, stream: String, id: String, number: u64, deliveries: u64 },
}

/// Returns a message's `number` field, or 0.
pub(crate) fn number(message: &Message) -> u64 {
    message.json("number").unwrap_or_default()
}

/// Consumer events in order of occurrence. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct EventLog(Arc<Mutex<Vec<ConsumerEvent>>>);

impl EventLog {
    pub(crate) fn push(&self, event: ConsumerEvent) {
        self.0.lock().unwrap().push(event);
    }

    pub(crate) fn all(&self) -> Vec<ConsumerEvent> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn record_delivery(&self, message: &Message) {
        self.push(ConsumerEvent::Delivered {
            member: message.member_id().to_owned(),
            stream: message.stream_key().to_owned(),
            id: message.id().to_owned(),
            number: number(message),
            deliveries: message.delivery_count(),
        });
    }

    /// Returns the `number` field of each delivered message, in order.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.deliveries().into_iter().map(|(number, _)| number).collect()
    }

    /// Returns the `number` field and the delivery count of each delivered message, in order.
    pub(crate) fn deliveries(&self) -> Vec<(u64, u64)> {
        let delivery = |event: ConsumerEvent| match event {
            ConsumerEvent::Delivered { number, deliveries, .. } => Some((number, deliveries)),
            _ => None,
        };
        self.all().into_iter().filter_map(delivery).collect()
    }

    /// Assigned, revoked and lost shards, in order: `+3`, `-3`, `!3`.
    pub(crate) fn shard_events(&self) -> Vec<String> {
        let shard = |event: ConsumerEvent| match event {
            ConsumerEvent::Assigned { shard, .. } => Some(format!("+{shard}")),
            ConsumerEvent::Revoked { shard, .. } => Some(format!("-{shard}")),
            ConsumerEvent::Lost { shard, .. } => Some(format!("!{shard}")),
            ConsumerEvent::Delivered { .. } => None,
        };
        self.all().into_iter().filter_map(shard).collect()
    }

    pub(crate) async fn wait_for_messages(&self, count: usize) {
        wait_until(&format!("{count} messages are delivered"), async || self.numbers().len() >= count).await;
    }
}

/// Configures a consumer of `orders:g` that records its callbacks in `log`.
pub(crate) fn consumer_builder(
    daemon: &Daemon,
    redis: &RedisServer,
    log: &EventLog,
    id: &str,
) -> ConsumerBuilder {
    consumer_builder_at(daemon.url(), redis, log, id)
}

/// Like [`consumer_builder`], with an explicit coordinator URL.
pub(crate) fn consumer_builder_at(
    coordinator: String,
    redis: &RedisServer,
    log: &EventLog,
    id: &str,
) -> ConsumerBuilder {
    let callback = |make: fn(&Shard) -> ConsumerEvent| {
        let log = log.clone();
        move |shard: Shard| {
            log.push(make(&shard));
            async {}
        }
    };
    Consumer::builder()
        .coordinator(coordinator)
        .redis(redis.url())
        .stream("orders")
        .group("g")
        .member_id(id)
        // Most tests assert the order of all calls, or block the consumer with one of them.
        .concurrency(1)
        // Many tests break a server before the first heartbeat. The conformance suite covers the wait.
        .without_waiting_until_ready()
        .on_assigned(callback(|shard| ConsumerEvent::Assigned {
            member: shard.member_id().to_owned(),
            shard: shard.index(),
            fencing: shard.fencing_token().unwrap_or_default(),
        }))
        .on_revoked(callback(|shard| ConsumerEvent::Revoked {
            member: shard.member_id().to_owned(),
            shard: shard.index(),
        }))
        .on_lost(callback(|shard| ConsumerEvent::Lost {
            member: shard.member_id().to_owned(),
            shard: shard.index(),
        }))
}

/// Returns a handler that records each message in `log`.
pub(crate) fn recording_handler(
    log: &EventLog,
) -> impl Fn(Message) -> std::future::Ready<Result<(), BoxError>> + Send + Sync + 'static {
    let log = log.clone();
    move |message| {
        log.record_delivery(&message);
        std::future::ready(Ok(()))
    }
}

/// Like [`recording_handler`], but the message with this number always fails.
pub(crate) fn failing_handler(
    log: &EventLog,
    failing: u64,
) -> impl Fn(Message) -> std::future::Ready<Result<(), &'static str>> + use<> {
    let log = log.clone();
    move |message| {
        log.record_delivery(&message);
        std::future::ready(if number(&message) == failing { Err("out of stock") } else { Ok(()) })
    }
}

/// Waits for `count` more successful heartbeats.
pub(crate) async fn wait_for_heartbeats(consumer: &Consumer, count: usize) {
    let age = || async { consumer.health().await.member.since_heartbeat.unwrap_or(Duration::MAX) };
    for _ in 0..count {
        let mut oldest = age().await;
        wait_until("a heartbeat succeeds", async || {
            let age = age().await;
            let is_new = age < oldest;
            oldest = oldest.max(age);
            is_new
        })
        .await;
    }
}

/// Appends one message per key to shard 0, numbered from 0, and returns their IDs.
pub(crate) async fn add_keyed(redis: &RedisServer, keys: impl IntoIterator<Item = &str>) -> Vec<String> {
    let mut pipeline = ::redis::pipe();
    for (number, key) in keys.into_iter().enumerate() {
        pipeline.cmd("XADD").arg(&["orders:0", "*", "rsc-key", key, "number"]).arg(number);
    }
    pipeline.query_async(&mut redis.connection().await).await.unwrap()
}

/// Appends one message per number to shard 0, each with its number as its key.
pub(crate) async fn add_with_distinct_keys(redis: &RedisServer, numbers: std::ops::Range<u64>) {
    let mut pipeline = ::redis::pipe();
    for number in numbers {
        pipeline.cmd("XADD").arg(&["orders:0", "*", "rsc-key"]).arg(number).arg("number").arg(number);
    }
    pipeline.query_async::<()>(&mut redis.connection().await).await.unwrap();
}

/// Appends a message with the given `number` field and returns its id.
pub(crate) async fn add_message(redis: &RedisServer, shard: u32, number: u64) -> String {
    redis.command(&["XADD", &format!("orders:{shard}"), "*", "number", &number.to_string()]).await
}

/// Appends one message per number, round-robin across the shards.
pub(crate) async fn add_messages(redis: &RedisServer, shards: u32, numbers: std::ops::Range<u64>) {
    let mut connection = redis.connection().await;
    let all: Vec<u64> = numbers.collect();
    for chunk in all.chunks(1_000) {
        let mut pipeline = ::redis::pipe();
        for number in chunk {
            let shard = number % u64::from(shards);
            pipeline.cmd("XADD").arg(format!("orders:{shard}")).arg("*").arg("number").arg(number).ignore();
        }
        pipeline.query_async::<()>(&mut connection).await.unwrap();
    }
}

/// Returns how many of a shard's messages the group has read. Redis 6.2 reports no such counter.
pub(crate) async fn read_count(redis: &RedisServer, shard: u32) -> usize {
    let key = format!("orders:{shard}");
    let groups: Vec<HashMap<String, redis::Value>> = redis.command(&["XINFO", "GROUPS", &key]).await;
    let cursor: String = redis::from_redis_value(groups[0]["last-delivered-id"].clone()).unwrap();
    redis.command::<Vec<redis::Value>>(&["XRANGE", &key, "-", &cursor]).await.len()
}

/// Waits until none of the first `shards` shards has pending entries.
pub(crate) async fn wait_until_acked(redis: &RedisServer, shards: u32) {
    wait_until("everything is acknowledged", async || {
        for shard in 0..shards {
            if !pending_entries(redis, shard).await.is_empty() {
                return false;
            }
        }
        true
    })
    .await;
}

/// Returns the id, consumer and delivery count of each pending entry.
pub(crate) async fn pending_entries(redis: &RedisServer, shard: u32) -> Vec<(String, String, u64)> {
    let rows: Vec<(String, String, u64, u64)> =
        redis.command(&["XPENDING", &format!("orders:{shard}"), "g", "-", "+", "1000"]).await;
    rows.into_iter().map(|(id, consumer, _, count)| (id, consumer, count)).collect()
}

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Starts Redis and a coordinator with a long lease, and creates stream `orders` with group `g`.
pub(crate) async fn setup(shards: u32) -> (RedisServer, Daemon, Stream, EventLog) {
    setup_with(shards, DaemonBuilder::long_lease).await
}

/// Sets a lease that a test can wait for, but that outlasts a scheduling stall of a second.
pub(crate) fn short_lease(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.lease(3_000, 6_000)
}

/// Like [`setup`], with custom coordinator settings.
pub(crate) async fn setup_with(
    shards: u32,
    configure: impl FnOnce(DaemonBuilder) -> DaemonBuilder,
) -> (RedisServer, Daemon, Stream, EventLog) {
    let redis = RedisServer::start();
    let daemon = configure(Daemon::redis(&redis)).start();
    let stream = Stream::create(&daemon.api(), "orders", shards, &["g"]).await;
    (redis, daemon, stream, EventLog::default())
}

/// Gives the group of [`setup`] a rebalance timeout of its own, which members cannot raise.
pub(crate) async fn set_rebalance_timeout(daemon: &Daemon, timeout_ms: u64) {
    let body = serde_json::json!({"rebalanceTimeoutMs": timeout_ms, "requestedBy": "test"});
    daemon.api().post("/coord/v1/streams/orders/groups/g/settings", &body).await.success();
}

/// Returns a handler that records each message and then waits for a permit from `gate`.
pub(crate) fn gated_handler(
    log: &EventLog,
    gate: &Arc<Semaphore>,
) -> impl Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + use<> {
    let (log, gate) = (log.clone(), Arc::clone(gate));
    move |message| {
        log.record_delivery(&message);
        let gate = Arc::clone(&gate);
        Box::pin(async move {
            gate.acquire().await?.forget();
            Ok(())
        })
    }
}

/// Blocks threads without yielding, to simulate application code that cannot be cancelled.
#[derive(Clone, Default)]
pub(crate) struct ThreadBlocker {
    released: Arc<AtomicBool>,
    pub(crate) blocked: Arc<AtomicUsize>,
}

impl ThreadBlocker {
    pub(crate) fn block(&self) {
        self.blocked.fetch_add(1, Ordering::Relaxed);
        // The limit turns a hang into a test failure.
        let deadline = Instant::now() + Duration::from_mins(2);
        while !self.released.load(Ordering::Relaxed) && Instant::now() < deadline {
            std::thread::sleep(ms(10));
        }
    }
}

/// Unblocks the threads on drop, so that the runtime can shut down even if the test fails.
pub(crate) struct Release(pub(crate) ThreadBlocker);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.released.store(true, Ordering::Relaxed);
    }
}
