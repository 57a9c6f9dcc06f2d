//! Batching of queued requests into transactions.

use std::time::Duration;

use futures_util::future::join_all;
use rsc_protocol::Status;

use crate::tests::*;

mod real_time {
    use super::*;

    #[test]
    fn batches_concurrent_heartbeats() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let coordinator = start(long_lease("a"), &store);
            create(&coordinator, &orders(), 100).await;
            let mut members: Vec<MemberState> =
                (0..100).map(|n| MemberState::new(&format!("m{n:03}"))).collect();
            for round in 0..4 {
                let commits_before = store.calls("commit");
                let heartbeats = members.iter_mut().map(|member| {
                    let coordinator = coordinator.clone();
                    let group = orders();
                    async move { member.heartbeat(&coordinator, &group).await.unwrap() }
                });
                let responses = join_all(heartbeats).await;
                assert!(responses.iter().all(|response| response.status == Status::Ok));
                let commits = store.calls("commit") - commits_before;
                assert!(commits <= 10, "{commits} commits for 100 heartbeats in round {round}");
            }
            let group = stored_group(&coordinator, &orders()).await;
            assert_eq!(group.live_members().count(), 100);
            assert!(members.iter().all(|member| member.owned.len() == 1), "one shard per member");
            wait_until_idle(&coordinator, &orders()).await;
            let status = coordinator.queries().actor(&orders()).await.unwrap();
            assert!(status.transactions <= 40, "{} transactions for 400 heartbeats", status.transactions);
        });
    }
}

#[test]
fn older_heartbeat_in_same_batch_gets_retry() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let mut twice = MemberState::new("twice");
        twice.heartbeat_ok(&coordinator, &orders()).await;

        store.block("commit");
        let older = twice.request();
        let newer = twice.request();
        let committed = store.calls("commit");
        let send = |request| {
            let coordinator = coordinator.clone();
            let group = orders();
            tokio::task::spawn_local(async move { coordinator.heartbeat(&group, "twice", request).await })
        };
        let first = spawn_join(&coordinator, "early");
        eventually("a transaction is running", || async { store.calls("commit") > committed }).await;
        let older = send(older);
        wait_until_queued(&coordinator, 1).await;
        let newer = send(newer);
        wait_until_queued(&coordinator, 2).await;
        store.unblock("commit");

        assert_eq!(first.await.unwrap().unwrap().status, Status::Ok);
        let older = older.await.unwrap().unwrap();
        assert_eq!(older.status, Status::Retry);
        assert_eq!(older.assignment_lease_ms, 0, "RETRY extends no lease");
        assert_eq!(newer.await.unwrap().unwrap().status, Status::Ok);
        let status = coordinator.queries().actor(&orders()).await.unwrap();
        assert_eq!(status.last_batch_size, Some(2));
    });
}

#[test]
fn full_inbox_rejects_then_recovers() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let mut settings = long_lease("a");
        settings.inbox_capacity = 3;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        store.block("lock_and_load");
        let heartbeat = |id: &str| spawn_join(&coordinator, id);
        let in_txn = heartbeat("running");
        eventually("a transaction is running", || async { store.calls("lock_and_load") == 1 }).await;
        let waiting: Vec<_> = (0..3).map(|n| heartbeat(&format!("waiting-{n}"))).collect();
        wait_until_queued(&coordinator, 3).await;
        assert_eq!(code(heartbeat("too-many").await.unwrap()), "COORDINATOR_OVERLOADED");
        store.unblock("lock_and_load");
        for response in join_all(waiting.into_iter().chain([in_txn])).await {
            assert_eq!(response.unwrap().unwrap().status, Status::Ok);
        }
        assert_eq!(heartbeat("too-many").await.unwrap().unwrap().status, Status::Ok);
    });
}

#[test]
fn commits_after_caller_disconnects() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        for call in ["lock_and_load", "commit"] {
            store.block(call);
            let before = store.calls(call);
            let id = format!("disconnected-{call}");
            let heartbeat = spawn_join(&coordinator, &id);
            eventually("the transaction is blocked", || async { store.calls(call) > before }).await;
            heartbeat.abort();
            assert!(heartbeat.await.unwrap_err().is_cancelled());
            store.unblock(call);
            eventually("the join is committed", || async {
                stored_group(&coordinator, &orders()).await.members.contains_key(&id)
            })
            .await;
        }
        let mut next = MemberState::new("next");
        next.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn queued_heartbeat_is_dropped_with_its_caller_unless_it_is_a_leave() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let mut leaving = MemberState::new("leaving");
        leaving.heartbeat_ok(&coordinator, &orders()).await;
        leaving.start_leaving();
        leaving.finish_drains();

        store.block("commit");
        let committed = store.calls("commit");
        let running = spawn_join(&coordinator, "running");
        eventually("a transaction is running", || async { store.calls("commit") > committed }).await;
        let first = spawn_join(&coordinator, "first-gone");
        let leave = tokio::task::spawn_local({
            let coordinator = coordinator.clone();
            async move { coordinator.heartbeat(&orders(), "leaving", leaving.request()).await }
        });
        let last = spawn_join(&coordinator, "last-gone");
        wait_until_queued(&coordinator, 3).await;
        for heartbeat in [first, leave, last] {
            heartbeat.abort();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        store.unblock("commit");

        assert_eq!(running.await.unwrap().unwrap().status, Status::Ok);
        wait_until_idle(&coordinator, &orders()).await;
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!(group.live_members().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["running"]);
    });
}

#[test]
fn limits_batch_size() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let mut settings = long_lease("a");
        settings.timing.max_members_per_group = 10_000;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let committed = store.calls("commit");
        store.block("commit");
        let heartbeat = |id: String| spawn_join(&coordinator, &id);
        let first = heartbeat("first".to_owned());
        eventually("a transaction is running", || async { store.calls("commit") > committed }).await;
        let heartbeats: Vec<_> = (0..1_500).map(|n| heartbeat(format!("m{n}"))).collect();
        wait_until_queued(&coordinator, 1_500).await;
        store.unblock("commit");
        for response in join_all(heartbeats.into_iter().chain([first])).await {
            assert_eq!(response.unwrap().unwrap().status, Status::Ok);
        }
        wait_until_idle(&coordinator, &orders()).await;
        let status = coordinator.queries().actor(&orders()).await.unwrap();
        assert_eq!(status.last_batch_size, Some(500), "the previous batch took 1,000");
    });
}

/// Blocks lock acquisition until a second heartbeat has been queued for `longer`. Returns the
/// number of transactions and the size of the last batch.
async fn run_with_late_arrival(lease: Duration, longer: Duration) -> (u64, Option<usize>) {
    let store = FaultyStore::new(long_mutex_store());
    let mut settings = long_lease("a");
    settings.timing.member_lease_ttl_ms = u64::try_from(lease.as_millis()).unwrap();
    let coordinator = start(settings, &store);
    create(&coordinator, &orders(), 4).await;
    store.block("lock_and_load");
    let heartbeat = |id: &str| spawn_join(&coordinator, id);
    let first = heartbeat("first");
    eventually("a transaction is running", || async { store.calls("lock_and_load") == 1 }).await;
    let late = heartbeat("late");
    wait_until_queued(&coordinator, 1).await;
    sleep(longer).await;
    store.unblock("lock_and_load");
    for response in [first, late] {
        assert_eq!(response.await.unwrap().unwrap().status, Status::Ok);
    }
    wait_until_idle(&coordinator, &orders()).await;
    let status = coordinator.queries().actor(&orders()).await.unwrap();
    (status.transactions, status.last_batch_size)
}

#[test]
fn request_arriving_during_lock_joins_batch() {
    with_paused_clock(async {
        let txns = run_with_late_arrival(Duration::from_hours(24), Duration::ZERO).await;
        assert_eq!(txns, (1, Some(2)));
    });
}

/// Otherwise its lease would start well before the request was sent.
#[test]
fn request_does_not_join_batch_after_slow_lock() {
    with_paused_clock(async {
        let txns = run_with_late_arrival(Duration::from_secs(20), Duration::from_millis(21)).await;
        assert_eq!(txns, (2, Some(1)));
    });
}
