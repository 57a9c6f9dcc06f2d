//! Coordinators, consumers and producers that run through a fault, and the accounts afterwards.

use std::sync::Arc;

use rsc_client::consumer::{Consumer, ConsumerBuilder};
use rsc_client::producer::{Producer, ProducerBuilder};
use rsc_testkit::{Daemon, Stream, wait_until};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::servers::{Fault, Servers};
use super::traffic::{Deliveries, Outcomes};

pub(super) const SHARDS: u32 = 4;

/// The stream `orders`, whose group `live` has two consumers.
pub(super) struct Workload {
    live: Deliveries,
    pub(super) stream: Stream,
    coordinators: Coordinators,
}

/// The coordinators, and the servers that they use.
struct Coordinators {
    daemons: Vec<Daemon>,
    servers: Arc<Servers>,
}

impl Coordinators {
    fn start(servers: Servers, wait_replicas: Option<u32>) -> Self {
        let start_daemon = |_| {
            let builder = match wait_replicas {
                Some(minimum) => servers.daemon().set("redis", "wait-replicas", &minimum.to_string()),
                None => servers.daemon(),
            };
            builder
                .set("telemetry", "log-filter", "info")
                // Only these differ from the defaults, so that a resize takes seconds.
                .set("producer", "routing-cache-ttl", "4s")
                .set("producer", "publish-margin", "1s")
                .start()
        };
        // HAProxy can connect two coordinators to different masters, where each grants every shard.
        let count = if matches!(servers, Servers::Haproxy(..)) { 2 } else { 1 };
        Coordinators { daemons: (0..count).map(start_daemon).collect(), servers: Arc::new(servers) }
    }

    /// Spreads the consumers over the coordinators.
    fn consumer(&self, index: usize) -> ConsumerBuilder {
        let daemon = &self.daemons[index % self.daemons.len()];
        Consumer::builder().coordinator(daemon.url()).redis(self.servers.settings()).stream("orders")
    }
}

impl Workload {
    pub(super) async fn start(servers: Servers, wait_replicas: Option<u32>) -> Self {
        let coordinators = Coordinators::start(servers, wait_replicas);
        let stream = Stream::create(&coordinators.daemons[0].api(), "orders", SHARDS, &["live"]).await;
        let live = Deliveries::consume(|index| coordinators.consumer(index), "live", 2).await;
        Workload { live, stream, coordinators }
    }

    pub(super) fn daemon(&self) -> &Daemon {
        &self.coordinators.daemons[0]
    }

    /// Returns a function that configures a producer of the stream.
    pub(super) fn producers(&self) -> impl Fn() -> ProducerBuilder + Send + Sync + 'static + use<> {
        let url = self.daemon().url();
        let settings = self.coordinators.servers.settings();
        move || Producer::builder().coordinator(&url).redis(settings.clone()).stream("orders").group("live")
    }

    pub(super) async fn producer(&self) -> Producer {
        self.producers()().start().await.unwrap()
    }

    /// Runs [`Servers::inject`] while the clients go on.
    pub(super) async fn inject(&self, fault: Fault) {
        let servers = Arc::clone(&self.coordinators.servers);
        spawn_blocking(move || servers.inject(fault)).await.unwrap();
    }

    /// Runs [`Servers::wait_until_repaired`] while the clients go on.
    pub(super) async fn wait_until_repaired(&self) {
        let servers = Arc::clone(&self.coordinators.servers);
        spawn_blocking(move || servers.wait_until_repaired()).await.unwrap();
    }

    /// Checks what the running group has received, and what a later one receives.
    pub(super) async fn check(self, outcomes: &Outcomes) {
        // The running group may have handled a message that the new master lacks.
        let api = self.daemon().api();
        let body = json!({"requestedBy": "test", "startPosition": "earliest"});
        let path = "/coord/v1/streams/orders/groups/later";
        // A correction refuses the request, and one that failed may have created the group all the same.
        wait_until("the later group exists", async || {
            api.post(path, &body).await;
            api.get(path).await.status.is_success()
        })
        .await;
        let later = Deliveries::consume(|index| self.coordinators.consumer(index), "later", 1).await;
        let stored = later.finish(outcomes).await;
        let overlaps = self.live.deliveries_by_former_owners();
        let handled = self.live.finish(outcomes).await;
        println!(
            "{}; {} stored, {} handled, {} by a former owner",
            outcomes.summary(),
            stored.len(),
            handled.len(),
            overlaps.len()
        );
        outcomes.check_once_each(&stored);
        assert!(overlaps.is_empty(), "two consumers ran the keys of one shard at once: {overlaps:?}");
        outcomes.check_handled(&handled);
    }
}
