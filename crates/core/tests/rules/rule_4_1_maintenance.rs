//! What time alone does (protocol 4.1 rule 1), and where time comes from (protocol 2).

use crate::support::*;
use rsc_core::Command;
use rsc_core::Settings;
use rsc_core::member::Termination;
use rsc_core::settings::advertised_lease_ms;
use rsc_core::write::WriteKind;
use rsc_protocol::Status;
use rsc_protocol::Timestamp;
use rsc_protocol::admin::MemberState;

/// Two members with two of four shards each.
fn two_settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    (fixture, p, m)
}

fn lease_end(fixture: &Fixture, id: &str) -> Timestamp {
    fixture.group().members[id].lease.member_lease_expires_at
}

/// Lets time pass up to `instant`; `awake` is heard all the while.
fn advance_until(fixture: &mut Fixture, instant: Timestamp, awake: &mut Client) {
    while fixture.now.plus(3_000) < instant {
        fixture.advance(3_000);
        awake.heartbeat_draining(fixture);
    }
    fixture.now = instant;
}

#[test]
fn rule_4_1_1_a_member_expires_when_its_lease_is_over_and_its_shards_are_free_at_once() {
    let (mut fixture, p, mut m) = two_settled();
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
fn rule_4_1_1_maintenance_comes_before_the_request_is_decided() {
    let (mut fixture, mut p, _) = two_settled();
    let end = lease_end(&fixture, "p");
    fixture.now = end;
    let request = p.request(&mut fixture, true);
    assert_eq!(fixture.send(request).status, Status::FencedMemberEpoch, "its own lease is over, too");
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
}

#[test]
fn rule_4_1_1_a_leaver_that_falls_silent_expires() {
    let (mut fixture, p, mut m) = two_settled();
    let leave = fixture.request("p").epoch(-1).version(p.version).draining(&p.owned).instance("p-1", 9_000);
    fixture.send(leave);
    assert_eq!(fixture.group().members["p"].state, MemberState::Leaving);
    let end = lease_end(&fixture, "p");
    assert!(end < fixture.group().members["p"].rebalance_deadline_at.unwrap());
    advance_until(&mut fixture, end, &mut m);
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1, 2, 3], "not blocked until the rebalance timeout");
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::LeaseExpired));
}

#[test]
fn rule_4_1_1_a_silent_drainer_whose_lease_is_over_expires_instead_of_being_fenced() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    let end = fixture.group().members["p"].rebalance_deadline_at.unwrap();
    fixture.now = end;
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members["p"].termination, Some(Termination::LeaseExpired));
    assert!(group.holds.is_empty(), "its lease is over: it reads nothing any more");
}

#[test]
fn rule_4_1_1_old_terminal_members_are_pruned_with_their_live_field() {
    let (mut fixture, _, mut m) = two_settled();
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
    assert!(!fixture.fields.contains_key("live:p"), "a member that goes takes its field along");
    assert_eq!(fixture.group().metadata_version, before.metadata_version, "nobody observes that");
    let response = fixture.request("p").epoch(2).version(2).instance("p-1", 9_000);
    assert_eq!(fixture.send(response).status, Status::UnknownMemberId);
}

#[test]
fn rule_4_1_1_a_member_pruned_and_joining_in_one_turn_has_its_live_field_written() {
    let (mut fixture, _, mut m) = two_settled();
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
    assert!(write.leases.iter().any(|(id, _)| id == "p"), "a join rewrites it (protocol 2)");
    assert!(!write.removed_leases.contains(&"p".to_owned()), "{:?}", write.removed_leases);
    assert!(fixture.fields.contains_key("live:p"));
}

#[test]
fn rule_4_1_1_out_of_service_nobody_expires_leavers_included() {
    let (mut fixture, p, mut m) = two_settled();
    let leave = fixture.request("p").epoch(-1).version(p.version).draining(&p.owned).instance("p-1", 9_000);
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
    assert!(fixture.group().members["m"].is_live(), "whose lease was renewed meanwhile");
}

#[test]
fn rule_4_1_1_out_of_service_nobody_is_fenced_for_slowness() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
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
fn rule_4_1_1_out_of_service_nobody_is_pruned() {
    let (mut fixture, _, mut m) = two_settled();
    fixture.advance(LEASE);
    fixture.tick();
    fixture.may_expire = false;
    fixture.advance(RETENTION);
    m.heartbeat(&mut fixture);
    assert!(fixture.group().members.contains_key("p"));
}

#[test]
fn rule_4_1_1_a_tick_with_nothing_due_writes_nothing() {
    let (mut fixture, _, _) = two_settled();
    fixture.advance(1_000);
    fixture.tick();
    assert_eq!(fixture.last_write(), None);
}

#[test]
fn protocol_2_time_that_runs_backwards_expires_nobody_and_is_clamped_to_the_last_update() {
    let (mut fixture, mut p, _) = two_settled();
    fixture.advance(2_000);
    p.heartbeat(&mut fixture);
    let recorded = fixture.group().updated_at;
    assert_eq!(recorded, fixture.now);
    fixture.advance(-3_600_000);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    let group = fixture.group();
    assert_eq!(group.live_members().count(), 2);
    assert_eq!(group.updated_at, recorded);
    assert_eq!(group.members["p"].lease.last_heartbeat_at, recorded);
    assert_eq!(lease_end(&fixture, "p"), recorded.plus(LEASE));
    let mut late = Client::without_instance("late");
    late.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "late"), recorded.plus(LEASE), "born alive");
}

#[test]
fn protocol_2_a_lease_end_never_moves_backwards_and_the_ttl_told_is_recorded() {
    let (mut fixture, mut p, _) = two_settled();
    let end = lease_end(&fixture, "p");
    fixture.settings = Settings { member_lease_ttl_ms: 6_000, ..Settings::default() };
    fixture.advance(1_000);
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.assignment_lease_ms, 5_400);
    assert_eq!(lease_end(&fixture, "p"), end);
    let group = fixture.group();
    assert_eq!(group.members["p"].lease.member_lease_ttl_ms, 6_000);
    assert_eq!(group.members["m"].lease.member_lease_ttl_ms, 15_000, "m has not been told otherwise yet");
    // A rejoin does not shorten what the member was promised before either.
    let mut again = Client::new("p", "p-2");
    again.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "p"), end);
}

/// A jump of a tenth of a lease goes unnoticed: the record's lease ends so much early, and not before the lease
/// that the member was told.
#[test]
fn protocol_2_an_unnoticed_jump_of_redis_time_makes_no_second_reader() {
    let (mut fixture, mut p, mut m) = two_settled();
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
        "p's recorded lease is over, and the one it was told"
    );
}

#[test]
fn protocol_4_a_member_is_told_nine_tenths_of_its_lease() {
    for (ttl, advertised) in
        [(15_000, 13_500), (1_005, 904), (1_000, 900), (999, 899), (10, 9), (9, 8), (0, 0)]
    {
        assert_eq!(advertised_lease_ms(ttl), advertised, "of {ttl} ms");
    }
    assert!(advertised_lease_ms(u64::MAX) < u64::MAX / 10 * 9 + 10);
}

#[test]
fn protocol_2_an_instance_whose_time_jumped_grants_nothing_new() {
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
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1], "what is held goes on");
    fixture.may_grant = true;
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [2, 3]);
}

#[test]
fn protocol_2_an_instance_whose_time_jumped_does_not_give_back_what_is_drained() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    assert_eq!(assigned(&p.heartbeat_draining(&mut fixture)), [0]);
    let leave = fixture.request("m").epoch(-1).version(m.version).instance("m-1", 9_000);
    fixture.send(leave);
    fixture.may_grant = false;
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!((assigned(&response), pending(&response)), (vec![0], vec![1]), "a new stamp is a grant");
    fixture.may_grant = true;
    assert_eq!(assigned(&p.heartbeat_draining(&mut fixture)), [0, 1]);
}

#[test]
fn protocol_2_the_next_deadline_is_the_earliest_of_lease_drain_hold_and_retention() {
    let (mut fixture, mut p, mut m) = two_settled();
    let next = |fixture: &Fixture| fixture.group().next_deadline(&fixture.settings);
    assert_eq!(next(&fixture), Some(lease_end(&fixture, "p")), "p was heard before m");
    // A drain that ends earlier than every lease: the timeout is over while p goes on being heard.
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
    // Nobody is left but terminal members.
    fixture.advance(2 * LEASE);
    fixture.tick();
    let fenced_at = fixture.group().members["p"].terminated_at.unwrap();
    assert_eq!(next(&fixture), Some(fenced_at.plus(RETENTION)));
    fixture.advance(2 * RETENTION);
    fixture.tick();
    assert_eq!(next(&fixture), None);
}

#[test]
fn protocol_7_a_longer_routing_lease_is_recorded_before_it_is_used_and_lowered_only_once_run_out() {
    let (mut fixture, _, _) = two_settled();
    assert_eq!(fixture.group().max_routing_cache_ttl_ms, 30_000);
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 30_000, "cut to what is recorded");
    fixture.settings.routing_cache_ttl_ms = 90_000;
    fixture.run(&[Command::Tick]);
    assert!(matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. }));
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 90_000);
    // Another instance, with 10 s, has been there for long; the one with 90 s may be there too.
    fixture.settings.routing_cache_ttl_ms = 10_000;
    fixture.routing_ttl_age_ms = 10_000_000;
    fixture.tick();
    assert_eq!(fixture.group().routing(90_000).routing_cache_ttl_ms, 90_000, "it was raised just now");
    fixture.advance(90_001);
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.routing(90_000).routing_cache_ttl_ms, 10_000, "nobody hands out more from now on");
    assert_eq!(group.max_routing_cache_ttl_ms, 90_000, "one of 90 s may have been handed out a moment ago");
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
    // Raised again meanwhile, it is in force at once.
    fixture.settings.routing_cache_ttl_ms = 20_000;
    fixture.tick();
    let group = fixture.group();
    assert_eq!(
        (group.max_routing_cache_ttl_ms, group.routing(90_000).routing_cache_ttl_ms),
        (20_000, 20_000)
    );
}

#[test]
fn rule_4_1_1_members_that_come_and_go_under_new_names_do_not_fill_the_record() {
    let mut fixture = Fixture::new(2);
    // In a few batches: a thousand turns of a growing record would take a minute here.
    for first in [0, 10] {
        let numbers = if first == 0 { 0..10 } else { 10..1_010 };
        let ids: Vec<String> = numbers.map(|number| format!("passer-by-{number:04}")).collect();
        let joins: Vec<Command> = ids.iter().map(|id| heartbeat(fixture.request(id))).collect();
        fixture.run(&joins);
        let version = fixture.group().metadata_version;
        let leave = |id| heartbeat(fixture.request(id).epoch(-1).version(version));
        let leaves: Vec<Command> = ids.iter().map(|id| id.as_str()).map(leave).collect();
        fixture.run(&leaves);
        fixture.advance(1);
    }
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members.len(), 1_000);
    assert!(!group.members.contains_key("passer-by-0009"), "the oldest go first");
    assert!(group.members.contains_key("passer-by-1009"));
    assert!(!fixture.fields.contains_key("live:passer-by-0009"));
}

#[test]
fn protocol_2_a_drainer_is_not_fenced_by_an_instant_that_the_record_alone_has_seen() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    assert!(fixture.group().members["p"].rebalance_deadline_at.is_some());
    // A commit made while Redis' clock was hours ahead; the clock is right again.
    let ahead = fixture.now.plus(7 * 3_600_000);
    fixture.fields.insert("updatedAt".to_owned(), ahead.to_string().into_bytes());
    for _ in 0..10 {
        fixture.advance(1_000);
        assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::Ok);
        assert_eq!(m.heartbeat(&mut fixture).status, Status::Ok);
    }
    assert_eq!(fixture.group().live_members().count(), 2);
}

#[test]
fn protocol_4_1_1_who_brings_the_evidence_of_a_rollback_does_not_find_everybody_expired() {
    let (mut fixture, mut p, mut m) = two_settled();
    let checkpoint = fixture.checkpoint();
    // For two leases everybody is heard, and somebody joins; then redis loses all of it.
    let mut x = Client::new("x", "x-1");
    for _ in 0..10 {
        fixture.advance(3_000);
        for client in [&mut p, &mut m, &mut x] {
            client.heartbeat(&mut fixture);
        }
    }
    fixture.lose_writes_since(checkpoint);
    assert!(lease_end(&fixture, "m") < fixture.now, "by what is left, all leases are long over");
    // This instance has served no turn meanwhile, so that only the message itself tells of the loss.
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::SyncMetadata, "{response:?}");
    let group = fixture.group();
    assert!(group.metadata_correction.is_some());
    assert_eq!(group.live_members().count(), 2, "nobody is judged in the turn that learns of the loss");
    let last = fixture.stats.last().unwrap();
    assert_eq!((last.leases_expired, last.rebalance_timeouts), (0, 0));
}
