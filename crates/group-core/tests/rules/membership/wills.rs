//! Last wills, which report the end of a process.

use rsc_group_core::{Command, Termination};
use rsc_protocol::admin::MemberState;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, Status};

use crate::support::lost_writes::detect_loss;
use crate::support::*;

fn end_process(fixture: &mut Fixture, id: &str, instance: &str) {
    fixture.run(&[Command::ProcessEnded { member_id: id.to_owned(), instance_id: instance.to_owned() }]);
}

fn settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p, &mut m]);
    (fixture, p, m)
}

fn false_wills(fixture: &Fixture) -> Vec<&String> {
    fixture.stats.iter().flat_map(|stats| &stats.false_wills).collect()
}

#[test]
fn frees_shards_at_once_even_while_expiry_is_suspended() {
    let (mut fixture, _, mut m) = settled();
    fixture.may_expire = false;
    end_process(&mut fixture, "p", "p-1");
    let member = &fixture.group().members["p"];
    assert_eq!((member.state, member.termination), (MemberState::Expired, Some(Termination::ProcessEnded)));
    assert_eq!(fixture.stats.last().unwrap().wills_executed, 1);
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1, 2, 3]);
}

#[test]
fn frees_grants_that_were_never_reported() {
    let mut fixture = Fixture::new(2);
    let before = Client::new("p", "p-1").heartbeat(&mut fixture);
    end_process(&mut fixture, "p", "p-1");
    let after = Client::new("p", "p-2").heartbeat(&mut fixture);
    assert_eq!(assigned(&after), [0, 1]);
    let [before, after] =
        [before, after].map(|response| response.assignment.assigned_shards[0].fencing_token);
    assert!(after > before, "{before:?}, then {after:?}");
    assert!(false_wills(&fixture).is_empty());
}

#[test]
fn repeated_or_foreign_will_changes_nothing() {
    let (mut fixture, ..) = settled();
    end_process(&mut fixture, "p", "p-1");
    let before = fixture.fields.clone();
    for (id, instance) in [("p", "p-1"), ("m", "p-1"), ("m", "m-0"), ("unknown", "m-1")] {
        end_process(&mut fixture, id, instance);
        assert_eq!(fixture.fields, before, "{id} {instance}");
    }
}

#[test]
fn lifts_only_the_holds_of_its_own_incarnation() {
    let mut fixture = Fixture::new(2);
    settle(&mut fixture, &mut [&mut Client::new("p", "p-1")]);
    Client::new("p", "p-2").heartbeat(&mut fixture);
    end_process(&mut fixture, "p", "p-2");
    let mut successor = Client::new("p", "p-3");
    assert_eq!(pending(&successor.heartbeat(&mut fixture)), [0, 1]);
    end_process(&mut fixture, "p", "p-1");
    assert_eq!(assigned(&successor.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn is_dropped_during_a_correction() {
    let (mut fixture, ..) = settled();
    detect_loss(&mut fixture);
    let before = fixture.fields.clone();
    end_process(&mut fixture, "p", "p-1");
    assert_eq!(fixture.fields, before);
}

#[test]
fn is_false_once_its_incarnation_rejoins() {
    let (mut fixture, mut p, _) = settled();
    end_process(&mut fixture, "p", "p-1");
    assert_eq!(p.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    assert!(false_wills(&fixture).is_empty(), "that heartbeat can predate the end");
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(false_wills(&fixture), ["p"]);
}

#[test]
fn leave_for_an_ended_process_records_that_cause_and_can_be_repeated() {
    let (mut fixture, p, _) = settled();
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .revoked(&p.owned)
        .instance("p-1", 9_000);
    let leave = HeartbeatRequest { process_ended: Some(true), ..leave };
    for sequence in [9_000, 9_000, 9_001] {
        assert_eq!(fixture.send(leave.clone().instance("p-1", sequence)).status, Status::Ok, "{sequence}");
        assert_eq!(fixture.group().members["p"].termination, Some(Termination::ProcessEnded));
    }
}

#[test]
fn member_has_a_will_while_it_reports_one() {
    let (mut fixture, mut p, _) = settled();
    for (reported, stored) in [(Some(true), true), (None, false)] {
        let request = HeartbeatRequest { has_will: reported, ..p.request(&mut fixture) };
        fixture.send(request);
        assert_eq!(fixture.group().members["p"].has_will, stored);
    }
}
