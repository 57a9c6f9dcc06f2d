//! What the simulation found in the core, each with the right value pinned.

use crate::support::rounds::*;
use crate::support::*;
use rsc_protocol::Status;

/// A client that keeps reporting higher versions must not start one correction per retention
/// period.
#[test]
fn live_starter_outlasts_retention() {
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

/// Epochs repeat after lost writes. If the old incarnation were adopted, it could fence the real
/// reader and then lift the resulting holds.
#[test]
fn superseded_incarnation_with_matching_epoch_is_ignored() {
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
    assert!(assigned(&newcomer.heartbeat(&mut fixture)).is_empty(), "the reader's shards are on hold");
}

#[test]
fn delayed_report_does_not_release_adopted_shard() {
    let (mut fixture, mut p) = lost_grant();
    let group = fixture.group();
    let mut late = fixture.request("p").version(group.metadata_version).owned(&[0, 1]);
    late.instance_id = Some("p-1".to_owned());
    assert_eq!(p.heartbeat(&mut fixture).status, Status::SyncMetadata);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.send(late.epoch(p.epoch));
    assert_eq!(fixture.group().members["p"].ownership(), [0, 1, 2, 3].into(), "p still reads these shards");
}

/// Holds are set only once per correction, so a dropped hold would not be recreated.
#[test]
fn clock_jump_keeps_hold_on_reported_claim() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat_draining(&mut fixture);
    let held = correction_holds(&fixture, 2).len();
    assert_eq!(held, 1);
    fixture.advance(10 * LEASE);
    fixture.may_expire = false;
    fixture.may_grant = false;
    m.heartbeat(&mut fixture);
    assert!(fixture.group().members["p"].is_live(), "expiry is suspended");
    assert_eq!(correction_holds(&fixture, 2).len(), 1, "the hold follows the member");
    p.heartbeat_draining(&mut fixture);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}

/// In one batch, p adopts shard 2 and another client's claim puts it on hold.
#[test]
fn hold_defers_grant_of_adopted_shard() {
    let (mut fixture, mut p) = lost_grant();
    let ahead = p.version + 1;
    let taken = p.request(&mut fixture, true);
    let non_member = fixture.request("unknown").epoch(3).version(ahead).owned(&[2]);
    fixture.run(&[heartbeat(taken), heartbeat(non_member)]);
    let member = &fixture.group().members["p"];
    assert_eq!(member.ownership(), [0, 1, 2, 3].into());
    assert_eq!([2, 3].map(|shard| member.granted.contains_key(&shard)), [false, true]);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}
