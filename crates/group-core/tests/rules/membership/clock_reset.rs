//! Redis time is far behind the stored metadata.

use rsc_group_core::Command;
use rsc_protocol::Status;

use crate::support::lost_writes::*;
use crate::support::*;

const HOUR: i64 = 3_600_000;

/// Heartbeats `client` every second, and returns the time it takes to own `shards` shards.
fn time_to_own(fixture: &mut Fixture, client: &mut Client, shards: usize) -> i64 {
    let start = fixture.now;
    loop {
        client.heartbeat(fixture);
        let elapsed = fixture.now.since(start);
        if client.owned.len() == shards {
            return elapsed;
        }
        assert!(elapsed < 3 * LEASE, "no takeover within three leases");
        fixture.advance(1_000);
    }
}

#[test]
fn dead_member_is_replaced_after_one_lease() {
    for offset in [LEASE, 20_000, HOUR, 24 * 365 * HOUR] {
        let (mut fixture, mut p, mut m) = two_settled();
        m.heartbeat(&mut fixture);
        fixture.advance(-offset);
        assert_eq!(time_to_own(&mut fixture, &mut p, 4), LEASE, "offset {offset}");
    }
}

#[test]
fn future_updated_at_neither_shortens_nor_extends_leases() {
    let (mut fixture, mut p, mut m) = two_settled();
    m.heartbeat(&mut fixture);
    set_field(&mut fixture.fields, "updatedAt", fixture.now.plus(7 * HOUR));
    assert_eq!(time_to_own(&mut fixture, &mut p, 4), LEASE);
}

#[test]
fn hold_ends_after_one_lease() {
    let (mut fixture, mut p, mut m) = two_settled();
    m.heartbeat(&mut fixture);
    fixture.run(&[Command::Evict { member_id: "m".to_owned() }]);
    fixture.advance(-HOUR);
    assert_eq!(time_to_own(&mut fixture, &mut p, 4), LEASE);
}

#[test]
fn correction_ends_after_one_lease() {
    let (mut fixture, mut p, mut m) = in_correction();
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    fixture.advance(-HOUR);
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p, &mut m]);
    assert!(is_correcting(&fixture));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn rebalance_timeout_and_retention_restart() {
    let (mut fixture, _, _) = mid_handoff();
    fixture.run(&[Command::Evict { member_id: "m".to_owned() }]);
    Client::new("q", "q-1").heartbeat(&mut fixture);
    fixture.advance(-HOUR);
    fixture.tick();
    let members = fixture.group().members;
    assert_eq!(members["p"].rebalance_deadline_at, Some(fixture.now.plus(REBALANCE)));
    assert_eq!(members["m"].terminated_at, Some(fixture.now));
}

#[test]
fn fencing_tokens_keep_increasing() {
    let (mut fixture, mut p, _) = two_settled();
    let before = fixture.group().fencing_tokens[&3];
    fixture.advance(-HOUR);
    time_to_own(&mut fixture, &mut p, 4);
    assert_eq!(fixture.group().fencing_tokens[&3], before + 1);
}
