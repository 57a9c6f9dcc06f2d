//! Admin operations that may have been applied must be reported as in doubt.

use std::time::Duration;

use futures_util::future::{join_all, join3};
use rsc_protocol::ErrorCode;
use rsc_protocol::admin::EvictRequest;

use crate::CoordinatorError;
use crate::tests::*;

/// Asserts an in-doubt error that contains all `fragments`, and returns its text.
fn assert_in_doubt<T: std::fmt::Debug>(result: Result<T, CoordinatorError>, fragments: &[&str]) -> String {
    let error = result.unwrap_err();
    assert!(error.in_doubt().is_some(), "{error:?}");
    let text = error.to_string();
    assert!(fragments.iter().all(|word| text.contains(word)), "{text}");
    assert!(!text.contains("try again"), "must not suggest a blind retry: {text}");
    text
}

fn assert_definite<T: std::fmt::Debug>(result: Result<T, CoordinatorError>) -> CoordinatorError {
    let error = result.unwrap_err();
    assert_eq!(error.in_doubt(), None, "{error:?}");
    error
}

/// A tick also loads the group, so it could take a fault that is meant for the request.
fn without_ticks() -> CoordinatorSettings {
    CoordinatorSettings { tick_interval: Duration::from_hours(1), ..long_lease("a") }
}

#[test]
fn unverifiable_deletion_is_in_doubt() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(without_ticks(), &store);
        for fault in [Fault::ReplyLost, Fault::RequestLost] {
            create(&coordinator, &orders(), 1).await;
            // The first load succeeds; the reload after the deletion fails.
            store.fail_next("lock_and_load", Fault::Pass);
            store.fail_next("lock_and_load", Fault::NotSent);
            store.fail_next("delete", fault);
            let response = coordinator.groups().delete(&orders(), delete_request(true)).await;
            assert_in_doubt(
                response,
                &["orders", "billing", "may have been deleted", "check whether it exists"],
            );
            assert!(store.all_faults_fired());
            if fault == Fault::RequestLost {
                stored_group(&coordinator, &orders()).await;
            } else {
                assert_definite(coordinator.queries().metadata(&orders()).await);
            }
        }
        // A request that was never sent definitely failed.
        store.fail_next("delete", Fault::NotSent);
        let error = assert_definite(coordinator.groups().delete(&orders(), delete_request(true)).await);
        assert!(error.to_string().contains("try again"), "{error:?}");
    });
}

#[test]
fn unverifiable_eviction_is_in_doubt() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(without_ticks(), &store);
        create(&coordinator, &orders(), 1).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let request = || EvictRequest {
            requested_by: "test".into(),
            reason: "a test".into(),
            dry_run: false,
            plan: None,
        };
        store.fail_next("lock_and_load", Fault::Pass);
        store.fail_next("lock_and_load", Fault::NotSent);
        store.fail_next("commit", Fault::ReplyLost);
        let response = coordinator.groups().evict(&orders(), "m1", request()).await;
        assert_in_doubt(response, &["member m1 may have been evicted", "FENCED"]);
        coordinator.groups().evict(&orders(), "m1", request()).await.expect("eviction is idempotent");
    });
}

#[test]
fn creation_that_may_complete_is_in_doubt() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        let fragments = ["group", "billing", "may have been created", "check whether it exists"];
        // The reply is lost and the follow-up read fails.
        store.fail_next("read", Fault::Pass);
        store.fail_next("read", Fault::NotSent);
        store.fail_next("create", Fault::ReplyLost);
        assert_in_doubt(coordinator.groups().create(&orders(), group_request(Some(2))).await, &fragments);
        let is_provisioned = || async { !stored_group(&coordinator, &orders()).await.provisioning_pending };
        eventually("the creation completes", is_provisioned).await;
        coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        // Both provisioning attempts fail, and so does the rollback.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::NotSent);
        assert_in_doubt(coordinator.groups().create(&orders(), group_request(Some(2))).await, &fragments);
        eventually("the creation completes", is_provisioned).await;
        coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        // As above, but a read confirms that the rollback succeeded.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("delete", Fault::ReplyLost);
        assert_definite(coordinator.groups().create(&orders(), group_request(Some(2))).await);
        assert_definite(coordinator.queries().metadata(&orders()).await);
        // One of two groups cannot be activated.
        store.fail_next("commit", Fault::Pass);
        store.fail_next("commit", Fault::NotSent);
        let response =
            coordinator.groups().create_stream("orders", stream_request(Some(2), &["a", "b"])).await;
        assert_in_doubt(response, &["stream orders may have been created", "which of its groups exist"]);
        stored_group(&coordinator, &key("orders", "a")).await;
        assert!(store.all_faults_fired());
    });
}

#[test]
fn prepared_migration_survives_failed_request() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // Provisioning is retried once.
        store.fail_next("provision", Fault::NotSent);
        store.fail_next("provision", Fault::NotSent);
        let text = assert_in_doubt(
            coordinator.resizes().scale("orders", None, scale_request(2)).await,
            &["has started and continues", "check its status"],
        );
        let group = stored_group(&coordinator, &orders()).await;
        let id = group.active_resharding_id.expect("the migration is stored");
        assert!(text.contains(&id), "{text}");
        coordinator
            .resizes()
            .scale("orders", None, scale_request(2))
            .await
            .expect("repeating the request resumes it");
        assert_eq!(stored_group(&coordinator, &orders()).await.shard_count, 2);
    });
}

#[test]
fn undone_migration_is_not_in_doubt() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 1).await;
        // The first load succeeds; the reload after the lost reply fails.
        store.fail_next("lock_and_load", Fault::Pass);
        store.fail_next("lock_and_load", Fault::NotSent);
        store.fail_next("commit", Fault::ReplyLost);
        assert_definite(coordinator.resizes().scale("orders", None, scale_request(2)).await);
        assert!(store.all_faults_fired());
        let group = stored_group(&coordinator, &orders()).await;
        assert_eq!((group.active_resharding_id, group.shard_count), (None, 1));
    });
}

mod real_time {
    use super::*;

    #[test]
    fn times_out_within_a_third_of_a_lease() {
        let calls = ["stream_index", "lock_stream", "create", "provision", "commit", "unlock_stream"];
        // Starting a server blocks the thread, so all of them start before the cases do.
        let creation_servers = calls.map(|call| (call, RedisServer::start()));
        let resize_server = RedisServer::start();
        let deletion_server = RedisServer::start();
        with_real_clock(async {
            let creations = creation_servers.iter().map(|(call, server)| creation_times_out(server, call));
            join3(
                join_all(creations),
                resize_times_out(&resize_server),
                deletion_times_out(&deletion_server),
            )
            .await;
        });
    }

    #[test]
    fn progress_resets_timeout() {
        with_real_clock(async {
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
                    coordinator.groups().create_stream("orders", stream_request(Some(1), &groups)).await
                })
            };
            for count in 1..=groups.len() {
                eventually("the next group is provisioned", async || store.calls("provision") == count).await;
                sleep(Duration::from_millis(800)).await;
                store.block("provision");
            }
            creation.await.unwrap().expect("no single step exceeds the timeout");
        });
    }
}

async fn creation_times_out(server: &RedisServer, blocked_call: &'static str) {
    let (store, coordinator) = start_with_other_stream(server).await;
    store.block(blocked_call);
    let started = Instant::now();
    let response = coordinator.groups().create(&orders(), group_request(Some(1))).await;
    assert!(started.elapsed() < Duration::from_secs(3), "{blocked_call}: {:?}", started.elapsed());
    let error = response.expect_err("the request times out");
    assert_eq!((error.code, error.in_doubt().is_some()), (ErrorCode::RedisUnavailable, true));
    store.unblock(blocked_call);
    // Blocking the index read outlasts the stream mutex, so that creation is abandoned.
    if blocked_call == "stream_index" {
        return;
    }
    eventually("the creation completes", async || {
        coordinator.queries().metadata(&orders()).await.is_ok_and(|group| !group.provisioning_pending)
    })
    .await;
    eventually("the group is deleted", async || {
        coordinator.groups().delete(&orders(), delete_request(true)).await.is_ok()
    })
    .await;
}

async fn resize_times_out(server: &RedisServer) {
    let (store, coordinator) = start_with_other_stream(server).await;
    store.block("commit");
    let started = Instant::now();
    let scaled = coordinator.resizes().scale("other", None, scale_request(2)).await;
    assert_in_doubt(scaled, &["a resize of stream other may have started"]);
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    store.unblock("commit");
}

async fn deletion_times_out(server: &RedisServer) {
    let (store, coordinator) = start_with_other_stream(server).await;
    store.block("delete");
    let started = Instant::now();
    let deleted = coordinator.groups().delete(&key("other", "g"), delete_request(true)).await;
    assert_in_doubt(deleted, &["may have been deleted"]);
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    store.unblock("delete");
}

/// Starts a coordinator with a lease of nine seconds, and creates stream `other`.
async fn start_with_other_stream(server: &RedisServer) -> (Arc<FaultyStore>, Coordinator) {
    let store = FaultyStore::new(server.store());
    let mut settings = settings("a");
    settings.timing.member_lease_ttl_ms = 9_000;
    let coordinator = start(settings, &store);
    create(&coordinator, &key("other", "g"), 1).await;
    (store, coordinator)
}
