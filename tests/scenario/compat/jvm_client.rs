//! The existing JVM client, which can list a shard as both owned and revoking.

use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, RevokingReport, RevokingState, ShardRef, Status};
use rsc_testkit::{Api, Daemon, Member, RedisServer};

/// Returns the owner of the only shard, and a member that is waiting for a shard.
async fn two_members(api: &Api) -> (Member, Member) {
    let group = api.create_stream("orders", 1).await;
    let [mut owner, mut other] = ["jvm", "other"].map(|id| Member::without_instance_id(api, &group, id));
    owner.heartbeat().await;
    owner.heartbeat().await;
    other.heartbeat().await;
    assert_eq!((owner.owned.len(), other.owned.len()), (1, 0));
    (owner, other)
}

fn in_both_lists(owner: &mut Member, state: RevokingState) -> HeartbeatRequest {
    let shard = ShardRef { shard_index: 0 };
    let in_flight = u64::from(state != RevokingState::Revoked);
    let report = RevokingReport { shard, state, in_flight, acked_at: None };
    HeartbeatRequest { owned_shards: vec![shard], revoking_shards: vec![report], ..owner.request() }
}

#[tokio::test]
async fn revoking_entry_counts_in_a_leave() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (mut owner, mut other) = two_members(&daemon.api()).await;
    for (state, handed_over) in [(RevokingState::Draining, 0), (RevokingState::Revoked, 1)] {
        let leave =
            HeartbeatRequest { member_epoch: HeartbeatEpoch::LEAVE, ..in_both_lists(&mut owner, state) };
        assert_eq!(owner.send(&leave).await.status, Status::Ok);
        assert_eq!(other.heartbeat().await.assignment.assigned_shards.len(), handed_over, "{state:?}");
    }
}

#[tokio::test]
async fn owned_entry_counts_otherwise() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let (mut owner, mut other) = two_members(&api).await;
    let granted = owner.heartbeat().await.assignment.assigned_shards;
    for state in [RevokingState::Draining, RevokingState::Revoked] {
        let request = in_both_lists(&mut owner, state);
        assert_eq!(owner.send(&request).await.assignment.assigned_shards, granted, "{state:?}");
        assert!(other.heartbeat().await.assignment.assigned_shards.is_empty());
        assert_eq!(api.group(owner.group()).await.state, GroupState::Stable);
    }
}
