//! Waiting heartbeats (protocol 4.5) on the running daemon: recorded at once, answered when there is news.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::{
    Api, Daemon, DaemonBuilder, Member, RawConnection, RedisServer, group_path, heartbeat_and_disconnect,
    heartbeat_until_stable, wait_until,
};
use rsc_protocol::{ErrorCode, GroupKey, HeartbeatRequest, HeartbeatResponse, RevokingState, Status};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// Heartbeats wait for so long at most; nobody expires.
fn with_interval(redis: &RedisServer, interval: &str) -> DaemonBuilder {
    Daemon::redis(redis).lease(600_000, 600_000).set("coordination", "heartbeat-interval", interval)
}

/// Heartbeats wait longer than any test does: an answer that comes was let go by what happened.
fn with_long_interval(redis: &RedisServer) -> DaemonBuilder {
    with_interval(redis, "190s")
}

/// A heartbeat whose answer is held back; the member comes back with it.
type LongPoll = JoinHandle<(Member, HeartbeatResponse)>;

/// What is recorded of a member's last heartbeat.
async fn lease_state(redis: &RedisServer, group: &GroupKey, id: &str) -> Value {
    let lease_only = redis.metadata_field(group, &format!("live:{id}")).await;
    match lease_only {
        Some(text) => serde_json::from_str(&text).unwrap(),
        None => redis.snapshot(group).await.unwrap()["members"][id].clone(),
    }
}

/// Sends the member's next heartbeat, which may wait for an hour, and comes back when it is recorded.
async fn start_long_poll(redis: &RedisServer, mut member: Member) -> LongPoll {
    let request = HeartbeatRequest { wait_ms: Some(3_600_000), ..member.request() };
    let (group, id, sequence) = (member.group().clone(), member.id().to_owned(), request.sequence);
    let poll = tokio::spawn(async move {
        let response = member.send(&request).await;
        (member, response)
    });
    wait_until("the heartbeat is recorded", async || {
        lease_state(redis, &group, &id).await["sequence"].as_u64() == sequence
    })
    .await;
    poll
}

/// Members `a` and `b`, each with one of two shards.
async fn two_readers(api: &Api) -> (GroupKey, Member, Member) {
    let group = api.create_stream("orders", 2).await;
    let mut members = [Member::new(api, &group, "a"), Member::new(api, &group, "b")];
    heartbeat_until_stable(api, &group, &mut members).await;
    let [mut a, mut b] = members;
    // Whatever was said last, they know it.
    a.heartbeat().await;
    b.heartbeat().await;
    (group, a, b)
}

fn shards(refs: &[rsc_protocol::ShardRef]) -> BTreeSet<u32> {
    refs.iter().map(|shard| shard.shard_index).collect()
}

#[tokio::test]
async fn the_answer_says_how_long_it_may_be_held_back_and_is_when_there_is_no_news() {
    let redis = RedisServer::start();
    // A third of the lease, or an interval where that is less.
    let daemon =
        Daemon::redis(&redis).lease(7_500, 60_000).set("coordination", "heartbeat-interval", "3s").start();
    let api = daemon.api();
    let compatibility = api.get("/coord/v1/monitoring/compatibility").await.success();
    assert_eq!(compatibility["waitingHeartbeats"], true);
    let group = api.create_stream("orders", 2).await;
    let mut member = Member::new(&api, &group, "a");
    assert_eq!(member.heartbeat().await.max_wait_ms, 2_500);
    // However long the next one takes to start: nobody is there to expire the member.
    drop(daemon);
    let daemon = with_interval(&redis, "700ms").start();
    let api = daemon.api();
    member.connect_to(&api);
    assert_eq!(member.heartbeat().await.max_wait_ms, 700);
    for (wait_ms, expected_ms) in [(400, 400), (3_600_000, 700)] {
        let request = HeartbeatRequest { wait_ms: Some(wait_ms), ..member.request() };
        let started = Instant::now();
        let response = member.send(&request).await;
        // Those that end together may end a little early.
        assert!(started.elapsed() >= Duration::from_millis(expected_ms - 25), "{:?}", started.elapsed());
        assert_eq!((response.status, response.response_to), (Status::Ok, request.request_id));
        assert_eq!(member.owned.len(), 2);
    }
    assert_eq!(api.metric("rsc_heartbeats_waiting").await, 0.0);
}

/// A hand-over in which nobody waits for a clock: the owner learns at once that it has to give a shard back, the newcomer that it
/// may read it.
#[tokio::test]
async fn who_gives_a_shard_back_and_who_gets_it_learn_it_at_once() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let mut owner = Member::new(&api, &group, "owner");
    owner.heartbeat().await;
    owner.heartbeat().await;
    let owner = start_long_poll(&redis, owner).await;
    let mut newcomer = Member::new(&api, &group, "newcomer");
    assert_eq!(newcomer.heartbeat().await.assignment.pending_shards.len(), 1);
    let (mut owner, response) = owner.await.unwrap();
    assert_eq!((response.status, owner.owned.len()), (Status::Ok, 1));
    let moved = shards(&response.assignment.revoking_shards);
    assert_eq!(moved, owner.draining.keys().copied().collect());
    let newcomer = start_long_poll(&redis, newcomer).await;
    assert!(!newcomer.is_finished(), "it is still being read");
    owner.heartbeat().await;
    let (newcomer, grant) = newcomer.await.unwrap();
    assert_eq!((grant.status, &newcomer.owned), (Status::Ok, &moved));
    // What the answer grants is recorded like any other grant, and the state is the newest.
    let snapshot = redis.snapshot(&group).await.unwrap();
    assert_eq!(grant.metadata_version, snapshot["metadataVersion"].as_u64().unwrap());
    let granted = &snapshot["members"]["newcomer"]["grantedAssignment"];
    assert_eq!(granted[0]["shardIndex"].as_u64(), moved.first().map(|shard| u64::from(*shard)), "{granted}");
}

#[tokio::test]
async fn what_a_member_waits_for_is_news_to_it() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).start();
    let (_, a, mut b) = two_readers(&daemon.api()).await;
    let (own, others) = (a.owned.clone(), b.owned.clone());
    let poll = start_long_poll(&redis, a).await;
    // Leaves, with records in flight.
    b.epoch = rsc_protocol::heartbeat::EPOCH_LEAVE;
    b.draining = std::mem::take(&mut b.owned).into_iter().map(|it| (it, RevokingState::Draining)).collect();
    let request = b.request();
    daemon.api().heartbeat(b.group(), &request).await;
    let (a, response) = poll.await.unwrap();
    assert_eq!((shards(&response.assignment.pending_shards), &a.owned), (others, &own));
    let poll = start_long_poll(&redis, a).await;
    b.finish_drains();
    let request = b.request();
    daemon.api().heartbeat(b.group(), &request).await;
    assert_eq!(poll.await.unwrap().0.owned.len(), 2);
}

#[tokio::test]
async fn whose_membership_ends_learns_it_at_once() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).start();
    let api = daemon.api();
    let (group, a, b) = two_readers(&api).await;
    let (a, b) = (start_long_poll(&redis, a).await, start_long_poll(&redis, b).await);
    let body = json!({"requestedBy": "test", "reason": "test", "force": true});
    api.delete(&format!("{}/members/a", group_path(&group)), &body).await.success();
    let (_, response) = a.await.unwrap();
    assert_eq!(response.status, Status::FencedMemberEpoch, "{}", response.reason);
    // What `a` read is on hold: nothing that `b` could read, but something that it waits for.
    let (b, response) = b.await.unwrap();
    assert_eq!((response.status, response.assignment.pending_shards.len()), (Status::Ok, 1));
    let b = start_long_poll(&redis, b).await;
    api.delete(&group_path(&group), &body).await.success();
    assert_eq!(b.await.unwrap().1.status, Status::UnknownMemberId);
}

/// The lease is that of the heartbeat, not of its answer.
#[tokio::test]
async fn the_lease_is_counted_from_the_heartbeat_however_long_its_answer_is_held_back() {
    let redis = RedisServer::start();
    let daemon = with_interval(&redis, "4s").start();
    let (group, a, _) = two_readers(&daemon.api()).await;
    let before = lease_state(&redis, &group, "a").await;
    let poll = start_long_poll(&redis, a).await;
    let stored = lease_state(&redis, &group, "a").await;
    assert!(!poll.is_finished(), "recorded before it is answered");
    assert!(stored["memberLeaseExpiresAt"].as_str() > before["memberLeaseExpiresAt"].as_str());
    let (_, response) = poll.await.unwrap();
    assert_eq!(lease_state(&redis, &group, "a").await, stored, "the answer renews nothing");
    assert_eq!(response.assignment_lease_ms, 540_000, "to be counted from sending");
}

#[tokio::test]
async fn one_heartbeat_of_a_member_waits() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).start();
    let api = daemon.api();
    let (group, mut member, _) = two_readers(&api).await;
    let send = |request: &HeartbeatRequest| {
        let (api, group, request) = (api.clone(), group.clone(), request.clone());
        tokio::spawn(async move { api.heartbeat(&group, &request).await })
    };
    let is_parked = async || api.metric("rsc_heartbeats_waiting").await == 1.0;
    let late = member.request();
    let first = HeartbeatRequest { wait_ms: Some(180_000), ..member.request() };
    let original = send(&first);
    wait_until("it waits", is_parked).await;
    // The network brings it twice: the copy is the newer one.
    let copy = send(&first);
    assert_eq!(original.await.unwrap().status, Status::Retry);
    wait_until("the copy waits", is_parked).await;
    // One that comes late is told so, and ends nothing.
    assert_eq!(send(&late).await.unwrap().status, Status::Retry);
    assert!(!copy.is_finished());
    // The next one, which does not wait.
    let next = send(&member.request()).await.unwrap();
    assert_eq!((next.status, next.assignment.assigned_shards.len()), (Status::Ok, 1));
    assert_eq!(copy.await.unwrap().status, Status::Retry);
}

#[tokio::test]
async fn a_client_that_tells_no_incarnation_may_wait_too() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let mut member = Member::without_instance_id(&api, &group, "a");
    member.heartbeat().await;
    member.heartbeat().await;
    let mut newer = member.clone();
    let request = HeartbeatRequest { wait_ms: Some(180_000), ..member.request() };
    let poll = tokio::spawn(async move { member.send(&request).await });
    wait_until("it waits", async || api.metric("rsc_heartbeats_waiting").await == 1.0).await;
    assert_eq!(newer.heartbeat().await.status, Status::Ok);
    assert_eq!(poll.await.unwrap().status, Status::Retry);
}

#[tokio::test]
async fn terminating_answers_all_that_wait() {
    let redis = RedisServer::start();
    let mut daemon = with_long_interval(&redis).start();
    let api = daemon.api();
    let (group, mut a, mut b) = two_readers(&api).await;
    let mut connections = Vec::new();
    for member in [&mut a, &mut b] {
        let request = HeartbeatRequest { wait_ms: Some(180_000), ..member.request() };
        let target = format!("{}/members/{}/heartbeat", group_path(&group), member.id());
        let mut connection = RawConnection::open(daemon.address()).await;
        let body = serde_json::to_string(&request).unwrap();
        connections.push(tokio::spawn(async move { connection.request("POST", &target, &body).await }));
    }
    wait_until("both wait", async || api.metric("rsc_heartbeats_waiting").await == 2.0).await;
    let started = Instant::now();
    daemon.terminate();
    for connection in connections {
        let response = connection.await.unwrap();
        assert_eq!(
            (response.status, response.json()["errorCode"].as_str()),
            (503, Some("COORDINATOR_TERMINATING"))
        );
        assert!(!response.header("retry-after").is_empty());
    }
    assert!(daemon.wait_for_exit().success());
    assert!(started.elapsed() < Duration::from_secs(20), "nobody was cut off: {:?}", started.elapsed());
}

/// A client that hangs up costs nobody anything: neither its own next heartbeat nor, for longer than a wait, any memory.
#[tokio::test]
async fn a_client_that_hangs_up_is_forgotten() {
    let redis = RedisServer::start();
    let daemon = with_interval(&redis, "6s").start();
    let api = daemon.api();
    let (group, mut a, _) = two_readers(&api).await;
    let request = HeartbeatRequest { wait_ms: Some(6_000), ..a.request() };
    heartbeat_and_disconnect(daemon.address(), &group, &request).await;
    wait_until("it waits", async || api.metric("rsc_heartbeats_waiting").await == 1.0).await;
    wait_until("it is forgotten", async || api.metric("rsc_heartbeats_waiting").await == 0.0).await;
    // Whoever hung up and comes back is served as if nothing had been.
    let request = HeartbeatRequest { wait_ms: Some(6_000), ..a.request() };
    heartbeat_and_disconnect(daemon.address(), &group, &request).await;
    let response = a.heartbeat().await;
    assert_eq!((response.status, a.owned.len()), (Status::Ok, 1));
}

/// What one coordinator records lets those go who wait with the other one.
#[tokio::test]
async fn a_change_recorded_by_another_coordinator_ends_the_waiting() {
    let redis = RedisServer::start();
    let daemons = [with_long_interval(&redis).start(), with_long_interval(&redis).start()];
    let [here, there] = daemons.each_ref().map(Daemon::api);
    let group = here.create_stream("orders", 2).await;
    let mut owner = Member::new(&here, &group, "owner");
    owner.heartbeat().await;
    // Both serve the group, as behind a load balancer.
    owner.connect_to(&there);
    owner.heartbeat().await;
    owner.connect_to(&here);
    owner.heartbeat().await;
    let owner = start_long_poll(&redis, owner).await;
    let mut newcomer = Member::new(&there, &group, "newcomer");
    newcomer.heartbeat().await;
    let (mut owner, _) = owner.await.unwrap();
    assert_eq!((owner.owned.len(), owner.draining.len()), (1, 1));
    let newcomer = start_long_poll(&redis, newcomer).await;
    owner.heartbeat().await;
    let (newcomer, grant) = newcomer.await.unwrap();
    assert_eq!((grant.status, newcomer.owned.len()), (Status::Ok, 1));
}

/// Whoever may not wait is answered at once, as if it had not asked; whoever asks for nonsense is told.
#[tokio::test]
async fn limits_of_waiting() {
    let redis = RedisServer::start();
    let daemon = with_long_interval(&redis).set("coordination", "mailbox-capacity", "1").start();
    let api = daemon.api();
    let (group, a, mut b) = two_readers(&api).await;
    let poll = start_long_poll(&redis, a).await;
    // As many wait as may wait for a turn.
    let request = HeartbeatRequest { wait_ms: Some(180_000), ..b.request() };
    assert_eq!(b.send(&request).await.status, Status::Ok);
    assert!(!poll.is_finished());
    // A join is in a hurry, and so is a leaver.
    let mut newcomer = Member::new(&api, &group, "c");
    let join = HeartbeatRequest { wait_ms: Some(180_000), ..newcomer.request() };
    assert_eq!(newcomer.send(&join).await.status, Status::Ok);
    newcomer.epoch = rsc_protocol::heartbeat::EPOCH_LEAVE;
    let leave = HeartbeatRequest { wait_ms: Some(180_000), ..newcomer.request() };
    assert_eq!(api.heartbeat(&group, &leave).await.status, Status::Ok);
    let path = format!("{}/members/b/heartbeat", group_path(&group));
    for invalid in [json!(-1), json!("3s"), json!(1.5)] {
        let mut body = serde_json::to_value(b.request()).unwrap();
        body["waitMs"] = invalid;
        let response = api.post(&path, &body).await.expect_error(ErrorCode::InvalidRequest);
        assert!(response.contains("waitMs"), "{response}");
    }
}
