//! What shows that Redis lost writes, and who begins a round by it (protocol 5, *Evidence*, and what begins
//! a round or lets it begin anew).

use crate::support::rounds::*;
use crate::support::*;
use rsc_core::Command;
use rsc_protocol::{HeartbeatRequest, Status};

fn evidence(fixture: &Fixture) -> u64 {
    fixture.stats.last().unwrap().evidence_of_loss
}

fn with_token(mut request: HeartbeatRequest, token: &str) -> HeartbeatRequest {
    request.metadata_token = Some(token.to_owned());
    request
}

/// Version, token and epochs before and after something that must not move them.
fn numbers(fixture: &Fixture) -> (u64, String, u64, u64) {
    let group = fixture.group();
    (group.metadata_version, group.metadata_token, group.group_epoch, group.assignment_epoch)
}

#[test]
fn rule_5_a_known_member_with_a_higher_version_begins_a_round() {
    let (mut fixture, mut p, _) = two_members();
    let before = numbers(&fixture);
    let ahead = p.version + 1;
    let request = p.request(&mut fixture, true).version(ahead);
    let response = fixture.send(request);
    assert_eq!(
        (response.status, evidence(&fixture), corrections_started(&fixture)),
        (Status::SyncMetadata, 1, 1)
    );
    let round = correction(&fixture);
    assert_eq!(
        (round.target_metadata_version, round.observed_metadata_version, round.requested_at),
        (before.0, ahead, fixture.now)
    );
    assert_eq!(round.acknowledged_members, Vec::<String>::new());
    assert_eq!(numbers(&fixture), before, "Redis stays the truth; nothing is bumped");
    assert_eq!((response.metadata_version, response.metadata_token), (before.0, before.1));
}

#[test]
fn rule_5_an_absurd_version_of_a_known_member_is_evidence_too() {
    let (mut fixture, mut p, _) = two_members();
    let request = p.request(&mut fixture, true).version(1 << 53);
    assert_eq!((fixture.send(request).status, is_correcting(&fixture)), (Status::SyncMetadata, true));
}

#[test]
fn rule_5_a_known_member_with_a_higher_epoch_begins_a_round() {
    let (mut fixture, mut p, _) = two_members();
    let before = numbers(&fixture);
    let request = p.request(&mut fixture, true).epoch(p.epoch + 1);
    let response = fixture.send(request);
    assert_eq!(response.status, Status::SyncMetadata, "equal version but higher epoch");
    assert_eq!((response.member_epoch, evidence(&fixture)), (p.epoch, 1));
    assert!(is_correcting(&fixture));
    assert_eq!(numbers(&fixture), before);
    assert_eq!(fixture.group().members["p"].lease.confirmed_member_epoch, u64::try_from(p.epoch).unwrap());
}

#[test]
fn rule_5_the_stored_version_with_another_token_begins_a_round() {
    let (mut fixture, mut p, _) = two_members();
    let other = with_token(p.request(&mut fixture, true), "of-another-history");
    let response = fixture.send(other);
    assert_eq!((response.status, evidence(&fixture)), (Status::SyncMetadata, 1));
    assert!(is_correcting(&fixture));
}

#[test]
fn rule_5_an_older_version_a_fitting_token_or_none_is_no_evidence() {
    let (mut fixture, mut p, _) = two_members();
    let (version, token) = (p.version, p.token.clone());
    for (version, token) in [(version, token.as_str()), (version, ""), (version - 1, "of-an-older-version")] {
        let request = with_token(p.request(&mut fixture, true).version(version), token);
        assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::Ok, 0), "{version} {token}");
    }
    let mut without = p.request(&mut fixture, true);
    without.metadata_token = None;
    assert_eq!((fixture.send(without).status, evidence(&fixture)), (Status::Ok, 0));
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_an_unknown_member_with_a_higher_plausible_version_begins_a_round() {
    let (mut fixture, _, _) = two_members();
    let ahead = fixture.group().metadata_version + 5;
    let request = fixture.request("stranger").epoch(7).version(ahead).owned(&[2]);
    let response = fixture.send(request);
    assert_eq!((response.status, evidence(&fixture)), (Status::UnknownMemberId, 1), "it does not answer");
    assert_eq!(
        response.metadata_version,
        ahead - 5,
        "or a simple client would repeat the higher one for ever"
    );
    assert_eq!(correction(&fixture).observed_metadata_version, ahead);
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
}

#[test]
fn rule_5_an_unknown_member_that_joins_with_a_higher_version_begins_a_round_and_joins() {
    let (mut fixture, _, _) = two_members();
    let ahead = fixture.group().metadata_version + 5;
    let request = fixture.request("joiner").version(ahead).owned(&[2]);
    let response = fixture.send(request);
    assert_eq!((response.status, assigned(&response), is_correcting(&fixture)), (Status::Ok, vec![], true));
    assert_eq!(correction_holds(&fixture, 2), [], "what a join reports to own is ignored");
}

#[test]
fn rule_5_an_unknown_member_of_the_stored_version_is_no_evidence() {
    let (mut fixture, p, _) = two_members();
    for version in [0, p.version - 1, p.version] {
        let request = with_token(fixture.request("stranger").epoch(3).version(version), "whatever");
        assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::UnknownMemberId, 0));
    }
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_an_unknown_member_millions_ahead_is_of_another_group_and_only_counted() {
    let (mut fixture, _, _) = two_members();
    let stored = fixture.group().metadata_version;
    let before = fixture.fields.clone();
    for (epoch, version) in [(3, stored + 2_000_000), (-1, 1 << 53)] {
        let request = fixture.request("stranger").epoch(epoch).version(version).owned(&[1]);
        assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::UnknownMemberId, 1));
        assert_eq!(fixture.last_write(), None);
    }
    assert_eq!(fixture.fields, before);
}

#[test]
fn rule_5_an_implausible_party_sets_no_holds_in_a_running_round_either() {
    let (mut fixture, _, _) = in_correction();
    let ahead = fixture.group().metadata_version + 2_000_000;
    let request = fixture.request("stranger").epoch(3).version(ahead).owned(&[1]);
    assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::UnknownMemberId, 1));
    assert_eq!(fixture.group().holds, []);
}

#[test]
fn rule_5_the_actor_begins_a_round_and_every_notice_is_a_further_loss() {
    let (mut fixture, _, _) = two_members();
    let before = numbers(&fixture);
    fixture.run(&[Command::LostWrites { observed_metadata_version: before.0 + 9 }]);
    let first = correction(&fixture);
    assert_eq!((first.target_metadata_version, first.observed_metadata_version), (before.0, before.0 + 9));
    fixture.advance(4_000);
    fixture.run(&[Command::LostWrites { observed_metadata_version: before.0 }]);
    let second = correction(&fixture);
    assert_eq!((second.requested_at, second.observed_metadata_version), (fixture.now, before.0 + 9));
    assert_eq!(numbers(&fixture), before);
}

#[test]
fn rule_5_a_round_that_begins_anew_in_the_same_millisecond_gets_another_name() {
    let (mut fixture, mut p, _) = in_correction();
    p.heartbeat(&mut fixture);
    assert!(has_synchronised(&fixture, "p"));
    detect_loss(&mut fixture);
    assert!(!has_synchronised(&fixture, "p"), "acknowledgements begin anew");
}

#[test]
fn rule_5_evidence_comes_after_the_order_of_messages() {
    let (mut fixture, p, _) = two_members();
    let ahead = p.version + 5;
    let late = fixture.request("p").epoch(p.epoch).version(ahead).instance("p-1", p.sequence - 1);
    assert_eq!((fixture.send(late).status, evidence(&fixture)), (Status::Retry, 0));
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_evidence_begins_a_round_but_identity_answers() {
    let (mut fixture, p, mut m) = two_members();
    let ahead = p.version + 5;
    // 3a: another incarnation.
    let zombie = fixture.request("p").epoch(p.epoch).version(ahead).owned(&[2]).instance("p-0", 1);
    let response = fixture.send(zombie);
    assert_eq!((response.status, response.member_epoch), (Status::FencedMemberEpoch, 0));
    assert!(is_correcting(&fixture));
    assert_eq!(correction_holds(&fixture, 2).len(), 1, "what it claims is held");
    // 8: an epoch below the confirmed one.
    let stale = m.request(&mut fixture, true).epoch(1).version(ahead);
    assert!(m.epoch > 1);
    assert_eq!(fixture.send(stale).status, Status::FencedMemberEpoch);
    assert_eq!(corrections_started(&fixture), 2, "but a further loss it is");
    // 7: leaving.
    let leave = fixture.request("p").epoch(-1).version(ahead).instance("p-1", p.sequence + 1);
    assert_eq!((fixture.send(leave).status, corrections_started(&fixture)), (Status::Ok, 3));
}

#[test]
fn rule_5_a_further_party_lets_the_round_begin_anew() {
    let (mut fixture, mut p, mut m, mut c) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    let first = correction(&fixture);
    fixture.advance(4_000);
    m.heartbeat_losing_response(&mut fixture);
    assert_eq!(correction(&fixture).requested_at, first.requested_at.plus(4_000));
    fixture.advance(4_000);
    assert_eq!(c.heartbeat_losing_response(&mut fixture).status, Status::UnknownMemberId);
    assert_eq!(correction(&fixture).requested_at, first.requested_at.plus(8_000));
    assert_eq!(fixture.group().correction_starters.len(), 3);
}

#[test]
fn rule_5_another_instance_of_a_starter_is_another_starter() {
    let (mut fixture, mut p, _, _) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    fixture.advance(1_000);
    p.instance = Some("p-0".to_owned());
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::FencedMemberEpoch);
    assert_eq!((corrections_started(&fixture), correction(&fixture).requested_at), (2, fixture.now));
}

#[test]
fn rule_5_a_starter_neither_begins_nor_restarts_until_it_has_synchronised() {
    let (mut fixture, mut p, _) = two_members();
    for lead in 1..5 {
        let request = p.request(&mut fixture, true).version(p.version + lead);
        assert_eq!((fixture.send(request).status, evidence(&fixture)), (Status::SyncMetadata, 1));
        assert_eq!(corrections_started(&fixture), 1, "whatever it reports");
        fixture.advance(1_000);
    }
    assert_eq!(fixture.group().correction_starters.len(), 1);
    p.heartbeat(&mut fixture);
    assert!(has_synchronised(&fixture, "p"));
    assert_eq!(fixture.group().correction_starters, []);
    let request = p.request(&mut fixture, true).version(p.version + 1);
    fixture.send(request);
    assert_eq!(corrections_started(&fixture), 2);
    assert!(!has_synchronised(&fixture, "p"));
}

#[test]
fn rule_5_a_starter_that_only_rejoins_has_not_shown_that_it_reads_answers() {
    let (mut fixture, mut p, _) = two_members();
    let request = p.request(&mut fixture, true).version(p.version + 1);
    fixture.send(request);
    let rejoin = p.request(&mut fixture, true).epoch(0).owned(&[]).version(p.version + 1);
    assert_eq!(fixture.send(rejoin).status, Status::Ok);
    assert!(has_synchronised(&fixture, "p"), "who starts with nothing has nothing to correct");
    assert_eq!(fixture.group().correction_starters.len(), 1);
    let request = p.request(&mut fixture, true).version(p.version + 7).epoch(p.epoch);
    fixture.send(request);
    assert_eq!(corrections_started(&fixture), 1);
}

#[test]
fn rule_5_a_starter_that_speaks_from_the_current_version_after_the_round_may_begin_one_again() {
    let (mut fixture, mut p, mut m, mut c) = lost_join();
    c.heartbeat(&mut fixture);
    assert_eq!(fixture.group().correction_starters.len(), 1);
    // It comes back only when the round is over.
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
    assert_eq!(fixture.group().correction_starters.len(), 1);
    settle(&mut fixture, &mut [&mut p, &mut m, &mut c]);
    assert_eq!(fixture.group().correction_starters, []);
    let started = corrections_started(&fixture);
    let request = c.request(&mut fixture, true).version(c.version + 1);
    assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    assert_eq!(corrections_started(&fixture), started + 1);
}

#[test]
fn rule_5_starters_are_forgotten_after_the_retention() {
    let (mut fixture, mut p, mut m) = two_members();
    let ahead = p.version + 5;
    let non_member = |fixture: &mut Fixture| {
        let request = fixture.request("stranger").epoch(3).version(ahead);
        fixture.send(request);
    };
    non_member(&mut fixture);
    let started_at = fixture.now;
    heartbeat_for(&mut fixture, RETENTION - 3_000, &mut [&mut p, &mut m]);
    non_member(&mut fixture);
    assert_eq!((fixture.group().correction_starters.len(), corrections_started(&fixture)), (1, 1));
    heartbeat_until(&mut fixture, started_at.plus(RETENTION - 1), &mut [&mut p, &mut m]);
    fixture.tick();
    assert_eq!(fixture.group().correction_starters.len(), 1);
    fixture.advance(1);
    fixture.tick();
    assert_eq!(fixture.group().correction_starters, []);
    non_member(&mut fixture);
    assert_eq!(corrections_started(&fixture), 2);
}

#[test]
fn rule_5_starters_go_with_their_member() {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::with_token("p", "p-1"), Client::with_token("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    // p's membership is over; half a retention later its zombie begins a round.
    let leave = fixture.request("p").epoch(-1).version(p.version).revoked(&p.owned).instance("p-1", 9_000);
    fixture.send(leave);
    let left_at = fixture.now;
    heartbeat_for(&mut fixture, RETENTION / 2, &mut [&mut m]);
    let zombie = fixture.request("p").epoch(p.epoch).version(m.version + 5).instance("p-1", 9_001);
    assert_eq!(fixture.send(zombie).status, Status::FencedMemberEpoch);
    assert_eq!(fixture.group().correction_starters.len(), 1);
    heartbeat_until(&mut fixture, left_at.plus(RETENTION - 1), &mut [&mut m]);
    assert_eq!(fixture.group().correction_starters.len(), 1);
    fixture.advance(1);
    fixture.tick();
    assert!(!fixture.group().members.contains_key("p"));
    assert_eq!(fixture.group().correction_starters, []);
}

#[test]
fn rule_5_evidence_of_the_second_of_a_batch_answers_the_first_too() {
    let (mut fixture, mut p, mut m, _) = lost_join();
    // m is told nothing new in this history: it speaks from the record's version.
    m.version = fixture.group().metadata_version;
    m.token = fixture.group().metadata_token;
    m.epoch = i64::try_from(fixture.group().members["m"].lease.member_epoch).unwrap();
    m.owned = vec![2, 3];
    let commands = [m.request(&mut fixture, true), p.request(&mut fixture, true)].map(heartbeat);
    for reply in fixture.run(&commands) {
        let rsc_core::Reply::Heartbeat(response) = reply else { panic!("{reply:?}") };
        assert_eq!(response.status, Status::SyncMetadata, "computed from the final state");
    }
}

#[test]
fn ever_new_names_begin_a_bounded_number_of_rounds_and_hold_a_bounded_number_of_shards() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let ahead = fixture.group().metadata_version + 10;
    let claims: Vec<u32> = (0..600).collect();
    let mut started = 0;
    for non_member in 0..60 {
        let request =
            fixture.request(&format!("stranger-{non_member}")).epoch(5).version(ahead).owned(&claims);
        fixture.send(request);
        started += fixture.stats.last().unwrap().corrections_started;
    }
    assert_eq!(started, 8);
    let rows = fixture.group().holds.len();
    assert!(rows <= 4 * 4 + 4_096, "{rows}");
    // The same from one name with ever new incarnations.
    for incarnation in 0..40 {
        let request = fixture.request("p").epoch(1).version(ahead).instance(&format!("p-x{incarnation}"), 1);
        fixture.send(request);
        started += fixture.stats.last().unwrap().corrections_started;
    }
    assert!(started <= 8 + 17, "{started}");
    assert!(fixture.group().correction_starters.len() <= 8 + 17);
    // The group comes out of it although somebody goes on speaking so.
    let bound = fixture.now.plus(2 * LEASE + REBALANCE);
    while fixture.group().metadata_correction.is_some() {
        assert!(fixture.now < bound, "frozen");
        let request = fixture.request("stranger-new").epoch(5).version(ahead).owned(&claims);
        fixture.send(request);
        p.heartbeat(&mut fixture);
        fixture.advance(1_000);
    }
}
