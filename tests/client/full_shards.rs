//! One stream's backlog does not fill Redis (protocol: "Full shards").

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rsc_client::consumer::{self, ConsumerBuilder};
use rsc_client::producer::{Message, Producer, PublishError};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::{fence_key, mailbox_key};
use rsc_testkit::{Cli, Daemon, RedisSentinel, RedisServer, Stream, Tool, wait_until};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::support::{EventLog, consumer_builder, ms, pending_entries};

const SHARDS: u32 = 12;
const MAXMEMORY: u64 = 24 << 20;

struct Fixture {
    redis: RedisServer,
    daemon: Daemon,
}

impl Fixture {
    fn start() -> Self {
        let redis = RedisServer::start_with(&["--maxmemory", &MAXMEMORY.to_string()]);
        let daemon = Daemon::redis(&redis).long_lease().start();
        Fixture { redis, daemon }
    }

    /// Creates a stream with the group `g`, and returns its producer.
    async fn create(&self, stream: &str) -> Producer {
        self.create_with_shards(stream, SHARDS).await
    }

    async fn create_with_shards(&self, stream: &str, shard_count: u32) -> Producer {
        Stream::create(&self.daemon.api(), stream, shard_count, &["g"]).await;
        let builder = Producer::builder().coordinator(self.daemon.url()).redis(self.redis.url());
        builder.stream(stream).start().await.unwrap()
    }

    fn consumer(&self, stream: &str) -> ConsumerBuilder {
        let builder = consumer_builder(&self.daemon, &self.redis, &EventLog::default(), "a");
        builder.stream(stream).concurrency(16)
    }

    async fn health(&self) -> String {
        Cli::for_daemon(&self.daemon).run(&["health"]).await.stdout
    }
}

fn used_percent(redis: &RedisServer) -> u64 {
    redis.info("memory").unwrap()["used_memory"].parse::<u64>().unwrap() * 100 / MAXMEMORY
}

/// Publishes until `percent` of the memory is used, or a message is refused.
async fn fill(redis: &RedisServer, producer: &Producer, percent: u64) {
    while used_percent(redis) < percent {
        let batch = (0..100).map(|number| message(&number.to_string(), number)).collect();
        if producer.publish_batch(batch).await.iter().any(Result::is_err) {
            return;
        }
    }
}

/// Returns a message of 1 kB.
fn message(key: &str, number: u64) -> Message {
    Message::new(key).field("number", number.to_string()).field("data", [b'x'; 1_000])
}

async fn succeed(_: consumer::Message) -> Result<(), &'static str> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backlog_is_refused_and_reported_until_it_has_shrunk() {
    let fixture = Fixture::start();
    let orders = fixture.create("orders").await;
    let clicks = fixture.create("clicks").await;
    let publish = async |producer: &Producer| producer.publish("key", "data").await;
    wait_until("health warns of the group", async || {
        fill(&fixture.redis, &orders, 76).await;
        fixture.health().await.contains("warning: orders/g: REDIS_MEMORY: Publishing may soon fail")
    })
    .await;
    let is_exported = async || fixture.daemon.api().metric("rsc_redis_nearly_full_shards").await > 0.0;
    wait_until("the warning's metric is set", is_exported).await;
    publish(&orders).await.unwrap();

    wait_until("the stream is refused", async || {
        fill(&fixture.redis, &orders, 84).await;
        publish(&orders).await.is_err()
    })
    .await;

    let error = publish(&orders).await.unwrap_err();
    assert!(matches!(error, PublishError::OutOfMemory { .. }) && error.is_retryable(), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("backlog") && text.contains("\"orders\"") && !text.contains("maxmemory"), "{text}");
    publish(&clicks).await.unwrap();
    Tool::on(&fixture.redis).doctor().await.expect("shard.full", "error", "Publishing fails");
    wait_until("health names the group, and the metrics have its problem", async || {
        let metrics = String::from_utf8(fixture.daemon.api().get("/metrics").await.body).unwrap();
        fixture.health().await.contains("error: orders/g: SHARD_FULL")
            && metrics.contains("kind=\"SHARD_FULL\"")
    })
    .await;

    let _consumer = fixture.consumer("orders").start(succeed).await.unwrap();
    wait_until("publishing resumes", async || publish(&orders).await.is_ok()).await;
}

/// A stream whose only shard is marked as full. The coordinator has another Redis, so the mark stays.
struct MarkedShard {
    redis: RedisServer,
    _coordinator_redis: RedisServer,
    daemon: Daemon,
    id: String,
}

impl MarkedShard {
    /// Publishes one message, which the groups `g` and `other_group` have yet to read.
    async fn with_group(other_group: &str) -> Self {
        let redis = RedisServer::start();
        let coordinator_redis = RedisServer::start();
        let daemon = Daemon::redis(&coordinator_redis).long_lease().start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        for group in ["g", other_group] {
            redis.exec(&["XGROUP", "CREATE", "orders:0", group, "0", "MKSTREAM"]);
        }
        let id = redis.query(&["XADD", "orders:0", "*", "rsc-key", "a", "data", "1"]);
        redis.exec(&["HSET", &fence_key("orders", 0), "fullAt", "1"]);
        MarkedShard { redis, _coordinator_redis: coordinator_redis, daemon, id }
    }

    /// Starts a consumer of `g` that gives up on every message at once. Also returns its count of calls.
    async fn start_failing(&self) -> (consumer::Consumer, Arc<AtomicU64>) {
        let calls = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&calls);
        let handler = move |_: consumer::Message| {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Err::<(), _>("bad release"))
        };
        let builder = consumer_builder(&self.daemon, &self.redis, &EventLog::default(), "a");
        let builder = builder.stream("orders").max_deliveries(1);
        let builder = builder.retry_delay(ms(20)).max_retry_delay(ms(20));
        (builder.start(handler).await.unwrap(), calls)
    }

    fn read_as(&self, group: &str) {
        self.redis.exec(&["XREADGROUP", "GROUP", group, "c", "STREAMS", "orders:0", ">"]);
    }

    fn dead_letters(&self) -> u64 {
        self.redis.query(&["XLEN", "orders:g:dlq"])
    }

    /// Waits until a dead letter has been postponed twice more, and checks that there is none.
    async fn assert_dead_letter_waits(&self) {
        let postponements = || {
            let errors = self.redis.info("errorstats").unwrap();
            let count = errors.get("errorstat_SHARDFULL").and_then(|count| count.strip_prefix("count="));
            count.map_or(0, |count| count.parse::<u64>().unwrap())
        };
        let before = postponements();
        let has_result = async || postponements() >= before + 2 || self.dead_letters() > 0;
        wait_until("the dead letter is postponed or stored", has_result).await;
        assert_eq!(self.dead_letters(), 0);
    }

    async fn wait_for_dead_letter(&self) {
        wait_until("the dead letter is stored", async || self.dead_letters() == 1).await;
    }
}

#[tokio::test]
async fn dead_letter_waits_until_the_other_group_has_acknowledged_its_message() {
    let shard = MarkedShard::with_group("audit").await;
    let (_consumer, calls) = shard.start_failing().await;
    shard.assert_dead_letter_waits().await;

    shard.read_as("audit");
    shard.assert_dead_letter_waits().await;

    shard.redis.exec(&["XACK", "orders:0", "audit", &shard.id]);
    shard.wait_for_dead_letter().await;
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn dead_letter_waits_until_its_shard_has_room() {
    let shard = MarkedShard::with_group("audit").await;
    let (_consumer, _) = shard.start_failing().await;
    shard.assert_dead_letter_waits().await;

    shard.redis.exec(&["HDEL", &fence_key("orders", 0), "fullAt"]);
    shard.wait_for_dead_letter().await;
}

#[tokio::test]
async fn one_of_two_groups_that_fail_the_same_messages_goes_first() {
    let shard = MarkedShard::with_group("mail").await;
    shard.read_as("mail");
    // The groups are level, and `g` sorts first.
    let (_consumer, _) = shard.start_failing().await;
    shard.wait_for_dead_letter().await;
    let is_acknowledged = async || pending_entries(&shard.redis, 0).await.is_empty();
    wait_until("the message is acknowledged", is_acknowledged).await;
    shard.redis.exec(&["DEL", "orders:g:dlq"]);

    // Now `mail` is further behind.
    shard.redis.exec(&["XADD", "orders:0", "*", "rsc-key", "a", "data", "2"]);
    shard.read_as("mail");
    shard.assert_dead_letter_waits().await;
}

#[tokio::test]
async fn skip_does_not_wait_for_another_group() {
    let shard = MarkedShard::with_group("audit").await;
    let (_consumer, _) = shard.start_failing().await;
    shard.assert_dead_letter_waits().await;

    let request = KeyRequest::Skip { id: shard.id.parse().unwrap(), requester: "ops".to_owned() };
    shard.redis.exec(&["HSET", &mailbox_key("orders", 0, "g"), "requests", &request.to_string()]);
    shard.wait_for_dead_letter().await;
}

/// Each flood fills about 5% of `maxmemory` a second, for long enough to fill Redis twice.
mod long {
    use super::*;

    const FLOOD_TIME: Duration = Duration::from_secs(40);
    const TICK: Duration = Duration::from_millis(100);
    const MESSAGES_PER_TICK: u64 = 110;

    #[derive(Debug, Default)]
    struct Counts {
        accepted: u64,
        refused: u64,
    }

    /// Publishes `per_tick` messages in each tick, whose keys `key_of` derives from their numbers.
    async fn publish_steadily(producer: &Producer, per_tick: u64, key_of: impl Fn(u64) -> String) -> Counts {
        let mut counts = Counts::default();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let ends_at = Instant::now() + FLOOD_TIME;
        while ticks.tick().await < ends_at {
            let first = counts.accepted + counts.refused;
            let batch = (first..first + per_tick).map(|number| message(&key_of(number), number)).collect();
            for outcome in producer.publish_batch(batch).await {
                match outcome {
                    Ok(_) => counts.accepted += 1,
                    Err(PublishError::OutOfMemory { .. } | PublishError::EarlierFailed { .. }) => {
                        counts.refused += 1
                    }
                    Err(error) => panic!("{error}"),
                }
            }
        }
        counts
    }

    fn spread(number: u64) -> String {
        format!("key-{}", number % 500)
    }

    /// Runs `flood` beside a healthy stream, and checks that Redis has never been full.
    async fn assert_harmless<T: std::fmt::Debug>(fixture: &Fixture, flood: impl Future<Output = T>) -> T {
        let healthy = fixture.create("healthy").await;
        let _consumer = fixture.consumer("healthy").start(succeed).await.unwrap();
        let (result, healthy) = tokio::join!(flood, publish_steadily(&healthy, 2, spread));
        println!("flood: {result:?}, healthy stream: {healthy:?}, memory: {}%", used_percent(&fixture.redis));
        assert_eq!(healthy.refused, 0);
        assert_eq!(fixture.redis.info("errorstats").unwrap().get("errorstat_OOM"), None);
        result
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stream_of_96_shards_without_consumers() {
        let redis = RedisServer::start_with(&["--maxmemory", &MAXMEMORY.to_string()]);
        // The measurement at 75% then starts a pause in which the flood would fill Redis.
        let daemon = Daemon::redis(&redis).long_lease().set("lag", "max-reads-per-second", "25").start();
        let fixture = Fixture { redis, daemon };
        let orders = fixture.create_with_shards("orders", 96).await;
        let flood = assert_harmless(&fixture, publish_steadily(&orders, MESSAGES_PER_TICK, spread)).await;
        assert!(flood.refused > 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn marks_outlast_a_sentinel_failover_but_not_their_cause() {
        let redis = RedisSentinel::start();
        for index in redis.servers() {
            redis.server(index).exec(&["CONFIG", "SET", "maxmemory", &MAXMEMORY.to_string()]);
        }
        let urls = redis.sentinel_urls();
        let daemon = Daemon::builder(&["--redis-mode", "sentinel"]).long_lease();
        let daemon = daemon.set("redis", "sentinel-master", redis.name());
        let daemon = daemon.set("redis", "urls", &urls.join(",")).start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let mode = RedisMode::Sentinel { master: redis.name().to_owned() };
        let settings = ConnectionSettings { mode, urls, ..ConnectionSettings::new("") };
        let builder = Producer::builder().coordinator(daemon.url()).redis(settings);
        let orders = builder.stream("orders").start().await.unwrap();
        let mark_on = |index: usize| -> Option<u64> {
            redis.server(index).query(&["HGET", &fence_key("orders", 0), "fullAt"])
        };
        let old_master = redis.master();
        wait_until("every server has the mark", async || {
            fill(redis.server(old_master), &orders, 84).await;
            redis.servers().all(|index| mark_on(index).is_some())
        })
        .await;

        redis.kill(old_master);
        let master = redis.wait_for_promotion(old_master);
        let inherited = mark_on(master);
        wait_until("the mark is renewed on the new master", async || mark_on(master) > inherited).await;
        let publish = async || orders.publish("key", "data").await;
        let is_refused = async || matches!(publish().await, Err(PublishError::OutOfMemory { .. }));
        wait_until("the new master refuses the stream", is_refused).await;

        redis.server(master).exec(&["CONFIG", "SET", "maxmemory", &(2 * MAXMEMORY).to_string()]);
        wait_until("publishing resumes", async || publish().await.is_ok()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn release_that_fails_every_message() {
        for max_deliveries in [1, 1_000] {
            let fixture = Fixture::start();
            let orders = fixture.create("orders").await;
            let consumer = fixture.consumer("orders").max_deliveries(max_deliveries);
            let _consumer = consumer.start(async |_| Err::<(), _>("bad release")).await.unwrap();
            let flood = assert_harmless(&fixture, publish_steadily(&orders, MESSAGES_PER_TICK, spread)).await;
            assert!(flood.refused > 0, "{max_deliveries}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn backlog_that_becomes_dead_letters_while_a_second_group_is_behind() {
        let fixture = Fixture::start();
        let orders = fixture.create("orders").await;
        for shard in 0..SHARDS {
            fixture.redis.exec(&["XGROUP", "CREATE", &format!("orders:{shard}"), "audit", "0"]);
        }
        let flood = async {
            let fail_once_full = async {
                let is_marked =
                    |shard| fixture.redis.query(&["HEXISTS", &fence_key("orders", shard), "fullAt"]);
                wait_until("all shards are full", async || (0..SHARDS).all(is_marked)).await;
                let consumer = fixture.consumer("orders").max_deliveries(1);
                consumer.start(async |_| Err::<(), _>("bad release")).await.unwrap()
            };
            let publish = publish_steadily(&orders, MESSAGES_PER_TICK, spread);
            let (flood, _consumer) = tokio::join!(publish, fail_once_full);
            flood
        };
        assert!(assert_harmless(&fixture, flood).await.refused > 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_failing_key() {
        let fixture = Fixture::start();
        let orders = fixture.create("orders").await;
        let handler = async |message: consumer::Message| match message.key_text() {
            Some("bad") => Err("gone"),
            _ => Ok(()),
        };
        let _consumer = fixture.consumer("orders").start(handler).await.unwrap();
        let shard = |key: &str| shard_of(key.as_bytes(), SHARDS);
        let other_keys: Vec<String> = (0..500).map(spread).filter(|key| shard(key) != shard("bad")).collect();
        let other_key = |number| other_keys[usize::try_from(number).unwrap() % other_keys.len()].clone();
        let bad = publish_steadily(&orders, MESSAGES_PER_TICK, |_| "bad".to_owned());
        let flood = async { tokio::join!(bad, publish_steadily(&orders, 2, other_key)) };
        let (bad, others) = assert_harmless(&fixture, flood).await;
        assert!(bad.refused > 0 && others.refused == 0);
        let health = fixture.health().await;
        assert!(health.contains("one key's backlog") && health.contains("rsc pending orders g"), "{health}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn healthy_stream_is_not_refused_even_beside_a_backlog_of_half_the_memory() {
        for backlog_percent in [0, 50] {
            let fixture = Fixture::start();
            let waiting = fixture.create("waiting").await;
            fill(&fixture.redis, &waiting, backlog_percent).await;
            let orders = fixture.create("orders").await;
            let _consumer = fixture.consumer("orders").start(succeed).await.unwrap();
            let fast = publish_steadily(&orders, MESSAGES_PER_TICK, spread);
            let flood = async { tokio::join!(fast, publish_steadily(&waiting, 1, spread)) };
            let (fast, waiting) = assert_harmless(&fixture, flood).await;
            assert_eq!((fast.refused, waiting.refused), (0, 0), "{backlog_percent}%");
        }
    }
}
