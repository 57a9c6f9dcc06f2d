//! An idle group makes no store calls until a deadline is due.

use std::time::Duration;

use rsc_protocol::{HeartbeatEpoch, MetadataVersion};

use crate::tests::*;

/// Waits for the supervisor's first index read, so that it is not counted against the group.
async fn wait_for_index_refresh(store: &FaultyStore) {
    eventually("the index was read", || async { store.calls("index") == 1 }).await;
}

/// Sleeps for eight tick intervals.
async fn sleep_many_ticks() {
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

mod real_time {
    use super::*;

    #[test]
    fn empty_group_makes_no_store_calls() {
        in_system(async {
            let store = FaultyStore::new(memory_store());
            let mut settings = settings("a");
            // Keep the startup grace period short, so that it cannot be what suppresses ticks.
            settings.timing.member_lease_ttl_ms = 200;
            let coordinator = start(settings, &store);
            wait_for_index_refresh(&store).await;
            create(&coordinator, &orders(), 4).await;
            let mut unknown_member = MemberState::new("unknown");
            unknown_member.epoch = HeartbeatEpoch(7);
            unknown_member.heartbeat(&coordinator, &orders()).await.unwrap();
            wait_until_idle(&coordinator, &orders()).await;
            let before = store.all_calls();
            sleep_many_ticks().await;
            assert_eq!(store.all_calls(), before);
        });
    }

    #[test]
    fn tick_expires_member_then_goes_idle() {
        in_system(async {
            let store = FaultyStore::new(memory_store());
            let mut settings = settings("a");
            // A stall of a quarter of the lease would start a grace period and delay the expiry.
            settings.timing.member_lease_ttl_ms = 4_000;
            let coordinator = start(settings, &store);
            wait_for_index_refresh(&store).await;
            create(&coordinator, &orders(), 4).await;
            MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
            wait_until_idle(&coordinator, &orders()).await;
            let locks = store.calls("lock_and_load");
            eventually("the silent member is expired", || async {
                coordinator.queries().actor(&orders()).await.unwrap().last_tick_at.is_some()
            })
            .await;
            assert_eq!(stored_group(&coordinator, &orders()).await.live_members().count(), 0);
            assert!(
                store.calls("lock_and_load") - locks <= 2,
                "one tick, or two if the first came a moment early"
            );
            wait_until_idle(&coordinator, &orders()).await;
            let before = store.all_calls();
            sleep_many_ticks().await;
            assert_eq!(store.all_calls(), before, "the retention ends in a minute");
        });
    }
}

#[test]
fn does_not_tick_before_first_lease_expiry() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        wait_for_index_refresh(&store).await;
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.metadata_calls();
        sleep_many_ticks().await;
        assert_eq!(store.metadata_calls(), before, "the lease ends in ten minutes");
    });
}

#[test]
fn unknown_groups_start_no_actors() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        for n in 0..200 {
            let group = key("unknown", &format!("g{n}"));
            let response = MemberState::new("m1").heartbeat(&coordinator, &group).await.unwrap();
            assert_eq!(response.status, rsc_protocol::Status::UnknownMemberId);
            assert_eq!(response.metadata_version, MetadataVersion(0));
            assert_eq!(code(coordinator.queries().metadata(&group).await), "GROUP_NOT_FOUND");
            assert_eq!(code(coordinator.queries().actor(&group).await), "GROUP_NOT_FOUND");
            let deleted = coordinator.groups().delete(&group, delete_request(true)).await;
            assert_eq!(code(deleted), "GROUP_NOT_FOUND");
        }
        assert!(coordinator.registry().groups().is_empty());
        assert_eq!(store.calls("lock_and_load"), 0);
    });
}
