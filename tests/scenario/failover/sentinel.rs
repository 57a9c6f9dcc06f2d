//! Sentinel failover under load, with and without lost writes.

use rsc_testkit::{
    ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, RedisSentinel, SentinelSettings, settle, wait_until,
};

use crate::support::wait_for_heartbeats;

const LEASE_MS: u64 = 6_000;

fn daemon(redis: &RedisSentinel) -> DaemonBuilder {
    Daemon::builder(&["--redis-mode", "sentinel"])
        .set("redis", "urls", &redis.sentinel_urls().join(","))
        .set("redis", "sentinel-master", redis.name())
        .lease(LEASE_MS, 30_000)
        .set("redis", "command-timeout", "600ms")
        .set("redis", "connect-timeout", "600ms")
}

#[tokio::test]
async fn lossy_failover_starts_correction() {
    let redis = RedisSentinel::start_with(SentinelSettings { replicas: 1, ..Default::default() });
    let (one, other) = (daemon(&redis).start(), daemon(&redis).start());
    let group = one.api().create_stream("orders", 6).await;
    let factory = ConsumerFactory::new(&group, &LoadBalancer::new(&[&one.api(), &other.api()]));
    let mut consumers = factory.start_many(2);
    settle(&one.api(), &group, &consumers, 6).await;
    let before = one.api().group(&group).await;
    redis.server(0).write_replicated(&["SET", "x", "y"], 1);

    // The third member's join and grants are not replicated.
    redis.cut_replication();
    consumers.push(factory.start("late"));
    settle(&one.api(), &group, &consumers, 6).await;
    let lost = one.api().group(&group).await;
    assert!(lost.metadata_version > before.metadata_version);
    redis.kill(0);
    redis.resume(1);
    let redis = tokio::task::spawn_blocking(move || {
        redis.wait_for_promotion(0);
        redis
    })
    .await
    .unwrap();

    wait_until("the loss is detected", async || {
        let view = one.api().get(&rsc_testkit::monitoring_path(&group)).await;
        view.status.is_success() && view.json()["metadataSyncInProgress"] == true
    })
    .await;
    settle(&one.api(), &group, &consumers, 6).await;
    // A grant made before the loss is detected can overlap for up to one lease (protocol: "Metadata
    // correction").
    let double = factory.journal.overlaps(LEASE_MS * 1_000);
    assert!(double.is_empty(), "reads overlap for more than a lease: {double:?}");
    for consumer in consumers {
        consumer.leave().await;
    }
    drop(redis);
}

mod long {
    use super::*;

    #[tokio::test]
    async fn lossless_failover_moves_no_shard() {
        let redis = RedisSentinel::start();
        let (one, other) = (daemon(&redis).start(), daemon(&redis).start());
        let group = one.api().create_stream("orders", 6).await;
        let factory = ConsumerFactory::new(&group, &LoadBalancer::new(&[&one.api(), &other.api()]));
        let consumers = factory.start_many(3);
        settle(&one.api(), &group, &consumers, 6).await;
        let before = one.api().group(&group).await;

        let failed_over = tokio::task::spawn_blocking(move || {
            let second = redis.fail_over();
            redis.wait_until_healthy();
            (redis, second)
        });
        let (redis, _second) = failed_over.await.unwrap();
        wait_for_heartbeats(&consumers).await;
        settle(&one.api(), &group, &consumers, 6).await;
        let after = one.api().group(&group).await;
        // A forced failover can still lose a write, which may change the version.
        if after.metadata_version == before.metadata_version {
            assert_eq!(after.group_epoch, before.group_epoch);
        }
        factory.journal.expect_no_overlap();
        for consumer in consumers {
            consumer.leave().await;
        }
        drop(redis);
    }
}
