//! Group discovery and index repair.

use std::time::Duration;

use rsc_protocol::Status;
use rsc_protocol::keys::Keys;

use crate::Coordinator;
use crate::tests::*;

fn has_actor(coordinator: &Coordinator) -> bool {
    coordinator.registry().stats(&orders()).is_some()
}

/// Returns an instance that last saw the group empty. A member that joined through a dead peer is
/// overdue.
async fn survive_peer_with_unseen_member(memory: &Arc<MemoryStore>) -> Coordinator {
    let store = FaultyStore::new(memory.clone());
    let dying = start(settings("a"), &store);
    create(&dying, &orders(), 4).await;
    let survivor = start(settings("b"), memory);
    survivor.refresh_index().await;
    eventually("the survivor has loaded the empty group", async || {
        survivor.queries().actor(&orders()).await.unwrap().transactions == 1
    })
    .await;
    MemberState::new("m1").heartbeat_ok(&dying, &orders()).await;
    store.set_disconnected(true);
    sleep(survivor.settings().lease() * 10).await;
    assert_eq!(live_members_in(memory).await, 1, "nothing has woken the survivor");
    survivor
}

fn in_index(server: &RedisServer) -> bool {
    let keys = Keys::default();
    server.run(redis::cmd("SISMEMBER").arg(keys.groups()).arg(keys.metadata(&orders())))
}

#[test]
fn forgets_group_whose_creation_is_rolled_back() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let creator = start(long_lease("a"), &store);
        let peer = start(long_lease("b"), &server.store());
        let _: () = server.run(redis::cmd("SET").arg("orders:1").arg("no stream"));
        store.block("create_fenced");
        let creation = spawn_create(&creator, 2);
        eventually("the key is reserved", async || store.calls("create_fenced") == 1).await;
        for coordinator in [&creator, &peer] {
            coordinator.refresh_index().await;
            assert!(has_actor(coordinator));
        }

        // Both actors get the mutex while the index still has the group.
        store.block("index_remove");
        store.unblock("create_fenced");
        eventually("the metadata is deleted", async || store.calls("index_remove") > 0).await;
        for coordinator in [&creator, &peer] {
            assert_eq!(code(coordinator.routing().through_group(&orders()).await), "GROUP_NOT_FOUND");
            eventually("the actor stops", async || !has_actor(coordinator)).await;
        }
        store.unblock("index_remove");
        assert_eq!(code(creation.await.unwrap()), "REDIS_STREAM_PROVISIONING_FAILED");

        assert!(peer.all_groups().await.unwrap().groups.is_empty());
        let _: i64 = server.run(redis::cmd("DEL").arg("orders:1"));
        create(&peer, &orders(), 2).await;
    });
}

#[test]
fn creation_can_be_repeated_if_its_rollback_leaves_the_index_entry() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        let _: () = server.run(redis::cmd("SET").arg("orders:1").arg("no stream"));
        store.fail_next("index_remove", Fault::NotSent);
        let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
        assert_eq!(code(rejected), "REDIS_STREAM_PROVISIONING_FAILED");
        assert!(in_index(&server));

        let _: i64 = server.run(redis::cmd("DEL").arg("orders:1"));
        create(&coordinator, &orders(), 2).await;
    });
}

#[test]
fn follows_creation_and_deletion_by_peer() {
    with_real_clock(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        let other = start(long_lease("b"), &server.store());
        create(&one, &orders(), 4).await;
        assert!(!has_actor(&other));
        other.refresh_index().await;
        assert!(has_actor(&other));
        one.groups().delete(&orders(), delete_request(true)).await.unwrap();
        other.refresh_index().await;
        eventually("the actor stops", async || !has_actor(&other)).await;
    });
}

#[test]
fn expires_members_of_dead_peer() {
    with_paused_clock(async {
        let memory = memory_store();
        let store = FaultyStore::new(memory.clone());
        let dying = start(settings("a"), &store);
        create(&dying, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&dying, &orders()).await;
        let survivor = start(settings("b"), &memory);
        survivor.refresh_index().await;
        store.set_disconnected(true);
        eventually("the member is expired", async || live_members_in(&memory).await == 0).await;
    });
}

#[test]
fn read_of_overdue_group_triggers_expiry() {
    with_paused_clock(async {
        let memory = memory_store();
        let survivor = survive_peer_with_unseen_member(&memory).await;
        stored_group(&survivor, &orders()).await;
        eventually("the member is expired", async || live_members_in(&memory).await == 0).await;
    });
}

#[test]
fn idle_peer_expires_members_that_joined_elsewhere() {
    with_paused_clock(async {
        let memory = memory_store();
        let survivor = survive_peer_with_unseen_member(&memory).await;
        survivor.refresh_index().await;
        eventually("the member is expired", async || live_members_in(&memory).await == 0).await;
    });
}

#[test]
fn reports_dangling_index_entries() {
    with_real_clock(async {
        let server = RedisServer::start();
        let keys = Keys::default();
        let dangling = [keys.metadata(&orders()), "nonsense".to_owned(), String::new()];
        for entry in &dangling {
            let _: i64 = server.run(redis::cmd("SADD").arg(keys.groups()).arg(entry));
        }
        let coordinator = start(long_lease("a"), &server.store());
        coordinator.refresh_index().await;
        assert!(!has_actor(&coordinator));
        let list = coordinator.all_groups().await.unwrap();
        assert!(list.groups.is_empty());
        // Malformed entries are listed too.
        let mut sorted = dangling.to_vec();
        sorted.sort();
        assert_eq!(list.missing, sorted);
        // An indexed group without metadata fails closed until an operator deletes it.
        let mut member = MemberState::new("m1");
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
        coordinator.groups().delete(&orders(), delete_request(false)).await.unwrap();
        create(&coordinator, &orders(), 4).await;
        member.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn serves_and_reindexes_unindexed_group() {
    with_real_clock(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        create(&one, &orders(), 4).await;
        let _: i64 = server.run(redis::cmd("DEL").arg(Keys::default().groups()));
        let other = start(long_lease("b"), &server.store());
        MemberState::new("m1").heartbeat_ok(&other, &orders()).await;
        other.refresh_index().await;
        assert!(in_index(&server));
    });
}

#[test]
fn removes_deleted_group_from_index() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let one = start(long_lease("a"), &store);
        create(&one, &orders(), 4).await;
        store.fail_next("index_remove", Fault::NotSent);
        one.groups().delete(&orders(), delete_request(false)).await.unwrap();
        assert!(in_index(&server));
        let response = MemberState::new("m1").heartbeat(&one, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId, "the tombstone overrides the index");
        start(long_lease("b"), &server.store()).refresh_index().await;
        assert!(!in_index(&server));
    });
}

#[test]
fn keeps_actor_after_redis_is_flushed() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let _: () = server.run(redis::cmd("FLUSHALL").arg("SYNC"));
        coordinator.refresh_index().await;
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
        coordinator.refresh_index().await;
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
    });
}

#[test]
fn starts_while_redis_is_unavailable() {
    with_paused_clock(async {
        let memory = memory_store();
        let one = start(long_lease("a"), &memory);
        create(&one, &orders(), 4).await;
        let store = FaultyStore::new(memory);
        store.set_disconnected(true);
        let coordinator = start_with_jobs(long_lease("b"), &store);
        assert_eq!(code(coordinator.health().ready().await), "REDIS_UNAVAILABLE");
        assert_eq!(
            code(MemberState::new("m1").heartbeat(&coordinator, &orders()).await),
            "REDIS_UNAVAILABLE"
        );
        assert_eq!(code(coordinator.all_groups().await), "REDIS_UNAVAILABLE");
        sleep(coordinator.settings().index_refresh_interval * 2).await;
        store.set_disconnected(false);
        eventually("the coordinator is ready", || async { coordinator.health().ready().await.is_ok() }).await;
        eventually("the group is found", async || has_actor(&coordinator)).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn caches_readiness_ping() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        for _ in 0..50 {
            coordinator.health().ready().await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(store.all_calls(), 1);
        coordinator.health().ready().await.unwrap();
        assert_eq!(store.calls("ping"), 2, "the result is kept for 500 ms");
    });
}

#[test]
fn version_poll_wakes_actor_after_peer_commits() {
    with_paused_clock(async {
        let memory = memory_store();
        let store = FaultyStore::new(memory.clone());
        let coordinator = start(settings("a"), &store);
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let mut poll = coordinator.actors.version_poll();
        let calls = store.all_calls();
        poll.run_once().await;
        sleep(Duration::from_millis(100)).await;
        assert_eq!(store.all_calls(), calls + 1, "an unchanged version costs one read");

        let joined = MemberState::new("m2").heartbeat_ok(&start(settings("b"), &memory), &orders()).await;
        poll.run_once().await;
        sleep(Duration::from_millis(100)).await;
        let seen = coordinator.registry().status(&orders(), "a").metadata_version;
        assert_eq!(seen, Some(joined.metadata_version));
    });
}
