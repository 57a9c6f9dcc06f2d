//! Expiry, pruning, routing leases and clock jumps.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::{Command, Settings, Termination, WriteKind, advertised_lease_ms};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{HeartbeatEpoch, MetadataVersion, Status, Timestamp};

/// Like `two_settled`, but without advancing time afterwards.
fn just_settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    (fixture, p, m)
}

/// Advances to `instant` while `awake` keeps heartbeating.
fn advance_until(fixture: &mut Fixture, instant: Timestamp, awake: &mut Client) {
    while fixture.now.plus(3_000) < instant {
        fixture.advance(3_000);
        awake.heartbeat_draining(fixture);
    }
    fixture.now = instant;
}

#[test]
fn expiry_frees_shards_immediately() {
    let (mut fixture, p, mut m) = just_settled();
    let end = lease_end(&fixture, "p");
    advance_until(&mut fixture, end.plus(-1), &mut m);
    fixture.tick();
    assert!(fixture.group().members["p"].is_live(), "one millisecond before the end");
    fixture.advance(1);
    let response = m.heartbeat(&mut fixture);
    let group = fixture.group();
    assert_eq!(group.members["p"].state, MemberState::Expired);
    assert_eq!(group.members["p"].termination, Some(Termination::LeaseExpired));
    assert_eq!(group.members["p"].terminated_at, Some(fixture.now));
    assert!(group.members["p"].owns_nothing() && group.holds.is_empty());
    assert_eq!(assigned(&response), [0, 1, 2, 3], "{:?} had {:?}", p.id, p.owned);
    assert_eq!(fixture.stats.last().unwrap().leases_expired, 1);
}

#[test]
fn expiry_runs_before_request() {
    let (mut fixture, mut p, _) = just_settled();
    let end = lease_end(&fixture, "p");
    fixture.now = end;
    let request = p.request(&mut fixture);
    assert_eq!(fixture.send(request).status, Status::FencedMemberEpoch, "the sender's lease has expired");
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
}

#[test]
fn leaving_member_expires() {
    let (mut fixture, p, mut m) = just_settled();
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .draining(&p.owned)
        .instance("p-1", 9_000);
    fixture.send(leave);
    assert_eq!(fixture.group().members["p"].state, MemberState::Leaving);
    let end = lease_end(&fixture, "p");
    assert!(end < fixture.group().members["p"].rebalance_deadline_at.unwrap());
    advance_until(&mut fixture, end, &mut m);
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1, 2, 3], "not blocked until the rebalance timeout");
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::LeaseExpired));
}

#[test]
fn expiry_takes_precedence_over_rebalance_timeout() {
    let (mut fixture, _, _) = mid_handoff();
    let end = fixture.group().members["p"].rebalance_deadline_at.unwrap();
    fixture.now = end;
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members["p"].termination, Some(Termination::LeaseExpired));
    assert!(group.holds.is_empty(), "an expired member needs no holds");
}

#[test]
fn prunes_terminated_member_and_lease_field() {
    let (mut fixture, _, mut m) = just_settled();
    let end = lease_end(&fixture, "p");
    advance_until(&mut fixture, end, &mut m);
    m.heartbeat(&mut fixture);
    let forgotten = fixture.now.plus(RETENTION);
    advance_until(&mut fixture, forgotten.plus(-1), &mut m);
    m.heartbeat(&mut fixture);
    let before = fixture.group();
    assert!(before.members.contains_key("p") && fixture.fields.contains_key("live:p"));
    fixture.advance(1);
    fixture.tick();
    assert!(!fixture.group().members.contains_key("p"));
    assert!(!fixture.fields.contains_key("live:p"), "the lease field is deleted");
    assert_eq!(fixture.group().metadata_version, before.metadata_version, "not visible to clients");
    let request =
        fixture.request("p").epoch(HeartbeatEpoch(2)).version(MetadataVersion(2)).instance("p-1", 9_000);
    assert_eq!(fixture.send(request).status, Status::UnknownMemberId);
}

#[test]
fn prune_and_join_in_one_batch_keeps_lease_field() {
    let (mut fixture, _, mut m) = just_settled();
    let end = lease_end(&fixture, "p");
    advance_until(&mut fixture, end, &mut m);
    m.heartbeat(&mut fixture);
    fixture.advance(RETENTION);
    fixture.may_expire = false;
    m.heartbeat(&mut fixture);
    fixture.may_expire = true;
    let join = fixture.request("p");
    assert_eq!(fixture.send(join).status, Status::Ok);
    let write = fixture.last_write().unwrap();
    assert!(write.leases.iter().any(|(id, _)| id == "p"), "the join writes the lease field");
    assert!(!write.removed_leases.contains(&"p".to_owned()), "{:?}", write.removed_leases);
    assert!(fixture.fields.contains_key("live:p"));
}

#[test]
fn grace_period_suspends_expiry() {
    let (mut fixture, p, mut m) = just_settled();
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .draining(&p.owned)
        .instance("p-1", 9_000);
    fixture.send(leave);
    fixture.may_expire = false;
    fixture.advance(LEASE);
    fixture.tick();
    assert_eq!(fixture.group().live_members().count(), 2);
    fixture.advance(10 * LEASE);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].state, MemberState::Leaving);
    fixture.may_expire = true;
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    assert!(fixture.group().members["m"].is_live(), "m renewed its lease");
}

#[test]
fn grace_period_suspends_rebalance_timeout() {
    let (mut fixture, mut p, mut m) = mid_handoff();
    let deadline = fixture.group().members["p"].rebalance_deadline_at.unwrap();
    while fixture.now < deadline {
        fixture.advance(3_000);
        fixture.may_expire = fixture.now < deadline;
        m.heartbeat(&mut fixture);
        assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::Ok);
    }
    assert_eq!(fixture.group().members["p"].state, MemberState::Active);
    fixture.may_expire = true;
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Fenced);
}

#[test]
fn grace_period_suspends_pruning() {
    let (mut fixture, _, mut m) = just_settled();
    fixture.advance(LEASE);
    fixture.tick();
    fixture.may_expire = false;
    fixture.advance(RETENTION);
    m.heartbeat(&mut fixture);
    assert!(fixture.group().members.contains_key("p"));
}

#[test]
fn idle_tick_writes_nothing() {
    let (mut fixture, _, _) = just_settled();
    fixture.advance(1_000);
    fixture.tick();
    assert_eq!(fixture.last_write(), None);
}

#[test]
fn clamps_small_backward_clock_jump() {
    let (mut fixture, mut p, _) = just_settled();
    fixture.advance(2_000);
    p.heartbeat(&mut fixture);
    let stored = fixture.group().updated_at;
    assert_eq!(stored, fixture.now);
    fixture.advance(-LEASE / 2);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    let group = fixture.group();
    assert_eq!(group.live_members().count(), 2);
    assert_eq!(group.updated_at, stored);
    assert_eq!(group.members["p"].lease.last_heartbeat_at, stored);
    assert_eq!(lease_end(&fixture, "p"), stored.plus(LEASE));
    let mut late = Client::without_instance("late");
    late.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "late"), stored.plus(LEASE), "the lease starts from the clamped time");
}

#[test]
fn shorter_lease_setting_never_shortens_existing_lease() {
    let (mut fixture, mut p, _) = just_settled();
    let end = lease_end(&fixture, "p");
    fixture.settings = Settings { member_lease_ttl_ms: 6_000, ..Settings::default() };
    fixture.advance(1_000);
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.assignment_lease_ms, 5_400);
    assert_eq!(lease_end(&fixture, "p"), end);
    let group = fixture.group();
    assert_eq!(group.members["p"].lease.member_lease_ttl_ms, 6_000);
    assert_eq!(group.members["m"].lease.member_lease_ttl_ms, 15_000, "m has not received the new setting");
    // A rejoin does not shorten it either.
    let mut again = Client::new("p", "p-2");
    again.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "p"), end);
}

/// A jump of 10% of the lease is not detected, but the advertised lease is 10% shorter.
#[test]
fn lease_margin_covers_small_clock_jump() {
    let (mut fixture, mut p, mut m) = just_settled();
    let advertised = i64::try_from(p.heartbeat(&mut fixture).assignment_lease_ms).unwrap();
    fixture.advance(LEASE / 10);
    let mut waited = 0;
    while waited < advertised - 1 {
        let step = (advertised - 1 - waited).min(3_000);
        fixture.advance(step);
        waited += step;
        assert_eq!(
            assigned(&m.heartbeat(&mut fixture)),
            [2, 3],
            "p reads 0 and 1 for {} ms more",
            advertised - waited
        );
    }
    fixture.advance(1);
    assert_eq!(
        assigned(&m.heartbeat(&mut fixture)),
        [0, 1, 2, 3],
        "both the stored and the advertised lease have ended"
    );
}

#[test]
fn advertises_ninety_percent_of_lease() {
    for (ttl, advertised) in
        [(15_000, 13_500), (1_005, 904), (1_000, 900), (999, 899), (10, 9), (9, 8), (0, 0)]
    {
        assert_eq!(advertised_lease_ms(ttl), advertised, "of {ttl} ms");
    }
    assert!(advertised_lease_ms(u64::MAX) < u64::MAX / 10 * 9 + 10);
}

#[test]
fn clock_jump_suspends_grants() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    fixture.may_grant = false;
    let mut m = Client::new("m", "m-1");
    m.heartbeat(&mut fixture);
    p.heartbeat(&mut fixture);
    p.heartbeat(&mut fixture);
    let response = m.heartbeat(&mut fixture);
    assert_eq!(
        (assigned(&response), pending(&response)),
        (vec![], vec![2, 3]),
        "free, but nothing new is granted"
    );
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1], "existing grants continue");
    fixture.may_grant = true;
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [2, 3]);
}

#[test]
fn clock_jump_suspends_regrants() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    assert_eq!(assigned(&p.heartbeat_draining(&mut fixture)), [0]);
    let leave = fixture.request("m").epoch(HeartbeatEpoch::LEAVE).version(m.version).instance("m-1", 9_000);
    fixture.send(leave);
    fixture.may_grant = false;
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(
        (assigned(&response), pending(&response)),
        (vec![0], vec![1]),
        "a regrant counts as a new grant"
    );
    fixture.may_grant = true;
    assert_eq!(assigned(&p.heartbeat_draining(&mut fixture)), [0, 1]);
}

#[test]
fn next_deadline_is_earliest_timer() {
    let (mut fixture, mut p, mut m) = just_settled();
    let next = |fixture: &Fixture| fixture.group().next_deadline(&fixture.settings);
    assert_eq!(next(&fixture), Some(lease_end(&fixture, "p")), "p's last heartbeat was before m's");
    // p keeps heartbeating, so its rebalance deadline comes before any lease expiry.
    let mut c = Client::new("c", "c-1");
    c.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    let deadline = fixture.group().members["p"].rebalance_deadline_at.unwrap();
    while fixture.now.plus(3_000) < deadline {
        fixture.advance(3_000);
        for client in [&mut p, &mut m, &mut c] {
            client.heartbeat_draining(&mut fixture);
        }
    }
    assert_eq!(next(&fixture), Some(deadline));
    fixture.now = deadline;
    fixture.tick();
    m.heartbeat(&mut fixture);
    c.heartbeat(&mut fixture);
    let until = fixture.group().holds.iter().map(|hold| hold.until).min().unwrap();
    assert!(until < lease_end(&fixture, "m") && until < lease_end(&fixture, "c"));
    assert_eq!(next(&fixture), Some(until), "p is fenced, its hold ends before the others' leases");
    // Only terminated members remain.
    fixture.advance(2 * LEASE);
    fixture.tick();
    let fenced_at = fixture.group().members["p"].terminated_at.unwrap();
    assert_eq!(next(&fixture), Some(fenced_at.plus(RETENTION)));
    fixture.advance(2 * RETENTION);
    fixture.tick();
    assert_eq!(next(&fixture), None);
}

#[test]
fn raises_routing_lease_immediately_and_lowers_it_in_two_steps() {
    let (mut fixture, _, _) = just_settled();
    assert_eq!(fixture.group().max_routing_cache_ttl_ms, 30_000);
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 30_000, "limited by the stored cap");
    fixture.settings.routing_cache_ttl_ms = 90_000;
    fixture.run(&[Command::Tick]);
    assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. });
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 90_000);
    // A long-running instance uses 10 s, but the one using 90 s may still be running.
    fixture.settings.routing_cache_ttl_ms = 10_000;
    fixture.routing_ttl_age_ms = 10_000_000;
    fixture.tick();
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 90_000, "it was raised just now");
    fixture.advance(90_001);
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.routing(90_000).routing_cache_ttl_ms, 10_000, "the lower cap applies to all instances");
    assert_eq!(group.max_routing_cache_ttl_ms, 90_000, "a 90 s lease may still be outstanding");
    assert_eq!(
        group.next_deadline(&fixture.settings),
        Some(fixture.now.plus(90_000)),
        "{:?}",
        group.routing_cap
    );
    fixture.advance(89_999);
    fixture.tick();
    assert_eq!(fixture.group().max_routing_cache_ttl_ms, 90_000);
    fixture.advance(1);
    fixture.tick();
    assert_eq!(fixture.group().max_routing_cache_ttl_ms, 10_000);
    // Raising it again takes effect immediately.
    fixture.settings.routing_cache_ttl_ms = 20_000;
    fixture.tick();
    let group = fixture.group();
    assert_eq!(
        (group.max_routing_cache_ttl_ms, group.routing(90_000).routing_cache_ttl_ms),
        (20_000, 20_000)
    );
}

#[test]
fn new_group_honours_leases_from_instances_that_have_not_found_it() {
    let mut fixture = Fixture::new(2);
    fixture.settings.routing_cache_ttl_ms = 1_000;
    fixture.routing_ttl_age_ms = 10_000_000;
    fixture.tick();
    let group = fixture.group();
    assert_eq!((group.routing_cap_ms(), group.max_routing_cache_ttl_ms), (1_000, 30_000));
    // Such an instance can issue a 30 s lease until 30 s after the creation.
    assert_eq!(group.next_deadline(&fixture.settings), Some(group.created_at.plus(60_000)));
}

#[test]
fn limits_retained_terminated_members() {
    let mut fixture = Fixture::new(2);
    // Use batches, since a thousand separate transactions would take a minute.
    for first in [0, 10] {
        let numbers = if first == 0 { 0..10 } else { 10..1_010 };
        let ids: Vec<String> = numbers.map(|number| format!("transient-{number:04}")).collect();
        let joins: Vec<Command> = ids.iter().map(|id| heartbeat(fixture.request(id))).collect();
        fixture.run(&joins);
        let version = fixture.group().metadata_version;
        let leave = |id| heartbeat(fixture.request(id).epoch(HeartbeatEpoch::LEAVE).version(version));
        let leaves: Vec<Command> = ids.iter().map(|id| id.as_str()).map(leave).collect();
        fixture.run(&leaves);
        fixture.advance(1);
    }
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members.len(), 1_000);
    assert!(!group.members.contains_key("transient-0009"), "the oldest go first");
    assert!(group.members.contains_key("transient-1009"));
    assert!(!fixture.fields.contains_key("live:transient-0009"));
}

#[test]
fn request_revealing_loss_suspends_expiry() {
    let (mut fixture, mut p, mut m) = just_settled();
    let checkpoint = fixture.checkpoint();
    // Redis loses two lease periods of heartbeats and a join.
    let mut x = Client::new("x", "x-1");
    for _ in 0..10 {
        fixture.advance(3_000);
        for client in [&mut p, &mut m, &mut x] {
            client.heartbeat(&mut fixture);
        }
    }
    fixture.lose_writes_since(checkpoint);
    assert!(lease_end(&fixture, "m") < fixture.now, "the stored leases have expired");
    // Only the request itself reveals the loss.
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::SyncMetadata, "{response:?}");
    let group = fixture.group();
    assert!(group.metadata_correction.is_some());
    assert_eq!(group.live_members().count(), 2, "no member expires in this transaction");
    let last = fixture.stats.last().unwrap();
    assert_eq!((last.leases_expired, last.rebalance_timeouts), (0, 0));
}
