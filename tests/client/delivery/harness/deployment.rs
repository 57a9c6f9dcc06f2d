//! The system under test.

use std::time::{Duration, Instant};

use super::consumers::{ConsumerConfig, Consumers};
use super::coordinators::Coordinators;
use super::publisher::{Load, Publisher};
use super::shards::Shards;
use rsc_testkit::{DaemonBuilder, RedisServer, Stream};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// Redis, coordinators, and the consumers of group `g` on stream `orders`.
pub(crate) struct Deployment {
    pub(crate) redis: RedisServer,
    pub(crate) coordinators: Coordinators,
    pub(crate) stream: Stream,
    pub(crate) shards: Shards,
    pub(crate) consumers: Consumers,
}

impl Deployment {
    /// Starts `count` coordinators and no consumers. `arguments` go to every `rsc consume`.
    pub(crate) async fn start(
        count: usize,
        shards: u32,
        configure: fn(DaemonBuilder) -> DaemonBuilder,
        arguments: &[&str],
    ) -> Self {
        let redis = RedisServer::start();
        let coordinators = Coordinators::start(&redis, count, configure).await;
        let stream = Stream::create(&coordinators.api(0), "orders", shards, &["g"]).await;
        let shards = Shards::of(&redis, "orders", "g").await;
        let config = ConsumerConfig {
            coordinators: coordinators.urls(),
            redis_url: redis.url(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
        };
        let consumers = Consumers::new(config, &shards);
        Deployment { redis, coordinators, stream, shards, consumers }
    }

    pub(crate) async fn publish(&self, load: Load) -> Publisher {
        let apis = (0..self.coordinators.len()).map(|index| self.coordinators.api(index)).collect();
        Publisher::start(&self.redis, self.stream.group(), apis, load, self.consumers.handled()).await
    }

    /// Waits until Redis shows every message as delivered and acknowledged.
    pub(crate) async fn wait_until_caught_up(&mut self) {
        let started = Instant::now();
        loop {
            self.consumers.assert_all_running();
            let backlog = self.shards.backlog().await;
            if backlog.iter().all(|shard| shard.is_read && shard.pending == 0) {
                return;
            }
            assert!(
                started.elapsed() < CATCH_UP_TIMEOUT,
                "after {CATCH_UP_TIMEOUT:?} there is still {backlog:#?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
