//! How earlier drafts of the rules broke: each row of the design's counterexamples about sections 2 to 4 that
//! the state machine decides, under its name. (`same-number-other-history` and `neighbour-taken-for-a-loss`
//! are the store's and the actor's; rows that need section 5 or 6 come with those sections.)

use crate::support::*;
use rsc_core::HoldCause;
use rsc_protocol::Status;
use rsc_protocol::admin::{GroupState, MemberState};

/// Two members at three shards each; `p` has just been told to drain what a third takes.
fn two_settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(6);
    let (mut p, mut m1) = (Client::new("p", "p-1"), Client::new("m1", "m1-1"));
    settle(&mut fixture, &mut [&mut p, &mut m1]);
    (fixture, p, m1)
}

#[test]
fn fenced_but_reading() {
    let mut fixture = Fixture::new(3);
    let (mut p, mut m1) = (Client::new("p", "p-1"), Client::new("m1", "m1-1"));
    settle(&mut fixture, &mut [&mut p]);
    assert_eq!(p.owned, [0, 1, 2]);
    m1.heartbeat(&mut fixture);
    // p drains shard 2 for ever, heard every few seconds, until the rebalance timeout.
    let deadline = fixture.now.plus(REBALANCE);
    while fixture.now < deadline {
        let response = p.heartbeat_draining(&mut fixture);
        assert_eq!(response.status, Status::Ok);
        m1.heartbeat(&mut fixture);
        fixture.advance(1_000);
    }
    let lease_end = fixture.group().members["p"].lease.member_lease_expires_at;
    let response = m1.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].state, MemberState::Fenced);
    // Until p's lease ends it may be reading all three.
    assert_eq!((assigned(&response), pending(&response)), (vec![], vec![0, 1, 2]));
    while fixture.now < lease_end {
        let response = m1.heartbeat(&mut fixture);
        assert!(assigned(&response).is_empty(), "{} before {lease_end}", fixture.now);
        fixture.advance(1_000);
    }
    assert_eq!(assigned(&m1.heartbeat(&mut fixture)), [0, 1, 2]);
}

#[test]
fn fenced_but_reading_a_newer_target_does_not_restart_the_clock() {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m1, mut m2) =
        (Client::new("p", "p-1"), Client::new("m1", "m1-1"), Client::new("m2", "m2-1"));
    settle(&mut fixture, &mut [&mut p]);
    m1.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    let deadline = fixture.group().members["p"].rebalance_deadline_at.expect("p drains");
    fixture.advance(10_000);
    m1.heartbeat(&mut fixture);
    m2.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    assert_eq!(fixture.group().members["p"].rebalance_deadline_at, Some(deadline));
}

#[test]
fn join_copied() {
    let mut fixture = Fixture::new(3);
    let mut p = Client::without_instance("p");
    let join = p.request(&mut fixture, true);
    let response = fixture.send(join.clone());
    assert_eq!(assigned(&response), [0, 1, 2]);
    let mut m1 = Client::without_instance("m1");
    m1.heartbeat(&mut fixture);
    // The network delivers p's join again: what p was allowed before still counts.
    let again = fixture.send(join);
    assert_eq!((again.status, assigned(&again)), (Status::Ok, vec![0, 1]));
    assert_eq!(again.member_epoch, i64::try_from(fixture.group().assignment_epoch).unwrap());
    let response = m1.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response)), (vec![], vec![2]));
}

#[test]
fn report_older_than_grant() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m1) = (Client::without_instance("p"), Client::without_instance("m1"));
    settle(&mut fixture, &mut [&mut p, &mut m1]);
    let (mine, other) = (p.owned[0], m1.owned[0]);
    let delayed = fixture.request("p").epoch(p.epoch).version(p.version).owned(&[mine]);
    // m1 leaves, its shard is granted to p, p reads it; then somebody joins who is to get it.
    let leave = fixture.request("m1").epoch(-1).version(m1.version).revoked(&[other]);
    fixture.send(leave);
    assert_eq!(assigned(&p.heartbeat(&mut fixture)).len(), 2);
    let mut m2 = Client::without_instance("m2");
    let response = m2.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response).len()), (vec![], 1));
    // The report from before the grant arrives: who had not seen the grant cannot have given it back.
    assert_eq!(fixture.send(delayed).status, Status::Ok);
    let response = m2.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response).len()), (vec![], 1), "p is still reading it");
}

#[test]
fn report_older_than_the_grant_of_a_shard_that_came_back() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m1) = (Client::without_instance("p"), Client::without_instance("m1"));
    settle(&mut fixture, &mut [&mut p]);
    m1.heartbeat(&mut fixture);
    let response = p.heartbeat_draining(&mut fixture);
    let moved = to_revoke(&response)[0];
    let kept = p.owned[0];
    // p drains the shard and says so, but that message hangs in the network; the shard comes back to p.
    let delayed = fixture.request("p").epoch(p.epoch).version(p.version).owned(&[kept]).revoked(&[moved]);
    let leave = fixture.request("m1").epoch(-1).version(m1.version);
    fixture.send(leave);
    let before = fixture.group().fencing_tokens[&moved];
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(assigned(&response), [0, 1], "the next OK names it");
    assert!(fixture.group().fencing_tokens[&moved] > before, "a new grant");
    // Somebody else is to get it now, and the old message arrives.
    let mut m2 = Client::without_instance("m2");
    m2.heartbeat(&mut fixture);
    fixture.send(delayed);
    let response = m2.heartbeat(&mut fixture);
    assert_eq!((assigned(&response), pending(&response).len()), (vec![], 1), "p reads it again");
}

#[test]
fn violation_holds_what_the_violator_may_read() {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m1) = (Client::new("p", "p-1"), Client::new("m1", "m1-1"));
    settle(&mut fixture, &mut [&mut p, &mut m1]);
    // A broken release of p claims a shard of m1's, among its own.
    p.owned.push(m1.owned[0]);
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::FencedMemberEpoch);
    let lease_end = fixture.group().members["p"].lease.member_lease_expires_at;
    while fixture.now < lease_end {
        let response = m1.heartbeat(&mut fixture);
        assert_eq!((response.status, m1.owned.len()), (Status::Ok, 2), "m1 keeps its own and gets no more");
        fixture.advance(1_000);
    }
    m1.heartbeat(&mut fixture);
    assert_eq!(m1.owned, [0, 1, 2, 3]);
}

#[test]
fn restart_without_an_order_of_messages_is_no_proof_of_having_stopped() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    let strip = |mut request: rsc_protocol::HeartbeatRequest| {
        request.sequence = None;
        request
    };
    let join = strip(p.request(&mut fixture, true));
    p.apply(&fixture.send(join));
    let steady = strip(p.request(&mut fixture, true));
    p.apply(&fixture.send(steady));
    // The same instance joins anew without saying which message is newer: it may be a copy.
    let again = strip(fixture.request("p").version(p.version).instance("p-1", 0));
    let response = fixture.send(again);
    assert_eq!((assigned(&response), pending(&response)), (vec![], vec![0, 1]));
}

#[test]
fn two_lost_answers() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::without_instance("p");
    p.heartbeat(&mut fixture);
    p.heartbeat(&mut fixture);
    let confirmed = p.epoch;
    // Two joins elsewhere, both answers to p are lost.
    for other in ["m1", "m2"] {
        Client::without_instance(other).heartbeat(&mut fixture);
        let request = p.request(&mut fixture, true);
        fixture.send(request);
    }
    assert!(fixture.group().members["p"].lease.member_epoch >= u64::try_from(confirmed).unwrap() + 2);
    let request = p.request(&mut fixture, true);
    assert_eq!(request.member_epoch, confirmed);
    assert_eq!(fixture.send(request).status, Status::Ok, "innocent");
}

#[test]
fn previous_epoch_of_the_predecessor() {
    let mut fixture = Fixture::new(2);
    let mut old = Client::without_instance("p");
    settle(&mut fixture, &mut [&mut old]);
    let mut new = Client::without_instance("p");
    let response = new.heartbeat(&mut fixture);
    assert!(response.member_epoch > old.epoch);
    let response = old.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::FencedMemberEpoch, "the dead is not revived");
    assert_eq!(response.member_epoch, 0, "and does not learn its successor's epoch");
    assert_eq!(new.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn dying_process_leaves_for_its_successor() {
    let mut fixture = Fixture::new(2);
    let mut old = Client::new("p", "old");
    settle(&mut fixture, &mut [&mut old]);
    let version = old.version;
    let mut new = Client::new("p", "new");
    new.heartbeat(&mut fixture);
    fixture.advance(1_000);
    let late_leave =
        fixture.request("p").epoch(-1).version(version).revoked(&[0, 1]).instance("old", old.sequence + 1);
    assert_eq!(fixture.send(late_leave).status, Status::FencedMemberEpoch);
    let group = fixture.group();
    assert!(group.members["p"].is_live());
    assert_eq!(group.members["p"].instance_id.as_deref(), Some("new"));
    // It did prove that the old process stopped: the successor need not wait.
    assert_eq!(assigned(&new.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn dying_process_without_instance_leaves_for_its_successor() {
    let mut fixture = Fixture::new(2);
    let mut old = Client::without_instance("p");
    settle(&mut fixture, &mut [&mut old]);
    let late_leave = fixture.request("p").epoch(-1).version(old.version).revoked(&[0, 1]);
    Client::without_instance("p").heartbeat(&mut fixture);
    assert_eq!(fixture.send(late_leave).status, Status::FencedMemberEpoch);
    assert!(fixture.group().members["p"].is_live());
}

#[test]
fn late_leave() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m1) = (Client::without_instance("p"), Client::without_instance("m1"));
    settle(&mut fixture, &mut [&mut p, &mut m1]);
    let mine = p.owned[0];
    let first = fixture.request("p").epoch(-1).version(p.version).draining(&[mine]);
    fixture.send(first.clone());
    let done = fixture.request("p").epoch(-1).version(p.version).revoked(&[mine]);
    fixture.send(done);
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    assert_eq!(assigned(&m1.heartbeat(&mut fixture)), [0, 1]);
    // The first leave again, late: it must not make a holding anew.
    let response = fixture.send(first);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![]));
    assert!(fixture.group().members["p"].owns_nothing());
    assert_eq!(fixture.group().owners()[&mine], "m1");
}

#[test]
fn old_join_lifts_hold() {
    let mut fixture = Fixture::new(2);
    let mut old = Client::new("p", "old");
    let first_join = old.request(&mut fixture, true);
    let response = fixture.send(first_join.clone());
    old.apply(&response);
    old.heartbeat(&mut fixture);
    let mut new = Client::new("p", "new");
    new.heartbeat(&mut fixture);
    new.heartbeat(&mut fixture);
    assert_eq!(fixture.group().holds.len(), 2);
    // The superseded process's first join, delayed: it proves nothing about what that process reads now.
    let response = fixture.send(first_join);
    assert_eq!(response.status, Status::InvalidRequest);
    assert_eq!(fixture.group().holds.len(), 2);
    assert!(assigned(&new.heartbeat(&mut fixture)).is_empty());
    // A newer one does.
    old.epoch = 0;
    old.owned.clear();
    let rejoin = old.request(&mut fixture, true);
    fixture.send(rejoin);
    assert_eq!(assigned(&new.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn queued_join_of_the_dead() {
    let mut fixture = Fixture::new(2);
    let mut first = Client::new("p", "first");
    settle(&mut fixture, &mut [&mut first]);
    // The dead process had sent a join that hangs in a stalled coordinator; its successor joins.
    let mut living = Client::new("p", "living");
    living.heartbeat(&mut fixture);
    first.epoch = 0;
    first.owned.clear();
    let queued = first.request(&mut fixture, true);
    let response = fixture.send(queued.clone());
    assert_eq!(response.status, Status::Retry, "the successor has sent nothing but its join");
    assert_eq!(living.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("living"));
    // Heard: from now on a superseded incarnation that joins is a duplicate identity.
    first.sequence += 1;
    let again = first.request(&mut fixture, true);
    let response = fixture.send(again);
    assert_eq!(response.status, Status::InvalidRequest);
    assert!(response.reason.contains("memberId p"), "{}", response.reason);
    assert_eq!(living.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn rollback_expires_everybody() {
    let (mut fixture, mut p, mut m1) = two_settled();
    // The record's leases are long over when an instance finds it, but that instance was out of service.
    fixture.advance(10 * LEASE);
    fixture.may_expire = false;
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().live_members().count(), 2, "m1 keeps its place too");
    assert_eq!(m1.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!((p.owned.len(), m1.owned.len()), (3, 3));
}

#[test]
fn late_renewal() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let late = p.request(&mut fixture, true);
    p.heartbeat(&mut fixture);
    let lease = fixture.group().members["p"].lease.member_lease_expires_at;
    fixture.advance(2_000);
    let response = fixture.send(late);
    assert_eq!(response.status, Status::Retry, "an OK would let the client extend a lease nobody knows");
    assert_eq!(response.assignment_lease_ms, 0);
    assert_eq!(fixture.group().members["p"].lease.member_lease_expires_at, lease);
    // Whoever is answered OK has its lease recorded: the same message again, and the same join again.
    let newest = p.request(&mut fixture, true);
    fixture.send(newest.clone());
    fixture.advance(2_000);
    assert_eq!(fixture.send(newest).status, Status::Ok);
    let lease = fixture.group().members["p"].lease.member_lease_expires_at;
    assert_eq!(lease, fixture.now.plus(LEASE));
}

#[test]
fn one_id_for_two() {
    let mut fixture = Fixture::new(4);
    let first = fixture.request("p");
    let first_response = fixture.send(first.clone());
    let second = fixture.request("p");
    let second_answer = fixture.send(second);
    assert_ne!(first_response.member_epoch, second_answer.member_epoch, "not the same join again");
    // The first one's own join repeated would be a second process now, but its heartbeat is fenced.
    let heartbeat = fixture
        .request("p")
        .epoch(first_response.member_epoch)
        .version(first_response.metadata_version)
        .owned(&[0, 1, 2, 3]);
    assert_eq!(fixture.send(heartbeat).status, Status::FencedMemberEpoch);
    // And what the first may be reading is on hold.
    let group = fixture.group();
    assert_eq!(group.holds.len(), 4);
    assert!(group.holds.iter().all(|hold| hold.cause == HoldCause::Superseded));
    assert_eq!(group.state, GroupState::Reconciling);
}
