//! Joining, rejoining and leaving.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::{Reply, Settings, Termination};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{ErrorCode, HeartbeatEpoch, HeartbeatRequest, MetadataVersion, Status};

fn state(fixture: &Fixture, id: &str) -> MemberState {
    fixture.group().members[id].state
}

/// Fences p with an illegal report.
fn fence(fixture: &mut Fixture, p: &mut Client) {
    let report = p.request(fixture).owned(&[0, 1, 2, 3, 4, 5]);
    assert_eq!(fixture.send(report).status, Status::FencedMemberEpoch);
    assert_eq!(state(fixture, "p"), MemberState::Fenced);
}

#[test]
fn join_ignores_reported_shards() {
    let mut fixture = Fixture::new(2);
    let join = fixture.request("p").owned(&[0, 7]).draining(&[1]).version(MetadataVersion(0));
    let response = fixture.send(join);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![0, 1]));
    let member = &fixture.group().members["p"];
    assert_eq!(member.state, MemberState::Starting);
    assert!(member.current.is_empty() && member.revoking.is_empty());
    assert_eq!(response.member_epoch, HeartbeatEpoch::from(fixture.group().assignment_epoch));
    assert_eq!(member.lease.confirmed_member_epoch, member.lease.member_epoch);
}

#[test]
fn rejects_unknown_member() {
    let (mut fixture, p) = one_settled(2);
    for epoch in [HeartbeatEpoch::LEAVE, HeartbeatEpoch(1), p.epoch] {
        let request = fixture.request("unknown").epoch(epoch).version(p.version).owned(&[0]);
        assert_eq!(send_expecting_no_write(&mut fixture, request).status, Status::UnknownMemberId);
    }
}

#[test]
fn first_heartbeat_activates_member() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    p.heartbeat(&mut fixture);
    assert_eq!(state(&fixture, "p"), MemberState::Starting);
    let before = fixture.group();
    p.heartbeat(&mut fixture);
    assert_eq!(state(&fixture, "p"), MemberState::Active);
    assert_eq!(fixture.group().group_epoch, before.group_epoch);
    assert_eq!(fixture.group().metadata_version, before.metadata_version, "membership did not change");
}

#[test]
fn enforces_member_limit() {
    let settings = Settings { max_members_per_group: 2, ..Settings::default() };
    let mut fixture = Fixture::with_settings(4, settings);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    let rejected = |fixture: &mut Fixture, request: HeartbeatRequest| {
        let before = fixture.fields.clone();
        let replies = fixture.run(&[heartbeat(request)]);
        assert_matches!(&replies[0], Reply::Rejected(error) if error.code() == ErrorCode::GroupMaxSizeReached);
        assert_eq!(fixture.fields, before, "a rejected join has no effect");
    };
    let join = fixture.request("one-too-many");
    rejected(&mut fixture, join);
    // Replacing a live member is allowed.
    let rejoin = fixture.request("p").instance("p-2", 1);
    assert_eq!(fixture.send(rejoin).status, Status::Ok);
    // Only live members count, so a terminated member needs a free slot to rejoin.
    let leave = fixture.request("m").epoch(HeartbeatEpoch::LEAVE).version(m.version).instance("m-1", 9_000);
    fixture.send(leave);
    let join = fixture.request("third");
    assert_eq!(fixture.send(join).status, Status::Ok);
    let join = fixture.request("m").instance("m-2", 1);
    rejected(&mut fixture, join);
}

#[test]
fn expired_member_must_rejoin() {
    let (mut fixture, mut p) = one_settled(2);
    fixture.advance(LEASE);
    fixture.tick();
    for epoch in [HeartbeatEpoch::LEAVE, HeartbeatEpoch(1), p.epoch] {
        let request = p.request(&mut fixture).epoch(epoch);
        assert_eq!(
            send_expecting_no_write(&mut fixture, request).status,
            Status::FencedMemberEpoch,
            "epoch {epoch}"
        );
    }
    let before = fixture.group();
    let rejoin = p.request(&mut fixture).epoch(HeartbeatEpoch::JOIN).owned(&[5]);
    let response = fixture.send(rejoin);
    assert_eq!(
        (response.status, assigned(&response)),
        (Status::Ok, vec![0, 1]),
        "reported ownership is ignored"
    );
    let group = fixture.group();
    assert!(group.group_epoch > before.group_epoch);
    assert_eq!(response.member_epoch, HeartbeatEpoch::from(group.group_epoch));
    let member = &group.members["p"];
    assert_eq!((member.state, member.termination, member.terminated_at), (MemberState::Starting, None, None));
    assert!(member.current.is_empty());
}

#[test]
fn fenced_member_must_rejoin() {
    let (mut fixture, mut p) = one_settled(2);
    fence(&mut fixture, &mut p);
    let epoch = HeartbeatEpoch::from(fixture.group().members["p"].lease.member_epoch);
    for epoch in [HeartbeatEpoch::LEAVE, HeartbeatEpoch(1), p.epoch, epoch] {
        let request = p.request(&mut fixture).epoch(epoch);
        assert_eq!(
            send_expecting_no_write(&mut fixture, request).status,
            Status::FencedMemberEpoch,
            "epoch {epoch}"
        );
    }
    let rejoin = p.request(&mut fixture).epoch(HeartbeatEpoch::JOIN).owned(&[]);
    let response = fixture.send(rejoin);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![0, 1]));
}

#[test]
fn repeated_leave_is_idempotent() {
    let (mut fixture, p, _) = two_settled();
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .revoked(&p.owned)
        .instance("p-1", 9_000);
    let first = fixture.send(leave.clone());
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::Left));
    assert_eq!(
        (first.status, first.member_epoch, assigned(&first)),
        (Status::Ok, HeartbeatEpoch::LEAVE, vec![])
    );
    for sequence in [9_000, 9_001] {
        let again = send_expecting_no_write(&mut fixture, leave.clone().instance("p-1", sequence));
        assert_eq!(
            (again.status, again.member_epoch, assigned(&again)),
            (Status::Ok, HeartbeatEpoch::LEAVE, vec![])
        );
        assert!(pending(&again).is_empty() && to_revoke(&again).is_empty());
    }
    let heartbeat = fixture.request("p").epoch(p.epoch).version(p.version).instance("p-1", 9_002);
    assert_eq!(send_expecting_no_write(&mut fixture, heartbeat).status, Status::FencedMemberEpoch);
}

#[test]
fn rejoins_from_every_state() {
    type Arrange = fn(&mut Fixture, &mut Client);
    let states: [(MemberState, Arrange); 5] = [
        (MemberState::Starting, |fixture, p| {
            p.heartbeat(fixture);
        }),
        (MemberState::Active, |fixture, p| settle(fixture, &mut [p])),
        (MemberState::Leaving, |fixture, p| {
            settle(fixture, &mut [p]);
            let leave = p.request(fixture).epoch(HeartbeatEpoch::LEAVE);
            fixture.send(leave);
        }),
        (MemberState::Expired, |fixture, p| {
            p.heartbeat(fixture);
            fixture.advance(LEASE);
            fixture.tick();
        }),
        (MemberState::Fenced, |fixture, p| {
            settle(fixture, &mut [p]);
            fence(fixture, p);
        }),
    ];
    for (expected, arrange) in states {
        let mut fixture = Fixture::new(2);
        let mut p = Client::new("p", "p-1");
        arrange(&mut fixture, &mut p);
        assert_eq!(state(&fixture, "p"), expected);
        p.epoch = HeartbeatEpoch::JOIN;
        p.owned.clear();
        let response = p.heartbeat(&mut fixture);
        assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![0, 1]), "from {expected:?}");
        settle(&mut fixture, &mut [&mut p]);
        assert_eq!(state(&fixture, "p"), MemberState::Active);
    }
}

#[test]
fn leaving_member_owns_shards_until_released() {
    let (mut fixture, mut p, mut m) = two_settled();
    let before = fixture.group();
    let theirs = p.owned.clone();
    let leave = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE);
    let response = fixture.send(leave);
    let group = fixture.group();
    assert_eq!(state(&fixture, "p"), MemberState::Leaving);
    assert!(group.group_epoch > before.group_epoch && group.metadata_version > before.metadata_version);
    assert_eq!(
        (response.status, response.member_epoch, to_revoke(&response)),
        (Status::Ok, HeartbeatEpoch::LEAVE, theirs.clone())
    );
    assert!(assigned(&response).is_empty() && pending(&response).is_empty());
    let waiting = m.heartbeat(&mut fixture);
    assert_eq!(pending(&waiting), theirs);
    // One is drained, the other is not: only that one is free.
    let half = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(response.metadata_version)
        .instance("p-1", 9_000);
    fixture.send(half.draining(&theirs[1..]).revoked(&theirs[..1]));
    let waiting = m.heartbeat(&mut fixture);
    assert_eq!(pending(&waiting), theirs[1..]);
    assert_eq!(state(&fixture, "p"), MemberState::Leaving);
    let done = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(response.metadata_version)
        .instance("p-1", 9_001);
    fixture.send(done.revoked(&theirs[1..]));
    let group = fixture.group();
    assert_eq!(state(&fixture, "p"), MemberState::Expired);
    assert_eq!(group.members["p"].termination, Some(Termination::Left));
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1, 2, 3]);
}

#[test]
fn leave_without_shards_completes_immediately() {
    let (mut fixture, mut p) = one_settled(2);
    let leave = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE).owned(&[]).revoked(&[0, 1]);
    fixture.send(leave);
    let group = fixture.group();
    assert_eq!(group.members["p"].termination, Some(Termination::Left));
    assert_eq!((group.state, group.targets.len()), (GroupState::Empty, 0));
}

#[test]
fn leave_ignores_unowned_shards() {
    let (mut fixture, mut p, m) = two_settled();
    let all = [p.owned.clone(), m.owned.clone(), vec![17]].concat();
    let owned = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE).owned(&all);
    let draining = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE).owned(&[]).draining(&all);
    for leave in [owned, draining] {
        assert_eq!(fixture.send(leave).status, Status::Ok, "not fenced");
        let group = fixture.group();
        assert_eq!(group.members["p"].ownership().iter().collect::<Vec<_>>(), p.owned);
        assert!(group.holds.is_empty());
    }
}

#[test]
fn fences_leave_older_than_join() {
    let mut fixture = Fixture::new(2);
    let mut old = Client::without_instance("p");
    settle(&mut fixture, &mut [&mut old]);
    let mut new = Client::without_instance("p");
    new.heartbeat(&mut fixture);
    let joined_at = fixture.group().metadata_version;
    let older = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).version(joined_at - 1);
    assert_eq!(send_expecting_no_write(&mut fixture, older).status, Status::FencedMemberEpoch);
    let own = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).version(joined_at);
    assert_eq!(fixture.send(own).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::Left));
}

#[test]
fn accepts_sequenced_leave_with_version_zero() {
    let mut fixture = Fixture::new(2);
    let join = fixture.request("p").instance("p-1", 1);
    fixture.send(join);
    // The join response was lost. Its grants remain until the member reports a later version.
    let leave = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).instance("p-1", 2);
    let response = fixture.send(leave);
    assert_eq!((response.status, to_revoke(&response)), (Status::Ok, vec![0, 1]));
    let done = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(response.metadata_version)
        .instance("p-1", 3);
    fixture.send(done);
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::Left));
}

#[test]
fn leaving_member_without_reports_can_rejoin() {
    let mut fixture = Fixture::new(2);
    let join = fixture.request("p").instance("p-1", 1);
    fixture.send(join.clone());
    let leave = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).instance("p-1", 2);
    fixture.send(leave);
    assert_eq!(state(&fixture, "p"), MemberState::Leaving);
    let rejoin = fixture.request("p").instance("p-1", 3);
    let response = fixture.send(rejoin);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![0, 1]));
    assert_eq!(state(&fixture, "p"), MemberState::Starting, "not a duplicate join");
}

#[test]
fn heartbeat_does_not_cancel_leave() {
    let (mut fixture, mut p, _) = two_settled();
    let leave = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE);
    fixture.send(leave);
    let epoch = fixture.group().group_epoch;
    // A delayed heartbeat, then a repeated leave.
    for epoch in [p.epoch, HeartbeatEpoch::LEAVE] {
        let request = p.request(&mut fixture).epoch(epoch);
        let response = fixture.send(request);
        assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![]));
        assert_eq!(state(&fixture, "p"), MemberState::Leaving);
    }
    assert_eq!(fixture.group().group_epoch, epoch, "repeating a leave changes no membership");
    assert!(!fixture.group().targets.contains_key("p"));
    let release = p.request(&mut fixture).owned(&[]);
    fixture.send(release);
    assert_eq!(fixture.group().members["p"].termination, Some(Termination::Left));
}
