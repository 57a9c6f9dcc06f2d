//! After a coordinator is killed, its successor continues from the stored metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rsc_protocol::Status;
use rsc_protocol::admin::GroupState;
use rsc_testkit::{ConsumerFactory, Daemon, LoadBalancer, Member, RedisServer, settle};
use serde_json::Value;

/// Returns the counters that must never decrease.
fn counters(snapshot: &Value) -> [u64; 4] {
    ["metadataVersion", "groupEpoch", "assignmentEpoch", "storeRevision"]
        .map(|field| snapshot[field].as_u64().unwrap())
}

fn is_one_reader_per_shard(members: &[Member]) -> bool {
    let mut read = BTreeSet::new();
    members
        .iter()
        .flat_map(|member| member.owned.iter().chain(member.draining.keys()))
        .all(|s| read.insert(s))
}

#[tokio::test]
async fn rebalance_resumes_after_coordinator_crash() {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().start();
    let group = daemon.api().create_stream("orders", 6).await;
    let mut members: Vec<Member> =
        ["a", "b", "c"].map(|id| Member::new(&daemon.api(), &group, id)).into_iter().collect();
    let mut target = None;
    let mut before = redis.snapshot(&group).await.unwrap();
    for round in 0..5 {
        for index in 0..members.len() {
            let response = members[index].heartbeat().await;
            assert_eq!(response.status, Status::Ok, "{response:?}");
            daemon.kill();
            assert!(is_one_reader_per_shard(&members), "round {round}");
            let now = redis.snapshot(&group).await.unwrap();
            for (was, is) in counters(&before).into_iter().zip(counters(&now)) {
                assert!(is >= was, "{before} then {now}");
            }
            // The target is fixed once the last member has joined.
            if round > 0 {
                assert_eq!(target.get_or_insert(now["targetAssignments"].clone()), &now["targetAssignments"]);
            }
            before = now;
            daemon = Daemon::redis(&redis).long_lease().start();
            members.iter_mut().for_each(|member| member.connect_to(&daemon.api()));
        }
    }
    assert_eq!(daemon.api().group(&group).await.state, GroupState::Stable);
    assert!(members.iter().all(|member| member.owned.len() == 2 && member.draining.is_empty()));
}

#[tokio::test]
async fn random_crashes_cause_no_overlapping_reads() {
    let redis = RedisServer::start();
    let start = || Daemon::redis(&redis).lease(1_500, 3_000).start();
    let mut daemon = start();
    let group = daemon.api().create_stream("orders", 24).await;
    let balancer = LoadBalancer::new(&[&daemon.api()]);
    let mut factory = ConsumerFactory::new(&group, &balancer);
    // Frequent heartbeats make most kills interrupt a transaction.
    factory.interval = Duration::from_millis(20);
    factory.request_timeout = Duration::from_millis(500);
    let mut consumers = factory.start_many(6);
    settle(&daemon.api(), &group, &consumers, 24).await;

    let mut rng = rand::rng();
    let mut stopping = Vec::new();
    for kill in 0..10 {
        // Replace one member to trigger a rebalance.
        consumers.push(factory.start(&format!("n{kill}")));
        let removed = consumers.swap_remove(rng.random_range(0..consumers.len()));
        match kill % 3 {
            0 => stopping.push(tokio::spawn(removed.leave())),
            1 => stopping.push(tokio::spawn(removed.crash())),
            // Crash and restart with the same member id.
            _ => {
                let id = removed.id().to_owned();
                removed.crash().await;
                consumers.push(factory.start(&id));
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..300))).await;
        daemon.kill();
        daemon = start();
        balancer.set_backends(&[&daemon.api()]);
        // Occasionally let the coordinator run long enough to expire crashed members.
        if kill % 5 == 4 {
            settle(&daemon.api(), &group, &consumers, 24).await;
        }
    }
    for removed in stopping {
        removed.await.unwrap();
    }
    settle(&daemon.api(), &group, &consumers, 24).await;
    for consumer in consumers {
        consumer.leave().await;
    }
    factory.journal.expect_no_overlap();
    assert!(factory.journal.len() > 24, "{}", factory.journal.len());
}
