//! Group discovery and index repair.

use std::time::Duration;

use rsc_protocol::Status;
use rsc_protocol::keys::Keys;

use crate::tests::*;
use crate::{Coordinator, CoordinatorSettings};

fn refreshing(mut settings: CoordinatorSettings) -> CoordinatorSettings {
    settings.index_refresh_interval = Duration::from_millis(30);
    settings
}

fn short_lease(instance: &str) -> CoordinatorSettings {
    let mut settings = refreshing(settings(instance));
    settings.timing.member_lease_ttl_ms = 600;
    settings
}

async fn has_actor(coordinator: &Coordinator) -> bool {
    coordinator.registry().stats(&orders()).is_some()
}

async fn wait_for_refreshes(store: &FaultyStore, further: usize) {
    let before = store.calls("index");
    eventually("the index is refreshed", || async { store.calls("index") >= before + further }).await;
}

fn in_index(server: &RedisServer) -> bool {
    let keys = Keys::default();
    server.run(redis::cmd("SISMEMBER").arg(keys.groups()).arg(keys.metadata(&orders())))
}

#[test]
fn follows_creation_and_deletion_by_peer() {
    in_system(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        let other = start(refreshing(long_lease("b")), &server.store());
        create(&one, &orders(), 4).await;
        eventually("the group is discovered", || has_actor(&other)).await;
        one.groups().delete(&orders(), delete_request(true)).await.unwrap();
        eventually("the actor stops", async || !has_actor(&other).await).await;
    });
}

mod real_time {
    use super::*;

    #[test]
    fn expires_members_of_dead_peer() {
        in_system(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let dying = start(short_lease("a"), &store);
            create(&dying, &orders(), 4).await;
            MemberState::new("m1").heartbeat_ok(&dying, &orders()).await;
            let survivor = start(short_lease("b"), &server.store());
            eventually("the group is discovered", || has_actor(&survivor)).await;
            store.set_disconnected(true);
            // Read from Redis, because a query would wake the survivor.
            let metadata_key = rsc_protocol::keys::Keys::default().metadata(&orders());
            eventually("the member is expired", || async {
                let fields = server.run(redis::cmd("HGETALL").arg(&metadata_key));
                let loaded = rsc_core::load(&orders(), &fields, &rsc_core::Settings::default()).unwrap();
                !loaded.group.members["m1"].is_live()
            })
            .await;
        });
    }

    #[test]
    fn read_of_overdue_group_triggers_expiry() {
        in_system(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let dying = start(short_lease("a"), &store);
            create(&dying, &orders(), 4).await;
            let survivor = start(short_lease("b"), &server.store());
            eventually("the survivor has loaded the empty group", || async {
                survivor.queries().actor(&orders()).await.unwrap().transactions == 1
            })
            .await;
            MemberState::new("m1").heartbeat_ok(&dying, &orders()).await;
            store.set_disconnected(true);
            eventually("the member is expired", || async {
                stored_group(&survivor, &orders()).await.live_members().count() == 0
            })
            .await;
        });
    }
}

#[test]
fn reports_dangling_index_entries() {
    in_system(async {
        let server = RedisServer::start();
        let keys = Keys::default();
        let dangling = [keys.metadata(&orders()), "nonsense".to_owned(), String::new()];
        for entry in &dangling {
            let _: i64 = server.run(redis::cmd("SADD").arg(keys.groups()).arg(entry));
        }
        let store = FaultyStore::new(server.store());
        let coordinator = start(refreshing(long_lease("a")), &store);
        wait_for_refreshes(&store, 3).await;
        assert!(!has_actor(&coordinator).await);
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
    in_system(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        create(&one, &orders(), 4).await;
        let _: i64 = server.run(redis::cmd("DEL").arg(Keys::default().groups()));
        let other = start(refreshing(long_lease("b")), &server.store());
        MemberState::new("m1").heartbeat_ok(&other, &orders()).await;
        eventually("the group is in the index again", || async { in_index(&server) }).await;
    });
}

#[test]
fn removes_deleted_group_from_index() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let one = start(long_lease("a"), &store);
        create(&one, &orders(), 4).await;
        store.fail_next("index_remove", Fault::NotSent);
        one.groups().delete(&orders(), delete_request(false)).await.unwrap();
        assert!(in_index(&server));
        let response = MemberState::new("m1").heartbeat(&one, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId, "the tombstone overrides the index");
        let _other = start(refreshing(long_lease("b")), &server.store());
        eventually("the entry is removed", || async { !in_index(&server) }).await;
    });
}

#[test]
fn keeps_actor_after_redis_is_flushed() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(refreshing(long_lease("a")), &store);
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let _: () = server.run(redis::cmd("FLUSHALL").arg("SYNC"));
        wait_for_refreshes(&store, 3).await;
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
        wait_for_refreshes(&store, 3).await;
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
    });
}

#[test]
fn starts_while_redis_is_unavailable() {
    in_system(async {
        let server = RedisServer::start();
        let one = start(long_lease("a"), &server.store());
        create(&one, &orders(), 4).await;
        let store = FaultyStore::new(server.store());
        store.set_disconnected(true);
        let coordinator = start(refreshing(long_lease("b")), &store);
        assert_eq!(code(coordinator.health().ready().await), "REDIS_UNAVAILABLE");
        assert_eq!(
            code(MemberState::new("m1").heartbeat(&coordinator, &orders()).await),
            "REDIS_UNAVAILABLE"
        );
        assert_eq!(code(coordinator.all_groups().await), "REDIS_UNAVAILABLE");
        wait_for_refreshes(&store, 2).await;
        store.set_disconnected(false);
        eventually("the coordinator is ready", || async { coordinator.health().ready().await.is_ok() }).await;
        eventually("the group is found", || has_actor(&coordinator)).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn caches_readiness_ping() {
    in_system(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        let started = std::time::Instant::now();
        for _ in 0..50 {
            coordinator.health().ready().await.unwrap();
        }
        let allowed = 1 + usize::try_from(started.elapsed().as_millis() / 500).unwrap();
        assert!(store.calls("ping") <= allowed);
    });
}
