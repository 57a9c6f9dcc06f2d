//! Publishes and consumes the demo's messages when Redis is available.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use redis::streams::{StreamAutoClaimReply, StreamReadReply};
use redis::{RedisResult, cmd};
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::shard_key;
use rsc_protocol::routing::ProducerRouting;
use tokio::time::{MissedTickBehavior, interval};

/// A set of shard indexes.
pub(crate) type Shards = BTreeSet<u32>;

pub(super) const STREAM: &str = "demo";
pub(super) const GROUP: &str = "workers";
pub(super) const SHARDS: u32 = 12;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of messages read or claimed per shard and command.
const BATCH_SIZE: usize = 1_000;

/// A Redis connection with shared message counters.
#[derive(Clone)]
pub(crate) struct Traffic {
    connection: MultiplexedConnection,
    sent: Arc<AtomicU64>,
    read: Arc<AtomicU64>,
}

/// Cached routing (protocol: "Producer routing").
struct Route {
    shard_count: u32,
    expires_at: Instant,
    refresh_at: Instant,
}

impl Traffic {
    /// Connects to the private server.
    pub(crate) async fn connect(port: u16) -> RedisResult<Self> {
        let client = redis::Client::open(format!("redis://127.0.0.1:{port}"))?;
        let connection = client.get_multiplexed_async_connection().await?;
        Ok(Traffic { connection, sent: Arc::default(), read: Arc::default() })
    }

    /// Returns the number of messages acknowledged and sent.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.read.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed))
    }

    /// Publishes until cancelled, pausing whenever the cached routing has expired.
    pub(crate) async fn publish(mut self, http: reqwest::Client, group_url: String) {
        let url = format!("{group_url}/producer-routing");
        let mut route: Option<Route> = None;
        let mut ticker = interval(PUBLISH_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 0_u64.. {
            ticker.tick().await;
            if route.as_ref().is_none_or(|route| route.refresh_at <= Instant::now()) {
                route = fetch_route(&http, &url).await.or(route);
            }
            let valid = route.as_ref().filter(|route| route.expires_at > Instant::now());
            let key = format!("order-{number}");
            let Some(shard) = valid.and_then(|route| shard_of(key.as_bytes(), route.shard_count)) else {
                continue;
            };
            // NOMKSTREAM prevents a stale producer from recreating a removed shard.
            let mut add = cmd("XADD");
            add.arg(shard_key(STREAM, shard)).arg("NOMKSTREAM").arg("*").arg("key").arg(key);
            let added: RedisResult<Option<String>> = add.query_async(&mut self.connection).await;
            if let Ok(Some(_)) = added {
                self.sent.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Reads and acknowledges new messages. After an error they stay pending for the next owner.
    pub(crate) async fn read(&mut self, consumer: &str, shards: &Shards) -> RedisResult<()> {
        if shards.is_empty() {
            return Ok(());
        }
        let keys: Vec<String> = shards.iter().map(|shard| shard_key(STREAM, *shard)).collect();
        let mut read = cmd("XREADGROUP");
        read.arg("GROUP").arg(GROUP).arg(consumer).arg("COUNT").arg(BATCH_SIZE).arg("STREAMS").arg(&keys);
        read.arg(vec![">"; keys.len()]);
        let found: Option<StreamReadReply> = read.query_async(&mut self.connection).await?;
        for stream in found.into_iter().flat_map(|found| found.keys) {
            self.acknowledge(&stream.key, stream.ids.into_iter().map(|message| message.id).collect()).await?;
        }
        Ok(())
    }

    /// Claims and acknowledges messages left pending by previous owners.
    ///
    /// The caller must own `shards`; this makes a minimum idle time of zero safe.
    pub(crate) async fn claim_pending(&mut self, consumer: &str, shards: &Shards) -> RedisResult<()> {
        for shard in shards {
            let key = shard_key(STREAM, *shard);
            let mut claim = cmd("XAUTOCLAIM");
            claim.arg(&key).arg(GROUP).arg(consumer).arg(0).arg("0").arg("COUNT").arg(BATCH_SIZE);
            let claimed: StreamAutoClaimReply = claim.query_async(&mut self.connection).await?;
            self.acknowledge(&key, claimed.claimed.into_iter().map(|message| message.id).collect()).await?;
        }
        Ok(())
    }

    async fn acknowledge(&mut self, key: &str, ids: Vec<String>) -> RedisResult<()> {
        if !ids.is_empty() {
            let mut acknowledge = cmd("XACK");
            acknowledge.arg(key).arg(GROUP).arg(ids);
            let acknowledged: u64 = acknowledge.query_async(&mut self.connection).await?;
            self.read.fetch_add(acknowledged, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Fetches the routing. Its TTL counts from the time of the request.
async fn fetch_route(http: &reqwest::Client, url: &str) -> Option<Route> {
    let requested_at = Instant::now();
    let response = http.get(url).timeout(Duration::from_secs(1)).send().await.ok()?;
    let routing: ProducerRouting = response.error_for_status().ok()?.json().await.ok()?;
    let lease = Duration::from_millis(routing.routing_cache_ttl_ms);
    Some(Route {
        shard_count: routing.shard_count,
        expires_at: requested_at + lease,
        refresh_at: requested_at + lease / 3,
    })
}
