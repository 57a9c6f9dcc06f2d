//! Accounts for every message through real failovers: with Sentinel, on a cluster, behind a
//! provider's address and behind HAProxy.
//!
//! `make failover` runs the ignored tests on Redis 8.8 and Valkey. Redis 7.0 is not enough: its
//! `WAIT` also covers the writes of other connections, which hides a retry that writes nothing.

mod defaults;
mod in_sync;
mod maintenance;
mod one_address;
mod rare_publishers;
mod servers;
mod slow_replica;
mod traffic;
mod workload;

use std::time::Duration;

use redis::streams::StreamPendingReply;
use rsc_client::consumer::{Consumer, ConsumerBuilder};
use rsc_testkit::{Daemon, RedisServer, wait_until};

use self::servers::{Fault, Servers};
use self::traffic::Publisher;
use self::workload::{SHARDS, Workload};

const RESIZED_SHARDS: u32 = 7;

/// Whether a resize is accepted just before the fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resize {
    No,
    Yes,
}

/// Configures a consumer of `orders:g` whose start does not wait for the first heartbeat.
fn consumer_builder(daemon: &Daemon, master: &RedisServer) -> ConsumerBuilder {
    let builder = Consumer::builder().coordinator(daemon.url()).redis(master.url());
    builder.stream("orders").group("g").without_waiting_until_ready()
}

/// Waits until the group `g` has no pending messages in shard 0 of `orders`.
async fn wait_until_none_pending(redis: &RedisServer) {
    let pending = || redis.query::<StreamPendingReply>(&["XPENDING", "orders:0", "g"]);
    wait_until("everything is acknowledged", async || pending().count() == 0).await;
}

/// Injects `fault` under load, and checks what a running group and a later one receive.
async fn run(servers: Servers, wait_replicas: Option<u32>, fault: Fault, resize: Resize) {
    let workload = Workload::start(servers, wait_replicas).await;
    let publisher = Publisher::start(&workload.producer().await);
    publisher.wait_for_every_key().await;

    if resize == Resize::Yes {
        workload.stream.scale(RESIZED_SHARDS.into()).await;
    }
    workload.inject(fault).await;
    let loses_replicas = matches!(fault, Fault::ReplicaDies | Fault::ReplicaFreezes);
    if !loses_replicas {
        workload.wait_until_repaired().await;
    }
    publisher.wait_for_every_key().await;
    workload.stream.settle_at(if resize == Resize::Yes { RESIZED_SHARDS } else { SHARDS }).await;
    publisher.wait_for_every_key().await;
    let outcomes = publisher.stop().await;
    if loses_replicas {
        assert_eq!(outcomes.failed(), 0, "{}", outcomes.summary());
        let health = workload.daemon().api().get("/coord/v1/monitoring/health").await.success();
        let warning = &health["store"]["replicaWarnings"][0]["message"];
        assert!(warning.as_str().is_some_and(|message| message.contains("have no replica")), "{health}");
    }
    workload.check(&outcomes).await;
}

/// How long the replicas miss writes before the master is replaced.
const REPLICA_LAG: Duration = Duration::from_secs(2);

/// Defines one test per row.
macro_rules! cases {
    ($($(#[$attribute:meta])* $name:ident: $servers:ident, $replicas:expr, $fault:ident, $resize:ident;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $name() {
            run(Servers::$servers(), $replicas, Fault::$fault, Resize::$resize).await;
        }
    )*};
}

cases! {
    default_pair_forced: sentinel_pair, None, Forced, No;
    default_one_address_promotion: one_address, None, Forced, No;
    #[ignore = "make failover"] default_haproxy_round_robin_forced: haproxy_round_robin, None, Forced, No;
    #[ignore = "make failover"] default_sentinel_forced: sentinel, None, Forced, No;
    #[ignore = "make failover"] default_sentinel_forced_during_resize: sentinel, None, Forced, Yes;
    #[ignore = "make failover"] default_sentinel_partition: sentinel, None, Partition, No;
    #[ignore = "make failover"] default_pair_partition: sentinel_pair, None, Partition, No;
    #[ignore = "make failover"] default_pair_crash: sentinel_pair, None, CrashAfterLinkBreak, Yes;
    #[ignore = "make failover"] default_pair_replica_dies: sentinel_pair, None, ReplicaDies, No;
    #[ignore = "make failover"] default_pair_replica_freezes: sentinel_pair, None, ReplicaFreezes, No;
    #[ignore = "make failover"] default_cluster_crash: cluster, None, CrashAfterLinkBreak, No;
    #[ignore = "make failover"] default_cluster_crash_during_resize: cluster, None, CrashAfterLinkBreak, Yes;
    #[ignore = "make failover"] default_cluster_partition: cluster, None, Partition, No;
    #[ignore = "make failover"] default_cluster_runbook: cluster, None, Runbook, No;
    #[ignore = "make failover"] default_cluster_replica_dies: cluster, None, ReplicaDies, No;
    #[ignore = "make failover"] default_one_address_replicas_die: one_address, None, ReplicaDies, No;
    #[ignore = "make failover"] default_one_address_replicas_freeze: one_address, None, ReplicaFreezes, No;
    #[ignore = "make failover"] default_sentinel_restart_during_promotion: sentinel, None, RestartDuringPromotion, No;
    #[ignore = "make failover"] default_sentinel_late_favourite: sentinel, None, CrashWithLateFavourite, No;
    #[ignore = "make failover"] sentinel_late_favourite: sentinel, Some(1), CrashWithLateFavourite, No;
    #[ignore = "make failover"] default_cluster_partial_partition: cuttable_cluster, None, PartialPartition, No;
    #[ignore = "make failover"] default_haproxy_first_forced: haproxy_first, None, Forced, No;
    #[ignore = "make failover"] default_haproxy_round_robin_restart_during_promotion: haproxy_round_robin, None, RestartDuringPromotion, No;
    #[ignore = "make failover"] default_haproxy_first_restart_during_promotion: haproxy_first, None, RestartDuringPromotion, No;
    #[ignore = "make failover"] default_haproxy_round_robin_freeze: haproxy_round_robin, None, FreezeUntilReplaced, No;
    #[ignore = "make failover"] default_haproxy_first_freeze: haproxy_first, None, FreezeUntilReplaced, No;
    #[ignore = "make failover"] one_address_promotion: one_address, Some(1), Forced, No;
    #[ignore = "make failover"] sentinel_crash_during_resize: sentinel, Some(2), Crash, Yes;
    #[ignore = "make failover"] sentinel_crash: sentinel, Some(2), Crash, No;
    #[ignore = "make failover"] sentinel_forced: sentinel, Some(2), Forced, No;
    #[ignore = "make failover"] sentinel_forced_during_resize: sentinel, Some(1), Forced, Yes;
    #[ignore = "make failover"] sentinel_partition: sentinel, Some(2), Partition, No;
    #[ignore = "make failover"] sentinel_partition_during_resize: sentinel, Some(2), Partition, Yes;
    #[ignore = "make failover"] sentinel_crash_with_one_confirmation: sentinel, Some(1), Crash, Yes;
    #[ignore = "make failover"] sentinel_runbook: sentinel, Some(1), Runbook, No;
    #[ignore = "make failover"] sentinel_runbook_during_resize: sentinel, Some(1), Runbook, Yes;
    #[ignore = "make failover"] cluster_crash: cluster, Some(1), Crash, No;
    #[ignore = "make failover"] cluster_crash_during_resize: cluster, Some(1), Crash, Yes;
    #[ignore = "make failover"] cluster_partition: cluster, Some(1), Partition, No;
    #[ignore = "make failover"] cluster_partition_during_resize: cluster, Some(1), Partition, Yes;
    #[ignore = "make failover"] cluster_runbook: cluster, Some(1), Runbook, No;
    #[ignore = "make failover"] cluster_runbook_during_resize: cluster, Some(1), Runbook, Yes;
}
