//! The four commit outcomes: applied, conflict, unknown and not applied.

use std::time::Duration;

use rsc_group_core::Group;
use rsc_protocol::instance::ActorState;
use rsc_protocol::{Epoch, HeartbeatEpoch, MetadataVersion, Status, StoreRevision};

use crate::Coordinator;
use crate::tests::*;

/// Metadata version, group epoch and revision, plus each member's ID, epoch and shards.
type Fingerprint = ((MetadataVersion, Epoch, StoreRevision), Vec<(String, Epoch, Vec<u32>)>);

/// Extracts the deterministic parts of a group, for comparing runs.
fn fingerprint(group: &Group) -> Fingerprint {
    let members = group
        .members
        .iter()
        .map(|(id, member)| (id.clone(), member.lease.member_epoch, member.ownership().iter().collect()))
        .collect();
    ((group.metadata_version, group.group_epoch, group.store_revision), members)
}

type Fixture = (std::sync::Arc<FaultyStore>, Coordinator, MemberState);

async fn with_one_member(server: &RedisServer) -> Fixture {
    // A long TTL makes a leaked mutex fail the test instead of expiring.
    with_one_member_in(server.store_with(Duration::from_hours(1))).await
}

async fn with_one_member_in(store: Arc<dyn GroupStore>) -> Fixture {
    let store = FaultyStore::new(store);
    let coordinator = start(long_lease("a"), &store);
    create(&coordinator, &orders(), 4).await;
    let mut member = MemberState::new("m1");
    member.heartbeat_ok(&coordinator, &orders()).await;
    member.heartbeat_ok(&coordinator, &orders()).await;
    (store, coordinator, member)
}

#[test]
fn applies_join_once_after_unknown_outcome() {
    with_real_clock(async {
        let server = RedisServer::start();
        let mut expected = None;
        for fault in [None, Some(Fault::ReplyLost), Some(Fault::RequestLost)] {
            let (store, coordinator, _) = with_one_member(&server).await;
            let commits = store.calls("commit");
            if let Some(fault) = fault {
                store.fail_next("commit", fault);
            }
            let mut joining = MemberState::new("m2");
            let response = joining.heartbeat_ok(&coordinator, &orders()).await;
            assert!(store.all_faults_fired());
            let group = stored_group(&coordinator, &orders()).await;
            assert_eq!(response.metadata_version, group.metadata_version, "{fault:?}");
            assert_eq!(
                response.member_epoch,
                HeartbeatEpoch(2 + 1),
                "{fault:?}: epoch 1 at creation, 2 for m1, 3 for m2"
            );
            assert_eq!(
                &fingerprint(&group),
                expected.get_or_insert_with(|| fingerprint(&group)),
                "{fault:?}"
            );
            let made = store.calls("commit") - commits;
            let needed = if fault == Some(Fault::RequestLost) { 2 } else { 1 };
            assert_eq!(made, needed, "{fault:?}");
            let status = coordinator.queries().actor(&orders()).await.unwrap();
            assert_eq!(status.unknown_outcomes, u64::from(fault.is_some()));
            // The actor's cache matches the store.
            joining.heartbeat_ok(&coordinator, &orders()).await;
            coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
            let _: () = server.run(redis::cmd("FLUSHALL").arg("SYNC"));
        }
    });
}

#[test]
fn applies_release_once_after_unknown_outcome() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (store, coordinator, mut m1) = with_one_member(&server).await;
        let mut m2 = MemberState::new("m2");
        m2.heartbeat_ok(&coordinator, &orders()).await;
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(m1.draining.len(), 2, "two of m1's four shards are revoked");
        store.fail_next("commit", Fault::ReplyLost);
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert!(store.all_faults_fired());
        let granted = m2.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(granted.assignment.assigned_shards.len(), 2);
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!(group.owners().len(), 4);
    });
}

#[test]
fn retry_does_not_replay_older_heartbeat() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (store, coordinator, mut m1) = with_one_member(&server).await;
        let peer = start(long_lease("b"), &server.store());
        let mut m2 = MemberState::new("m2");
        m2.heartbeat_ok(&coordinator, &orders()).await;
        // Without sequence numbers, only arrival order distinguishes m1's reports: first it owns
        // four shards, then it has released two.
        let mut still_reading = m1.request();
        m1.heartbeat_ok(&coordinator, &orders()).await;
        let mut released = m1.request();
        assert_eq!((still_reading.owned_shards.len(), released.owned_shards.len()), (4, 2));
        for request in [&mut still_reading, &mut released] {
            request.sequence = None;
        }
        let send = |id: &'static str, request| {
            let coordinator = coordinator.clone();
            let group = orders();
            tokio::task::spawn_local(async move { coordinator.heartbeat(&group, id, request).await })
        };
        let committed = store.calls("commit");
        store.block("commit");
        let first = send("m2", m2.request());
        eventually("a transaction is running", || async { store.calls("commit") > committed }).await;
        let older = send("m1", still_reading);
        wait_until_queued(&coordinator, 1).await;
        let newer = send("m1", released);
        wait_until_queued(&coordinator, 2).await;

        // m2's commit succeeds. The reply to m1's commit is lost, and the actor notices only after
        // the peer has granted the released shards to m2.
        store.fail_next("commit", Fault::Pass);
        store.fail_next("commit", Fault::ReplyLost);
        store.block("lost");
        store.unblock("commit");
        first.await.unwrap().unwrap();
        eventually("the commit is applied", || async { store.calls("lost") == 1 }).await;
        let granted = m2.heartbeat_ok(&peer, &orders()).await;
        assert_eq!(granted.assignment.assigned_shards.len(), 2);
        store.unblock("lost");

        assert_eq!(older.await.unwrap().unwrap().status, Status::Retry);
        assert_eq!(newer.await.unwrap().unwrap().status, Status::Ok);
        assert!(store.all_faults_fired());
        assert!(stored_group(&coordinator, &orders()).await.members["m1"].is_live());
    });
}

#[test]
fn unsent_commit_is_retryable() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (store, coordinator, mut m1) = with_one_member(&server).await;
        let before = stored_group(&coordinator, &orders()).await;
        store.fail_next("commit", Fault::NotSent);
        assert_eq!(code(m1.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        assert_eq!(stored_group(&coordinator, &orders()).await, before);
        m1.heartbeat_ok(&coordinator, &orders()).await;
        let status = coordinator.queries().actor(&orders()).await.unwrap();
        assert_eq!((status.state, status.error_code), (ActorState::Idle, None));
    });
}

#[test]
fn rejected_write_is_retryable() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (_, coordinator, mut m1) = with_one_member(&server).await;
        server.exec(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
        assert_eq!(code(m1.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        server.exec(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
        m1.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn unverifiable_commit_fails() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (store, coordinator, _) = with_one_member(&server).await;
        store.fail_next("commit", Fault::ReplyLost);
        // The first load succeeds; the reload after the lost reply fails.
        store.block("commit");
        let mut joining = MemberState::new("m2");
        let request = joining.request();
        let again = request.clone();
        let heartbeat = {
            let coordinator = coordinator.clone();
            let group = orders();
            tokio::task::spawn_local(async move { coordinator.heartbeat(&group, "m2", request).await })
        };
        let commits = store.calls("commit");
        eventually("the commit starts", || async { store.calls("commit") > commits }).await;
        store.fail_next("lock_and_load", Fault::NotSent);
        store.unblock("commit");
        assert_eq!(code(heartbeat.await.unwrap()), "REDIS_UNAVAILABLE");
        // The commit was applied, so repeating the join returns the same result.
        let version = stored_group(&coordinator, &orders()).await.metadata_version;
        let response = coordinator.heartbeat(&orders(), "m2", again).await.unwrap();
        assert_eq!(response.status, Status::Ok);
        assert_eq!((response.member_epoch, response.metadata_version), (HeartbeatEpoch(3), version));
    });
}

#[test]
fn lock_timeout_after_unknown_outcome_is_an_error() {
    with_paused_clock(async {
        let memory = long_mutex_store();
        let (store, coordinator, _) = with_one_member_in(memory.clone()).await;
        store.block("lost");
        store.fail_next("commit", Fault::ReplyLost);
        let heartbeat = spawn_join(&coordinator, "m2");
        eventually("the commit is applied", || async { store.calls("lost") == 1 }).await;
        let mutex = Keys::default().mutex(&orders());
        hold_mutex(&memory, &mutex);
        store.unblock("lost");
        assert_eq!(
            code(heartbeat.await.unwrap()),
            "REDIS_UNAVAILABLE",
            "RETRY would imply that nothing was applied"
        );
    });
}

#[test]
fn lock_timeout_is_retry_for_heartbeats_and_error_for_admin() {
    with_paused_clock(async {
        let memory = long_mutex_store();
        let (_, coordinator, mut m1) = with_one_member_in(memory.clone()).await;
        let mutex = Keys::default().mutex(&orders());
        hold_mutex(&memory, &mutex);
        let request = m1.request();
        let coordinator_1 = coordinator.clone();
        let group = orders();
        let heartbeat =
            tokio::task::spawn_local(async move { coordinator_1.heartbeat(&group, "m1", request).await });
        let deleted = coordinator.groups().delete(&orders(), delete_request(true)).await;
        assert_eq!(code(deleted), "COORDINATOR_STATE_MUTEX_UNAVAILABLE");
        let response = heartbeat.await.unwrap().unwrap();
        assert_eq!(response.status, Status::Retry);
        assert_eq!(response.member_epoch, m1.epoch, "RETRY echoes the request's epoch");
        release_mutex(&memory, &mutex);
        m1.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn lost_lock_reply_does_not_block_group() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (store, coordinator, mut m1) = with_one_member(&server).await;
        store.fail_next("lock_and_load", Fault::ReplyLost);
        assert_eq!(code(m1.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        m1.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn limits_conflict_retries() {
    with_real_clock(async {
        let server = RedisServer::start();
        let (_, coordinator, mut m1) = with_one_member(&server).await;
        let metadata_key = Keys::default().metadata(&orders());
        let conflicts = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
        // Write between load and commit, ignoring the mutex, `conflicts` times.
        let counter = conflicts.clone();
        let port = server.port();
        coordinator.hooks.set_before_decision(move |_| {
            use std::sync::atomic::Ordering::SeqCst;
            if counter.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
                let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
                let mut connection = client.get_connection().unwrap();
                // Imitate a peer's lease renewal.
                let id = uuid::Uuid::new_v4().to_string();
                let mut write = redis::pipe();
                write.cmd("HINCRBY").arg(&metadata_key).arg("liveRevision").arg(1);
                write.cmd("HSET").arg(&metadata_key).arg("writeId").arg(id);
                let _: (i64, i64) = write.query(&mut connection).unwrap();
            }
        });
        conflicts.store(5, std::sync::atomic::Ordering::SeqCst);
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(coordinator.queries().actor(&orders()).await.unwrap().conflicts, 5);
        conflicts.store(6, std::sync::atomic::Ordering::SeqCst);
        let response = m1.heartbeat(&coordinator, &orders()).await.unwrap();
        assert_eq!(response.status, Status::Retry);
        m1.heartbeat_ok(&coordinator, &orders()).await;
    });
}
