//! An idle group costs Redis nothing; a tick comes when something is due and not before.

use std::time::Duration;

use super::faults::FaultyStore;
use super::member::Member;
use super::{
    create, eventually, in_system, long_lease, memory_store, orders, settings, start, stored_group,
    wait_until_idle,
};

/// Waits for the supervisor's first look at the index, which is not the group's doing.
async fn wait_for_index_refresh(store: &FaultyStore) {
    eventually("the index was read", || async { store.calls("index") == 1 }).await;
}

/// Lets time pass in small steps; long against the tick interval of 50 ms.
async fn sleep_many_ticks() {
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn a_group_without_members_makes_no_store_calls() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let mut settings = settings("a");
        // In service after 200 ms: that a tick does not come must not be owed to the start.
        settings.timing.member_lease_ttl_ms = 200;
        let coordinator = start(settings, &store);
        wait_for_index_refresh(&store).await;
        create(&coordinator, &orders(), 4).await;
        let mut unknown_member = Member::new("stranger");
        unknown_member.epoch = 7;
        unknown_member.heartbeat(&coordinator, &orders()).await.unwrap();
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.all_calls();
        sleep_many_ticks().await;
        assert_eq!(store.all_calls(), before);
    });
}

#[test]
fn a_group_whose_members_are_alive_waits_for_the_earliest_lease_end() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        wait_for_index_refresh(&store).await;
        create(&coordinator, &orders(), 4).await;
        Member::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.all_calls();
        sleep_many_ticks().await;
        assert_eq!(store.all_calls(), before, "the lease ends in ten minutes");
    });
}

#[test]
fn the_tick_expires_a_silent_member_and_then_the_group_is_idle() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let mut settings = settings("a");
        settings.timing.member_lease_ttl_ms = 400;
        let coordinator = start(settings, &store);
        wait_for_index_refresh(&store).await;
        create(&coordinator, &orders(), 4).await;
        Member::new("m1").heartbeat_ok(&coordinator, &orders()).await;
        wait_until_idle(&coordinator, &orders()).await;
        let entered = store.calls("enter");
        eventually("the silent member is expired", || async {
            coordinator.actor(&orders()).await.unwrap().last_tick_at.is_some()
        })
        .await;
        assert_eq!(stored_group(&coordinator, &orders()).await.live_members().count(), 0);
        assert!(store.calls("enter") - entered <= 2, "one tick, or two if the first came a moment early");
        wait_until_idle(&coordinator, &orders()).await;
        let before = store.all_calls();
        sleep_many_ticks().await;
        assert_eq!(store.all_calls(), before, "the retention ends in a minute");
    });
}

#[test]
fn names_that_nobody_created_leave_nothing_behind() {
    in_system(async {
        let store = FaultyStore::new(memory_store());
        let coordinator = start(long_lease("a"), &store);
        for n in 0..200 {
            let group = super::key("nobody", &format!("g{n}"));
            let response = Member::new("m1").heartbeat(&coordinator, &group).await.unwrap();
            assert_eq!(response.status, rsc_protocol::Status::UnknownMemberId);
            assert_eq!(response.metadata_version, 0);
            assert_eq!(super::code(coordinator.group(&group).await), "GROUP_NOT_FOUND");
            assert_eq!(super::code(coordinator.actor(&group).await), "GROUP_NOT_FOUND");
            let deleted = coordinator.delete_group(&group, super::delete_request(true)).await;
            assert_eq!(super::code(deleted), "GROUP_NOT_FOUND");
        }
        assert!(coordinator.services().registry.groups().is_empty());
        assert_eq!(store.calls("enter"), 0);
    });
}
