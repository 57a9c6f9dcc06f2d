//! The expiry grace period in a running actor. `group::grace` has unit tests for the rules.

use std::time::Duration;

use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatEpoch, Status};

use crate::tests::*;
use crate::{Coordinator, CoordinatorSettings};

fn with_lease(lease_ms: u64) -> CoordinatorSettings {
    let mut settings = settings("a");
    settings.timing.member_lease_ttl_ms = lease_ms;
    settings
}

/// Creates a group and keeps `m1` and `m2` alive until the startup grace period ends.
async fn two_members(coordinator: &Coordinator) -> (MemberState, MemberState) {
    create(coordinator, &orders(), 4).await;
    let mut m1 = MemberState::new("m1");
    let mut m2 = MemberState::new("m2");
    eventually("the startup grace period ends", async || {
        sleep(Duration::from_millis(20)).await;
        m1.heartbeat_ok(coordinator, &orders()).await;
        m2.heartbeat_ok(coordinator, &orders()).await;
        coordinator.queries().actor(&orders()).await.unwrap().expiry_enabled
    })
    .await;
    (m1, m2)
}

async fn assert_in_grace_period(coordinator: &Coordinator) {
    let group = stored_group(coordinator, &orders()).await;
    assert!(group.members["m1"].is_live() && group.members["m2"].is_live(), "{group:?}");
    assert!(!coordinator.queries().actor(&orders()).await.unwrap().expiry_enabled);
}

#[test]
fn expires_members_outside_grace_period() {
    with_paused_clock(async {
        let coordinator = start(with_lease(1_000), &memory_store());
        let (mut m1, _) = two_members(&coordinator).await;
        eventually("m2 is expired and m1 has everything", async || {
            sleep(Duration::from_millis(20)).await;
            m1.heartbeat_ok(&coordinator, &orders()).await;
            m1.owned.len() == 4
        })
        .await;
    });
}

#[test]
fn process_pause_suspends_expiry() {
    with_paused_clock(async {
        metrics::install_recorder();
        let lease = Duration::from_millis(2_000);
        let coordinator = start(with_lease(2_000), &memory_store());
        let (mut m1, _) = two_members(&coordinator).await;
        let pauses = metrics::counter("rsc_expiry_grace_period_total cause=process_paused");
        // Unlike a sleep, this lets no timer run on the way.
        tokio::time::advance(lease + Duration::from_millis(50)).await;
        // This runs after the pause, when both leases have run out.
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_in_grace_period(&coordinator).await;
        assert!(metrics::counter("rsc_expiry_grace_period_total cause=process_paused") > pauses);
    });
}

#[test]
fn redis_outage_suspends_expiry() {
    with_paused_clock(async {
        let lease = Duration::from_millis(2_000);
        let store = FaultyStore::new(memory_store());
        let coordinator = start(with_lease(2_000), &store);
        let (mut m1, _) = two_members(&coordinator).await;
        store.set_disconnected(true);
        assert_eq!(code(m1.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        sleep(lease).await;
        assert_eq!(code(m1.heartbeat(&coordinator, &orders()).await), "REDIS_UNAVAILABLE");
        store.set_disconnected(false);
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_in_grace_period(&coordinator).await;
    });
}

#[test]
fn peer_commits_do_not_suspend_expiry() {
    with_paused_clock(async {
        let store = memory_store();
        let peer = CoordinatorSettings { instance_id: "b".to_owned(), ..with_lease(4_000) };
        let one = start(with_lease(4_000), &store);
        let other = start(peer, &store);
        let (mut m1, mut m2) = two_members(&one).await;
        for _ in 0..10 {
            m1.heartbeat_ok(&other, &orders()).await;
            m2.heartbeat_ok(&one, &orders()).await;
            MemberState::new("m3").heartbeat_ok(&other, &orders()).await;
            one.actors.version_poll().run_once().await;
            sleep(Duration::from_millis(200)).await;
        }
        let status = one.queries().actor(&orders()).await.unwrap();
        assert!(status.expiry_enabled, "{status:?}");
    });
}

#[test]
fn clock_jump_suspends_expiry_and_grants() {
    with_paused_clock(async {
        let store = memory_store();
        let coordinator = start(with_lease(1_000), &store);
        let (mut m1, mut m2) = two_members(&coordinator).await;
        for _ in 0..3 {
            m1.heartbeat_ok(&coordinator, &orders()).await;
            m2.heartbeat_ok(&coordinator, &orders()).await;
        }
        assert_eq!((m1.owned.len(), m2.owned.len()), (2, 2));
        // A step below a tenth of a lease is tolerated.
        store.jump_clock(Duration::from_millis(90));
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert!(coordinator.queries().actor(&orders()).await.unwrap().expiry_enabled);
        // Jump past the end of both leases.
        let jumped = Instant::now();
        store.jump_clock(Duration::from_secs(5));
        m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_in_grace_period(&coordinator).await;
        m2.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!(m2.owned.len(), 2, "existing assignments are kept");
        // The shards of a leaving member are not granted for one lease.
        m2.epoch = HeartbeatEpoch::LEAVE;
        m2.owned.clear();
        m2.heartbeat_ok(&coordinator, &orders()).await;
        let waiting = m1.heartbeat_ok(&coordinator, &orders()).await;
        assert_eq!((m1.owned.len(), waiting.assignment.pending_shards.len()), (2, 2));
        eventually("the shards are granted", async || {
            sleep(Duration::from_millis(20)).await;
            m1.heartbeat_ok(&coordinator, &orders()).await;
            m1.owned.len() == 4
        })
        .await;
        let waited = jumped.elapsed();
        assert!((1_000..1_050).contains(&waited.as_millis()), "{waited:?}");
    });
}

#[test]
fn restart_suspends_expiry() {
    with_paused_clock(async {
        let store = memory_store();
        let first = start(with_lease(2_000), &store);
        let (mut m1, _) = two_members(&first).await;
        first.terminate(TIMEOUT).await.unwrap();
        sleep(Duration::from_millis(2_050)).await;
        let second = start(with_lease(2_000), &store);
        let response = m1.heartbeat(&second, &orders()).await.unwrap();
        assert_eq!(response.status, Status::Ok);
        assert_in_grace_period(&second).await;
    });
}

mod real_time {
    use super::*;

    #[test]
    fn redis_rollback_suspends_expiry() {
        with_real_clock(async {
            metrics::install_recorder();
            let lease = Duration::from_millis(1_000);
            let server = RedisServer::start();
            let coordinator = start(with_lease(1_000), &server.store());
            let (mut m1, mut m2) = two_members(&coordinator).await;
            let regressions = metrics::counter("rsc_metadata_version_regression_total");

            let old = server.dump_metadata(&orders());
            let taken = Instant::now();
            eventually("the old leases expire", async || {
                sleep(Duration::from_millis(20)).await;
                m1.heartbeat_ok(&coordinator, &orders()).await;
                m2.heartbeat_ok(&coordinator, &orders()).await;
                taken.elapsed() > lease + Duration::from_millis(50)
            })
            .await;
            // Only lease renewals are lost. Without a grace period both members would expire.
            server.restore_metadata(&orders(), &old);
            let response = m1.heartbeat(&coordinator, &orders()).await.unwrap();
            assert_eq!(response.status, Status::RevokePending, "a correction is in progress");
            assert_in_grace_period(&coordinator).await;
            assert!(metrics::counter("rsc_metadata_version_regression_total") > regressions);
            assert!(
                stored_group(&coordinator, &orders()).await.metadata_correction.is_some(),
                "the correction is stored"
            );
            let rejected = coordinator.groups().delete(&orders(), delete_request(true)).await;
            assert_eq!(code(rejected), "METADATA_SYNC_IN_PROGRESS");
            eventually("the correction ends", async || {
                let one = m1.heartbeat(&coordinator, &orders()).await.unwrap().status;
                let other = m2.heartbeat(&coordinator, &orders()).await.unwrap().status;
                one == Status::Ok && other == Status::Ok
            })
            .await;
            let group = stored_group(&coordinator, &orders()).await;
            assert_eq!((group.metadata_correction, group.state), (None, GroupState::Stable));
            assert_in_grace_period(&coordinator).await;
        });
    }

    #[test]
    fn new_instance_corrects_members_ahead_of_redis() {
        with_real_clock(async {
            let server = RedisServer::start();
            let one = start(with_lease(500), &server.store());
            let (mut m1, mut m2) = two_members(&one).await;

            let old = server.dump_metadata(&orders());
            let mut m3 = MemberState::new("m3");
            for _ in 0..4 {
                m3.heartbeat(&one, &orders()).await.unwrap();
                m1.heartbeat(&one, &orders()).await.unwrap();
                m2.heartbeat(&one, &orders()).await.unwrap();
            }
            // Redis loses m3's join, and the new instance never saw it.
            server.restore_metadata(&orders(), &old);
            let other = start(with_lease(500), &server.store());
            let response = m1.heartbeat(&other, &orders()).await.unwrap();
            assert_eq!(response.status, Status::SyncMetadata);
            assert_eq!(response.metadata_version, stored_group(&other, &orders()).await.metadata_version);
            assert_eq!(m3.heartbeat(&other, &orders()).await.unwrap().status, Status::UnknownMemberId);
            eventually("three members share the shards again", async || {
                for member in [&mut m1, &mut m2, &mut m3] {
                    member.heartbeat(&other, &orders()).await.unwrap();
                }
                let group = stored_group(&other, &orders()).await;
                group.state == GroupState::Stable && group.live_members().count() == 3
            })
            .await;
        });
    }
}
