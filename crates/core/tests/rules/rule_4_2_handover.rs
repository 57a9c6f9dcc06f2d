//! Handing a shard over (protocol 4.2), what *granted* means (protocol 1) and fencing tokens (protocol 4).

use crate::support::*;
use rsc_core::member::{Grant, Termination};
use rsc_core::{HoldCause, Settings};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{HeartbeatResponse, Status, Timestamp};

/// p reads 0 and 1; m has joined and waits for 1; p has not been answered since.
fn one_waits() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    fixture.advance(1_000);
    m.heartbeat(&mut fixture);
    (fixture, p, m)
}

fn deadline(fixture: &Fixture, id: &str) -> Option<Timestamp> {
    fixture.group().members[id].rebalance_deadline_at
}

fn tokens(response: &HeartbeatResponse) -> Vec<(u32, u64)> {
    let row = |shard: &rsc_protocol::AssignedShard| (shard.shard_index, shard.fencing_token.unwrap());
    response.assignment.assigned_shards.iter().map(row).collect()
}

/// Time passes up to `instant` while everybody is heard and nobody finishes a drain.
fn drain_until(fixture: &mut Fixture, instant: Timestamp, clients: &mut [&mut Client]) {
    while fixture.now.plus(3_000) < instant {
        fixture.advance(3_000);
        for client in clients.iter_mut() {
            client.heartbeat_draining(fixture);
        }
    }
    fixture.now = instant;
}

/// Somebody who holds nothing leaves.
fn leave(fixture: &mut Fixture, client: &mut Client) {
    let request = client.request(fixture, true).epoch(-1).owned(&[]);
    assert_eq!(fixture.send(request).status, Status::Ok);
    assert_eq!(fixture.group().members[&client.id].termination, Some(Termination::Left));
}

#[test]
fn rule_4_2_what_another_holds_is_pending_and_what_is_free_is_assigned() {
    let (mut fixture, mut p, mut m) = one_waits();
    let response = m.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response), to_revoke(&response)), (vec![], vec![1], vec![]));
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!((assigned(&response), pending(&response), to_revoke(&response)), (vec![0], vec![], vec![1]));
}

#[test]
fn rule_4_2_a_drain_is_told_again_and_again_until_it_is_done() {
    let (mut fixture, mut p, mut m) = one_waits();
    for _ in 0..3 {
        let response = p.heartbeat_draining(&mut fixture);
        assert_eq!(
            (response.status, assigned(&response), to_revoke(&response)),
            (Status::Ok, vec![0], vec![1])
        );
        assert_eq!(pending(&m.heartbeat(&mut fixture)), [1]);
    }
    let response = p.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), to_revoke(&response)), (vec![0], vec![]));
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [1]);
}

#[test]
fn rule_4_2_granted_counts_as_held_though_nobody_has_reported_to_read() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    let response = p.heartbeat(&mut fixture);
    assert_eq!(assigned(&response), [0, 1]);
    assert!(fixture.group().members["p"].current.is_empty());
    let mut m = Client::new("m", "m-1");
    let response = m.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response)), (vec![], vec![1]), "an OK has left the building");
}

#[test]
fn protocol_1_granted_grows_with_each_ok_and_an_ok_without_a_shard_does_not_shrink_it() {
    let (mut fixture, mut p, mut m) = one_waits();
    // p is told to drain 1, but that answer may be lost: it goes on reading, and it stays a holder.
    p.owned = vec![0, 1];
    for _ in 0..3 {
        let reading = p.request(&mut fixture, true).owned(&[0, 1]);
        assert_eq!(assigned(&fixture.send(reading)), [0]);
        let granted: Vec<u32> = fixture.group().members["p"].granted.keys().copied().collect();
        assert_eq!(granted, [0, 1]);
        assert_eq!(pending(&m.heartbeat(&mut fixture)), [1]);
    }
}

#[test]
fn protocol_1_a_shard_that_stays_assigned_keeps_its_stamp_and_its_token() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    let first = p.heartbeat(&mut fixture);
    let granted = fixture.group().members["p"].granted.clone();
    let original = Grant { metadata_version: first.metadata_version, revoked: false };
    assert_eq!(granted.into_iter().collect::<Vec<_>>(), [(0, original), (1, original)]);
    for _ in 0..3 {
        fixture.advance(3_000);
        assert_eq!(tokens(&p.heartbeat(&mut fixture)), tokens(&first));
    }
    // Not even when the version moves for others: somebody comes, waits for nothing and goes.
    let mut m = Client::new("m", "m-1");
    m.heartbeat(&mut fixture);
    leave(&mut fixture, &mut m);
    let response = p.heartbeat(&mut fixture);
    assert!(response.metadata_version > first.metadata_version);
    assert_eq!(tokens(&response), tokens(&first), "no answer has left a shard out");
    assert!(fixture.group().members["p"].granted.values().all(|grant| *grant == original));
}

#[test]
fn protocol_1_an_answer_that_leaves_a_shard_out_is_marked_once_without_moving_the_version() {
    let (mut fixture, mut p, _) = one_waits();
    let before = fixture.group();
    p.heartbeat_draining(&mut fixture);
    let group = fixture.group();
    let grants: Vec<_> = group.members["p"].granted.values().map(|grant| grant.revoked).collect();
    assert_eq!(grants, [false, true]);
    assert_eq!(group.metadata_version, before.metadata_version);
    assert_eq!(group.store_revision, before.store_revision + 1, "recorded before it is answered");
}

#[test]
fn protocol_1_a_shard_that_comes_back_to_the_member_that_drains_it_is_granted_anew() {
    for revoked in [true, false] {
        let (mut fixture, mut p, mut m) = one_waits();
        let old = fixture.group().members["p"].granted[&1];
        if revoked {
            p.heartbeat_draining(&mut fixture);
        }
        leave(&mut fixture, &mut m);
        let before = fixture.group();
        fixture.advance(7);
        let response = p.heartbeat_draining(&mut fixture);
        assert_eq!(assigned(&response), [0, 1], "it does not wait for itself: the next OK names it");
        let group = fixture.group();
        let (version, new) = (group.metadata_version, group.members["p"].granted[&1]);
        if revoked {
            assert_eq!(version, before.metadata_version + 1, "the new stamp is a grant");
            assert_ne!(group.metadata_token, before.metadata_token);
            assert_eq!(new, Grant { metadata_version: version, revoked: false });
            assert!(group.fencing_tokens[&1] > before.fencing_tokens[&1]);
        } else {
            assert_eq!((version, new), (before.metadata_version, old), "never told to drain it");
            assert_eq!(group.fencing_tokens, before.fencing_tokens);
        }
        assert_eq!(group.fencing_tokens[&0], before.fencing_tokens[&0]);
        // Once is enough.
        let again = p.heartbeat(&mut fixture);
        assert_eq!((tokens(&again), again.metadata_version), (tokens(&response), response.metadata_version));
    }
}

#[test]
fn protocol_4_fencing_tokens_are_the_time_in_ms_and_grow_with_each_grant_of_the_shard() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    let now = u64::try_from(fixture.now.as_millis()).unwrap();
    assert_eq!(tokens(&p.heartbeat(&mut fixture)), [(0, now), (1, now)]);
    // Restarts within one and the same millisecond.
    for restart in 1..4 {
        let join = fixture.request("p").instance("p-1", 8_000 + 2 * restart);
        let response = fixture.send(join);
        let held = fixture.request("p").epoch(response.member_epoch).version(response.metadata_version);
        fixture.send(held.owned(&[0, 1]).instance("p-1", 8_001 + 2 * restart));
        let expected = if restart == 1 { now } else { now + restart - 1 };
        assert_eq!(tokens(&response), [(0, expected), (1, expected)], "restart {restart}");
    }
    fixture.advance(50);
    let join = fixture.request("p").instance("p-1", 9_000);
    assert_eq!(tokens(&fixture.send(join)), [(0, now + 50), (1, now + 50)]);
}

#[test]
fn protocol_4_a_new_owner_gets_a_higher_fencing_token() {
    let (mut fixture, mut p, mut m) = one_waits();
    let before = fixture.group().fencing_tokens;
    p.heartbeat(&mut fixture);
    p.heartbeat(&mut fixture);
    let response = m.heartbeat(&mut fixture);
    assert!(tokens(&response)[0].1 > before[&1]);
    assert_eq!(fixture.group().fencing_tokens[&0], before[&0], "kept per shard");
}

#[test]
fn rule_4_2_nothing_but_release_expiry_or_the_end_of_a_hold_frees_a_shard() {
    let (mut fixture, p, mut m) = one_waits();
    // p is silent: not answered, not told; m asks and asks.
    let lease_end = fixture.group().members["p"].lease.member_lease_expires_at;
    while fixture.now < lease_end {
        assert_eq!(pending(&m.heartbeat(&mut fixture)), [1]);
        fixture.advance(500);
    }
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1]);
    assert_eq!(p.owned, [0, 1]);
}

#[test]
fn rule_4_2_a_leavers_shards_are_not_free_before_it_says_so() {
    let (mut fixture, mut p, mut m) = one_waits();
    p.heartbeat_draining(&mut fixture);
    let request = p.request(&mut fixture, false).epoch(-1);
    fixture.send(request);
    assert_eq!(pending(&m.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn rule_4_2_the_clock_starts_when_holding_exceeds_the_target_and_stops_when_it_does_not() {
    let (mut fixture, mut p, mut m) = one_waits();
    let started = fixture.now;
    assert_eq!(deadline(&fixture, "p"), Some(started.plus(REBALANCE)), "though p was not told yet");
    assert_eq!(deadline(&fixture, "m"), None, "a member that only waits");
    fixture.advance(5_000);
    p.heartbeat_draining(&mut fixture);
    assert_eq!(deadline(&fixture, "p"), Some(started.plus(REBALANCE)));
    p.heartbeat(&mut fixture);
    assert_eq!(deadline(&fixture, "p"), None);
    m.heartbeat(&mut fixture);
    settle(&mut fixture, &mut [&mut p, &mut m]);
    // A later drain has its own time.
    Client::new("a", "a-1").heartbeat(&mut fixture);
    let drains = ["p", "m"].map(|id| deadline(&fixture, id));
    assert!(drains.iter().flatten().all(|at| *at == fixture.now.plus(REBALANCE)), "{drains:?}");
}

#[test]
fn rule_4_2_a_shard_that_comes_back_stops_the_clock() {
    let (mut fixture, mut p, mut m) = one_waits();
    p.heartbeat_draining(&mut fixture);
    leave(&mut fixture, &mut m);
    assert_eq!(deadline(&fixture, "p"), None);
}

#[test]
fn rule_4_2_who_drains_too_long_is_fenced_and_all_it_holds_is_held_until_its_lease_would_end() {
    let (mut fixture, mut p, mut m) = one_waits();
    let end = deadline(&fixture, "p").unwrap();
    drain_until(&mut fixture, end.plus(-1), &mut [&mut p, &mut m]);
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Active);
    let lease_end = fixture.group().members["p"].lease.member_lease_expires_at;
    fixture.advance(1);
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members["p"].state, MemberState::Fenced);
    assert_eq!(group.members["p"].termination, Some(Termination::RebalanceTimeout));
    assert_eq!(fixture.stats.last().unwrap().rebalance_timeouts, 1);
    let held: Vec<_> = group.holds.iter().map(|hold| (hold.shard_index, hold.cause, hold.until)).collect();
    let cause = HoldCause::RebalanceTimeout;
    assert_eq!(held, [(0, cause, lease_end), (1, cause, lease_end)], "also what it was entitled to");
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::FencedMemberEpoch);
    assert_eq!(pending(&m.heartbeat(&mut fixture)), [0, 1]);
    fixture.now = lease_end;
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn rule_4_2_a_leaver_that_drains_too_long_is_fenced_too() {
    let (mut fixture, mut p, mut m) = one_waits();
    let end = fixture.now.plus(REBALANCE);
    while fixture.now < end {
        let request = p.request(&mut fixture, false).epoch(-1).owned(&[]);
        let request = request.draining(&[0, 1]);
        assert_eq!(fixture.send(request).status, Status::Ok);
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    fixture.tick();
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::RebalanceTimeout));
    assert_eq!(fixture.group().holds.len(), 2);
}

#[test]
fn rule_4_2_a_member_that_only_waits_is_never_hit_by_the_rebalance_timeout() {
    let (mut fixture, mut p, mut m) = one_waits();
    // p is fenced, comes back, drains slowly again: m goes on waiting the whole time.
    let end = fixture.now.plus(REBALANCE);
    drain_until(&mut fixture, end.plus(-1), &mut [&mut p, &mut m]);
    assert_eq!(fixture.group().members["m"].state, MemberState::Active);
    assert!(m.owned.is_empty());
    fixture.now = end;
    m.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["m"].state, MemberState::Active);
}

#[test]
fn rule_4_2_the_rebalance_timeout_is_never_shorter_than_the_lease() {
    let settings = Settings { rebalance_timeout_ms: 1_000, ..Settings::default() };
    let mut fixture = Fixture::with_settings(2, settings);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(response.rebalance_timeout_ms, 15_000);
    assert_eq!(deadline(&fixture, "p"), Some(fixture.now.plus(LEASE)));
    // Nor than a lease that has been made longer since.
    settle(&mut fixture, &mut [&mut p, &mut m]);
    fixture.settings.member_lease_ttl_ms = 40_000;
    settle(&mut fixture, &mut [&mut p, &mut m]);
    leave(&mut fixture, &mut m);
    let mut c = Client::new("c", "c-1");
    settle(&mut fixture, &mut [&mut p]);
    c.heartbeat(&mut fixture);
    assert_eq!(deadline(&fixture, "p"), Some(fixture.now.plus(40_000)));
}

#[test]
fn rule_4_2_members_keep_the_rebalance_timeout_they_were_told() {
    let (mut fixture, mut p, mut m) = one_waits();
    settle(&mut fixture, &mut [&mut p, &mut m]);
    fixture.settings.rebalance_timeout_ms = 20_000;
    let mut c = Client::new("a", "a-1");
    assert_eq!(c.heartbeat(&mut fixture).rebalance_timeout_ms, 20_000);
    assert_eq!(p.heartbeat(&mut fixture).rebalance_timeout_ms, 60_000);
}

#[test]
fn protocol_3_the_state_of_the_group_follows_the_handover() {
    let mut fixture = Fixture::new(2);
    assert_eq!(fixture.group().state, GroupState::Empty);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Reconciling, "granted, not yet reported");
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Stable);
    m.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Reconciling);
    p.heartbeat_draining(&mut fixture);
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Reconciling, "released, not yet granted");
    m.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Reconciling, "granted, not yet reported");
    m.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Stable);
    // A standby does not disturb.
    let mut standby = Client::new("z", "z-1");
    standby.heartbeat(&mut fixture);
    assert_eq!(fixture.group().state, GroupState::Stable);
    fixture.advance(LEASE);
    fixture.tick();
    assert_eq!(fixture.group().state, GroupState::Empty);
    assert_eq!(fixture.group().response().state, GroupState::Empty);
}
