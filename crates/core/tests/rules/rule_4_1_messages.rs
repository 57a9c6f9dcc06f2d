//! Which messages are read at all, and whose they are (protocol 4.1 rules 2, 3 and 3a).

use crate::support::*;
use rsc_core::{Command, Group, Reply};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status};

/// One member that has been heard.
fn one_settled() -> (Fixture, Client) {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    fixture.advance(1_000);
    (fixture, p)
}

/// Sends what must change nothing.
fn send_expecting_no_write(fixture: &mut Fixture, request: HeartbeatRequest) -> HeartbeatResponse {
    let before = fixture.fields.clone();
    let response = fixture.send(request);
    assert_eq!(fixture.last_write(), None, "{response:?}");
    assert_eq!(fixture.fields, before);
    response
}

fn evidence(fixture: &Fixture) -> u64 {
    fixture.stats.last().unwrap().evidence_of_loss
}

#[test]
fn rule_4_1_2_another_protocol_version_is_told_so_before_anything_else() {
    let (mut fixture, _) = one_settled();
    for version in [0, 2, -1] {
        let mut request = fixture.request("p").epoch(-7);
        request.protocol_version = version;
        let command = Command::Heartbeat { path_member_id: "q".to_owned(), request: request.into() };
        let replies = fixture.run(&[command]);
        let Reply::Heartbeat(response) = &replies[0] else { panic!("{replies:?}") };
        assert_eq!(response.status, Status::UnsupportedProtocol);
        assert!(response.reason.contains(&version.to_string()), "{}", response.reason);
        assert_eq!(fixture.last_write(), None);
    }
}

#[test]
fn rule_4_1_2_a_member_id_that_differs_from_the_path_is_an_invalid_request() {
    let (mut fixture, mut p) = one_settled();
    for path in ["q", "P", "p "] {
        let request = p.request(&mut fixture, true);
        let command = Command::Heartbeat { path_member_id: path.to_owned(), request: request.into() };
        let replies = fixture.run(&[command]);
        let Reply::Heartbeat(response) = &replies[0] else { panic!("{replies:?}") };
        assert_eq!(response.status, Status::InvalidRequest);
        assert_eq!(fixture.last_write(), None);
    }
}

#[test]
fn rule_4_1_2_an_epoch_below_minus_one_is_an_invalid_request() {
    let (mut fixture, p) = one_settled();
    let request = fixture.request("p").epoch(-2).version(p.version).instance("p-1", 9_000);
    assert_eq!(send_expecting_no_write(&mut fixture, request).status, Status::InvalidRequest);
    let non_member = fixture.request("stranger").epoch(-2);
    assert_eq!(
        send_expecting_no_write(&mut fixture, non_member).status,
        Status::InvalidRequest,
        "before UNKNOWN_MEMBER_ID"
    );
}

#[test]
fn rule_4_1_2_a_lower_sequence_is_answered_retry_and_nothing_of_it_is_applied() {
    let (mut fixture, mut p) = one_settled();
    let sequence = p.sequence;
    p.heartbeat(&mut fixture);
    fixture.advance(1_000);
    for epoch in [p.epoch, -1, 0] {
        let late = fixture.request("p").epoch(epoch).version(p.version).owned(&[0]).instance("p-1", sequence);
        assert_eq!(send_expecting_no_write(&mut fixture, late).status, Status::Retry, "epoch {epoch}");
    }
}

#[test]
fn rule_4_1_2_a_lower_sequence_of_a_member_that_is_gone_does_not_bring_it_back() {
    let (mut fixture, p) = one_settled();
    fixture.advance(2 * LEASE);
    fixture.tick();
    let late = fixture.request("p").instance("p-1", p.sequence - 1);
    assert_eq!(send_expecting_no_write(&mut fixture, late).status, Status::Retry);
}

#[test]
fn rule_4_1_2_an_equal_sequence_gets_the_same_answer_again_and_applies_nothing() {
    let (mut fixture, mut p) = one_settled();
    let request = p.request(&mut fixture, true);
    let response = fixture.send(request.clone());
    fixture.advance(1_000);
    assert_eq!(fixture.send(request.clone()), response);
    // Whatever else it carried: releases, a leave, a join.
    for epoch in [p.epoch, -1, 0] {
        let mut other = request.clone().epoch(epoch).owned(&[]);
        other.runtime_consumer_capacity.runtime_max_concurrency = 77;
        let again = fixture.send(other);
        assert_eq!((again.status, assigned(&again)), (Status::Ok, vec![0, 1]), "epoch {epoch}");
        assert!(fixture.is_lease_only());
        let member = &fixture.group().members["p"];
        assert_eq!(
            (member.state, member.lease.runtime_max_concurrency, member.current.len()),
            (MemberState::Active, 4, 2)
        );
    }
}

#[test]
fn rule_4_1_2_an_equal_sequence_extends_the_recorded_lease_because_its_answer_does() {
    let (mut fixture, mut p) = one_settled();
    let request = p.request(&mut fixture, true);
    fixture.send(request.clone());
    fixture.advance(5_000);
    assert_eq!(fixture.send(request).assignment_lease_ms, 13_500);
    assert_eq!(fixture.group().members["p"].lease.member_lease_expires_at, fixture.now.plus(LEASE));
}

#[test]
fn rule_4_1_2_an_equal_sequence_of_a_membership_that_is_over_is_fenced() {
    let (mut fixture, mut p) = one_settled();
    let request = p.request(&mut fixture, true);
    fixture.send(request.clone());
    fixture.advance(2 * LEASE);
    fixture.tick();
    assert_eq!(send_expecting_no_write(&mut fixture, request.clone()).status, Status::FencedMemberEpoch);
    // A copy of a join proves nothing about a later one either.
    let copy = request.epoch(0).owned(&[]);
    assert_eq!(send_expecting_no_write(&mut fixture, copy).status, Status::FencedMemberEpoch);
}

#[test]
fn rule_4_1_2_a_sequence_counts_only_with_an_instance() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::without_instance("p");
    settle(&mut fixture, &mut [&mut p]);
    for sequence in [50, 40, 40] {
        let mut request = p.request(&mut fixture, true);
        request.sequence = Some(sequence);
        request.runtime_consumer_capacity.available_concurrency = 1;
        assert_eq!(fixture.send(request).status, Status::Ok);
        assert_eq!(fixture.group().members["p"].lease.sequence, None);
    }
    assert_eq!(fixture.group().members["p"].lease.active_consumer_workers, 3, "applied");
}

#[test]
fn rule_4_1_2_sequences_of_two_incarnations_are_not_compared() {
    let (mut fixture, p) = one_settled();
    let join = fixture.request("p").instance("p-2", p.sequence - 50);
    assert_eq!(fixture.send(join).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].lease.sequence, Some(p.sequence - 50));
}

/// Whether a round is on.
fn is_correcting(fixture: &Fixture) -> bool {
    fixture.group().metadata_correction.is_some()
}

#[test]
fn rule_4_1_3_a_higher_version_is_evidence_counted_begins_a_round_and_is_not_applied() {
    let (mut fixture, mut p) = one_settled();
    let before = fixture.group();
    let stored = before.metadata_version;
    let request = p.request(&mut fixture, true).version(stored + 1).owned(&[]);
    let response = fixture.send(request);
    assert_eq!(
        (response.status, evidence(&fixture), is_correcting(&fixture)),
        (Status::SyncMetadata, 1, true)
    );
    assert_eq!(
        (response.member_epoch, response.metadata_version),
        (p.epoch, stored),
        "Redis stays the truth"
    );
    let after = fixture.group();
    assert_eq!(after.members["p"].current, before.members["p"].current, "absence there is no release");
    assert_eq!(after.metadata_version, stored);
    let request = p.request(&mut fixture, true).version(stored);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::RevokePending, 0));
}

#[test]
fn rule_4_1_3_a_higher_epoch_is_evidence() {
    let (mut fixture, mut p) = one_settled();
    let request = p.request(&mut fixture, true).epoch(p.epoch + 1);
    let response = fixture.send(request);
    assert_eq!(
        (response.status, response.member_epoch, evidence(&fixture)),
        (Status::SyncMetadata, p.epoch, 1)
    );
    assert!(is_correcting(&fixture));
}

#[test]
fn rule_4_1_8_a_higher_epoch_for_which_no_round_may_begin_is_fenced_and_touches_nobody() {
    let (mut fixture, mut p) = one_settled();
    let ahead = |fixture: &mut Fixture, p: &mut Client| {
        let request = p.request(fixture, true).epoch(p.epoch + 1);
        fixture.send(request)
    };
    ahead(&mut fixture, &mut p);
    // It joins, the round goes by, and it goes on as before: it has begun a round and not synchronised since.
    p.epoch = 0;
    p.owned.clear();
    p.heartbeat(&mut fixture);
    fixture.advance(LEASE);
    fixture.may_expire = false;
    fixture.tick();
    assert!(!is_correcting(&fixture));
    let before = fixture.group();
    let response = ahead(&mut fixture, &mut p);
    assert_eq!((response.status, response.member_epoch), (Status::FencedMemberEpoch, 0));
    assert_eq!((evidence(&fixture), is_correcting(&fixture)), (1, false));
    untouched(&before, &fixture.group());
}

#[test]
fn rule_4_1_3_the_stored_version_with_another_token_is_evidence_an_older_one_is_not() {
    let with_token = |mut request: HeartbeatRequest, token: &str| {
        request.metadata_token = Some(token.to_owned());
        request
    };
    let (mut fixture, mut p) = one_settled();
    let (version, token) = (p.version, fixture.group().metadata_token);
    for (version, token) in [(version, token.as_str()), (version - 1, "of-an-older-version"), (version, "")] {
        let request = with_token(p.request(&mut fixture, true).version(version), token);
        assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::Ok, 0), "{version} {token}");
    }
    let other = with_token(p.request(&mut fixture, true), "of-another-history");
    assert_eq!((fixture.send(other).status, evidence(&fixture)), (Status::SyncMetadata, 1));
    assert!(is_correcting(&fixture));
}

#[test]
fn rule_4_1_3_a_version_that_moves_within_the_batch_is_no_evidence() {
    let (mut fixture, mut p) = one_settled();
    let mut m = Client::new("m", "m-1");
    let commands = [m.request(&mut fixture, true), p.request(&mut fixture, true)].map(heartbeat);
    let replies = fixture.run(&commands);
    assert_eq!(evidence(&fixture), 0);
    let statuses: Vec<Status> = replies
        .iter()
        .map(|reply| match reply {
            Reply::Heartbeat(response) => response.status,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(statuses, [Status::Ok, Status::Ok]);
}

#[test]
fn rule_4_1_3_identity_comes_before_evidence() {
    let (mut fixture, mut p) = one_settled();
    let ahead = fixture.group().metadata_version + 100;
    let before = fixture.group();
    // 3a: another incarnation.
    let request = fixture.request("p").epoch(p.epoch).version(ahead).instance("p-0", 1);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::FencedMemberEpoch, 1));
    assert!(is_correcting(&fixture), "it begins a round but does not answer");
    untouched(&before, &fixture.group());
    // 4: unknown.
    let request = fixture.request("stranger").epoch(3).version(ahead);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::UnknownMemberId, 1));
    let request = fixture.request("joiner").version(ahead);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::Ok, 1));
    // 6: a rejoin.
    p.epoch = 0;
    let request = p.request(&mut fixture, true).owned(&[]).version(ahead);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::Ok, 1));
    // 7: a leave.
    let request = fixture.request("joiner").epoch(-1).version(ahead);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::Ok, 1));
    // 5: expired.
    fixture.advance(2 * LEASE);
    let request = fixture.request("p").epoch(1).version(ahead).instance("p-1", 9_000);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::FencedMemberEpoch, 1));
}

fn untouched(before: &Group, after: &Group) {
    assert_eq!(before.members, after.members);
}

#[test]
fn rule_4_1_3a_another_incarnation_never_touches_the_accepted_one() {
    let (mut fixture, p) = one_settled();
    let before = fixture.group();
    for (epoch, owned) in [(p.epoch, vec![0, 1]), (p.epoch, vec![]), (-1, vec![]), (1, vec![0, 7])] {
        let other = fixture.request("p").epoch(epoch).version(p.version).owned(&owned);
        for request in [other.clone().instance("p-0", 9_000), other] {
            let response = send_expecting_no_write(&mut fixture, request);
            assert_eq!((response.status, response.member_epoch), (Status::FencedMemberEpoch, 0));
        }
    }
    untouched(&before, &fixture.group());
}

#[test]
fn rule_4_1_3a_a_record_without_an_instance_takes_the_first_that_comes_with_the_current_epoch() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::without_instance("p");
    settle(&mut fixture, &mut [&mut p]);
    let confirmed = p.epoch;
    Client::without_instance("m").heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    assert!(p.epoch > confirmed);
    // The epoch before is accepted from the same incarnation (rule 8), but makes nobody known.
    for epoch in [confirmed, -1, p.epoch - 1] {
        let non_member = fixture.request("p").epoch(epoch).version(p.version).instance("first", 1);
        assert_eq!(
            send_expecting_no_write(&mut fixture, non_member).status,
            Status::FencedMemberEpoch,
            "epoch {epoch}"
        );
    }
    p.instance = Some("first".to_owned());
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("first"));
    p.instance = Some("second".to_owned());
    let second = p.request(&mut fixture, true);
    assert_eq!(send_expecting_no_write(&mut fixture, second).status, Status::FencedMemberEpoch);
    p.instance = None;
    let without = p.request(&mut fixture, true);
    assert_eq!(
        send_expecting_no_write(&mut fixture, without).status,
        Status::FencedMemberEpoch,
        "absent differs from recorded"
    );
}

#[test]
fn rule_4_1_6_a_superseded_instance_is_not_taken_for_a_record_without_one() {
    let (mut fixture, _) = one_settled();
    let mut p = Client::without_instance("p");
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].superseded.len(), 1);
    p.instance = Some("p-1".to_owned());
    let dead = p.request(&mut fixture, true);
    assert_eq!(send_expecting_no_write(&mut fixture, dead).status, Status::FencedMemberEpoch);
    assert_eq!(fixture.group().members["p"].instance_id, None);
    p.instance = Some("p-2".to_owned());
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok, "one that was never replaced is taken");
}
