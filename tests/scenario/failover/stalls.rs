//! A paused coordinator must not cause healthy members to expire (protocol: "Heartbeat
//! processing").

use std::time::Duration;

use rsc_testkit::{ConsumerFactory, Daemon, LoadBalancer, RedisServer, settle, wait_until};

const LEASE_MS: u64 = 4_000;

#[tokio::test]
async fn paused_coordinator_does_not_expire_members_of_peer() {
    let redis = RedisServer::start();
    let stalled = Daemon::redis(&redis).lease(LEASE_MS, 30_000).start();
    let other = Daemon::redis(&redis).lease(LEASE_MS, 30_000).start();
    let group = stalled.api().create_stream("orders", 6).await;
    let balancer = LoadBalancer::new(&[&stalled.api()]);
    let factory = ConsumerFactory::new(&group, &balancer);
    let consumers = factory.start_many(3);
    settle(&stalled.api(), &group, &consumers, 6).await;
    let before = other.api().group(&group).await;

    balancer.set_backends(&[&other.api()]);
    // Let requests to the first coordinator finish before pausing it.
    for consumer in &consumers {
        let ok_count = consumer.response_count("OK");
        wait_until("the peer has responded", async || consumer.response_count("OK") > ok_count + 1).await;
    }
    let transactions = async || {
        let view = stalled.api().actor_status(&group).await;
        view["transactions"].as_u64().unwrap()
    };
    let transactions_before = transactions().await;
    stalled.pause();
    tokio::time::sleep(Duration::from_millis(LEASE_MS).mul_f64(1.2)).await;
    stalled.resume();
    // The cached leases have ended, but the peer has renewed them.
    wait_until("the group is reloaded", async || {
        // A read triggers any overdue maintenance.
        stalled.api().group(&group).await;
        transactions().await > transactions_before
    })
    .await;
    balancer.set_backends(&[&stalled.api(), &other.api()]);
    settle(&stalled.api(), &group, &consumers, 6).await;
    let after = stalled.api().group(&group).await;
    assert_eq!((after.group_epoch, after.metadata_version), (before.group_epoch, before.metadata_version));
    for consumer in consumers {
        let stats = consumer.leave().await;
        assert_eq!(stats.responses.keys().map(String::as_str).collect::<Vec<_>>(), ["OK"], "{stats:?}");
    }
    factory.journal.expect_no_overlap();
}
