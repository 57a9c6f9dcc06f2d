//! Graceful shutdown (protocol: "Shutdown").

use std::time::Duration;

use rsc_protocol::Status;

use crate::tests::*;

#[test]
fn finishes_running_transaction_and_rejects_the_rest() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let send = |id: &str| spawn_join(&coordinator, id);
        let commits = store.calls("commit");
        store.block("commit");
        let running = send("running");
        eventually("the commit starts", || async { store.calls("commit") > commits }).await;
        let envelope = send("queued");
        wait_until_queued(&coordinator, 1).await;

        coordinator.begin_termination();
        assert!(coordinator.is_terminating());
        assert_eq!(code(coordinator.health().ready().await), "COORDINATOR_TERMINATING");
        assert_eq!(code(send("late").await.unwrap()), "COORDINATOR_TERMINATING");
        let created = coordinator.groups().create(&key("orders", "audit"), group_request(None)).await;
        assert_eq!(code(created), "COORDINATOR_TERMINATING");
        let deleted = coordinator.groups().delete(&orders(), delete_request(true)).await;
        assert_eq!(code(deleted), "COORDINATOR_TERMINATING");
        let left = coordinator.stopped(Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(left, 1, "the actor is still running");
        store.unblock("commit");

        assert_eq!(running.await.unwrap().unwrap().status, Status::Ok);
        assert_eq!(code(envelope.await.unwrap()), "COORDINATOR_TERMINATING");
        coordinator.stopped(TIMEOUT).await.unwrap();
        // Reads still work, and the mutex is free for the next instance.
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!(group.members.keys().collect::<Vec<_>>(), ["running"]);
        let mutex = rsc_protocol::keys::Keys::default().mutex(&orders());
        assert!(!server.exists(&mutex));
        let next = start(long_lease("b"), &server.store());
        MemberState::new("late").heartbeat_ok(&next, &orders()).await;
    });
}

#[test]
fn waits_for_running_creation() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        store.block("provision");
        let creation = spawn_create(&coordinator, 2);
        eventually("the key is reserved", || async { store.calls("provision") == 1 }).await;
        coordinator.begin_termination();
        eventually("only the creation is left", || async {
            coordinator.stopped(Duration::from_millis(5)).await == Err(1)
        })
        .await;
        store.unblock("provision");
        assert_eq!(creation.await.unwrap().unwrap().shard_count, 2);
        coordinator.stopped(TIMEOUT).await.unwrap();
        assert!(!stored_group(&coordinator, &orders()).await.provisioning_pending);
    });
}

#[test]
fn stops_idle_actors_ticks_and_jobs() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 300;
        let coordinator = start(settings, &store);
        coordinator.start_jobs();
        for n in 0..20 {
            let group = key("orders", &format!("g{n}"));
            coordinator.groups().create(&group, group_request(Some(2))).await.unwrap();
            MemberState::new("m1").heartbeat_ok(&coordinator, &group).await;
        }
        coordinator.begin_termination();
        coordinator.begin_termination();
        coordinator.stopped(TIMEOUT).await.unwrap();
        let calls = store.all_calls();
        sleep(Duration::from_secs(100)).await;
        assert_eq!(store.all_calls(), calls, "no ticks or passes after shutdown");
    });
}
