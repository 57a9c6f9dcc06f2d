//! Graceful shutdown (protocol: "Shutdown").

use std::time::Duration;

use rsc_protocol::Status;

use super::start_with_stuck_discovery;
use crate::tests::*;

/// Returns once the coordinator is in terminating mode. The task has the supervisor's answer.
async fn begin_termination(coordinator: &Coordinator) -> JoinHandle<Result<(), usize>> {
    let terminated = coordinator.clone();
    let termination = actix::spawn(async move { terminated.terminate(TIMEOUT).await });
    coordinator.terminating().await;
    termination
}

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

        let termination = begin_termination(&coordinator).await;
        assert_eq!(code(coordinator.health().ready().await), "COORDINATOR_TERMINATING");
        assert_eq!(code(send("late").await.unwrap()), "COORDINATOR_TERMINATING");
        let created = coordinator.groups().create(&key("orders", "audit"), group_request(None)).await;
        assert_eq!(code(created), "COORDINATOR_TERMINATING");
        let deleted = coordinator.groups().delete(&orders(), delete_request(true)).await;
        assert_eq!(code(deleted), "COORDINATOR_TERMINATING");
        let left = coordinator.terminate(Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(left, 1, "the actor is still running");
        assert!(!termination.is_finished());
        store.unblock("commit");

        assert_eq!(running.await.unwrap().unwrap().status, Status::Ok);
        assert_eq!(code(envelope.await.unwrap()), "COORDINATOR_TERMINATING");
        termination.await.unwrap().unwrap();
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
        eventually("only the creation is left", || async {
            coordinator.terminate(Duration::from_millis(5)).await == Err(1)
        })
        .await;
        store.unblock("provision");
        assert_eq!(creation.await.unwrap().unwrap().shard_count, 2);
        coordinator.terminate(TIMEOUT).await.unwrap();
        assert!(!stored_group(&coordinator, &orders()).await.provisioning_pending);
    });
}

#[test]
fn stops_idle_actors_ticks_and_jobs() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 300;
        let coordinator = start_with_jobs(settings, &store);
        for n in 0..20 {
            let group = key("orders", &format!("g{n}"));
            coordinator.groups().create(&group, group_request(Some(2))).await.unwrap();
            MemberState::new("m1").heartbeat_ok(&coordinator, &group).await;
        }
        coordinator.terminate(TIMEOUT).await.unwrap();
        coordinator.terminate(TIMEOUT).await.unwrap();
        let calls = store.all_calls();
        sleep(Duration::from_secs(100)).await;
        assert_eq!(store.all_calls(), calls, "no ticks or passes after shutdown");
    });
}

#[test]
fn does_not_wait_for_discovery() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start_with_stuck_discovery(&store).await;
        let started = Instant::now();
        coordinator.terminate(TIMEOUT).await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert!(coordinator.registry().groups().is_empty());
    });
}
