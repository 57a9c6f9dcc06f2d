//! Batching of queued requests into transactions.

use std::time::Duration;

use futures_util::future::join_all;
use rsc_protocol::Status;

use crate::tests::faults::FaultyStore;
use crate::tests::member::Member;
use crate::tests::redis_server::RedisServer;
use crate::tests::{
    code, create, eventually, in_system, long_lease, long_mutex_store, orders, start, stored_group,
    wait_until_idle,
};

#[test]
fn batches_concurrent_heartbeats() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 100).await;
        let mut members: Vec<Member> = (0..100).map(|n| Member::new(&format!("m{n:03}"))).collect();
        for round in 0..4 {
            let commits_before = store.calls("commit");
            let heartbeats = members.iter_mut().map(|member| {
                let (coordinator, group) = (coordinator.clone(), orders());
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
        let status = coordinator.actor(&orders()).await.unwrap();
        assert!(status.turns <= 40, "{} transactions for 400 heartbeats", status.turns);
    });
}

#[test]
fn older_heartbeat_in_same_batch_gets_retry() {
    in_system(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let (mut early, mut twice) = (Member::new("early"), Member::new("twice"));
        twice.heartbeat_ok(&coordinator, &orders()).await;

        store.block("commit");
        let (older, newer) = (twice.request(), twice.request());
        let committed = store.calls("commit");
        let send = |request| {
            let (coordinator, group) = (coordinator.clone(), orders());
            tokio::task::spawn_local(async move { coordinator.heartbeat(&group, "twice", request).await })
        };
        let first = {
            let (coordinator, group) = (coordinator.clone(), orders());
            tokio::task::spawn_local(async move { early.heartbeat(&coordinator, &group).await })
        };
        eventually("a turn is under way", || async { store.calls("commit") > committed }).await;
        let depth = || async { coordinator.actor(&orders()).await.unwrap().mailbox_depth };
        let older = send(older);
        eventually("the older waits", || async { depth().await == 1 }).await;
        let newer = send(newer);
        eventually("both wait", || async { depth().await == 2 }).await;
        store.unblock("commit");

        assert_eq!(first.await.unwrap().unwrap().status, Status::Ok);
        let older = older.await.unwrap().unwrap();
        assert_eq!(older.status, Status::Retry);
        assert_eq!(older.assignment_lease_ms, 0, "RETRY extends no lease");
        assert_eq!(newer.await.unwrap().unwrap().status, Status::Ok);
        let status = coordinator.actor(&orders()).await.unwrap();
        assert_eq!(status.last_batch_size, Some(2));
    });
}

#[test]
fn full_inbox_rejects_then_recovers() {
    in_system(async {
        let store = FaultyStore::new(long_mutex_store());
        let mut settings = long_lease("a");
        settings.mailbox_capacity = 3;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        store.block("enter");
        let heartbeat = |id: &str| {
            let (coordinator, group, mut member) = (coordinator.clone(), orders(), Member::new(id));
            tokio::task::spawn_local(async move { member.heartbeat(&coordinator, &group).await })
        };
        let in_txn = heartbeat("in-turn");
        eventually("a turn is under way", || async { store.calls("enter") == 1 }).await;
        let waiting: Vec<_> = (0..3).map(|n| heartbeat(&format!("waiting-{n}"))).collect();
        let depth = || async { coordinator.actor(&orders()).await.unwrap().mailbox_depth };
        eventually("the queue is full", || async { depth().await == 3 }).await;
        assert_eq!(code(heartbeat("too-many").await.unwrap()), "COORDINATOR_OVERLOADED");
        store.unblock("enter");
        for response in join_all(waiting.into_iter().chain([in_txn])).await {
            assert_eq!(response.unwrap().unwrap().status, Status::Ok);
        }
        assert_eq!(heartbeat("too-many").await.unwrap().unwrap().status, Status::Ok);
    });
}

#[test]
fn commits_after_caller_disconnects() {
    in_system(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        for call in ["enter", "commit"] {
            store.block(call);
            let before = store.calls(call);
            let id = format!("gone-{call}");
            let heartbeat = {
                let (coordinator, group, mut member) = (coordinator.clone(), orders(), Member::new(&id));
                tokio::task::spawn_local(async move { member.heartbeat(&coordinator, &group).await })
            };
            eventually("the transaction is blocked", || async { store.calls(call) > before }).await;
            heartbeat.abort();
            assert!(heartbeat.await.unwrap_err().is_cancelled());
            store.unblock(call);
            eventually("the join is committed", || async {
                stored_group(&coordinator, &orders()).await.members.contains_key(&id)
            })
            .await;
        }
        let mut next = Member::new("next");
        next.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn limits_batch_size() {
    in_system(async {
        let store = FaultyStore::new(long_mutex_store());
        let mut settings = long_lease("a");
        settings.timing.max_members_per_group = 10_000;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let committed = store.calls("commit");
        store.block("commit");
        let heartbeat = |id: String| {
            let (coordinator, group, mut member) = (coordinator.clone(), orders(), Member::new(&id));
            tokio::task::spawn_local(async move { member.heartbeat(&coordinator, &group).await })
        };
        let first = heartbeat("first".to_owned());
        eventually("a turn is under way", || async { store.calls("commit") > committed }).await;
        let heartbeats: Vec<_> = (0..1_500).map(|n| heartbeat(format!("m{n}"))).collect();
        let depth = || async { coordinator.actor(&orders()).await.unwrap().mailbox_depth };
        eventually("all wait", || async { depth().await == 1_500 }).await;
        store.unblock("commit");
        for response in join_all(heartbeats.into_iter().chain([first])).await {
            assert_eq!(response.unwrap().unwrap().status, Status::Ok);
        }
        wait_until_idle(&coordinator, &orders()).await;
        let status = coordinator.actor(&orders()).await.unwrap();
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
    store.block("enter");
    let heartbeat = |id: &str| {
        let (coordinator, group, mut member) = (coordinator.clone(), orders(), Member::new(id));
        tokio::task::spawn_local(async move { member.heartbeat(&coordinator, &group).await })
    };
    let first = heartbeat("first");
    eventually("a turn is under way", || async { store.calls("enter") == 1 }).await;
    let late = heartbeat("late");
    let depth = || async { coordinator.actor(&orders()).await.unwrap().mailbox_depth };
    eventually("the other one waits", || async { depth().await == 1 }).await;
    tokio::time::sleep(longer).await;
    store.unblock("enter");
    for response in [first, late] {
        assert_eq!(response.await.unwrap().unwrap().status, Status::Ok);
    }
    wait_until_idle(&coordinator, &orders()).await;
    let status = coordinator.actor(&orders()).await.unwrap();
    (status.turns, status.last_batch_size)
}

#[test]
fn request_arriving_during_lock_joins_batch() {
    in_system(async {
        let txns = run_with_late_arrival(Duration::from_secs(86_400), Duration::ZERO).await;
        assert_eq!(txns, (1, Some(2)));
    });
}

/// Otherwise its lease would start well before the request was sent.
#[test]
fn request_does_not_join_batch_after_slow_lock() {
    in_system(async {
        let txns = run_with_late_arrival(Duration::from_secs(20), Duration::from_millis(21)).await;
        assert_eq!(txns, (2, Some(1)));
    });
}
