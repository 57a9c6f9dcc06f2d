//! A producer, independent of the client library, that tracks which messages Redis accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use reqwest::{Method, StatusCode};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, envelope};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::consumers::count;
use rsc_testkit::{Api, RedisServer, group_path};

/// Few enough that every read contains several messages with the same key.
const KEYS: u32 = 97;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than any injected coordinator outage.
const MAX_ROUTING_OUTAGE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) max_messages: u32,
    /// Messages per pipeline.
    pub(crate) batch: u32,
    /// The maximum number of unhandled messages, which paces the publisher.
    pub(crate) backlog: u64,
    /// The coordinators' `publish-margin`.
    pub(crate) margin: Duration,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Published {
    /// Whether Redis accepted each message, by sequence number.
    pub(crate) accepted: Vec<bool>,
    /// Messages written after the routing TTL and margin had passed. They may be lost.
    pub(crate) late: Vec<u32>,
    /// The number of writes rejected by `NOMKSTREAM` and then rerouted.
    pub(crate) rejected: u64,
}

/// A handle to the publishing task.
pub(crate) struct Publisher {
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicU64>,
    task: JoinHandle<Published>,
}

struct Publishing {
    group: GroupKey,
    apis: Vec<Api>,
    redis: MultiplexedConnection,
    load: Load,
    handled: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicU64>,
    cached: Option<Cached>,
    requests: usize,
    published: Published,
}

struct Cached {
    routing: ProducerRouting,
    refresh_at: Instant,
    until: Instant,
}

impl Publisher {
    /// Starts publishing. `handled` is the consumers' progress counter.
    pub(crate) async fn start(
        redis: &RedisServer,
        group: &GroupKey,
        apis: Vec<Api>,
        load: Load,
        handled: Arc<AtomicU64>,
    ) -> Self {
        let (stop, accepted) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let publishing = Publishing {
            group: group.clone(),
            apis,
            redis: redis.connection().await,
            load,
            handled,
            stop: Arc::clone(&stop),
            accepted: Arc::clone(&accepted),
            cached: None,
            requests: 0,
            published: Published::default(),
        };
        Publisher { stop, accepted, task: tokio::spawn(publishing.run()) }
    }

    /// Returns how many messages Redis has accepted so far.
    pub(crate) fn accepted(&self) -> u64 {
        count(&self.accepted)
    }

    pub(crate) async fn end(self) -> Published {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

impl Publishing {
    async fn run(mut self) -> Published {
        let mut next = 0;
        let mut batch: Vec<u32> = Vec::new();
        while !(batch.is_empty() && (self.stop.load(Ordering::Relaxed) || next >= self.load.max_messages)) {
            if batch.is_empty() {
                while count(&self.accepted) > count(&self.handled) + self.load.backlog
                    && !self.stop.load(Ordering::Relaxed)
                {
                    sleep(Duration::from_millis(2)).await;
                }
                let end = (next + self.load.batch).min(self.load.max_messages);
                batch.extend(next..end);
                self.published.accepted.resize(usize::try_from(end).unwrap(), false);
                next = end;
            }
            batch = self.publish(batch).await;
        }
        self.published
    }

    /// Publishes a batch and returns the messages that need rerouting.
    async fn publish(&mut self, numbers: Vec<u32>) -> Vec<u32> {
        self.route().await;
        let Some(cached) = &self.cached else { return numbers };
        let (shards, until) = (cached.routing.shard_count, cached.until);
        let mut pipeline = redis::pipe();
        for number in &numbers {
            let partition_key = (number % KEYS).to_string();
            let shard = shard_of(partition_key.as_bytes(), shards).unwrap();
            let key = shard_key(self.group.stream_prefix(), shard);
            pipeline.cmd("XADD").arg(key).arg("NOMKSTREAM").arg("*").arg("sequence").arg(number);
            pipeline.arg(envelope::KEY).arg(partition_key);
        }
        if Instant::now() >= until {
            return numbers;
        }
        let ids: Vec<Option<String>> = pipeline.query_async(&mut self.redis).await.unwrap();
        let is_late = Instant::now() >= until + self.load.margin;
        let mut rejected = Vec::new();
        for (number, id) in numbers.into_iter().zip(ids) {
            if id.is_none() {
                rejected.push(number);
                continue;
            }
            self.published.accepted[usize::try_from(number).unwrap()] = true;
            self.accepted.fetch_add(1, Ordering::Relaxed);
            if is_late {
                self.published.late.push(number);
            }
        }
        if !rejected.is_empty() {
            self.published.rejected += u64::try_from(rejected.len()).unwrap();
            self.cached = None;
        }
        rejected
    }

    /// Refreshes the routing if due, and waits until it is valid.
    async fn route(&mut self) {
        let started = Instant::now();
        while self.cached.as_ref().is_none_or(|cached| Instant::now() >= cached.refresh_at) {
            self.fetch_routing().await;
            let now = Instant::now();
            if self.cached.as_ref().is_some_and(|cached| now < cached.until) {
                return;
            }
            assert!(started.elapsed() < MAX_ROUTING_OUTAGE, "no routing for {MAX_ROUTING_OUTAGE:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn fetch_routing(&mut self) {
        self.requests += 1;
        let api = &self.apis[self.requests % self.apis.len()];
        let path = format!("{}/producer-routing", group_path(&self.group));
        // The TTL starts before the request is sent.
        let sent = Instant::now();
        let response = timeout(REQUEST_TIMEOUT, api.try_send(api.request(Method::GET, &path))).await;
        let response =
            response.ok().and_then(Result::ok).filter(|response| response.status == StatusCode::OK);
        let Some(response) = response else { return };
        let routing: ProducerRouting = response.parse();
        let before = self.cached.as_ref().map(|cached| &cached.routing);
        let is_older = before.is_some_and(|before| {
            routing.metadata_version < before.metadata_version
                && routing.metadata_token == before.metadata_token
        });
        if is_older {
            return;
        }
        let lease = Duration::from_millis(routing.routing_cache_ttl_ms);
        self.cached = Some(Cached { routing, refresh_at: sent + lease / 2, until: sent + lease });
    }
}
