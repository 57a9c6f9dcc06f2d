//! Accounts for every message through real Sentinel and Cluster failovers, with `wait-replicas`.
//!
//! `make failover` runs the ignored tests on Redis 8.8 and Valkey. Redis 7.0 is not enough: its
//! `WAIT` also covers the writes of other connections, which hides a retry that writes nothing.

mod in_sync;
mod maintenance;
mod servers;
mod slow_replica;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::Consumer;
use rsc_client::producer::Producer;
use rsc_testkit::{Stream, wait_until};
use serde_json::json;
use tokio::task::spawn_blocking;

use self::servers::{Fault, Servers};
use self::traffic::{Deliveries, Publisher};

const SHARDS: u32 = 4;
const RESIZED_SHARDS: u32 = 7;

/// Whether a resize is accepted just before the fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resize {
    No,
    Yes,
}

/// Injects `fault` under load, and checks what a running group and a later one receive.
async fn run(servers: Servers, wait_replicas: u32, fault: Fault, resize: Resize) {
    let servers = Arc::new(servers);
    let daemon = servers
        .daemon()
        .set("redis", "wait-replicas", &wait_replicas.to_string())
        .set("telemetry", "log-filter", "info")
        // Only these differ from the defaults, so that a resize takes seconds.
        .set("producer", "routing-cache-ttl", "4s")
        .set("producer", "publish-margin", "1s")
        .start();
    let stream = Stream::create(&daemon.api(), "orders", SHARDS, &["live"]).await;
    let consumer =
        || Consumer::builder().coordinator(daemon.url()).redis(servers.settings()).stream("orders");
    let live = Deliveries::consume(consumer, "live", 2).await;
    let producer = Producer::builder().coordinator(daemon.url()).redis(servers.settings());
    let publisher = Publisher::start(&producer.stream("orders").group("live").start().await.unwrap());
    publisher.wait_for_every_key().await;

    if resize == Resize::Yes {
        stream.scale(RESIZED_SHARDS.into()).await;
    }
    let faulty = Arc::clone(&servers);
    spawn_blocking(move || faulty.inject(fault)).await.unwrap();
    publisher.wait_for_every_key().await;
    stream.settle_at(if resize == Resize::Yes { RESIZED_SHARDS } else { SHARDS }).await;
    publisher.wait_for_every_key().await;
    let outcomes = publisher.stop().await;

    // The running group may have handled a message that the new master lacks.
    let body = json!({"requestedBy": "test", "startPosition": "earliest"});
    let path = "/coord/v1/streams/orders/groups/later";
    // A correction refuses the request, and one that failed may have created the group all the same.
    wait_until("the later group exists", async || {
        daemon.api().post(path, &body).await;
        daemon.api().get(path).await.status.is_success()
    })
    .await;
    let later = Deliveries::consume(consumer, "later", 1).await;
    let stored = later.finish(&outcomes).await;
    let handled = live.finish(&outcomes).await;
    println!("{}; {} stored, {} handled", outcomes.summary(), stored.len(), handled.len());
    outcomes.check_once_each(&stored);
    outcomes.check_handled(&handled);
}

/// How long the replicas miss writes before the master is replaced.
const REPLICA_LAG: Duration = Duration::from_secs(2);

/// Defines one test per row.
macro_rules! cases {
    ($($(#[$attribute:meta])* $name:ident: $servers:ident, $replicas:literal, $fault:ident, $resize:ident;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $name() {
            run(Servers::$servers(), $replicas, Fault::$fault, Resize::$resize).await;
        }
    )*};
}

cases! {
    sentinel_crash_during_resize: sentinel, 2, Crash, Yes;
    #[ignore = "make failover"] sentinel_crash: sentinel, 2, Crash, No;
    #[ignore = "make failover"] sentinel_forced: sentinel, 2, Forced, No;
    #[ignore = "make failover"] sentinel_forced_during_resize: sentinel, 1, Forced, Yes;
    #[ignore = "make failover"] sentinel_partition: sentinel, 2, Partition, No;
    #[ignore = "make failover"] sentinel_partition_during_resize: sentinel, 2, Partition, Yes;
    #[ignore = "make failover"] sentinel_crash_with_one_confirmation: sentinel, 1, Crash, Yes;
    #[ignore = "make failover"] sentinel_runbook: sentinel, 1, Runbook, No;
    #[ignore = "make failover"] sentinel_runbook_during_resize: sentinel, 1, Runbook, Yes;
    #[ignore = "make failover"] cluster_crash: cluster, 1, Crash, No;
    #[ignore = "make failover"] cluster_crash_during_resize: cluster, 1, Crash, Yes;
    #[ignore = "make failover"] cluster_partition: cluster, 1, Partition, No;
    #[ignore = "make failover"] cluster_partition_during_resize: cluster, 1, Partition, Yes;
    #[ignore = "make failover"] cluster_runbook: cluster, 1, Runbook, No;
    #[ignore = "make failover"] cluster_runbook_during_resize: cluster, 1, Runbook, Yes;
}
