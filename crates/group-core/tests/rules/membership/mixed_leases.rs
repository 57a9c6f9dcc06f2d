//! Instances with different lease settings serve one group.

use rsc_protocol::Status;

use crate::support::lost_writes::*;
use crate::support::*;

const SHORT_LEASE: u64 = 5_000;
const LONG_LEASE: i64 = 4 * LEASE;

/// Runs `action` on an instance whose lease is `LONG_LEASE`.
fn with_long_lease(fixture: &mut Fixture, action: impl FnOnce(&mut Fixture)) {
    let own = std::mem::replace(&mut fixture.settings.member_lease_ttl_ms, LONG_LEASE.unsigned_abs());
    action(fixture);
    fixture.settings.member_lease_ttl_ms = own;
}

/// Starts a correction and returns how long it lasts.
fn correction_length(fixture: &mut Fixture, client: &mut Client) -> i64 {
    let start = fixture.now;
    detect_loss(fixture);
    while client.heartbeat(fixture).status != Status::Ok {
        fixture.advance(1_000);
    }
    fixture.now.since(start)
}

#[test]
fn shard_of_lost_member_is_not_granted_during_its_longer_lease() {
    let mut fixture = Fixture::new(1);
    let (mut p, mut lost) = (Client::new("p", "p-1"), Client::new("lost", "lost-1"));
    with_long_lease(&mut fixture, Fixture::tick);
    let checkpoint = fixture.checkpoint();
    with_long_lease(&mut fixture, |fixture| drop(lost.heartbeat(fixture)));
    assert_eq!(lost.owned, [0]);
    fixture.lose_writes_since(checkpoint);
    detect_loss(&mut fixture);
    heartbeat_for(&mut fixture, LONG_LEASE, &mut [&mut p]);
    assert!(p.owned.is_empty());
    p.heartbeat(&mut fixture);
    assert_eq!(p.owned, [0]);
}

#[test]
fn missing_lease_field_means_longest_lease() {
    let (mut fixture, mut p, mut m) = two_settled();
    with_long_lease(&mut fixture, Fixture::tick);
    fixture.advance(1_000);
    with_long_lease(&mut fixture, |fixture| drop(m.heartbeat(fixture)));
    fixture.fields.remove("live:m");
    p.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "m"), fixture.now.plus(LONG_LEASE));
}

#[test]
fn unused_longer_lease_is_forgotten_after_retention() {
    let (mut fixture, mut p) = one_settled(1);
    fixture.settings.member_lease_ttl_ms = SHORT_LEASE;
    assert_eq!(correction_length(&mut fixture, &mut p), LEASE);
    heartbeat_for(&mut fixture, RETENTION, &mut [&mut p]);
    assert_eq!(correction_length(&mut fixture, &mut p).unsigned_abs(), SHORT_LEASE);
}

/// An overloaded coordinator of 0.11 issues such a lease.
#[test]
fn renewal_with_the_usual_lease_does_not_shorten_a_longer_one() {
    let (mut fixture, mut p) = one_settled(1);
    with_long_lease(&mut fixture, |fixture| drop(p.heartbeat(fixture)));
    let long_lease_end = fixture.now.plus(LONG_LEASE);
    fixture.advance(3 * LEASE - 1_000);

    assert_eq!(p.heartbeat(&mut fixture).assignment_lease_ms, 13_500);
    assert_eq!(p.owned, [0]);
    assert_eq!(lease_end(&fixture, &p.id), long_lease_end);
}

#[test]
fn longer_lease_is_kept_while_in_use() {
    let (mut fixture, mut p) = one_settled(1);
    for _ in 0..=RETENTION / 10_000 {
        fixture.advance(10_000);
        with_long_lease(&mut fixture, |fixture| drop(p.heartbeat(fixture)));
        p.heartbeat(&mut fixture);
        assert!(fixture.is_lease_only());
    }
    assert_eq!(correction_length(&mut fixture, &mut p), LONG_LEASE);
}

#[test]
fn wrong_longest_lease_is_lowered_during_the_grace_period_it_causes() {
    let (mut fixture, mut p) = one_settled(1);
    edit_snapshot(&mut fixture, |snapshot| snapshot["longestLease"]["ttlMs"] = u64::MAX.into());
    fixture.may_expire = false;
    heartbeat_for(&mut fixture, RETENTION, &mut [&mut p]);
    assert_eq!(fixture.group().longest_lease_ms(&fixture.settings), u64::MAX);
    fixture.routing_ttl_age_ms = 600_000;
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().longest_lease_ms(&fixture.settings), LEASE.unsigned_abs());
}
