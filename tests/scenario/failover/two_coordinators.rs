//! Two coordinators that share state only through Redis.

use std::time::Instant;

use rsc_protocol::Status;
use rsc_protocol::keys::Keys;
use rsc_testkit::{Daemon, Member, RedisServer, heartbeat_until_stable, wait_until};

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
