//! Missing, corrupt and colliding metadata.

use std::assert_matches;

use rsc_protocol::instance::ActorState;
use rsc_protocol::keys::Keys;
use rsc_protocol::{HeartbeatEpoch, Status};

use crate::tests::*;

mod real_time {
    use super::*;

    #[test]
    fn missing_key_fails_closed_and_restore_expires_no_members() {
        with_real_clock(async {
            metrics::install_recorder();
            let restored = metrics::counter("rsc_expiry_grace_period_total cause=key_restored");
            let server = RedisServer::start();
            let mut settings = settings("a");
            // Long enough for the test to finish within the grace period after the restore.
            settings.timing.member_lease_ttl_ms = 3_000;
            let lease = std::time::Duration::from_millis(3_000);
            let coordinator = start(settings, &server.store());
            create(&coordinator, &orders(), 4).await;
            let mut member = MemberState::new("m1");
            member.heartbeat_ok(&coordinator, &orders()).await;
            member.heartbeat_ok(&coordinator, &orders()).await;
            eventually("the startup grace period ends", async || {
                member.heartbeat_ok(&coordinator, &orders()).await;
                coordinator.queries().actor(&orders()).await.unwrap().expiry_enabled
            })
            .await;

            let dump = server.take_metadata(&orders());
            assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
            let mut newcomer = MemberState::new("m2");
            assert_eq!(code(newcomer.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_MISSING");
            assert_eq!(code(coordinator.routing().through_group(&orders()).await), "GROUP_METADATA_MISSING");
            let created = coordinator.groups().create(&orders(), group_request(None)).await;
            assert_eq!(code(created), "GROUP_METADATA_MISSING");
            let summary = coordinator.queries().summary(&orders()).await.unwrap();
            assert!(!summary.healthy);
            let status = coordinator.queries().actor(&orders()).await.unwrap();
            assert_eq!(status.state, ActorState::Unhealthy);
            assert_eq!(
                status.error_code.map(rsc_protocol::ErrorCode::as_str),
                Some("GROUP_METADATA_MISSING")
            );
            assert_eq!(
                coordinator.all_groups().await.unwrap().missing,
                [Keys::default().metadata(&orders())]
            );
            assert!(!server.exists(&Keys::default().metadata(&orders())), "nothing is rebuilt");

            // The lease expires while the key is missing.
            sleep(lease).await;
            server.restore_metadata(&orders(), &dump);
            let other = MemberState::new("m3").heartbeat(&coordinator, &orders()).await.unwrap();
            assert_eq!(other.status, Status::Ok);
            let group = stored_group(&coordinator, &orders()).await;
            assert!(group.members["m1"].is_live(), "expiry is suspended");
            assert!(metrics::counter("rsc_expiry_grace_period_total cause=key_restored") > restored);
            member.heartbeat_ok(&coordinator, &orders()).await;
            let status = coordinator.queries().actor(&orders()).await.unwrap();
            assert_eq!((status.error_code, status.expiry_enabled), (None, false));
        });
    }
}

#[test]
fn flushed_group_is_missing_for_instance_that_served_it() {
    with_real_clock(async {
        let server = RedisServer::start();
        let serving = start(long_lease("a"), &server.store());
        let fresh = start(long_lease("b"), &server.store());
        create(&serving, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&serving, &orders()).await;
        wait_until_idle(&serving, &orders()).await;
        let _: () = server.run(redis::cmd("FLUSHALL").arg("SYNC"));
        assert_eq!(code(member.clone().heartbeat(&serving, &orders()).await), "GROUP_METADATA_MISSING");
        let created = serving.groups().create(&orders(), group_request(None)).await;
        assert_eq!(code(created), "GROUP_METADATA_MISSING");
        // The operator recovers by deleting and recreating the group.
        let deleted = serving.groups().delete(&orders(), delete_request(false)).await.unwrap();
        assert!(!deleted.healthy);
        assert_eq!(deleted.metadata_version, member.metadata_version, "the last cached version");
        create(&serving, &orders(), 4).await;
        assert!(
            stored_group(&serving, &orders()).await.metadata_version > member.metadata_version,
            "versions increase"
        );
        let response = member.heartbeat(&fresh, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
    });
}

#[test]
fn flushed_group_is_listed_as_unhealthy() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let _: String = server.run(&redis::cmd("FLUSHALL"));
        let list = coordinator.all_groups().await.unwrap();
        assert_eq!(list.groups.len(), 1, "{list:?}");
        assert!(!list.groups[0].healthy);
        assert_eq!(list.groups[0].error_code, Some(rsc_protocol::ErrorCode::GroupMetadataMissing));
    });
}

#[test]
fn corrupt_metadata_is_reported_and_never_overwritten() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let metadata_key = Keys::default().metadata(&orders());
        let dump = server.dump_metadata(&orders());
        let set = |field: &str, value: &str| {
            let _: i64 = server.run(redis::cmd("HSET").arg(&metadata_key).arg(field).arg(value));
        };
        for (field, value, hint) in [
            ("aggregate", "{", "force the deletion"),
            ("schemaVersion", "5", "upgrade the coordinator"),
            ("revision", "77", "force the deletion"),
            ("layoutVersion", "9", "upgrade the coordinator"),
        ] {
            set(field, value);
            set("writeId", "external");
            let before = server.dump_metadata(&orders());
            let rejected = member.heartbeat(&coordinator, &orders()).await.unwrap_err();
            assert_eq!(rejected.code.as_str(), "GROUP_METADATA_CORRUPT", "{field}");
            let summary = coordinator.queries().summary(&orders()).await.unwrap();
            assert!(!summary.healthy && summary.message.is_some(), "{field}");
            let rejected = coordinator.groups().delete(&orders(), delete_request(false)).await.unwrap_err();
            assert_eq!(rejected.code.as_str(), "GROUP_METADATA_CORRUPT", "{field}");
            assert!(rejected.to_string().contains(hint), "{rejected}");
            let list = coordinator.all_groups().await.unwrap();
            assert!(!list.groups[0].healthy, "{field}");
            assert_eq!(server.dump_metadata(&orders()), before, "{field}");
            server.restore_metadata(&orders(), &dump);
            // After the first iteration, the restore is a rollback and starts a metadata
            // correction.
            let response = member.heartbeat(&coordinator, &orders()).await.unwrap();
            assert_matches!(response.status, Status::Ok | Status::RevokePending, "{field}: {response:?}");
            let healthy = coordinator.queries().actor(&orders()).await.unwrap();
            assert_eq!(healthy.error_code, None, "a healthy load clears it: {field}");
        }
    });
}

#[test]
fn wrong_key_type_requires_forced_deletion() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        let metadata_key = Keys::default().metadata(&orders());
        let _: () = server.run(redis::cmd("SET").arg(&metadata_key).arg("text"));
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "GROUP_METADATA_CORRUPT");
        let rejected = coordinator.groups().delete(&orders(), delete_request(false)).await;
        assert_eq!(code(rejected), "GROUP_METADATA_CORRUPT");
        coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        assert!(!server.exists(&metadata_key));
        create(&coordinator, &orders(), 4).await;
        assert!(stored_group(&coordinator, &orders()).await.metadata_version > member.metadata_version);
    });
}

#[test]
fn colliding_name_is_not_found() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        let owner = key("a:b", "c");
        let shadow = key("a", "b:c");
        create(&coordinator, &owner, 4).await;
        let created = coordinator.groups().create(&shadow, group_request(None)).await;
        assert_eq!(code(created), "GROUP_KEY_COLLISION");
        let response = MemberState::new("m1").heartbeat(&coordinator, &shadow).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        assert_eq!(code(coordinator.queries().summary(&shadow).await), "GROUP_NOT_FOUND");
        assert_eq!(code(coordinator.routing().through_group(&shadow).await), "GROUP_NOT_FOUND");
        let deleted = coordinator.groups().delete(&shadow, delete_request(true)).await;
        assert_eq!(code(deleted), "GROUP_NOT_FOUND");
        MemberState::new("m1").heartbeat_ok(&coordinator, &owner).await;
        // After the owner is deleted, the other name can use the key, with higher versions.
        let reached = stored_group(&coordinator, &owner).await;
        coordinator.groups().delete(&owner, delete_request(true)).await.unwrap();
        create(&coordinator, &shadow, 4).await;
        assert!(stored_group(&coordinator, &shadow).await.metadata_version > reached.metadata_version);
        let response = MemberState::new("m1").heartbeat(&coordinator, &owner).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
    });
}

#[test]
fn removes_ttl_from_metadata_key() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        let metadata_key = Keys::default().metadata(&orders());
        let ttl = || server.run::<i64>(redis::cmd("PTTL").arg(&metadata_key));
        let _: i64 = server.run(redis::cmd("EXPIRE").arg(&metadata_key).arg(1_000));
        assert!(ttl() > 0);
        let mut unknown_member = MemberState::new("unknown");
        unknown_member.epoch = HeartbeatEpoch(9);
        let response = unknown_member.heartbeat(&coordinator, &orders()).await.unwrap();
        assert_eq!(response.status, Status::UnknownMemberId);
        assert_eq!(ttl(), -1);
        stored_group(&coordinator, &orders()).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let _: i64 = server.run(redis::cmd("EXPIRE").arg(&metadata_key).arg(1_000));
        MemberState::new("m2").heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(ttl(), -1);
    });
}

#[test]
fn reads_never_take_the_mutex_and_never_write() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        wait_until_idle(&coordinator, &orders()).await;
        let mutex = Keys::default().mutex(&orders());
        let _: () = server.run(redis::cmd("SET").arg(&mutex).arg("another:token"));
        let before = server.dump_metadata(&orders());
        let locks = store.calls("lock_and_load");
        let committed = store.calls("commit");
        coordinator.queries().metadata(&orders()).await.unwrap();
        coordinator.queries().summary(&orders()).await.unwrap();
        let routing = coordinator.routing().through_group(&orders()).await.unwrap();
        assert_eq!((routing.shard_count, routing.routing_cache_ttl_ms), (4, 30_000));
        assert_eq!(coordinator.all_groups().await.unwrap().groups.len(), 1);
        coordinator.queries().actor(&orders()).await.unwrap();
        assert_eq!((store.calls("lock_and_load"), store.calls("commit")), (locks, committed));
        assert_eq!(server.dump_metadata(&orders()), before);
    });
}

#[test]
fn invariant_violation_is_counted_but_not_fatal() {
    with_real_clock(async {
        metrics::install_recorder();
        let violations = || metrics::counter("rsc_invariant_violation_total invariant=one-holder");
        let before = violations();
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 4).await;
        for id in ["m1", "m2"] {
            MemberState::new(id).heartbeat_ok(&coordinator, &orders()).await;
        }
        assert_eq!(violations(), before);
        let metadata_key = Keys::default().metadata(&orders());
        let text: String = server.run(redis::cmd("HGET").arg(&metadata_key).arg("aggregate"));
        let mut aggregate: serde_json::Value = serde_json::from_str(&text).unwrap();
        for id in ["m1", "m2"] {
            aggregate["members"][id]["currentAssignment"] = serde_json::json!([{"shardIndex": 0}]);
        }
        let change = [("aggregate", aggregate.to_string()), ("writeId", "a repair gone wrong".to_owned())];
        let _: i64 = server.run(redis::cmd("HSET").arg(&metadata_key).arg(&change));
        MemberState::new("m3").heartbeat_ok(&coordinator, &orders()).await;
        assert!(violations() > before);
        assert_eq!(coordinator.queries().metadata(&orders()).await.unwrap().live_members().count(), 3);
    });
}
