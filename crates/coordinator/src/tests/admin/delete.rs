//! Deleting and recreating groups.

use std::time::Duration;

use rsc_protocol::keys::Keys;
use rsc_protocol::{MetadataVersion, Status};

use crate::tests::*;

#[test]
fn active_group_needs_force_and_is_recreated_with_higher_versions() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let rejected = coordinator.groups().delete(&orders(), delete_request(false)).await;
        assert_eq!(code(rejected), "GROUP_HAS_ACTIVE_MEMBERS");
        let before = stored_group(&coordinator, &orders()).await;
        let snapshot = coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        assert_eq!(without_warnings(snapshot), before.response());
        let again = coordinator.groups().delete(&orders(), delete_request(true)).await;
        assert_eq!(code(again), "GROUP_NOT_FOUND");
        // The second heartbeat is a join, which must not recreate the group.
        for _ in 0..2 {
            let response = member.heartbeat(&coordinator, &orders()).await.unwrap();
            assert_eq!(response.status, Status::UnknownMemberId);
        }
        assert_eq!(code(coordinator.queries().summary(&orders()).await), "GROUP_NOT_FOUND");
        assert!(coordinator.all_groups().await.unwrap().missing.is_empty(), "not in the index any more");
        eventually("the actor stops", || async { coordinator.registry().groups().is_empty() }).await;
        create(&coordinator, &orders(), 4).await;
        let recreated = stored_group(&coordinator, &orders()).await;
        assert!(recreated.metadata_version > before.metadata_version);
        assert!(recreated.group_epoch > before.group_epoch);
        assert!(recreated.store_revision > before.store_revision);
    });
}

/// After total data loss, a heartbeat is a new instance's only evidence that the group existed.
#[test]
fn recreated_group_waits_for_orphaned_leases() {
    with_paused_clock(async {
        let lost = start(long_lease("a"), &memory_store());
        create(&lost, &orders(), 4).await;
        let mut reader = MemberState::new("reader");
        reader.heartbeat_ok(&lost, &orders()).await;
        let mut settings = long_lease("b");
        settings.timing.member_lease_ttl_ms = 3_000;
        let coordinator = start(settings, &memory_store());
        let last_heartbeat = Instant::now();
        let response = reader.heartbeat(&coordinator, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        create(&coordinator, &orders(), 4).await;
        let mut next = MemberState::new("next");
        let response = next.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(response.assignment.assigned_shards, [], "others may be reading");
        assert_eq!(response.assignment.pending_shards.len(), 4);
        eventually("the orphaned leases expire", async || {
            next.heartbeat_ok(&coordinator, &orders()).await.assignment.assigned_shards.len() == 4
        })
        .await;
        let waited = last_heartbeat.elapsed();
        assert!((3_000..3_050).contains(&waited.as_millis()), "{waited:?}");
    });
}

#[test]
fn expired_members_do_not_block_deletion() {
    with_paused_clock(async {
        let store = memory_store();
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 1_000;
        // Allow only one tick, so that the deletion must run maintenance itself.
        settings.tick_interval = Duration::from_hours(1);
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        coordinator.registry().request_tick(&orders());
        eventually("the first tick runs", || async {
            coordinator.queries().actor(&orders()).await.unwrap().last_tick_at.is_some()
        })
        .await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let rejected = coordinator.groups().delete(&orders(), delete_request(false)).await;
        assert_eq!(code(rejected), "GROUP_HAS_ACTIVE_MEMBERS");
        sleep(Duration::from_millis(1_020)).await;
        let group = stored_group(&coordinator, &orders()).await;
        assert!(group.members["m1"].is_live(), "maintenance has not run");
        coordinator.groups().delete(&orders(), delete_request(false)).await.unwrap();
    });
}

#[test]
fn a_long_wait_for_a_mutex_is_not_a_timeout_of_redis() {
    with_paused_clock(async {
        let store = long_mutex_store();
        let mut settings = settings("a");
        settings.mutex_acquire_timeout = settings.admin_idle_timeout() * 2;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 1).await;
        hold_mutex(&store, &Keys::default().mutex(&orders()));
        hold_mutex(&store, &Keys::default().stream_mutex("orders"));
        let groups = coordinator.groups();
        let (existing, new) = (orders(), key("orders", "audit"));
        let (deleted, created) = tokio::join!(
            groups.delete(&existing, delete_request(true)),
            groups.create(&new, group_request(None))
        );
        assert_eq!([code(deleted), code(created)], ["COORDINATOR_STATE_MUTEX_UNAVAILABLE"; 2]);
    });
}

#[test]
fn join_before_creation_does_not_delay_grants() {
    with_paused_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        let mut member = MemberState::new("early");
        let response = member.heartbeat(&coordinator, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        create(&coordinator, &orders(), 4).await;
        let response = member.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(response.assignment.assigned_shards.len(), 4);
    });
}

#[test]
fn removal_from_redis_requires_requester_and_reason() {
    with_paused_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        create(&coordinator, &orders(), 4).await;
        for (requester, reason) in [("", "x"), (" \t", "x"), ("x", ""), ("x", " ")] {
            let mut request = delete_request(true);
            request.requested_by = requester.to_owned();
            request.reason = reason.to_owned();
            request.from_redis = true;
            let rejected = coordinator.groups().delete(&orders(), request).await;
            assert_eq!(code(rejected), "INVALID_REQUEST", "{requester:?} {reason:?}");
        }
        stored_group(&coordinator, &orders()).await;
    });
}

#[test]
fn requests_queued_behind_deletion_find_no_group() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let send = |id: &str| spawn_join(&coordinator, id);
        let delete = || {
            let coordinator = coordinator.clone();
            tokio::task::spawn_local(async move {
                coordinator.groups().delete(&orders(), delete_request(true)).await
            })
        };
        store.block("lock_and_load");
        let in_txn = send("running");
        eventually("a transaction is running", || async { store.calls("lock_and_load") == 1 }).await;
        let before = send("before");
        wait_until_queued(&coordinator, 1).await;
        let deleted = delete();
        wait_until_queued(&coordinator, 2).await;
        let behind = send("behind");
        wait_until_queued(&coordinator, 3).await;
        let deleted_again = delete();
        wait_until_queued(&coordinator, 4).await;
        store.unblock("lock_and_load");
        assert_eq!(in_txn.await.unwrap().unwrap().status, Status::Ok);
        assert_eq!(before.await.unwrap().unwrap().status, Status::Ok);
        assert_eq!(deleted.await.unwrap().unwrap().live_members, 2);
        assert_eq!(behind.await.unwrap().unwrap().status, Status::UnknownMemberId);
        assert_eq!(code(deleted_again.await.unwrap()), "GROUP_NOT_FOUND");
    });
}

#[test]
fn deletes_once_after_unknown_outcome() {
    with_real_clock(async {
        for fault in [Fault::ReplyLost, Fault::RequestLost] {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let coordinator = start(long_lease("a"), &store);
            create(&coordinator, &orders(), 4).await;
            MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
            let before = stored_group(&coordinator, &orders()).await;
            store.fail_next("delete", fault);
            let snapshot = coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
            assert!(store.all_faults_fired());
            assert_eq!(without_warnings(snapshot), before.response(), "{fault:?}");
            let keys = Keys::default();
            assert!(!server.exists(&keys.metadata(&orders())));
            assert!(!server.exists(&keys.mutex(&orders())));
            let version: u64 =
                server.run(redis::cmd("HGET").arg(keys.tombstone(&orders())).arg("metadataVersion"));
            assert_eq!(MetadataVersion(version), before.metadata_version, "{fault:?}");
        }
    });
}

#[test]
fn actor_stops_after_peer_deletes_group() {
    with_real_clock(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        let other = start(long_lease("b"), &server.store());
        create(&one, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&one, &orders()).await;
        let deleted = other.groups().delete(&orders(), delete_request(true)).await.unwrap();
        let response = member.heartbeat(&one, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        eventually("the actor stops", || async { one.registry().groups().is_empty() }).await;
        // The counters continue from the tombstone that the peer wrote.
        create(&one, &orders(), 4).await;
        let recreated = stored_group(&one, &orders()).await.response();
        assert!(recreated.metadata_version > deleted.metadata_version);
        assert!(recreated.group_epoch > deleted.group_epoch);
        assert!(recreated.store_revision > deleted.store_revision);
        // A group recreated between two heartbeats does not know the member.
        member.heartbeat_ok(&one, &orders()).await;
        other.groups().delete(&orders(), delete_request(true)).await.unwrap();
        create(&other, &orders(), 2).await;
        let response = member.heartbeat(&one, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        assert_eq!(stored_group(&one, &orders()).await.shard_count, 2);
    });
}

/// Races the creation against the old actor, which stops on another thread.
#[test]
fn group_can_be_recreated_immediately() {
    with_real_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        for _ in 0..200 {
            create(&coordinator, &orders(), 2).await;
            MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
            coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        }
    });
}

#[test]
fn deletes_missing_group_known_only_from_index() {
    with_real_clock(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        create(&one, &orders(), 4).await;
        server.take_metadata(&orders());
        let other = start(long_lease("b"), &server.store());
        let mut member = MemberState::new("m1");
        assert_eq!(code(member.heartbeat(&other, &orders()).await), "GROUP_METADATA_MISSING");
        let snapshot = other.groups().delete(&orders(), delete_request(false)).await.unwrap();
        assert_eq!((snapshot.healthy, snapshot.metadata_version), (false, MetadataVersion(0)));
        assert_eq!(member.heartbeat(&other, &orders()).await.unwrap().status, Status::UnknownMemberId);
        create(&other, &orders(), 4).await;
    });
}

/// With reused epochs, an old member without an instance ID could pass for a member of the new
/// group.
#[test]
fn versions_increase_after_peer_deletes_missing_group() {
    with_real_clock(async {
        for is_history_lost in [false, true] {
            let server = RedisServer::start();
            let one = start(long_lease("a"), &server.store());
            let other = start(long_lease("b"), &server.store());
            create(&one, &orders(), 4).await;
            stored_group(&other, &orders()).await;
            let mut members = Vec::new();
            for id in ["m1", "m2", "m3"] {
                let mut member = MemberState::new(id);
                member.heartbeat_ok(&one, &orders()).await;
                members.push(member);
            }
            let before = stored_group(&one, &orders()).await;
            server.take_metadata(&orders());
            if is_history_lost {
                let _: i64 = server.run(redis::cmd("DEL").arg(Keys::default().history(&orders())));
            }
            other.groups().delete(&orders(), delete_request(false)).await.unwrap();
            create(&other, &orders(), 4).await;
            let recreated = stored_group(&other, &orders()).await;
            assert!(recreated.metadata_version > before.metadata_version, "{is_history_lost}");
            assert!(recreated.group_epoch > before.group_epoch, "{is_history_lost}");
            if !is_history_lost {
                assert_eq!(
                    recreated.metadata_version,
                    before.metadata_version + 1,
                    "the history gives an exact bound"
                );
            }
            for member in &mut members {
                assert_eq!(
                    member.heartbeat(&other, &orders()).await.unwrap().status,
                    Status::UnknownMemberId
                );
            }
        }
    });
}
