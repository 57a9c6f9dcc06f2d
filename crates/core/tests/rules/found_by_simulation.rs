//! What the simulation found in the core, each with the right value pinned.

use crate::support::rounds::*;
use crate::support::*;
use rsc_protocol::Status;

/// A client that reports ever higher versions is fenced and rejoins; it must not begin a round again once
/// per retention, not even by what it says before it has heard that it was fenced.
#[test]
fn a_living_starter_is_not_forgotten_after_the_retention() {
    let mut fixture = Fixture::new(4);
    let mut broken = Client::new("broken", "broken-1");
    let mut other = Client::new("m", "m-1");
    settle(&mut fixture, &mut [&mut broken, &mut other]);
    let mut started = 0;
    let until = fixture.now.plus(2 * RETENTION);
    while fixture.now < until {
        let request = broken.request(&mut fixture, true);
        let version = request.metadata_version + 1_000;
        let request = if request.member_epoch == 0 { request } else { request.version(version) };
        let response = fixture.send(request);
        started += fixture.last.as_ref().map_or(0, |decision| decision.stats.corrections_started);
        match response.status {
            Status::SyncMetadata => broken.owned.retain(|shard| assigned(&response).contains(shard)),
            _ => broken.apply(&response),
        }
        other.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert_eq!(started, 1);
    assert_eq!(fixture.group().correction_starters.len(), 1);
}

/// After a rollback a dead process's messages happened to carry the epoch of a client without `instanceId`: it
/// was taken for that client, got it fenced with holds in its own name, and lifted those with its next
/// message while the client went on reading.
#[test]
fn a_former_incarnation_with_the_epoch_of_its_successor_without_instance_touches_nothing() {
    let mut fixture = Fixture::new(4);
    let mut dead = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut dead]);
    fixture.advance(LEASE - 1);
    let mut reader = Client::without_instance("p");
    reader.heartbeat(&mut fixture);
    fixture.advance(LEASE);
    assert_eq!(reader.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    reader.heartbeat(&mut fixture);
    assert_eq!(reader.owned, [0, 1, 2, 3]);
    let stale = fixture.request("p").epoch(reader.epoch).version(1).owned(&[0]).instance("p-1", 9_000);
    assert_eq!(fixture.send(stale).status, Status::FencedMemberEpoch);
    let stale = fixture.request("p").epoch(0).version(1).instance("p-1", 9_001);
    assert_eq!(fixture.send(stale).status, Status::Retry);
    assert!(fixture.group().members["p"].is_live());
    let mut newcomer = Client::new("p", "p-3");
    assert!(assigned(&newcomer.heartbeat(&mut fixture)).is_empty(), "what the reader reads is on hold");
}

/// A shard that a round had taken over from its owner's claim carried no grant: a heartbeat without `sequence`,
/// late by more than a lease, released it again while it was read.
#[test]
fn a_late_report_does_not_release_what_a_round_took_over() {
    let (mut fixture, mut p) = lost_grant();
    let group = fixture.group();
    let mut late = fixture.request("p").version(group.metadata_version).owned(&[0, 1]);
    late.instance_id = Some("p-1".to_owned());
    assert_eq!(p.heartbeat(&mut fixture).status, Status::SyncMetadata);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.send(late.epoch(p.epoch));
    assert_eq!(fixture.group().members["p"].ownership(), [0, 1, 2, 3].into(), "it is still read");
}

/// Redis time jumped: the end of a hold that moves with its member's lease had lost its meaning as the lease's
/// had, but the hold was dropped while the member was spared, and not set again: once per round.
#[test]
fn a_jump_of_time_does_not_end_the_hold_of_a_claim_that_is_still_named() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat_draining(&mut fixture);
    let held = correction_holds(&fixture, 2).len();
    assert_eq!(held, 1);
    fixture.advance(10 * LEASE);
    fixture.may_expire = false;
    fixture.may_grant = false;
    m.heartbeat(&mut fixture);
    assert!(fixture.group().members["p"].is_live(), "spared: the instance is out of service");
    assert_eq!(correction_holds(&fixture, 2).len(), 1, "and so is what it still drains");
    p.heartbeat_draining(&mut fixture);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}

/// In one batch a member's claim was taken over and another party's hold was set on the same shard: the stamp of
/// what was taken over is a new one and waits for the hold, the shard stays its reader's.
#[test]
fn a_shard_taken_over_beside_a_new_hold_is_stamped_when_the_hold_is_over() {
    let (mut fixture, mut p) = lost_grant();
    let ahead = p.version + 1;
    let taken = p.request(&mut fixture, true);
    let non_member = fixture.request("stranger").epoch(3).version(ahead).owned(&[2]);
    fixture.run(&[heartbeat(taken), heartbeat(non_member)]);
    let member = &fixture.group().members["p"];
    assert_eq!(member.ownership(), [0, 1, 2, 3].into());
    assert_eq!([2, 3].map(|shard| member.granted.contains_key(&shard)), [false, true]);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}
