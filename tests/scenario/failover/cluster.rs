//! Failover and slot migration on Redis Cluster.

use rsc_protocol::keys::Keys;
use rsc_protocol::resize::MigrationState;
use rsc_testkit::{ConsumerFactory, Daemon, DaemonBuilder, LoadBalancer, RedisCluster, Stream, settle};
use serde_json::json;

use crate::support::wait_for_heartbeats;

const LEASE_MS: u64 = 6_000;

fn daemon(cluster: &RedisCluster) -> DaemonBuilder {
    Daemon::builder(&["--redis-mode", "cluster"])
        // Two seed nodes are enough to discover the others.
        .set("redis", "urls", &cluster.urls()[..2].join(","))
        .lease(LEASE_MS, 30_000)
        .short_routing_ttl()
        .set("redis", "command-timeout", "600ms")
        .set("redis", "connect-timeout", "600ms")
}

#[tokio::test]
async fn group_survives_master_failure() {
    let cluster = RedisCluster::start();
    let (one, other) = (daemon(&cluster).start(), daemon(&cluster).start());
    let group = one.api().create_stream("orders", 6).await;
    let factory = ConsumerFactory::new(&group, &LoadBalancer::new(&[&one.api(), &other.api()]));
    let consumers = factory.start_many(3);
    settle(&one.api(), &group, &consumers, 6).await;
    let key = Keys::default().metadata(&group);
    let (slot, master) = (cluster.slot_of(&key), cluster.master_of(&key));
    cluster.kill(master);
    let cluster = tokio::task::spawn_blocking(move || {
        cluster.wait_for_failover(slot, master);
        cluster
    })
    .await
    .unwrap();
    wait_for_heartbeats(&consumers).await;
    settle(&one.api(), &group, &consumers, 6).await;
    let double = factory.journal.overlaps(LEASE_MS * 1_000);
    assert!(double.is_empty(), "{double:?}");
    for consumer in consumers {
        consumer.leave().await;
    }
    drop(cluster);
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn reshards_while_slots_migrate() {
        let cluster = RedisCluster::start();
        let (one, other) = (daemon(&cluster).start(), daemon(&cluster).start());
        let stream = Stream::create(&one.api(), "orders", 6, &["billing", "audit"]).await;
        let factories: Vec<_> = stream
            .groups
            .iter()
            .map(|group| ConsumerFactory::new(group, &LoadBalancer::new(&[&one.api(), &other.api()])))
            .collect();
        let consumers: Vec<_> = factories.iter().map(|factory| factory.start_many(2)).collect();
        let settled = async |shards: usize| {
            for (factory, consumers) in factories.iter().zip(&consumers) {
                settle(&one.api(), &factory.group, consumers, shards).await;
            }
        };
        settled(6).await;
        for (number, (target, retire)) in [(20, "KEEP"), (4, "DELETE"), (9, "KEEP")].into_iter().enumerate() {
            // Each iteration moves a different slot: metadata, index, then a shard.
            let moved = [Keys::default().metadata(stream.group()), Keys::default().groups(), stream.key(3)];
            let slot = cluster.slot_of(&moved[number]);
            let from = cluster.master_of_slot(slot);
            let to = cluster.masters().into_iter().find(|master| *master != from).unwrap();
            let moving = cluster.start_slot_move(slot, to);
            let body = json!({
                "targetShardCount": target, "requestedBy": "test", "reason": "test", "retire": retire
            });
            let scaling = stream.try_scale(&body);
            let finishing = async {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                tokio::task::block_in_place(|| moving.finish());
            };
            let (response, ()) = tokio::join!(scaling, finishing);
            // The request may fail during the slot migration. A retry resumes it.
            let id = if response.status.is_success() {
                response.json()["migrations"][0]["reshardingId"].as_str().unwrap().to_owned()
            } else {
                stream.scale_with(target, &json!({"retire": retire})).await.resharding_id
            };
            stream.wait_for(&id, MigrationState::Deprecated).await;
            settled(usize::try_from(target).unwrap()).await;
        }
        let left: Vec<u32> = (0..25)
            .filter(|shard| {
                cluster.command_for::<u64>(&stream.key(*shard), &["EXISTS", &stream.key(*shard)]) == 1
            })
            .collect();
        assert_eq!(left, (0..9).collect::<Vec<_>>());
        for factory in &factories {
            factory.journal.expect_no_overlap();
        }
        for consumer in consumers.into_iter().flatten() {
            consumer.leave().await;
        }
    }
}
