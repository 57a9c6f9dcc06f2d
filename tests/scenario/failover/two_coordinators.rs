//! Two coordinators that share state only through Redis.

use std::time::Instant;

use reqwest::StatusCode;
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, Status};
use rsc_testkit::{
    Api, ConsumerFactory, Daemon, LoadBalancer, Member, RedisServer, group_path, heartbeat_until_stable,
    join_request, monitoring_path, settle, wait_until,
};
use serde_json::json;

/// Returns whether the group's actor is running, or `None` if the group is unknown.
async fn is_served(api: &Api, group: &GroupKey) -> Option<bool> {
    let response = api.get(&format!("{}/actor", monitoring_path(group))).await;
    (response.status != StatusCode::NOT_FOUND).then(|| response.success()["running"] == true)
}

#[tokio::test]
async fn peer_discovers_created_and_deleted_groups() {
    let redis = RedisServer::start();
    let daemons = [Daemon::redis(&redis).long_lease().start(), Daemon::redis(&redis).long_lease().start()];
    let apis = daemons.each_ref().map(Daemon::api);
    for round in 0..2 {
        let (here, there) = (&apis[round], &apis[1 - round]);
        let group = here.create_stream(&format!("orders{round}"), 2).await;
        wait_until("the peer discovers the group", async || is_served(there, &group).await == Some(true))
            .await;
        let body = json!({"requestedBy": "test", "reason": "test"});
        here.delete(&group_path(&group), &body).await.success();
        wait_until("the peer drops the group", async || is_served(there, &group).await.is_none()).await;
        let response = there.heartbeat(&group, &join_request("late")).await;
        assert_eq!(response.status, rsc_protocol::Status::UnknownMemberId);
    }
}

#[tokio::test]
async fn peer_expires_members_of_crashed_coordinator() {
    let redis = RedisServer::start();
    let mut killed = Daemon::redis(&redis).lease(1_500, 3_000).start();
    let other = Daemon::redis(&redis).lease(1_500, 3_000).start();
    let group = killed.api().create_stream("orders", 6).await;
    // The peer loads the group while it is still empty.
    wait_until("the peer discovers the group", async || is_served(&other.api(), &group).await == Some(true))
        .await;
    let factory = ConsumerFactory::new(&group, &LoadBalancer::new(&[&killed.api()]));
    let consumers = factory.start_many(3);
    settle(&killed.api(), &group, &consumers, 6).await;
    killed.kill();
    for consumer in consumers {
        consumer.crash().await;
    }
    // The peer has no member deadlines scheduled. Reading the group triggers maintenance.
    let api = other.api();
    wait_until("all members expire", async || api.group(&group).await.live_members == 0).await;
    let snapshot = redis.snapshot(&group).await.unwrap();
    for (id, member) in snapshot["members"].as_object().unwrap() {
        assert_eq!(
            (&member["state"], &member["termination"]),
            (&json!("EXPIRED"), &json!("LEASE_EXPIRED")),
            "{id}"
        );
    }
    let successor = ConsumerFactory::new(&group, &LoadBalancer::new(&[&api])).start("successor");
    settle(&api, &group, &[successor], 6).await;
    factory.journal.expect_no_overlap();
}

/// Renewals do not change the metadata version, so heartbeats cannot reveal their loss. An idle
/// peer has to detect it from the versions that it polled.
#[tokio::test]
async fn idle_peer_detects_lost_renewals() {
    let redis = RedisServer::start();
    let mut serving = Daemon::redis(&redis).lease(3_000, 30_000).start();
    let watching = Daemon::redis(&redis).lease(3_000, 30_000).start();
    let api = serving.api();
    let group = api.create_stream("orders", 4).await;
    let mut members = vec![Member::new(&api, &group, "a"), Member::new(&api, &group, "b")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let started = Instant::now();
    let key = Keys::default().metadata(&group);
    let mut dump = redis.dump(&key).await.unwrap();
    // Take the dump after the peer's startup grace period, then continue for more than a lease.
    let mut dumped_at = None;
    wait_until("the leases in the dump have ended", async || {
        for member in &mut members {
            assert_eq!(member.heartbeat().await.status, Status::Ok);
        }
        if dumped_at.is_none() && started.elapsed().as_millis() > 3_500 {
            dump = redis.dump(&key).await.unwrap();
            dumped_at = Some(Instant::now());
        }
        dumped_at.is_some_and(|at| at.elapsed().as_millis() > 3_500)
    })
    .await;
    serving.kill();
    redis.restore(&key, &dump).await;
    let kept = members[0].owned.clone();
    let (a, b) = members.split_at_mut(1);
    b[0].connect_to(&watching.api());
    let response = b[0].heartbeat().await;
    // The peer has seen a newer version, so it starts a correction.
    assert_eq!(response.status, Status::RevokePending, "the member must not expire: {response:?}");
    let assigned = response.assignment.assigned_shards.iter().map(|shard| shard.shard_index);
    assert!(assigned.into_iter().all(|shard| !kept.contains(&shard)), "a still reads {kept:?}: {response:?}");
    a[0].connect_to(&watching.api());
    assert_eq!(a[0].heartbeat().await.status, Status::RevokePending);
    assert_eq!(a[0].owned, kept);
    wait_until("the correction ends", async || {
        let mut statuses = Vec::new();
        for member in a.iter_mut().chain(b.iter_mut()) {
            statuses.push(member.heartbeat().await.status);
        }
        statuses.iter().all(|status| *status == Status::Ok)
    })
    .await;
    assert_eq!((a[0].owned.len(), b[0].owned.len()), (2, 2));
}
