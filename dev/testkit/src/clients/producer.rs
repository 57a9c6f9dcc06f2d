//! A producer with a routing cache, `XADD NOMKSTREAM` and one retry.
//!
//! It implements protocol: "Client requirements" independently of the client library.

use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use reqwest::{Method, StatusCode};
use rsc_protocol::GroupKey;
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_protocol::routing::ProducerRouting;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::checks::ledger::{MessageLedger, MessageRef};
use crate::http::api::group_path;
use crate::http::balancer::LoadBalancer;
use crate::redis::server::RedisServer;

const ROUTING_TIMEOUT: Duration = Duration::from_secs(2);
const ROUTING_RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long a producer retries one message.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the routing lease an `XADD` may complete. It is below the tests' publish margin
/// of 300 ms; the protocol makes no guarantee for later writes.
const MAX_IN_FLIGHT: Duration = Duration::from_millis(250);

/// Longer than any test.
const FOREVER: Duration = Duration::from_hours(1);

/// When the cache is refreshed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refresh {
    /// Halfway through the routing lease.
    Early,
    /// When the lease expires, so the cache is as stale as the protocol allows.
    Late,
    /// Only when a shard key is missing. This violates the protocol.
    Never,
}

/// The reason a message was not published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishError {
    /// No valid routing.
    NoRouting,
    /// The stream has no shards.
    NoShards,
    /// The shard key was still missing after a routing refresh.
    ShardDeleted,
}

/// Counters of a producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerStats {
    /// Messages that Redis accepted.
    pub acknowledged: usize,
    /// `XADD` calls rejected because of `NOMKSTREAM`.
    pub rejected: usize,
    /// Messages that could not be published.
    pub failed: usize,
    /// Messages omitted from the ledger because they exceeded the publish margin.
    pub stalled: usize,
}

struct Cached {
    routing: ProducerRouting,
    refresh_at: Instant,
    until: Instant,
}

/// A producer that records its messages in a [`MessageLedger`].
pub struct Producer {
    group: GroupKey,
    balancer: LoadBalancer,
    redis: MultiplexedConnection,
    ledger: MessageLedger,
    refresh: Refresh,
    cached: Option<Cached>,
    /// The counters so far.
    pub stats: ProducerStats,
}

impl Producer {
    /// Creates a producer with an empty routing cache.
    pub async fn new(
        redis: &RedisServer,
        group: &GroupKey,
        balancer: &LoadBalancer,
        ledger: &MessageLedger,
        refresh: Refresh,
    ) -> Self {
        Producer {
            group: group.clone(),
            balancer: balancer.clone(),
            redis: redis.connection().await,
            ledger: ledger.clone(),
            refresh,
            cached: None,
            stats: ProducerStats::default(),
        }
    }

    /// Returns the shard count of the cached routing, even if that has expired.
    pub fn shard_count(&self) -> Option<u32> {
        self.cached.as_ref().map(|cached| cached.routing.shard_count)
    }

    /// Returns the remaining validity of the cached routing.
    pub fn lease_remaining(&self) -> Duration {
        let until = self.cached.as_ref().map(|cached| cached.until);
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Publishes one message, waiting up to 10 s for valid routing.
    ///
    /// A short routing lease can expire before its response arrives, or just before the `XADD`.
    pub async fn publish(&mut self, partition_key: &str) -> Result<MessageRef, PublishError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut result = self.try_publish(partition_key).await;
        while result == Err(PublishError::NoRouting) && Instant::now() < deadline {
            tokio::time::sleep(ROUTING_RETRY_DELAY).await;
            result = self.try_publish(partition_key).await;
        }
        match &result {
            Ok(_) => self.stats.acknowledged += 1,
            Err(_) => self.stats.failed += 1,
        }
        result
    }

    async fn try_publish(&mut self, partition_key: &str) -> Result<MessageRef, PublishError> {
        if self.cached.as_ref().is_none_or(|cached| Instant::now() >= cached.refresh_at) {
            self.refresh_routing().await;
        }
        for attempt in 0..2 {
            if attempt > 0 {
                self.stats.rejected += 1;
                self.refresh_routing().await;
            }
            let Some(cached) = &self.cached else { return Err(PublishError::NoRouting) };
            let until = cached.until;
            let count = cached.routing.shard_count;
            let Some(shard) = shard_of(partition_key.as_bytes(), count) else {
                return Err(PublishError::NoShards);
            };
            let key = shard_key(self.group.stream_prefix(), shard);
            let mut add = redis::cmd("XADD");
            add.arg(&key).arg("NOMKSTREAM").arg("*").arg("key").arg(partition_key);
            if Instant::now() >= until {
                return Err(PublishError::NoRouting);
            }
            let id: Option<String> = add.query_async(&mut self.redis).await.unwrap();
            if let Some(id) = id {
                if Instant::now() < until + MAX_IN_FLIGHT {
                    self.ledger.record_published((key.clone(), id.clone()));
                } else {
                    self.stats.stalled += 1;
                }
                return Ok((key, id));
            }
        }
        self.stats.rejected += 1;
        Err(PublishError::ShardDeleted)
    }

    /// Fetches the routing. On failure, the cached routing stays in use until it expires.
    async fn refresh_routing(&mut self) {
        let api = self.balancer.pick();
        let path = format!("{}/producer-routing", group_path(&self.group));
        // The lease counts from here.
        let sent = Instant::now();
        let response = timeout(ROUTING_TIMEOUT, api.try_send(api.request(Method::GET, &path))).await;
        let response =
            response.ok().and_then(Result::ok).filter(|response| response.status == StatusCode::OK);
        if let Some(response) = response {
            let routing: ProducerRouting = response.parse();
            let is_older = self.cached.as_ref().is_some_and(|cached| {
                routing.metadata_version < cached.routing.metadata_version
                    && routing.metadata_token == cached.routing.metadata_token
            });
            if !is_older {
                let lease = Duration::from_millis(routing.routing_cache_ttl_ms);
                let (refresh_after, lease) = match self.refresh {
                    Refresh::Early => (lease / 2, lease),
                    Refresh::Late => (lease, lease),
                    Refresh::Never => (FOREVER, FOREVER),
                };
                let (refresh_at, until) = (sent + refresh_after, sent + lease);
                self.cached = Some(Cached { routing, refresh_at, until });
            }
        }
        if self.cached.as_ref().is_some_and(|cached| Instant::now() >= cached.until) {
            self.cached = None;
        }
    }

    /// Publishes messages with distinct keys in the background until stopped.
    ///
    /// A message counts as failed only after its retries have timed out.
    pub fn run(mut self, interval: Duration) -> ProducerHandle {
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(async move {
            let mut number = 0_u64;
            let mut deadline = Instant::now() + RETRY_TIMEOUT;
            while !*stopped.borrow() {
                if self.try_publish(&format!("key{number}")).await.is_ok() {
                    self.stats.acknowledged += 1;
                } else if Instant::now() < deadline {
                    tokio::time::sleep(interval).await;
                    continue;
                } else {
                    self.stats.failed += 1;
                }
                number += 1;
                tokio::time::sleep(interval).await;
                deadline = Instant::now() + RETRY_TIMEOUT;
            }
            self.stats
        });
        ProducerHandle { stop, task }
    }
}

/// A handle to a background producer.
pub struct ProducerHandle {
    stop: watch::Sender<bool>,
    task: JoinHandle<ProducerStats>,
}

impl ProducerHandle {
    /// Stops the producer and returns its counters.
    pub async fn stop(self) -> ProducerStats {
        let _ = self.stop.send(true);
        self.task.await.unwrap()
    }
}
