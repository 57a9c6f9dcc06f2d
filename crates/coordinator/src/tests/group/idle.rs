//! An idle group makes no store calls until a deadline is due.

use std::time::Duration;

use rsc_protocol::{HeartbeatEpoch, MetadataVersion};

use crate::tests::*;

#[test]
fn empty_group_makes_no_store_calls() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let mut settings = settings("a");
        // Keep the startup grace period short, so that it cannot be what suppresses ticks.
        settings.timing.member_lease_ttl_ms = 200;
        let coordinator = start(settings, &store);
        create(&coordinator, &orders(), 4).await;
        let mut unknown_member = MemberState::new("unknown");
        unknown_member.epoch = HeartbeatEpoch(7);
        unknown_member.heartbeat(&coordinator, &orders()).await.unwrap();
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.all_calls();
        sleep(Duration::from_secs(100)).await;
        assert_eq!(store.all_calls(), before);
    });
}

#[test]
fn tick_expires_member_then_goes_idle() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(settings("a"), &store);
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        let locks = store.calls("lock_and_load");
        sleep(coordinator.settings().lease() + Duration::from_millis(10)).await;
        assert_eq!(store.calls("lock_and_load"), locks + 1, "one tick");
        assert!(coordinator.queries().actor(&orders()).await.unwrap().last_tick_at.is_some());
        assert_eq!(stored_group(&coordinator, &orders()).await.live_members().count(), 0);
        let before = store.all_calls();
        sleep(Duration::from_secs(59)).await;
        assert_eq!(store.all_calls(), before, "the retention ends in a minute");
    });
}

#[test]
fn does_not_tick_before_first_lease_expiry() {
    with_paused_clock(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.all_calls();
        sleep(Duration::from_secs(100)).await;
        assert_eq!(store.all_calls(), before, "the lease ends in ten minutes");
    });
}

#[test]
fn unknown_groups_start_no_actors() {
    with_paused_clock(async {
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
