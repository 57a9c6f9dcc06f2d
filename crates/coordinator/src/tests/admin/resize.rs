//! Starting, resuming and rolling back migrations.

use std::time::Duration;

use rsc_group_core::Group;
use rsc_protocol::GroupKey;
use rsc_protocol::resize::{MigrationState, Retire, RollbackRequest, ScaleRequest};

use crate::tests::*;
use crate::{Coordinator, CoordinatorError, CoordinatorSettings, ScaleOutcome};

/// Settings with short routing cache TTLs. A waiting resize is checked every index refresh interval.
fn fast_settings(instance_id: &str) -> CoordinatorSettings {
    let mut settings = long_lease(instance_id);
    settings.timing.routing_cache_ttl_ms = 100;
    settings.timing.publish_margin_ms = 100;
    settings.index_refresh_interval = Duration::from_millis(100);
    settings
}

async fn scale(coordinator: &Coordinator, count: i64) -> Result<String, CoordinatorError> {
    match coordinator.resizes().scale("orders", None, scale_request(count)).await? {
        ScaleOutcome::Done(response) => Ok(response.resharding_id),
        ScaleOutcome::Planned(plan) => panic!("unexpected dry run: {plan:?}"),
    }
}

async fn two_groups(coordinator: &Coordinator, shards: i64) -> [GroupKey; 2] {
    coordinator.groups().create_stream("orders", stream_request(Some(shards), &["a", "b"])).await.unwrap();
    [key("orders", "a"), key("orders", "b")]
}

fn state(group: &Group, id: &str) -> Option<MigrationState> {
    group.migration(id).map(|migration| migration.state)
}

async fn wait_for_migration(
    coordinator: &Coordinator,
    groups: &[GroupKey],
    id: &str,
    count: u32,
    expected: MigrationState,
) {
    for group in groups {
        eventually(&format!("{group} has {count} shards"), || async {
            let found = stored_group(coordinator, group).await;
            state(&found, id) == Some(expected)
                && found.shard_count == count
                && found.active_resharding_id.is_none()
        })
        .await;
    }
}

/// Deleting a group does not take the stream mutex.
#[test]
fn scale_fails_if_last_group_is_deleted_meanwhile() {
    // The groups are read before locking, after locking, to look for a lost resize, and after
    // preparing the migration.
    for read in 2..=4 {
        scale_and_delete_before_read(read);
    }
}

fn scale_and_delete_before_read(last_read: usize) {
    with_real_clock(async {
        let server = RedisServer::start();
        let peer = start(long_lease("peer"), &server.store());
        let store = FaultyStore::new(server.store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 2).await;
        let reads = store.calls("index");
        store.block("index");
        let request = scale_request(3);
        let delete = async {
            for read in 1..last_read {
                eventually("the read starts", async || store.calls("index") >= reads + read).await;
                store.block("index");
            }
            eventually("the last read starts", async || store.calls("index") >= reads + last_read).await;
            peer.groups().delete(&orders(), delete_request(true)).await.unwrap();
            store.unblock("index");
        };
        let (scaled, ()) = tokio::join!(coordinator.resizes().scale("orders", None, request), delete);
        assert_eq!(code(scaled), "STREAM_NOT_FOUND", "read {last_read}");
    });
}

mod real_time {
    use super::*;

    #[test]
    fn idle_peer_finishes_migration() {
        with_real_clock(async {
            let server = RedisServer::start();
            let store = server.store();
            let with_long_wait = |instance_id| {
                let mut settings = fast_settings(instance_id);
                // The first instance has to stop before the migration can finish.
                settings.timing.publish_margin_ms = 3_000;
                settings
            };
            let one = start(with_long_wait("one"), &store);
            let groups = two_groups(&one, 8).await;
            let two = start(with_long_wait("two"), &store);
            two.refresh_index().await;
            for group in &groups {
                eventually("the second instance has loaded the group", || async {
                    two.queries().actor(group).await.is_ok_and(|actor| actor.transactions > 0)
                })
                .await;
            }
            let id = scale(&one, 3).await.unwrap();
            one.terminate(Duration::from_secs(10)).await.unwrap();
            for group in &groups {
                assert!(
                    stored_group(&two, group).await.active_resharding_id.is_some(),
                    "the migration waits for routing caches to expire"
                );
            }
            two.refresh_index().await;
            wait_for_migration(&two, &groups, &id, 3, MigrationState::Deprecated).await;
        });
    }

    #[test]
    fn scales_to_zero_rolls_back_and_scales_out() {
        with_real_clock(async {
            let server = RedisServer::start();
            let mut settings = fast_settings("one");
            // Each migration has to outlast the requests that follow its start.
            settings.timing.publish_margin_ms = 1_500;
            let coordinator = start(settings, &server.store());
            let groups = two_groups(&coordinator, 4).await;
            let mut member = MemberState::new("m1");
            member.heartbeat_ok(&coordinator, &groups[0]).await;
            member.heartbeat_ok(&coordinator, &groups[0]).await;
            let id = scale(&coordinator, 0).await.unwrap();
            assert_eq!(scale(&coordinator, 0).await.unwrap(), id, "the same migration is resumed");
            assert_eq!(code(scale(&coordinator, 2).await), "ACTIVE_MIGRATION_EXISTS");
            let deleting = ScaleRequest { retire: Some(Retire::Delete), ..scale_request(0) };
            let rejected = coordinator.resizes().scale("orders", None, deleting).await.unwrap_err();
            assert!(rejected.to_string().contains("is running with retire KEEP"), "{rejected}");
            eventually("the member has released all shards", async || {
                let reports_no_shards = member.owned.is_empty();
                member.heartbeat_ok(&coordinator, &groups[0]).await;
                reports_no_shards
            })
            .await;
            wait_for_migration(&coordinator, &groups, &id, 0, MigrationState::Deprecated).await;
            let rollback = RollbackRequest {
                plan: None,
                requested_by: "test".into(),
                reason: "a test".into(),
                reject_if_blocked: false,
                dry_run: false,
            };
            let rejected = coordinator.resizes().roll_back(&groups[1], &id, rollback.clone()).await;
            assert_eq!(code(rejected), "ROLLBACK_NOT_ALLOWED");
            let id = scale(&coordinator, 5).await.unwrap();
            let row =
                coordinator.resizes().roll_back(&groups[1], &id, rollback.clone()).await.unwrap().migration;
            assert_eq!(row.state, MigrationState::RollingBack);
            wait_for_migration(&coordinator, &groups, &id, 0, MigrationState::RolledBack).await;
            let again =
                coordinator.resizes().roll_back(&groups[0], &id, rollback.clone()).await.unwrap().migration;
            assert_eq!(again.state, MigrationState::RolledBack, "rollback is idempotent");
            assert_eq!(
                code(coordinator.resizes().roll_back(&groups[0], "reshard-x", rollback).await),
                "MIGRATION_NOT_FOUND"
            );
            let id = scale(&coordinator, 4).await.unwrap();
            wait_for_migration(&coordinator, &groups, &id, 4, MigrationState::Deprecated).await;
            assert_eq!(scale(&coordinator, 4).await.unwrap(), "noop");
        });
    }
}

#[test]
fn correction_in_one_group_blocks_migration_in_all() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(fast_settings("one"), &store);
        let groups = two_groups(&coordinator, 4).await;
        wait_until_idle(&coordinator, &groups[0]).await;
        wait_until_idle(&coordinator, &groups[1]).await;
        // A version ahead of the stored one starts a metadata correction in the second group.
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &groups[1]).await;
        member.metadata_version += 5;
        member.heartbeat(&coordinator, &groups[1]).await.unwrap();
        assert!(stored_group(&coordinator, &groups[1]).await.metadata_correction.is_some());
        assert_eq!(code(scale(&coordinator, 6).await), "METADATA_SYNC_IN_PROGRESS");
        for group in &groups {
            let found = stored_group(&coordinator, group).await;
            assert_eq!((found.shard_count, found.migrations.len()), (4, 0), "{group} must be unchanged");
        }
    });
}

#[test]
fn undoes_partially_prepared_migration() {
    with_real_clock(async {
        let server = RedisServer::start();
        let store = FaultyStore::new(server.store());
        let coordinator = start(fast_settings("one"), &store);
        let groups = two_groups(&coordinator, 4).await;
        wait_until_idle(&coordinator, &groups[0]).await;
        wait_until_idle(&coordinator, &groups[1]).await;
        // The first group's commit succeeds and the second group's fails.
        store.fail_next("commit", Fault::Pass);
        store.fail_next("commit", Fault::NotSent);
        assert_eq!(code(scale(&coordinator, 6).await), "REDIS_UNAVAILABLE");
        assert!(store.all_faults_fired());
        eventually("no migration is active", || async {
            let mut found = Vec::new();
            for group in &groups {
                found.push(stored_group(&coordinator, group).await);
            }
            found.iter().all(|group| group.active_resharding_id.is_none() && group.shard_count == 4)
                && found[0].migrations.values().all(|migration| migration.state == MigrationState::RolledBack)
                && found[1].migrations.is_empty()
        })
        .await;
        let id = scale(&coordinator, 6).await.unwrap();
        wait_for_migration(&coordinator, &groups, &id, 6, MigrationState::Deprecated).await;
    });
}
