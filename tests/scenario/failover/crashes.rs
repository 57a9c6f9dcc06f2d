//! After a coordinator is killed, its successor continues from the stored metadata.

use std::collections::BTreeSet;

use rsc_protocol::Status;
use rsc_protocol::admin::GroupState;
use rsc_testkit::{Daemon, Member, RedisServer};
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

mod priority {
    use super::*;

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
                    assert_eq!(
                        target.get_or_insert(now["targetAssignments"].clone()),
                        &now["targetAssignments"]
                    );
                }
                before = now;
                daemon = Daemon::redis(&redis).long_lease().start();
                members.iter_mut().for_each(|member| member.connect_to(&daemon.api()));
            }
        }
        assert_eq!(daemon.api().group(&group).await.state, GroupState::Stable);
        assert!(members.iter().all(|member| member.owned.len() == 2 && member.draining.is_empty()));
    }
}
