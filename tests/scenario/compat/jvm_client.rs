//! The existing JVM client, which can list a shard as both owned and revoking.

use rsc_protocol::admin::GroupState;
use rsc_protocol::{
    AssignedShard, HeartbeatEpoch, HeartbeatRequest, RevokingReport, RevokingState, ShardRef, Status,
};
use rsc_testkit::{Api, Daemon, Member, RedisServer, wait_until};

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

/// Sends heartbeats until `member` reads `count` shards, and returns their grants.
async fn heartbeat_until_owning(member: &mut Member, count: usize) -> Vec<AssignedShard> {
    let mut granted = Vec::new();
    wait_until("the member has its shards", async || {
        granted = member.heartbeat().await.assignment.assigned_shards;
        member.owned.len() == count
    })
    .await;
    granted
}

/// Returns the next heartbeat, which also lists one of the owned shards as revoking.
fn in_both_lists(owner: &mut Member, shard_index: u32, state: RevokingState) -> HeartbeatRequest {
    let shard = ShardRef { shard_index };
    let in_flight = u64::from(state != RevokingState::Revoked);
    let report = RevokingReport { shard, state, in_flight, acked_at: None };
    HeartbeatRequest { revoking_shards: vec![report], ..owner.request() }
}

#[tokio::test]
async fn revoking_entry_counts_in_a_leave() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let (mut owner, mut other) = two_members(&daemon.api()).await;
    for (state, handed_over) in [(RevokingState::Draining, 0), (RevokingState::Revoked, 1)] {
        let leave =
            HeartbeatRequest { member_epoch: HeartbeatEpoch::LEAVE, ..in_both_lists(&mut owner, 0, state) };
        assert_eq!(owner.send(&leave).await.status, Status::Ok);
        assert_eq!(other.heartbeat().await.assignment.assigned_shards.len(), handed_over, "{state:?}");
    }
}

#[tokio::test]
async fn owned_entry_counts_for_a_shard_that_returns_while_draining() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let [mut owner, mut other] = ["jvm", "other"].map(|id| Member::without_instance_id(&api, &group, id));
    owner.drains_slowly = true;
    heartbeat_until_owning(&mut owner, 2).await;
    other.heartbeat().await;
    heartbeat_until_owning(&mut owner, 1).await;
    let shard_index = *owner.draining.keys().next().unwrap();
    // The coordinator learns of the drain before the shard returns.
    owner.heartbeat().await;
    other.leave().await;
    let granted = heartbeat_until_owning(&mut owner, 2).await;

    for state in [RevokingState::Draining, RevokingState::Revoked] {
        let request = in_both_lists(&mut owner, shard_index, state);
        assert_eq!(owner.send(&request).await.assignment.assigned_shards, granted, "{state:?}");
        assert_eq!(api.group(&group).await.state, GroupState::Stable, "{state:?}");
    }
}
