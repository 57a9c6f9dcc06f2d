//! Creating streams and groups.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use rsc_protocol::admin::GroupState;
use rsc_protocol::keys::Keys;
use rsc_protocol::{MetadataVersion, Status};

use crate::tests::*;

/// The consumer groups that exist on each shard of `orders`.
fn consumer_groups(server: &RedisServer, shards: u32) -> Vec<Vec<String>> {
    (0..shards)
        .map(|shard| {
            let stream = format!("orders:{shard}");
            if !server.exists(&stream) {
                return Vec::new();
            }
            let groups: Vec<redis::streams::StreamInfoGroup> = server
                .run::<redis::streams::StreamInfoGroupsReply>(redis::cmd("XINFO").arg("GROUPS").arg(&stream))
                .groups;
            let mut names: Vec<String> = groups.into_iter().map(|group| group.name).collect();
            names.sort();
            names
        })
        .collect()
}

/// Asserts that the group left no keys behind, except possibly a tombstone.
fn assert_no_trace(server: &RedisServer, group: &rsc_protocol::GroupKey) {
    let keys = Keys::default();
    for name in [keys.metadata(group), keys.mutex(group), keys.history(group)] {
        assert!(!server.exists(&name), "{name} is left");
    }
    let in_index: bool = server.run(redis::cmd("SISMEMBER").arg(keys.groups()).arg(keys.metadata(group)));
    assert!(!in_index, "left in the index");
    assert!(!server.exists(&keys.stream_mutex(group.stream_prefix())), "the stream is still locked");
}

#[test]
fn provisions_every_group_on_every_shard() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        let created = coordinator
            .groups()
            .create_stream("orders", stream_request(Some(3), &["billing", "audit"]))
            .await
            .unwrap();
        assert_eq!((created.shard_count, created.metadata_version), (3, MetadataVersion(1)));
        assert_eq!(created.consumer_groups, ["billing", "audit"]);
        assert_eq!(consumer_groups(&server, 3), vec![vec!["audit", "billing"]; 3]);
        for name in ["billing", "audit"] {
            let group = stored_group(&coordinator, &key("orders", name)).await;
            assert!(!group.provisioning_pending);
            assert_eq!((group.shard_count, group.state), (3, GroupState::Empty));
            MemberState::new("m1").heartbeat_ok(&coordinator, &key("orders", name)).await;
        }
        let again = coordinator.groups().create_stream("orders", stream_request(None, &["third"])).await;
        assert_eq!(code(again), "STREAM_PREFIX_ALREADY_EXISTS");
        assert_eq!(coordinator.all_groups().await.unwrap().groups.len(), 2);
    });
}

#[test]
fn applies_default_count_and_group_name() {
    with_paused_clock(async {
        let coordinator = start(long_lease("a"), &memory_store());
        let mut request = stream_request(None, &[]);
        request.consumer_groups = None;
        let created = coordinator.groups().create_stream("orders", request).await.unwrap();
        assert_eq!((created.shard_count, created.consumer_groups), (12, vec!["orders".to_owned()]));
    });
}

#[test]
fn new_group_inherits_shard_count() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 3).await;
        let mismatch = coordinator.groups().create(&key("orders", "audit"), group_request(Some(4))).await;
        assert_eq!(code(mismatch), "SHARD_COUNT_MISMATCH");
        let created =
            coordinator.groups().create(&key("orders", "audit"), group_request(None)).await.unwrap();
        assert_eq!(created.shard_count, 3);
        let again = coordinator.groups().create(&key("orders", "audit"), group_request(Some(3))).await;
        assert_eq!(code(again), "GROUP_ALREADY_EXISTS");
        assert_eq!(consumer_groups(&server, 3), vec![vec!["audit", "billing"]; 3]);
        // The count is inherited even if the index is lost.
        let keys = Keys::default();
        let _: i64 = server.run(redis::cmd("DEL").arg(keys.groups()));
        let third = coordinator.groups().create(&key("orders", "third"), group_request(None)).await.unwrap();
        assert_eq!(third.shard_count, 3);
    });
}

#[test]
fn rejects_invalid_requests_before_writing() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        let stream = |change: fn(&mut rsc_protocol::admin::CreateStreamRequest)| {
            let mut request = stream_request(Some(3), &["billing"]);
            change(&mut request);
            let coordinator = coordinator.clone();
            async move { code(coordinator.groups().create_stream("orders", request).await) }
        };
        let invalid: [fn(&mut rsc_protocol::admin::CreateStreamRequest); 13] = [
            |request| request.requested_by = String::new(),
            |request| request.requested_by = "  ".to_owned(),
            |request| request.requested_by = "x".repeat(513),
            |request| request.reason = Some("x".repeat(1_025)),
            |request| request.initial_shard_count = Some(0),
            |request| request.initial_shard_count = Some(-1),
            |request| request.initial_shard_count = Some(10_001),
            |request| request.initial_shard_count = Some(i64::MAX),
            |request| request.consumer_groups = Some(Vec::new()),
            |request| request.consumer_groups = Some(vec!["a".into(), "a".into()]),
            |request| request.consumer_groups = Some(vec!["a".into(), "b{c}".into()]),
            |request| request.consumer_groups = Some(vec![" ".into()]),
            |request| request.consumer_groups = Some((0..101).map(|n| n.to_string()).collect()),
        ];
        for (at, change) in invalid.into_iter().enumerate() {
            assert_eq!(stream(change).await, "INVALID_REQUEST", "case {at}");
        }
        for prefix in ["", "a{b}", "a\u{0}b"] {
            let rejected = coordinator.groups().create_stream(prefix, stream_request(None, &["g"])).await;
            assert_eq!(code(rejected), "INVALID_REQUEST", "{prefix:?}");
        }
        assert_eq!(store.all_calls(), 0);
        let mut longest = stream_request(Some(10_000), &["billing"]);
        longest.requested_by = "x".repeat(512);
        longest.reason = Some("x".repeat(1_024));
        coordinator.groups().create_stream("orders", longest).await.unwrap();
    });
}

#[test]
fn rejects_creation_while_sibling_is_busy_or_unhealthy() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 3).await;
        let metadata_key = Keys::default().metadata(&orders());
        let dump = server.dump_metadata(&orders());
        let aggregate: String = server.run(redis::cmd("HGET").arg(&metadata_key).arg("aggregate"));
        let write = |from: &str, to: &str| {
            let changed = aggregate.replace(from, to);
            assert_ne!(changed, aggregate);
            let _: i64 = server.run(redis::cmd("HSET").arg(&metadata_key).arg("aggregate").arg(changed));
        };
        let audit = || {
            let coordinator = coordinator.clone();
            async move { code(coordinator.groups().create(&key("orders", "audit"), group_request(None)).await) }
        };
        write("\"activeReshardingId\":null", "\"activeReshardingId\":\"reshard-1\"");
        assert_eq!(audit().await, "ACTIVE_MIGRATION_EXISTS");
        write("\"metadataCorrection\":null", "\"metadataCorrection\":{\"targetMetadataVersion\":1}");
        assert_eq!(audit().await, "METADATA_SYNC_IN_PROGRESS");
        write("{", "");
        assert_eq!(audit().await, "GROUP_METADATA_CORRUPT");
        let _: i64 = server.run(redis::cmd("DEL").arg(&metadata_key));
        assert_eq!(audit().await, "GROUP_METADATA_MISSING");
        assert_no_trace(&server, &key("orders", "audit"));
        server.restore_metadata(&orders(), &dump);
        coordinator.groups().create(&key("orders", "audit"), group_request(None)).await.unwrap();
    });
}

#[test]
fn only_one_concurrent_creation_succeeds() {
    with_real_clock(async {
        let server = RedisServer::start();
        let instances = [start(long_lease("a"), &server.store()), start(long_lease("b"), &server.store())];
        let creations = (0..8).map(|n: usize| {
            let coordinator = instances[n % 2].clone();
            async move { coordinator.groups().create(&orders(), group_request(Some(2 + n as i64))).await }
        });
        let results = join_all(creations).await;
        let succeeded: Vec<_> = results.iter().filter_map(|result| result.as_ref().ok()).collect();
        assert_eq!(succeeded.len(), 1);
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            assert_matches!(
                error.code.as_str(),
                "GROUP_ALREADY_EXISTS" | "COORDINATOR_STATE_MUTEX_UNAVAILABLE"
            );
        }
        assert_eq!(stored_group(&instances[0], &orders()).await.shard_count, succeeded[0].shard_count);
    });
}

#[test]
fn concurrent_creations_agree_on_shard_count() {
    with_real_clock(async {
        let server = RedisServer::start();
        let instances = [start(long_lease("a"), &server.store()), start(long_lease("b"), &server.store())];
        let creations = (0..6).map(|n: usize| {
            let coordinator = instances[n % 2].clone();
            let group = key("orders", &format!("g{n}"));
            async move { coordinator.groups().create(&group, group_request(Some(2 + n as i64))).await }
        });
        let results = join_all(creations).await;
        assert!(results.iter().any(Result::is_ok));
        let groups = instances[0].all_groups().await.unwrap().groups;
        assert!(groups.iter().all(|group| group.shard_count == groups[0].shard_count), "{groups:?}");
    });
}

#[test]
fn rolls_back_when_provisioning_fails() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        let _: () = server.run(redis::cmd("SET").arg("orders:1").arg("no stream"));
        let rejected = coordinator
            .groups()
            .create_stream("orders", stream_request(Some(3), &["billing", "audit"]))
            .await;
        let rejected = rejected.unwrap_err();
        assert_eq!(rejected.code.as_str(), "REDIS_STREAM_PROVISIONING_FAILED");
        assert!(rejected.to_string().contains("orders:1"), "{rejected}");
        for name in ["billing", "audit"] {
            assert_no_trace(&server, &key("orders", name));
            let response =
                MemberState::new("m1").heartbeat(&coordinator, &key("orders", name)).await.unwrap();
            assert_eq!(response.status, Status::UnknownMemberId);
        }
        let _: i64 = server.run(redis::cmd("DEL").arg("orders:1"));
        coordinator
            .groups()
            .create_stream("orders", stream_request(Some(3), &["billing", "audit"]))
            .await
            .unwrap();
    });
}

#[test]
fn rollback_preserves_tombstone() {
    with_real_clock(async {
        let server = RedisServer::start();
        let coordinator = start(long_lease("a"), &server.store());
        create(&coordinator, &orders(), 3).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let reached = stored_group(&coordinator, &orders()).await;
        coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        let _: i64 = server.run(redis::cmd("DEL").arg("orders:1"));
        let _: () = server.run(redis::cmd("SET").arg("orders:1").arg("no stream"));
        let rejected = coordinator.groups().create(&orders(), group_request(Some(3))).await;
        assert_eq!(code(rejected), "REDIS_STREAM_PROVISIONING_FAILED");
        assert_no_trace(&server, &orders());
        let _: i64 = server.run(redis::cmd("DEL").arg("orders:1"));
        create(&coordinator, &orders(), 3).await;
        let group = stored_group(&coordinator, &orders()).await;
        assert!(group.metadata_version > reached.metadata_version);
        assert!(group.store_revision > reached.store_revision);
    });
}

#[test]
fn completes_or_rolls_back_after_store_faults() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store_with(Duration::from_hours(1)));
        let coordinator = start(long_lease("a"), &store);
        let recoverable = [
            ("create", Fault::ReplyLost),
            ("create", Fault::RequestLost),
            ("commit", Fault::ReplyLost),
            ("commit", Fault::RequestLost),
            ("unlock_stream", Fault::ReplyLost),
            ("provision", Fault::ReplyLost),
            ("provision", Fault::NotSent),
        ];
        for (call, fault) in recoverable {
            store.fail_next(call, fault);
            coordinator.groups().create(&orders(), group_request(Some(2))).await.unwrap();
            assert!(store.all_faults_fired());
            let group = stored_group(&coordinator, &orders()).await;
            assert!(!group.provisioning_pending, "{call} {fault:?}");
            MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
            coordinator.groups().delete(&orders(), delete_request(true)).await.unwrap();
        }
        let fails = [
            ("lock_stream", Fault::RequestLost, "REDIS_UNAVAILABLE"),
            ("stream_index", Fault::NotSent, "REDIS_UNAVAILABLE"),
            ("read", Fault::NotSent, "REDIS_UNAVAILABLE"),
            ("extend_stream_lock", Fault::NotSent, "REDIS_UNAVAILABLE"),
            ("create", Fault::NotSent, "REDIS_UNAVAILABLE"),
            ("index_add", Fault::ReplyLost, "REDIS_UNAVAILABLE"),
            ("index_add", Fault::NotSent, "REDIS_UNAVAILABLE"),
            ("provision", Fault::ReplyLost, "REDIS_UNAVAILABLE"),
        ];
        for (call, fault, expected) in fails {
            store.fail_next(call, fault);
            if call == "provision" {
                // Provisioning is retried once.
                store.fail_next(call, fault);
            }
            let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
            assert_eq!(code(rejected), expected, "{call} {fault:?}");
            assert!(store.all_faults_fired());
            assert_no_trace(&server, &orders());
        }
        // Only the final commit fails, so the actor completes the creation.
        store.fail_next("commit", Fault::NotSent);
        let rejected = coordinator.groups().create(&orders(), group_request(Some(2))).await;
        assert_eq!(code(rejected), "REDIS_UNAVAILABLE");
        eventually("the creation is completed", || async {
            !stored_group(&coordinator, &orders()).await.provisioning_pending
        })
        .await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn continues_after_caller_disconnects() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        store.block("provision");
        let creation = spawn_create(&coordinator, 2);
        eventually("the key is reserved", || async { store.calls("provision") == 1 }).await;
        creation.abort();
        store.unblock("provision");
        eventually("the group is complete", || async {
            !stored_group(&coordinator, &orders()).await.provisioning_pending
        })
        .await;
    });
}

mod real_time {
    use std::assert_matches;

    use super::*;

    #[test]
    fn renews_mutexes_during_slow_provisioning() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let creator = start(long_lease("a"), &store);
            let mut impatient = long_lease("b");
            impatient.mutex_acquire_timeout = Duration::from_secs(5);
            let other = start(impatient, &server.store());
            store.block("provision");
            let creation = spawn_create(&creator, 2);
            // Four renewals, a third of the TTL apart, outlast the TTL.
            eventually("the mutexes were renewed", || async {
                store.calls("extend_lock") >= 4 && store.calls("extend_stream_lock") >= 5
            })
            .await;
            let response = MemberState::new("m1").heartbeat(&other, &orders()).await.unwrap();
            assert_eq!(response.status, Status::Retry, "members cannot join before the streams exist");
            assert_eq!(code(other.routing().through_group(&orders()).await), "GROUP_NOT_READY");
            let parallel = other.groups().create(&key("orders", "audit"), group_request(None)).await;
            assert_eq!(code(parallel), "COORDINATOR_STATE_MUTEX_UNAVAILABLE");
            store.unblock("provision");
            creation.await.unwrap().unwrap();
            MemberState::new("m1").heartbeat_ok(&other, &orders()).await;
        });
    }

    #[test]
    fn peer_completes_interrupted_creation() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = FaultyStore::new(server.store());
            let killed = start(long_lease("a"), &store);
            let other = start(long_lease("b"), &server.store());
            store.block("create_fenced");
            let creation = spawn_create(&killed, 3);
            eventually("the key is reserved", || async { store.calls("create_fenced") == 1 }).await;
            store.set_disconnected(true);
            assert_eq!(consumer_groups(&server, 3), vec![Vec::<String>::new(); 3]);
            assert!(stored_group(&other, &orders()).await.provisioning_pending);
            let mut member = MemberState::new("m1");
            eventually("the member is admitted", async || {
                let response = member.heartbeat(&other, &orders()).await.unwrap();
                assert_matches!(response.status, Status::Retry | Status::Ok);
                response.status == Status::Ok
            })
            .await;
            assert_eq!(consumer_groups(&server, 3), vec![vec!["billing"]; 3]);
            assert!(!stored_group(&other, &orders()).await.provisioning_pending);
            store.unblock("create_fenced");
            assert!(creation.await.unwrap().is_err());
            stored_group(&other, &orders()).await;
        });
    }
}
