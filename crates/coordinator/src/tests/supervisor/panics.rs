//! Panic isolation and actor restarts.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use futures_util::future::join_all;
use rsc_actors::Request;
use rsc_group_core::Command;
use rsc_protocol::Status;

use super::start_with_stuck_discovery;
use crate::Coordinator;
use crate::tests::*;

fn is_from(command: &Command, id: &str) -> bool {
    matches!(command, Command::Heartbeat { request, .. } if request.member_id == id)
}

/// Queues four heartbeats behind a running transaction.
async fn four_in_one_batch(
    coordinator: &Coordinator,
    store: &FaultyStore,
) -> Vec<tokio::task::JoinHandle<Result<rsc_protocol::HeartbeatResponse, crate::CoordinatorError>>> {
    store.block("commit");
    let before = store.calls("commit");
    let mut heartbeats = vec![spawn_join(coordinator, "first")];
    eventually("a transaction is running", || async { store.calls("commit") > before }).await;
    for id in ["one", "poison", "two", "three"] {
        heartbeats.push(spawn_join(coordinator, id));
    }
    wait_until_queued(coordinator, 4).await;
    store.unblock("commit");
    heartbeats
}

#[test]
fn engine_panic_fails_only_the_offending_command() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 8).await;
        coordinator.hooks.set_before_decision(|commands| {
            assert!(!commands.iter().any(|command| is_from(command, "poison")), "injected panic");
        });
        let heartbeats = four_in_one_batch(&coordinator, &store).await;
        let responses: Vec<_> = join_all(heartbeats).await.into_iter().map(Result::unwrap).collect();
        for at in [0, 1, 3, 4] {
            assert_eq!(responses[at].as_ref().unwrap().status, Status::Ok, "response {at}");
        }
        assert_eq!(code(responses[2].clone()), "INTERNAL_ERROR");
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!(group.members.keys().collect::<Vec<_>>(), ["first", "one", "three", "two"]);
        assert_eq!(
            coordinator.queries().actor(&orders()).await.unwrap().restarts,
            0,
            "the actor did not crash"
        );
    });
}

#[test]
fn crashed_actor_fails_its_batch_and_restarts() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 8).await;
        let crashed = AtomicBool::new(false);
        coordinator.hooks.set_before_txn(move |commands| {
            let poisoned = commands.iter().any(|command| is_from(command, "poison"));
            assert!(!poisoned || crashed.swap(true, Ordering::SeqCst), "injected panic");
        });
        let heartbeats = four_in_one_batch(&coordinator, &store).await;
        let responses: Vec<_> = join_all(heartbeats).await.into_iter().map(Result::unwrap).collect();
        assert_eq!(responses[0].as_ref().unwrap().status, Status::Ok);
        for response in &responses[1..] {
            assert_eq!(code(response.clone()), "INTERNAL_ERROR", "part of the crashed batch");
        }
        for id in ["one", "poison", "two", "three"] {
            assert_eq!(spawn_join(&coordinator, id).await.unwrap().unwrap().status, Status::Ok);
        }
        let status = coordinator.queries().actor(&orders()).await.unwrap();
        assert_eq!(status.restarts, 1);
        assert_eq!(stored_group(&coordinator, &orders()).await.live_members().count(), 5);
    });
}

#[test]
fn restarted_actor_expires_members_without_further_requests() {
    with_paused_clock(async {
        let store = memory_store();
        let coordinator = start(settings("a"), &store);
        create(&coordinator, &orders(), 8).await;
        spawn_join(&coordinator, "silent").await.unwrap().unwrap();
        let crashed = AtomicBool::new(false);
        coordinator.hooks.set_before_txn(move |_| {
            assert!(crashed.swap(true, Ordering::SeqCst), "injected panic");
        });
        assert_eq!(code(spawn_join(&coordinator, "lost").await.unwrap()), "INTERNAL_ERROR");
        eventually("the member expires", async || live_members_in(&store).await == 0).await;
    });
}

#[test]
fn restarted_actor_serves_queued_requests() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 8).await;
        coordinator.hooks.set_before_txn(|commands| {
            assert!(!commands.iter().any(|command| is_from(command, "poison")), "injected panic");
        });
        store.block("lock_and_load");
        let first = spawn_join(&coordinator, "first");
        // After this long, the running transaction takes no further requests.
        sleep(Duration::from_secs(1)).await;
        // These fill the next batch, so the others are still queued when it crashes.
        let lost: Vec<_> = (0..1_000).map(|_| spawn_join(&coordinator, "poison")).collect();
        wait_until_queued(&coordinator, 1_000).await;
        let waiting = ["one", "two"].map(|id| spawn_join(&coordinator, id));
        wait_until_queued(&coordinator, 1_002).await;
        store.unblock("lock_and_load");
        for response in join_all(lost).await {
            assert_eq!(code(response.unwrap()), "INTERNAL_ERROR");
        }
        for response in join_all(waiting.into_iter().chain([first])).await {
            assert_eq!(response.unwrap().unwrap().status, Status::Ok);
        }
        assert_eq!(coordinator.queries().actor(&orders()).await.unwrap().restarts, 1);
    });
}

#[test]
fn restart_does_not_wait_for_discovery() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start_with_stuck_discovery(&store).await;
        coordinator.hooks.set_before_txn(|commands| {
            assert!(!commands.iter().any(|command| is_from(command, "poison")), "injected panic");
        });
        let started = Instant::now();
        assert_eq!(code(spawn_join(&coordinator, "poison").await.unwrap()), "INTERNAL_ERROR");
        assert_eq!(spawn_join(&coordinator, "next").await.unwrap().unwrap().status, Status::Ok);
        assert_eq!(started.elapsed(), Duration::ZERO);
    });
}

#[test]
fn crash_during_shutdown_leaves_no_request_unanswered() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 8).await;
        let terminated = coordinator.clone();
        coordinator.hooks.set_before_txn(move |commands| {
            if commands.iter().any(|command| is_from(command, "poison")) {
                // The supervisor gets this message before it learns of the crash.
                let _ = terminated.terminate(TIMEOUT).now_or_never();
                panic!("injected panic");
            }
        });
        // A deletion joins no batch, so it is still queued when the actor crashes.
        let group = orders();
        let mut member = MemberState::new("poison");
        let (_, deleted) = tokio::join!(
            biased;
            member.heartbeat(&coordinator, &group),
            coordinator.actors.submit(&group, Request::Delete(delete_request(true))),
        );
        assert_eq!(code(deleted), "COORDINATOR_TERMINATING");
        coordinator.terminate(TIMEOUT).await.unwrap();
    });
}
