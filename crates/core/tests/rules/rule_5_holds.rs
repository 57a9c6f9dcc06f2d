//! Holds for those who speak from a lost future: how long they last, what moves and what lifts them
//! (protocol 5 and 4.3, rules 4.1.9 and 10).

use crate::support::rounds::*;
use crate::support::*;
use rsc_core::{Hold, HoldCause};
use rsc_protocol::Status;
use rsc_protocol::admin::MemberState;

/// The single hold of the round on `shard`.
fn hold(fixture: &Fixture, shard: u32) -> Hold {
    let holds = correction_holds(fixture, shard);
    assert_eq!(holds.len(), 1, "{holds:?}");
    holds[0].clone()
}

fn hold_end(fixture: &Fixture, shard: u32) -> rsc_protocol::Timestamp {
    let group = fixture.group();
    group.hold_end(&hold(fixture, shard))
}

#[test]
fn rule_5_what_a_member_claims_and_redis_does_not_give_it_is_held() {
    let (mut fixture, mut p, _) = lost_leave();
    p.heartbeat_losing_response(&mut fixture);
    let held = hold(&fixture, 2);
    assert_eq!((held.member_id.as_str(), held.instance_id.as_deref()), ("p", Some("p-1")));
    assert_eq!((held.cause, held.sequence), (HoldCause::LostFuture, Some(p.sequence)));
    assert_eq!((held.until, held.since), (lease_end(&fixture, "p"), fixture.now));
    assert!(correction_holds(&fixture, 0).is_empty(), "what it holds in Redis is no hold");
}

#[test]
fn rule_5_unfinished_drains_are_claims_too() {
    let (mut fixture, mut p, _) = lost_leave();
    p.owned = vec![0, 1];
    p.draining = vec![2, 3];
    p.heartbeat_losing_response(&mut fixture);
    assert!(is_on_hold(&fixture, 2) && is_on_hold(&fixture, 3));
    let request = p.request(&mut fixture, true);
    assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    assert!(fixture.group().holds.is_empty(), "REVOKED with nothing in flight, and newer");
}

#[test]
fn rule_4_3_it_moves_with_the_lease_of_a_live_member_while_its_reports_name_the_shard() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat_losing_response(&mut fixture);
    for synchronised in [false, true] {
        if synchronised {
            p.heartbeat_draining(&mut fixture);
        }
        for _ in 0..4 {
            fixture.advance(3_000);
            m.heartbeat(&mut fixture);
            if synchronised {
                p.heartbeat_draining(&mut fixture)
            } else {
                p.heartbeat_losing_response(&mut fixture)
            };
            assert_eq!(hold_end(&fixture, 2), fixture.now.plus(LEASE), "synchronised: {synchronised}");
        }
    }
    assert!(fixture.is_lease_only(), "the end travels in the live field");
}

#[test]
fn rule_4_3_it_ends_with_the_lease_of_a_member_that_falls_silent() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat_losing_response(&mut fixture);
    fixture.advance(3_000);
    p.heartbeat_losing_response(&mut fixture);
    let end = lease_end(&fixture, "p");
    heartbeat_until(&mut fixture, end.plus(-1), &mut [&mut m]);
    fixture.tick();
    assert!(is_on_hold(&fixture, 2));
    fixture.now = end;
    fixture.tick();
    assert!(fixture.group().holds.is_empty());
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
}

#[test]
fn rule_4_3_at_most_for_the_rebalance_timeout_then_the_member_is_fenced_and_the_hold_keeps_its_end() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    assert_eq!(p.draining, [2, 3]);
    let since = hold(&fixture, 2).since;
    heartbeat_until(&mut fixture, since.plus(3_000), &mut [&mut m]);
    while fixture.now.plus(3_000) < since.plus(REBALANCE) {
        assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
        assert!(is_correcting(&fixture));
    }
    fixture.now = since.plus(REBALANCE - 1);
    fixture.tick();
    assert!(fixture.group().members["p"].is_live());
    let end = lease_end(&fixture, "p");
    assert_eq!(fixture.group().next_deadline(&fixture.settings), Some(since.plus(REBALANCE)));
    fixture.now = since.plus(REBALANCE);
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members["p"].state, MemberState::Fenced);
    assert!(group.holds.iter().all(|hold| hold.until == end), "{:?}", group.holds);
    let held: Vec<u32> = group.holds.iter().map(|hold| hold.shard_index).collect();
    assert_eq!(held.iter().copied().collect::<std::collections::BTreeSet<_>>(), [0, 1, 2, 3].into());
    fixture.now = end.plus(-1);
    m.heartbeat(&mut fixture);
    assert!(is_on_hold(&fixture, 2));
    fixture.now = end;
    m.heartbeat(&mut fixture);
    assert!(!is_on_hold(&fixture, 2) && !is_correcting(&fixture));
}

#[test]
fn rule_4_3_a_synchronised_report_without_the_shard_lifts_it() {
    // An old client: no message of it proves an order.
    let (mut fixture, mut p) = old_client_ahead();
    p.heartbeat(&mut fixture);
    assert!(is_on_hold(&fixture, 2));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
    assert!(is_on_hold(&fixture, 2), "it still names it");
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(!is_on_hold(&fixture, 2));
}

/// `p` without our additions reads 0 and 1 by Redis, and 2 besides; `m` reads 2 and 3 by Redis.
fn old_client_ahead() -> (Fixture, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::without_instance("p"), Client::with_token("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    fixture.advance(1_000);
    p.version += 4;
    p.owned = vec![0, 1, 2];
    (fixture, p)
}

#[test]
fn rule_4_3_an_unsynchronised_report_without_the_shard_lifts_nothing_and_moves_nothing() {
    let (mut fixture, mut p) = old_client_ahead();
    p.heartbeat_losing_response(&mut fixture);
    // Named again: the end moves.
    fixture.advance(10_000);
    p.heartbeat_losing_response(&mut fixture);
    let end = fixture.now.plus(LEASE);
    assert_eq!(hold_end(&fixture, 2), end);
    // A report of before, delayed.
    fixture.advance(8_000);
    let delayed = fixture.request("p").epoch(p.epoch).version(1).owned(&[0, 1]);
    assert_eq!(fixture.send(delayed).status, Status::SyncMetadata);
    assert_eq!(hold_end(&fixture, 2), end);
    fixture.now = end.plus(-1);
    fixture.tick();
    assert!(is_on_hold(&fixture, 2));
    fixture.advance(1);
    fixture.tick();
    assert!(!is_on_hold(&fixture, 2));
}

#[test]
fn rule_4_3_a_newer_revoked_of_that_very_incarnation_lifts_it_and_an_older_one_does_not() {
    let (mut fixture, mut p, _) = lost_leave();
    p.heartbeat_losing_response(&mut fixture);
    let sequence = p.sequence;
    for (instance, sequence, lifted) in
        [("p-1", sequence - 1, false), ("p-0", sequence + 1, false), ("p-1", sequence + 1, true)]
    {
        let request = fixture
            .request("p")
            .epoch(p.epoch)
            .version(p.version)
            .owned(&[0, 1, 3])
            .revoked(&[2])
            .instance(instance, sequence);
        fixture.send(request);
        assert_eq!(!is_on_hold(&fixture, 2), lifted, "{instance} {sequence}");
        assert!(is_on_hold(&fixture, 3), "that shard only");
    }
}

#[test]
fn rule_4_3_a_newer_join_of_that_very_incarnation_lifts_it() {
    let (mut fixture, mut p, _) = lost_leave();
    p.heartbeat_losing_response(&mut fixture);
    p.epoch = 0;
    p.owned.clear();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(fixture.group().holds.is_empty());
}

#[test]
fn rule_4_3_a_restart_freezes_it_where_the_former_incarnation_s_lease_ends() {
    for instance in [true, false] {
        let (mut fixture, mut p) = old_client_ahead();
        if instance {
            let (other, former, _) = lost_leave();
            (fixture, p) = (other, former);
        }
        p.heartbeat_losing_response(&mut fixture);
        fixture.advance(10_000);
        p.heartbeat_losing_response(&mut fixture);
        let end = fixture.now.plus(LEASE);
        fixture.advance(1_000);
        // A second process takes the place; it reads nothing and says so.
        let mut second =
            if instance { Client::with_token("p", "p-2") } else { Client::without_instance("p") };
        assert_eq!(second.heartbeat(&mut fixture).status, Status::Ok);
        assert_eq!(hold_end(&fixture, 2), end);
        for _ in 0..3 {
            assert_eq!(second.heartbeat(&mut fixture).status, Status::RevokePending);
            assert_eq!(hold_end(&fixture, 2), end, "not its own (instance: {instance})");
        }
        fixture.now = end.plus(-1);
        second.heartbeat(&mut fixture);
        assert!(is_on_hold(&fixture, 2));
    }
}

#[test]
fn rule_4_3_an_instance_that_becomes_known_in_a_round_keeps_its_own_holds() {
    let (mut fixture, mut p) = old_client_ahead();
    p.heartbeat(&mut fixture);
    assert!(is_on_hold(&fixture, 2));
    // The record has no instance; the first that comes with the current epoch is taken.
    p.instance = Some("p-1".to_owned());
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
    assert_eq!(hold_end(&fixture, 2), fixture.now.plus(LEASE));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(!is_on_hold(&fixture, 2));
}

#[test]
fn rule_5_an_unknown_party_s_claims_are_held_for_one_lease_once_per_round() {
    let (mut fixture, mut p, mut m, mut c) = lost_join();
    assert_eq!(c.heartbeat_losing_response(&mut fixture).status, Status::UnknownMemberId);
    let shard = c.owned[0];
    let until = fixture.now.plus(LEASE);
    assert_eq!(hold(&fixture, shard).until, until);
    for _ in 0..4 {
        fixture.advance(3_000);
        c.heartbeat_losing_response(&mut fixture);
        assert_eq!(hold(&fixture, shard).until, until, "repeating extends nothing");
    }
    // Another shard of the same party neither.
    c.owned = vec![0, 1, 2, 3];
    c.heartbeat_losing_response(&mut fixture);
    assert_eq!(fixture.group().holds.len(), 1);
    heartbeat_until(&mut fixture, until.plus(-1), &mut [&mut p, &mut m]);
    assert!(is_on_hold(&fixture, shard));
    fixture.now = until;
    fixture.tick();
    assert!(!is_on_hold(&fixture, shard));
}

#[test]
fn rule_5_a_further_loss_lets_the_once_begin_anew_without_doubling_holds() {
    let (mut fixture, mut p, _, mut c) = lost_join();
    c.heartbeat_losing_response(&mut fixture);
    p.owned = vec![0, 1, 2];
    p.heartbeat_losing_response(&mut fixture);
    let shard = c.owned[0];
    fixture.advance(3_000);
    detect_loss(&mut fixture);
    c.heartbeat_losing_response(&mut fixture);
    assert!(
        fixture
            .group()
            .holds
            .iter()
            .any(|hold| hold.shard_index == shard && hold.until == fixture.now.plus(LEASE))
    );
    for _ in 0..3 {
        detect_loss(&mut fixture);
        p.heartbeat_losing_response(&mut fixture);
        c.heartbeat_losing_response(&mut fixture);
    }
    let of_p = fixture.group().holds.iter().filter(|hold| hold.member_id == "p").count();
    let of_c = fixture.group().holds.iter().filter(|hold| hold.member_id == "c").count();
    assert_eq!((of_p, of_c), (1, 1), "{:?}", fixture.group().holds);
}

#[test]
fn rule_5_a_drainer_of_an_unknown_party_and_its_leave_are_held_too() {
    let (mut fixture, _, _, c) = lost_join();
    let leave = fixture.request("c").epoch(-1).version(c.version).draining(&c.owned);
    assert_eq!(fixture.send(leave).status, Status::UnknownMemberId);
    assert!(is_on_hold(&fixture, c.owned[0]));
}

#[test]
fn rule_5_a_party_at_redis_version_or_behind_sets_no_holds() {
    let (mut fixture, p, _) = in_correction();
    for version in [0, p.version - 1, p.version] {
        let non_member = fixture.request("s").epoch(4).version(version).owned(&[3]);
        assert_eq!(fixture.send(non_member).status, Status::UnknownMemberId);
    }
    assert!(fixture.group().holds.is_empty());
}

#[test]
fn rule_5_a_shard_that_another_live_member_holds_is_held_against_the_claimant_and_granted_to_nobody() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    // m gives both up; they are its own target, but p has not stopped yet.
    m.heartbeat(&mut fixture);
    m.owned.clear();
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(fixture.group().members["m"].ownership().len(), 0);
    for _ in 0..10 {
        p.heartbeat_draining(&mut fixture);
        assert_eq!(assigned(&m.heartbeat(&mut fixture)), Vec::<u32>::new());
        fixture.advance(3_000);
    }
    p.heartbeat(&mut fixture);
    p.heartbeat(&mut fixture);
    let response = m.heartbeat(&mut fixture);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![2, 3]));
}

#[test]
fn rule_4_1_9_the_shards_of_its_own_holds_are_no_violation() {
    let (mut fixture, mut p, _) = lost_leave();
    p.heartbeat(&mut fixture);
    for _ in 0..3 {
        assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
        fixture.advance(1_000);
    }
    // Not even as owned, by a client that does not stop.
    p.draining.clear();
    p.owned = vec![0, 1, 2, 3];
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!((response.status, assigned(&response)), (Status::RevokePending, vec![0, 1]));
    assert_eq!(fixture.group().members["p"].current, [0, 1].into(), "the rest stays on its hold alone");
}

#[test]
fn rule_4_1_9_a_synchronised_claim_without_a_hold_of_its_own_is_a_violation() {
    let (mut fixture, mut p, _) = in_correction();
    p.owned.push(2);
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!((response.status, response.member_epoch), (Status::FencedMemberEpoch, 0));
    let group = fixture.group();
    assert!(group.holds.iter().all(|hold| hold.cause == HoldCause::OwnershipViolation));
    assert_eq!(group.holds.iter().map(|hold| hold.shard_index).collect::<Vec<_>>(), [0, 1, 2]);
    // Another party's hold is none of its own either.
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    m.heartbeat(&mut fixture);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
    m.owned = vec![1, 2, 3];
    assert_eq!(m.heartbeat_losing_response(&mut fixture).status, Status::FencedMemberEpoch);
}

#[test]
fn rule_4_1_10_a_shard_of_its_own_hold_that_becomes_nobodys_target_is_accepted() {
    let (mut fixture, mut p, m) = lost_leave();
    p.heartbeat(&mut fixture);
    assert!(is_on_hold(&fixture, 2));
    // m, which the lost future had seen off, expires: 2 and 3 are p's target and nobody's but p's.
    drop(m);
    p.draining.clear();
    p.owned = vec![0, 1, 2, 3];
    heartbeat_until_m_expires(&mut fixture, &mut p);
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!(assigned(&response), [0, 1, 2, 3]);
    assert_eq!(fixture.group().members["p"].current, [0, 1, 2, 3].into());
    assert!(correction_holds(&fixture, 2).is_empty(), "a holding needs no hold");
}

/// `p` repeats its report until `m` has expired.
fn heartbeat_until_m_expires(fixture: &mut Fixture, p: &mut Client) {
    while fixture.group().members["m"].is_live() {
        p.heartbeat_losing_response(fixture);
        fixture.advance(3_000);
    }
}

#[test]
fn rule_5_shards_beyond_the_record_s_count_are_held_like_others() {
    // Redis lost that the stream had grown: p reads shards that the record does not know.
    let (mut fixture, mut p, _) = two_members();
    p.version += 3;
    p.owned = vec![0, 1, 6];
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1]);
    assert!(is_on_hold(&fixture, 6));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending, "it drains: no violation");
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(!is_on_hold(&fixture, 6));
}

#[test]
fn rule_5_a_member_that_leaves_keeps_its_hold_until_its_lease_would_have_ended() {
    let (mut fixture, p, _) = lost_leave();
    let leave =
        fixture.request("p").epoch(-1).version(p.version).draining(&[2]).instance("p-1", p.sequence + 1);
    fixture.send(leave);
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired, "Redis's own shards it has left");
    assert_eq!(hold(&fixture, 2).until, fixture.now.plus(LEASE));
}
