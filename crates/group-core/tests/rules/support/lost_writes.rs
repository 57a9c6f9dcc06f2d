//! Fixtures in which Redis has lost writes.

use rsc_group_core::{Command, Correction, Hold, HoldCause};
use rsc_protocol::HeartbeatEpoch;

use super::*;

/// p reads 0 and 1, and m reads 2 and 3. Both send metadata tokens.
pub fn two_members() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::with_token("p", "p-1"), Client::with_token("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    assert_eq!((&p.owned[..], &m.owned[..]), (&[0, 1][..], &[2, 3][..]));
    fixture.advance(1_000);
    (fixture, p, m)
}

/// Redis lost m's leave, so p reads shards stored as m's. The loss is not detected yet.
pub fn lost_leave() -> (Fixture, Client, Client) {
    let (mut fixture, mut p, m) = two_members();
    let checkpoint = fixture.checkpoint();
    let leave = fixture
        .request("m")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(m.version)
        .revoked(&m.owned)
        .instance("m-1", m.sequence + 1);
    fixture.send(leave);
    settle(&mut fixture, &mut [&mut p]);
    assert_eq!(p.owned, [0, 1, 2, 3]);
    fixture.lose_writes_since(checkpoint);
    (fixture, p, m)
}

/// Redis kept m's leave but lost the grant of 2 and 3 to p.
pub fn lost_grant() -> (Fixture, Client) {
    let (mut fixture, mut p, m) = two_members();
    let leave = fixture
        .request("m")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(m.version)
        .revoked(&m.owned)
        .instance("m-1", m.sequence + 1);
    fixture.send(leave);
    let checkpoint = fixture.checkpoint();
    settle(&mut fixture, &mut [&mut p]);
    fixture.lose_writes_since(checkpoint);
    assert_eq!(fixture.group().target("p"), [0, 1, 2, 3].into());
    assert_eq!(fixture.group().members["p"].ownership(), [0, 1].into());
    (fixture, p)
}

/// Redis lost c's join, so c is unknown and p and m are divergent.
pub fn lost_join() -> (Fixture, Client, Client, Client) {
    let (mut fixture, mut p, mut m) = two_members();
    let checkpoint = fixture.checkpoint();
    let mut c = Client::with_token("c", "c-1");
    settle(&mut fixture, &mut [&mut p, &mut m, &mut c]);
    assert_eq!(c.owned.len(), 1);
    fixture.lose_writes_since(checkpoint);
    (fixture, p, m, c)
}

/// The coordinator started a correction. p and m have the stored version but have not reported yet.
pub fn in_correction() -> (Fixture, Client, Client) {
    let (mut fixture, p, m) = two_members();
    detect_loss(&mut fixture);
    (fixture, p, m)
}

/// The coordinator finds that Redis is behind its last commit.
pub fn detect_loss(fixture: &mut Fixture) {
    let observed_metadata_version = fixture.group().metadata_version + 3;
    fixture.run(&[Command::LostWrites { observed_metadata_version, longest_lease_ms: 0 }]);
}

/// Lets `client` join during a correction, and take its share at once, as a coordinator of 0.11 does.
pub fn join_with_share(fixture: &mut Fixture, client: &mut Client) {
    let mut correction = serde_json::Value::Null;
    edit_snapshot(fixture, |snapshot| correction = snapshot["metadataCorrection"].take());
    client.heartbeat(fixture);
    edit_snapshot(fixture, |snapshot| snapshot["metadataCorrection"] = correction);
    client.heartbeat(fixture);
}

pub fn correction(fixture: &Fixture) -> Correction {
    fixture.group().metadata_correction.expect("a correction is active")
}

pub fn is_correcting(fixture: &Fixture) -> bool {
    fixture.group().metadata_correction.is_some()
}

pub fn corrections_started(fixture: &Fixture) -> u64 {
    fixture.stats.iter().map(|counts| counts.corrections_started).sum()
}

pub fn has_synchronised(fixture: &Fixture, id: &str) -> bool {
    fixture.group().members[id].lease.synchronised_in_correction == Some(correction(fixture).requested_at)
}

/// Heartbeats all clients every three seconds for `millis`.
pub fn heartbeat_for(fixture: &mut Fixture, millis: i64, clients: &mut [&mut Client]) {
    heartbeat_until(fixture, fixture.now.plus(millis), clients);
}

pub fn heartbeat_until(fixture: &mut Fixture, end: Timestamp, clients: &mut [&mut Client]) {
    while fixture.now < end {
        clients.iter_mut().for_each(|client| drop(client.heartbeat(fixture)));
        fixture.advance(3_000.min(end.since(fixture.now)));
    }
}

pub fn correction_holds(fixture: &Fixture, shard: u32) -> Vec<Hold> {
    let is_match = |hold: &Hold| hold.cause == HoldCause::LostWrites && hold.shard_index == shard;
    fixture.group().holds.into_iter().filter(is_match).collect()
}

pub fn is_on_hold(fixture: &Fixture, shard: u32) -> bool {
    fixture.group().is_on_hold(shard, fixture.now)
}

/// The number of divergent requests in the last transaction.
pub fn divergent_requests(fixture: &Fixture) -> u64 {
    fixture.stats.last().unwrap().evidence_of_loss
}
