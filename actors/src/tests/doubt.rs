//! What operators are told whose request has no certain end: never that nothing was done where it may have been.

use std::time::{Duration, Instant};

use rsc_protocol::ErrorCode;
use rsc_protocol::admin::EvictRequest;
use rsc_protocol::resharding::ScaleRequest;

use super::faults::{Fault, TestStore};
use super::member::Member;
use super::redis_server::RedisServer;
use super::{
    create, delete_request, eventually, group_request, in_system, key, orders, patient, record, settings,
    start, stream_request,
};
use crate::Refusal;

/// The refusal, which must leave it open whether it was done; what it says.
fn doubt<T: std::fmt::Debug>(result: Result<T, Refusal>, words: &[&str]) -> String {
    let refusal = result.expect_err("refused");
    assert!(refusal.in_doubt.is_some(), "{refusal:?}");
    let text = refusal.text();
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
    assert!(!text.contains("try again"), "one looks first: {text}");
    text
}

fn certain<T: std::fmt::Debug>(result: Result<T, Refusal>) -> Refusal {
    let refusal = result.expect_err("refused");
    assert_eq!(refusal.in_doubt, None, "{refusal:?}");
    refusal
}

fn scale_request(target: i64) -> ScaleRequest {
    ScaleRequest {
        target_shard_count: target,
        requested_by: "test".into(),
        reason: "a test".into(),
        deprecated_after: None,
        retire: None,
        dry_run: false,
    }
}

#[test]
fn a_deletion_whose_answer_is_lost_and_cannot_be_looked_up_may_have_happened() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let coordinator = start(patient("a"), &store);
        for fault in [Fault::LostAfter, Fault::LostBefore] {
            create(&coordinator, &orders(), 1).await;
            // The deletion's own enter goes well, the look afterwards does not.
            store.fail_next("enter", Fault::Pass);
            store.fail_next("enter", Fault::NotSent);
            store.fail_next("delete", fault);
            let answer = coordinator.delete_group(&orders(), delete_request(true)).await;
            doubt(answer, &["orders", "billing", "may have been deleted", "GROUP_NOT_FOUND"]);
            assert!(store.all_faults_happened());
            if fault == Fault::LostBefore {
                record(&coordinator, &orders()).await;
            } else {
                certain(coordinator.group(&orders()).await);
            }
        }
        // What never left has certainly not happened.
        store.fail_next("delete", Fault::NotSent);
        let refusal = certain(coordinator.delete_group(&orders(), delete_request(true)).await);
        assert!(refusal.text().contains("try again"), "{refusal:?}");
    });
}

#[test]
fn an_eviction_whose_answer_is_lost_may_have_happened() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let coordinator = start(patient("a"), &store);
        create(&coordinator, &orders(), 1).await;
        Member::new("m1").beat_ok(&coordinator, &orders()).await;
        let request = || EvictRequest { requested_by: "test".into(), reason: "a test".into() };
        store.fail_next("enter", Fault::Pass);
        store.fail_next("enter", Fault::NotSent);
        store.fail_next("commit", Fault::LostAfter);
        let answer = coordinator.evict(&orders(), "m1", request()).await;
        doubt(answer, &["member m1 may have been evicted", "/members"]);
        coordinator.evict(&orders(), "m1", request()).await.expect("to ask again does no harm");
    });
}

#[test]
fn a_creation_that_may_be_there_or_is_completed_by_itself_is_not_called_refused() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let coordinator = start(patient("a"), &store);
        let words = ["group", "billing", "may have been created", "/coord/v1/streams/orders/groups/billing"];
        // The answer is lost, and the look at the key fails.
        store.fail_next("read", Fault::Pass);
        store.fail_next("read", Fault::NotSent);
        store.fail_next("create", Fault::LostAfter);
        doubt(coordinator.create_group(&orders(), group_request(Some(2))).await, &words);
        let is_there = || async { !record(&coordinator, &orders()).await.provisioning_pending };
        eventually("it is completed", is_there).await;
        coordinator.delete_group(&orders(), delete_request(true)).await.unwrap();
        // Its streams could not be created, and it could not be undone.
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::NotSent);
        doubt(coordinator.create_group(&orders(), group_request(Some(2))).await, &words);
        eventually("it is completed", is_there).await;
        coordinator.delete_group(&orders(), delete_request(true)).await.unwrap();
        // The same, and a look settles that it was undone.
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::LostAfter);
        certain(coordinator.create_group(&orders(), group_request(Some(2))).await);
        certain(coordinator.group(&orders()).await);
        // Two at once, of which one could not be completed.
        store.fail_next("commit", Fault::Pass);
        store.fail_next("commit", Fault::NotSent);
        let answer = coordinator.create_stream("orders", stream_request(Some(2), &["a", "b"])).await;
        doubt(answer, &["stream orders may have been created", "/coord/v1/monitoring/groups"]);
        record(&coordinator, &key("orders", "a")).await;
        assert!(store.all_faults_happened());
    });
}

#[test]
fn a_migration_that_is_recorded_goes_on_though_the_request_failed() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let coordinator = start(settings("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        let text = doubt(
            coordinator.scale("orders", None, scale_request(2)).await,
            &[
                "is recorded and goes on by itself",
                "/coord/v1/streams/orders/groups/billing/migrations/reshard-",
            ],
        );
        let group = record(&coordinator, &orders()).await;
        let id = group.active_resharding_id.expect("it is recorded");
        assert!(text.contains(&id), "{text}");
        // It is not lost by the answer: somebody has to be at work on it.
        coordinator.scale("orders", None, scale_request(2)).await.expect("asking again carries it on");
        assert_eq!(record(&coordinator, &orders()).await.shard_count, 2);
    });
}

#[test]
fn a_preparation_that_was_taken_back_has_certainly_not_happened() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let coordinator = start(patient("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // Decided in two enters: the one for the step, and the look after its commit was lost.
        store.fail_next("enter", Fault::Pass);
        store.fail_next("enter", Fault::NotSent);
        store.fail_next("commit", Fault::LostAfter);
        certain(coordinator.scale("orders", None, scale_request(2)).await);
        assert!(store.all_faults_happened());
        let group = record(&coordinator, &orders()).await;
        assert_eq!((group.active_resharding_id, group.shard_count), (None, 1));
    });
}

#[test]
fn nobody_waits_longer_than_a_third_of_a_lease_for_a_silent_store() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 9_000;
        let coordinator = start(settings, &store);
        create(&coordinator, &key("other", "g"), 1).await;
        // What is read under the stream's mutex is no good any more when that has run out.
        for (call, is_created) in [
            ("index", false),
            ("lock_stream", true),
            ("create", true),
            ("provision", true),
            ("commit", true),
            ("unlock_stream", true),
        ] {
            store.hold(call);
            let asked = Instant::now();
            let answer = coordinator.create_group(&orders(), group_request(Some(1))).await;
            assert!(asked.elapsed() < Duration::from_secs(3), "{call}: {:?}", asked.elapsed());
            let refusal = answer.expect_err("nobody has answered");
            assert_eq!((refusal.code, refusal.in_doubt.is_some()), (ErrorCode::RedisUnavailable, true));
            store.let_go(call);
            if !is_created {
                continue;
            }
            eventually("it is created after all", async || {
                coordinator.group(&orders()).await.is_ok_and(|group| !group.provisioning_pending)
            })
            .await;
            eventually("it is deleted", async || {
                coordinator.delete_group(&orders(), delete_request(true)).await.is_ok()
            })
            .await;
        }
        store.hold("commit");
        let asked = Instant::now();
        let scaled = coordinator.scale("other", None, scale_request(2)).await;
        doubt(scaled, &["a migration of stream other may have been recorded"]);
        assert!(asked.elapsed() < Duration::from_secs(3), "{:?}", asked.elapsed());
        store.let_go("commit");
        store.hold("delete");
        let asked = Instant::now();
        let deleted = coordinator.delete_group(&key("other", "g"), delete_request(true)).await;
        doubt(deleted, &["may have been deleted"]);
        assert!(asked.elapsed() < Duration::from_secs(3), "{:?}", asked.elapsed());
        store.let_go("delete");
    });
}

/// Long work on a store that answers is no silence.
#[test]
fn work_that_gets_on_is_waited_for() {
    in_system(async {
        let server = RedisServer::start();
        let store = TestStore::new(server.store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 2_000;
        let coordinator = start(settings, &store);
        store.hold("provision");
        let groups = ["a", "b", "c", "d"];
        let creation = {
            let coordinator = coordinator.clone();
            tokio::task::spawn_local(async move {
                coordinator.create_stream("orders", stream_request(Some(1), &groups)).await
            })
        };
        for count in 1..=groups.len() {
            eventually("the next one's turn comes", async || store.calls("provision") == count).await;
            tokio::time::sleep(Duration::from_millis(800)).await;
            store.hold("provision");
        }
        creation.await.unwrap().expect("no step took as long as nobody waits");
    });
}
