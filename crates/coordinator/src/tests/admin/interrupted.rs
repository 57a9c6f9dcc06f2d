//! Operations that are interrupted, delayed or overtaken by concurrent changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rsc_protocol::instance::ActorState;
use rsc_protocol::keys::Keys;
use rsc_store::{GroupIndex, MemoryStore};

use crate::Coordinator;
use crate::tests::*;

/// A store whose mutexes outlast every test.
fn faulty_memory_store() -> (Arc<MemoryStore>, Arc<FaultyStore>) {
    let memory = Arc::new(MemoryStore::new(Keys::default(), Duration::from_hours(1)));
    let store = FaultyStore::new(memory.clone());
    (memory, store)
}

async fn is_listed(coordinator: &Coordinator) -> bool {
    coordinator.all_groups().await.unwrap().groups.len() == 1
}

#[test]
fn deletion_after_lost_writes_fails_and_starts_correction() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let old = server.dump_metadata(&orders());
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        server.restore_metadata(&orders(), &old);
        // The restored group is empty. Deleting it would leave a tombstone below m1's version.
        let rejected = coordinator.groups().delete(&orders(), delete_request(false)).await.unwrap_err();
        assert_eq!(rejected.code.as_str(), "METADATA_SYNC_IN_PROGRESS");
        assert!(rejected.to_string().contains("lost writes"), "{rejected}");
        eventually("the correction starts", async || {
            stored_group(&coordinator, &orders()).await.metadata_correction.is_some()
        })
        .await;
    });
}

#[test]
fn slow_write_renews_mutex_first() {
    with_paused_clock(async {
        let (memory, store) = faulty_memory_store();
        let mut settings = long_lease("a");
        settings.mutex_ttl = Duration::from_millis(30);
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        let steal = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let should_steal = Arc::clone(&steal);
        let mutex = Keys::default().mutex(&orders());
        coordinator.hooks.set_before_decision(move |_| {
            // The first poll moves the clock.
            tokio::time::advance(Duration::from_millis(15)).now_or_never();
            if should_steal.swap(false, std::sync::atomic::Ordering::SeqCst) {
                memory.edit(|keyspace| keyspace.remove(&mutex));
            }
        });
        let calls = |call| store.calls(call);
        let renewals = calls("extend_lock");
        let commits = calls("commit");
        member.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!((calls("extend_lock"), calls("commit")), (renewals + 1, commits + 1));

        // If the mutex was lost, the commit is not sent and the batch is retried.
        steal.store(true, std::sync::atomic::Ordering::SeqCst);
        member.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!((calls("extend_lock"), calls("commit")), (renewals + 3, commits + 2));
        assert_eq!(coordinator.queries().actor(&orders()).await.unwrap().conflicts, 1);

        store.fail_next("extend_lock", Fault::NotSent);
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        assert_eq!(calls("commit"), commits + 2);
        member.heartbeat_ok(&coordinator, &orders()).await;

        store.fail_next("extend_lock", Fault::NotSent);
        let rejected = coordinator.groups().delete(&orders(), delete_request(true)).await;
        assert_eq!((code(rejected), calls("delete")), ("REDIS_UNAVAILABLE", 0));
        coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        assert_eq!(calls("delete"), 1);
    });
}

#[test]
fn deletion_retry_keeps_recreated_group() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let one = start(long_lease("a"), &store);
        let other = start(long_lease("b"), &server.store());
        create(&one, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&one, &orders()).await;
        let before = stored_group(&one, &orders()).await;
        store.fail_next("delete", Fault::ReplyLost);
        store.block("lost");
        let deletion = {
            let one = one.clone();
            tokio::task::spawn_local(
                async move { one.groups().delete(&orders(), delete_request(true)).await },
            )
        };
        eventually("the group is deleted", || async { store.calls("lost") == 1 }).await;
        create(&other, &orders(), 4).await;
        let mut member = MemberState::new("m2");
        member.heartbeat_ok(&other, &orders()).await;
        store.unblock("lost");
        assert_eq!(without_warnings(deletion.await.unwrap().unwrap()), before.response());
        let after = stored_group(&one, &orders()).await;
        assert!(after.created_at > before.created_at && after.members.contains_key("m2"));
        assert!(is_listed(&one).await, "the new group stays in the index");
        member.heartbeat_ok(&one, &orders()).await;
    });
}

#[test]
fn actor_completes_unverifiable_reservation() {
    with_paused_clock(async {
        let busy = "COORDINATOR_STATE_MUTEX_UNAVAILABLE";
        for (faults, expected) in [
            (vec![("read", Fault::Pass), ("read", Fault::NotSent)], "REDIS_UNAVAILABLE"),
            (vec![("extend_lock", Fault::NotSent)], busy),
        ] {
            let (_, store) = faulty_memory_store();
            let coordinator = start(long_lease("a"), &store);
            store.fail_next("create", Fault::ReplyLost);
            for (call, fault) in faults {
                store.fail_next(call, fault);
            }
            let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
            assert_eq!(code(rejected), expected);
            assert!(store.all_faults_fired());
            eventually("the creation is completed", async || {
                !stored_group(&coordinator, &orders()).await.provisioning_pending
            })
            .await;
            coordinator.refresh_index().await;
            assert_eq!(store.index().await.unwrap(), [Keys::default().metadata(&orders())]);
            assert!(is_listed(&coordinator).await);
            MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        }
    });
}

#[test]
fn failed_reservation_leaves_no_missing_group() {
    with_paused_clock(async {
        let (_, store) = faulty_memory_store();
        let coordinator = start(long_lease("a"), &store);
        for _ in 0..4 {
            store.fail_next("create", Fault::RequestLost);
        }
        let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
        assert_eq!(code(rejected), "REDIS_UNAVAILABLE");
        assert!(store.all_faults_fired());
        eventually("the actor stops", || async { coordinator.registry().groups().is_empty() }).await;
        create(&coordinator, &orders(), 2).await;
    });
}

#[test]
fn actor_completes_reservation_after_failed_rollback() {
    with_paused_clock(async {
        let (_, store) = faulty_memory_store();
        let coordinator = start(long_lease("a"), &store);
        store.fail_next("index_add", Fault::NotSent);
        store.fail_next("delete", Fault::NotSent);
        let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
        assert_eq!(code(rejected), "REDIS_UNAVAILABLE");
        eventually("the creation is completed", async || {
            !stored_group(&coordinator, &orders()).await.provisioning_pending
        })
        .await;
    });
}

#[test]
fn ignores_tombstone_of_colliding_name() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        let lost = key("a:b", "c");
        let other = key("a", "b:c");
        create(&coordinator, &lost, 4).await;
        server.take_metadata(&lost);
        let tombstone = [("streamPrefix", other.stream_prefix()), ("consumerGroup", other.consumer_group())];
        let _: i64 = server.run(redis::cmd("HSET").arg(Keys::default().tombstone(&lost)).arg(&tombstone));
        let rejected = coordinator.groups().create(&lost, group_request(None)).await;
        assert_eq!(code(rejected), "GROUP_METADATA_MISSING");
    });
}

#[test]
fn repeated_lock_timeouts_mark_group_unhealthy() {
    with_paused_clock(async {
        let store = memory_store();
        let mut settings = long_lease("a");
        settings.mutex_acquire_timeout = Duration::from_millis(50);
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let mutex = Keys::default().mutex(&orders());
        hold_mutex(&store, &mutex);
        for expected in [ActorState::Idle, ActorState::Idle, ActorState::Unhealthy] {
            member.heartbeat(&coordinator, &orders()).await.unwrap();
            assert_eq!(coordinator.queries().actor(&orders()).await.unwrap().state, expected);
        }
        release_mutex(&store, &mutex);
        member.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(coordinator.queries().actor(&orders()).await.unwrap().state, ActorState::Idle);
    });
}
