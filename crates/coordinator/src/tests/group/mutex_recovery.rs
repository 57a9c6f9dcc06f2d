//! Recovery of a mutex that stays locked because a request or reply was lost.

use rsc_protocol::HeartbeatEpoch;

use crate::tests::*;

#[test]
fn recovers_group_mutex_after_long_outage() {
    with_paused_clock(async {
        let store = FaultyStore::new(long_mutex_store());
        let coordinator = start(long_lease("a"), &store);
        create(&coordinator, &orders(), 4).await;
        let mut member = MemberState::new("m1");
        member.heartbeat_ok(&coordinator, &orders()).await;
        // Redis grants the mutex, goes down before replying, and still has the key when it returns.
        store.fail_next("lock_and_load", Fault::ReplyLost);
        assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        store.set_disconnected(true);
        for _ in 0..50 {
            assert_eq!(code(member.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        }
        store.set_disconnected(false);
        member.heartbeat_ok(&coordinator, &orders()).await;
    });
}

#[test]
fn releases_group_mutex_without_further_requests() {
    with_paused_clock(async {
        for (call, fault) in [("lock_and_load", Fault::ReplyLost), ("unlock", Fault::RequestLost)] {
            let memory = long_mutex_store();
            let store = FaultyStore::new(memory.clone());
            let one = start(long_lease("a"), &store);
            let other = start(long_lease("b"), &memory);
            create(&one, &orders(), 4).await;
            // This heartbeat writes nothing and the group is empty, so no regular tick will be due.
            let mut unknown_member = MemberState::new("unknown");
            unknown_member.epoch = HeartbeatEpoch(7);
            store.fail_next(call, fault);
            let _result = unknown_member.heartbeat(&one, &orders()).await;
            assert!(store.all_faults_fired());
            MemberState::new("m1").heartbeat_ok(&other, &orders()).await;
        }
    });
}

#[test]
fn releases_stream_mutex() {
    with_paused_clock(async {
        for (call, fault) in [("lock_stream", Fault::ReplyLost), ("unlock_stream", Fault::RequestLost)] {
            let store = FaultyStore::new(long_mutex_store());
            let coordinator = start(long_lease("a"), &store);
            store.fail_next(call, fault);
            let _result = coordinator.groups().create(&orders(), group_request(Some(2))).await;
            assert!(store.all_faults_fired());
            let other = key("orders", "audit");
            coordinator.groups().create(&other, group_request(Some(2))).await.unwrap();
        }
    });
}
