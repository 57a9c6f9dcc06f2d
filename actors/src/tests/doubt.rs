//! What operators are told whose request has no certain end: never that nothing was done where it may have been.

use std::time::{Duration, Instant};

use rsc_protocol::ErrorCode;
use rsc_protocol::admin::EvictRequest;
use rsc_protocol::resharding::ScaleRequest;

use super::faults::{Fault, FaultyStore};
use super::member::Member;
use super::redis_server::RedisServer;
use super::{
    create, delete_request, eventually, group_request, in_system, key, long_lease, orders, settings, start,
    stored_group, stream_request,
};
use crate::CoordinatorError;

/// The refusal, which must leave it open whether it was done; what it says.
fn assert_in_doubt<T: std::fmt::Debug>(result: Result<T, CoordinatorError>, fragments: &[&str]) -> String {
    let error = result.expect_err("refused");
    assert!(error.in_doubt.is_some(), "{error:?}");
    let text = error.text();
    assert!(fragments.iter().all(|word| text.contains(word)), "{text}");
    assert!(!text.contains("try again"), "one looks first: {text}");
    text
}

fn assert_definite<T: std::fmt::Debug>(result: Result<T, CoordinatorError>) -> CoordinatorError {
    let error = result.expect_err("refused");
    assert_eq!(error.in_doubt, None, "{error:?}");
    error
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
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        for fault in [Fault::ReplyLost, Fault::RequestLost] {
            create(&coordinator, &orders(), 1).await;
            // The deletion's own enter goes well, the look afterwards does not.
            store.fail_next("enter", Fault::Pass);
            store.fail_next("enter", Fault::NotSent);
            store.fail_next("delete", fault);
            let response = coordinator.delete_group(&orders(), delete_request(true)).await;
            assert_in_doubt(response, &["orders", "billing", "may have been deleted", "GROUP_NOT_FOUND"]);
            assert!(store.all_faults_fired());
            if fault == Fault::RequestLost {
                stored_group(&coordinator, &orders()).await;
            } else {
                assert_definite(coordinator.group(&orders()).await);
            }
        }
        // What never left has certainly not happened.
        store.fail_next("delete", Fault::NotSent);
        let error = assert_definite(coordinator.delete_group(&orders(), delete_request(true)).await);
        assert!(error.text().contains("try again"), "{error:?}");
    });
}

#[test]
fn an_eviction_whose_answer_is_lost_may_have_happened() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        Member::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let request = || EvictRequest { requested_by: "test".into(), reason: "a test".into() };
        store.fail_next("enter", Fault::Pass);
        store.fail_next("enter", Fault::NotSent);
        store.fail_next("commit", Fault::ReplyLost);
        let response = coordinator.evict(&orders(), "m1", request()).await;
        assert_in_doubt(response, &["member m1 may have been evicted", "/members"]);
        coordinator.evict(&orders(), "m1", request()).await.expect("to ask again does no harm");
    });
}

#[test]
fn a_creation_that_may_be_there_or_is_completed_by_itself_is_not_called_refused() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        let fragments =
            ["group", "billing", "may have been created", "/coord/v1/streams/orders/groups/billing"];
        // The answer is lost, and the look at the key fails.
        store.fail_next("read", Fault::Pass);
        store.fail_next("read", Fault::NotSent);
        store.fail_next("create", Fault::ReplyLost);
        assert_in_doubt(coordinator.create_group(&orders(), group_request(Some(2))).await, &fragments);
        let is_there = || async { !stored_group(&coordinator, &orders()).await.provisioning_pending };
        eventually("it is completed", is_there).await;
        coordinator.delete_group(&orders(), delete_request(true)).await.unwrap();
        // Its streams could not be created, and it could not be undone.
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::NotSent);
        assert_in_doubt(coordinator.create_group(&orders(), group_request(Some(2))).await, &fragments);
        eventually("it is completed", is_there).await;
        coordinator.delete_group(&orders(), delete_request(true)).await.unwrap();
        // The same, and a look settles that it was undone.
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::ReplyLost);
        assert_definite(coordinator.create_group(&orders(), group_request(Some(2))).await);
        assert_definite(coordinator.group(&orders()).await);
        // Two at once, of which one could not be completed.
        store.fail_next("commit", Fault::Pass);
        store.fail_next("commit", Fault::NotSent);
        let response = coordinator.create_stream("orders", stream_request(Some(2), &["a", "b"])).await;
        assert_in_doubt(response, &["stream orders may have been created", "/coord/v1/monitoring/groups"]);
        stored_group(&coordinator, &key("orders", "a")).await;
        assert!(store.all_faults_fired());
    });
}

#[test]
fn a_migration_that_is_recorded_goes_on_though_the_request_failed() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(settings("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // It is tried twice.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        let text = assert_in_doubt(
            coordinator.scale("orders", None, scale_request(2)).await,
            &[
                "is recorded and goes on by itself",
                "/coord/v1/streams/orders/groups/billing/migrations/reshard-",
            ],
        );
        let group = stored_group(&coordinator, &orders()).await;
        let id = group.active_resharding_id.expect("it is recorded");
        assert!(text.contains(&id), "{text}");
        // It is not lost by the answer: somebody has to be at work on it.
        coordinator.scale("orders", None, scale_request(2)).await.expect("asking again carries it on");
        assert_eq!(stored_group(&coordinator, &orders()).await.shard_count, 2);
    });
}

#[test]
fn a_preparation_that_was_taken_back_has_certainly_not_happened() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // Decided in two enters: the one for the step, and the look after its commit was lost.
        store.fail_next("enter", Fault::Pass);
        store.fail_next("enter", Fault::NotSent);
        store.fail_next("commit", Fault::ReplyLost);
        assert_definite(coordinator.scale("orders", None, scale_request(2)).await);
        assert!(store.all_faults_fired());
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!((group.active_resharding_id, group.shard_count), (None, 1));
    });
}

#[test]
fn nobody_waits_longer_than_a_third_of_a_lease_for_a_silent_store() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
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
            store.block(call);
            let started = Instant::now();
            let response = coordinator.create_group(&orders(), group_request(Some(1))).await;
            assert!(started.elapsed() < Duration::from_secs(3), "{call}: {:?}", started.elapsed());
            let error = response.expect_err("nobody has answered");
            assert_eq!((error.code, error.in_doubt.is_some()), (ErrorCode::RedisUnavailable, true));
            store.unblock(call);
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
        store.block("commit");
        let started = Instant::now();
        let scaled = coordinator.scale("other", None, scale_request(2)).await;
        assert_in_doubt(scaled, &["a migration of stream other may have been recorded"]);
        assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
        store.unblock("commit");
        store.block("delete");
        let started = Instant::now();
        let deleted = coordinator.delete_group(&key("other", "g"), delete_request(true)).await;
        assert_in_doubt(deleted, &["may have been deleted"]);
        assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
        store.unblock("delete");
    });
}

/// Long work on a store that answers is no silence.
#[test]
fn work_that_gets_on_is_waited_for() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 2_000;
        let coordinator = start(settings, &store);
        store.block("provision");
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
            store.block("provision");
        }
        creation.await.unwrap().expect("no step took as long as nobody waits");
    });
}
