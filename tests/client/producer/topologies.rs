//! The producer survives a Redis failover and reports every outcome accurately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redis::streams::StreamRangeReply;
use rsc_client::producer::{Producer, ProducerBuilder, PublishError};
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_testkit::{DEADLINE, Daemon, RedisCluster, RedisSentinel, Stream, wait_until};

const COMMAND_TIMEOUT: Duration = Duration::from_millis(500);
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Allowance for a busy machine.
const SLACK: Duration = Duration::from_secs(4);

fn builder(daemon: &Daemon, redis: ConnectionSettings) -> ProducerBuilder {
    Producer::builder()
        .coordinator(daemon.url())
        .redis(redis)
        .stream("orders")
        .group("billing")
        .command_timeout(COMMAND_TIMEOUT)
        .publish_timeout(PUBLISH_TIMEOUT)
}

/// Publish outcomes, by message number.
#[derive(Default)]
struct Outcomes {
    published: BTreeMap<u64, String>,
    failed: BTreeMap<u64, PublishError>,
}

/// Publishes messages sequentially until stopped.
struct Publisher {
    stops: Arc<AtomicBool>,
    /// Successes, failures, and successes since the last failure.
    counts: Arc<[AtomicUsize; 3]>,
    last_failure: Arc<Mutex<String>>,
    task: tokio::task::JoinHandle<Outcomes>,
}

impl Publisher {
    fn start(producer: Producer) -> Self {
        let (stops, counts) = (Arc::<AtomicBool>::default(), Arc::<[AtomicUsize; 3]>::default());
        let (is_stopped, counted) = (Arc::clone(&stops), Arc::clone(&counts));
        let last_failure = Arc::<Mutex<String>>::default();
        let failed_last = Arc::clone(&last_failure);
        let task = tokio::spawn(async move {
            let mut outcomes = Outcomes::default();
            for number in 0.. {
                if is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                let (started, text) = (Instant::now(), number.to_string());
                let outcome = producer.publish_fields(key(number), [("number", text)]).await;
                let elapsed = started.elapsed();
                assert!(
                    elapsed < COMMAND_TIMEOUT + 2 * PUBLISH_TIMEOUT + SLACK,
                    "message {number} took {elapsed:?}: {outcome:?}"
                );
                match outcome {
                    Ok(published) => {
                        counted[0].fetch_add(1, Ordering::Relaxed);
                        counted[2].fetch_add(1, Ordering::Relaxed);
                        outcomes.published.insert(number, published.stream_key);
                    }
                    Err(error) => {
                        counted[1].fetch_add(1, Ordering::Relaxed);
                        counted[2].store(0, Ordering::Relaxed);
                        *failed_last.lock().unwrap() = format!("{number}, {}: {error}", shard(number, 6));
                        outcomes.failed.insert(number, error);
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            outcomes
        });
        Publisher { stops, counts, last_failure, task }
    }

    async fn published(&self, more: usize) {
        let before = self.counts[0].load(Ordering::Relaxed);
        wait_until(&format!("{more} more are published"), async || {
            self.counts[0].load(Ordering::Relaxed) >= before + more
        })
        .await;
    }

    /// Waits until every key has been published twice without a failure in between.
    async fn published_everywhere(&self) {
        self.counts[2].store(0, Ordering::Relaxed);
        let all = 2 * usize::try_from(KEYS).unwrap();
        let started = Instant::now();
        while self.counts[2].load(Ordering::Relaxed) < all {
            let counts: Vec<usize> = self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
            let last = self.last_failure.lock().unwrap().clone();
            assert!(
                started.elapsed() < DEADLINE,
                "not everything is published again: {counts:?}, last {last}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn stop(self) -> Outcomes {
        self.stops.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

const KEYS: u64 = 12;

fn key(number: u64) -> String {
    format!("key-{}", number % KEYS)
}

fn shard(number: u64, shards: u32) -> String {
    shard_key("orders", shard_of(key(number).as_bytes(), shards).unwrap())
}

/// Compares the reported outcomes with the stream contents.
///
/// Replication is asynchronous, so messages that the failed master acknowledged before the first
/// error may be lost.
fn check_outcomes(outcomes: &Outcomes, stored: &[u64], on_dead_master: impl Fn(&str) -> bool, shards: u32) {
    assert!(!outcomes.failed.is_empty(), "the failover was noticed");
    for (number, error) in &outcomes.failed {
        assert!(error.is_retryable(), "{number}: {error}");
        let is_clear = error.to_string().contains(if error.may_be_published() {
            "may have been published"
        } else {
            "not published"
        });
        assert!(is_clear, "{error}");
    }
    let found: BTreeSet<u64> = stored.iter().copied().collect();
    assert_eq!(found.len(), stored.len(), "no message is there twice");
    let first_failure = *outcomes.failed.keys().next().unwrap();
    for number in &found {
        let not_published = outcomes.failed.get(number).is_some_and(|error| !error.may_be_published());
        assert!(
            !not_published,
            "{number} is stored but was reported as not published: {:?}",
            outcomes.failed[number]
        );
    }
    for (number, stream) in &outcomes.published {
        assert_eq!(*stream, shard(*number, shards));
        let may_be_lost = *number < first_failure && on_dead_master(stream);
        assert!(found.contains(number) || may_be_lost, "{number} was published and is not in {stream}");
    }
}

fn numbers(range: StreamRangeReply) -> Vec<u64> {
    range.ids.iter().map(|entry| entry.get("number").unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_cluster_failover_of_hung_master() {
    let cluster = RedisCluster::start();
    let daemon = Daemon::builder(&["--redis-mode", "cluster"])
        .set("redis", "urls", &cluster.urls().join(","))
        .set("producer", "routing-cache-ttl", "1h")
        // Otherwise a query for the replicas can hang first, and then no publish is in doubt.
        .set("redis", "wait-replicas", "0")
        .start();
    Stream::create(&daemon.api(), "orders", 6, &["billing"]).await;
    let settings =
        ConnectionSettings { mode: RedisMode::Cluster, urls: cluster.urls(), ..ConnectionSettings::new("") };
    let publisher = Publisher::start(builder(&daemon, settings).start().await.unwrap());
    publisher.published(60).await;
    let (cluster, from, on_dead) = tokio::task::spawn_blocking(move || {
        cluster.wait_until_healthy();
        // Choose a shard that receives messages.
        let stream = shard(0, 6);
        let from = cluster.master_of(&stream);
        let on_dead: BTreeSet<String> = (0..6)
            .map(|shard| shard_key("orders", shard))
            .filter(|key| cluster.master_of(key) == from)
            .collect();
        let slot = cluster.slot_of(&stream);
        // A paused node accepts data but never replies.
        cluster.pause(from);
        cluster.wait_for_failover(slot, from);
        (cluster, from, on_dead)
    })
    .await
    .unwrap();
    publisher.published_everywhere().await;
    let outcomes = publisher.stop().await;
    assert!(outcomes.failed.values().any(PublishError::may_be_published), "{:?}", outcomes.failed);
    assert!(outcomes.failed.values().any(|error| !error.may_be_published()), "{:?}", outcomes.failed);
    let last_failure = *outcomes.failed.keys().next_back().unwrap();
    assert!(outcomes.published.range(last_failure..).any(|(_, stream)| on_dead.contains(stream)));
    let stored = tokio::task::spawn_blocking(move || {
        // Kill the paused node so that the reads below cannot hang on it.
        cluster.node(from).kill();
        let read = |shard| {
            let key = shard_key("orders", shard);
            numbers(cluster.command_for(&key, &["XRANGE", &key, "-", "+"]))
        };
        (0..6).flat_map(read).collect::<Vec<_>>()
    })
    .await
    .unwrap();
    check_outcomes(&outcomes, &stored, |stream| on_dead.contains(stream), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_sentinel_failover() {
    let redis = RedisSentinel::start();
    let daemon = Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &redis.sentinel_urls().join(","))
        .set("redis", "sentinel-master", redis.name())
        .set("producer", "routing-cache-ttl", "1h")
        .start();
    Stream::create(&daemon.api(), "orders", 2, &["billing"]).await;
    let settings = ConnectionSettings {
        mode: RedisMode::Sentinel { master: redis.name().to_owned() },
        urls: redis.sentinel_urls(),
        ..ConnectionSettings::new("")
    };
    let publisher = Publisher::start(builder(&daemon, settings).start().await.unwrap());
    publisher.published(60).await;
    let redis = tokio::task::spawn_blocking(move || {
        redis.wait_until_healthy();
        let master = redis.master();
        redis.kill(master);
        redis.wait_for_promotion(master);
        redis
    })
    .await
    .unwrap();
    publisher.published_everywhere().await;
    let outcomes = publisher.stop().await;
    let stored = tokio::task::spawn_blocking(move || {
        let master = redis.server(redis.master());
        let read = |shard| numbers(master.query(&["XRANGE", &shard_key("orders", shard), "-", "+"]));
        (0..2).flat_map(read).collect::<Vec<_>>()
    })
    .await
    .unwrap();
    check_outcomes(&outcomes, &stored, |_| true, 2);
}
