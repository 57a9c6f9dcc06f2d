//! Many commands in one turn: applied in order, reconciled once, answered from the final state
//! (protocol 4.1 rule 11, and the word *metadataVersion* in 1).

use std::collections::BTreeSet;

use crate::support::*;
use rsc_core::member::Termination;
use rsc_core::write::WriteKind;
use rsc_core::{Command, Reply, Settings};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{ErrorCode, HeartbeatRequest, HeartbeatResponse, Status};

fn two_settled() -> (Fixture, Client, Client) {
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    settle(&mut fixture, &mut [&mut m, &mut p]);
    fixture.advance(1_000);
    (fixture, p, m)
}

fn batch(fixture: &mut Fixture, requests: Vec<HeartbeatRequest>) -> Vec<HeartbeatResponse> {
    let commands: Vec<Command> = requests.into_iter().map(heartbeat).collect();
    let replies = fixture.run(&commands);
    assert_eq!(replies.len(), commands.len());
    replies
        .into_iter()
        .map(|reply| match reply {
            Reply::Heartbeat(response) => *response,
            other => panic!("{other:?}"),
        })
        .collect()
}

fn statuses(responses: &[HeartbeatResponse]) -> Vec<Status> {
    responses.iter().map(|response| response.status).collect()
}

#[test]
fn rule_4_1_11_fifty_members_joining_in_one_batch_share_everything_at_once() {
    let mut fixture = Fixture::new(120);
    let before = fixture.group();
    let joins = (0..50).map(|index| fixture.request(&format!("m{index:02}"))).collect();
    let responses = batch(&mut fixture, joins);
    let group = fixture.group();
    let mut seen = BTreeSet::new();
    for response in &responses {
        assert_eq!(response.status, Status::Ok);
        let shards = assigned(response);
        assert!((2..=3).contains(&shards.len()), "{shards:?}");
        assert!(pending(response).is_empty(), "nobody held anything");
        assert!(shards.into_iter().all(|shard| seen.insert(shard)), "no shard twice");
        assert_eq!(response.metadata_version, group.metadata_version);
        assert_eq!((response.group_epoch, response.assignment_epoch), (group.group_epoch, group.group_epoch));
        assert_eq!(response.member_epoch, i64::try_from(group.assignment_epoch).unwrap());
    }
    assert_eq!(seen.len(), 120);
    assert_eq!(group.live_members().count(), 50);
    assert!(group.group_epoch > before.group_epoch);
    assert_eq!(group.metadata_version, before.metadata_version + 1, "one write, one version");
    assert_eq!(group.store_revision, before.store_revision + 1);
}

#[test]
fn rule_4_1_11_the_order_of_requests_within_a_batch_does_not_matter_for_the_target() {
    let ids = ["d", "a", "c", "b"];
    let target = |ids: &[&str]| {
        let mut fixture = Fixture::new(10);
        let joins = ids.iter().map(|id| fixture.request(id)).collect();
        batch(&mut fixture, joins);
        fixture.group().targets
    };
    let one = target(&ids);
    assert_eq!(one, target(&["a", "b", "c", "d"]));
    assert_eq!(one.values().map(rsc_core::ShardSet::len).collect::<Vec<_>>(), [3, 3, 2, 2]);
}

#[test]
fn rule_4_1_11_each_answer_is_computed_from_the_state_after_every_command() {
    let (mut fixture, mut p, mut m) = two_settled();
    let mut c = Client::new("c", "c-1");
    // p's heartbeat comes first, but the join after it moves p's target.
    let requests =
        vec![p.request(&mut fixture, true), c.request(&mut fixture, true), m.request(&mut fixture, true)];
    let responses = batch(&mut fixture, requests);
    assert_eq!(statuses(&responses), [Status::Ok; 3]);
    let moved: Vec<u32> = responses.iter().flat_map(to_revoke).collect();
    assert_eq!(moved, pending(&responses[1]), "what is taken from p or m is what c waits for");
    assert_eq!(moved.len(), 1);
    let group = fixture.group();
    for response in &responses {
        assert_eq!(response.metadata_version, group.metadata_version);
        assert_eq!(response.assignment.metadata_version, group.metadata_version);
        assert_eq!(response.metadata_token, group.metadata_token);
        assert_eq!(response.member_epoch, i64::try_from(group.assignment_epoch).unwrap());
    }
}

#[test]
fn rule_4_1_11_a_release_in_the_batch_is_granted_in_the_same_batch() {
    let mut fixture = Fixture::new(2);
    let (mut p, mut m) = (Client::new("p", "p-1"), Client::new("m", "m-1"));
    settle(&mut fixture, &mut [&mut p]);
    m.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    let before = fixture.group();
    // The one that waits comes before the one that releases.
    let requests = vec![m.request(&mut fixture, true), p.request(&mut fixture, true)];
    let responses = batch(&mut fixture, requests);
    assert_eq!(assigned(&responses[0]), [1]);
    let group = fixture.group();
    assert_eq!(group.metadata_version, before.metadata_version + 1);
    assert_eq!(responses[0].metadata_version, group.metadata_version);
    assert_eq!(responses[1].metadata_version, group.metadata_version);
    assert_eq!(group.members["m"].granted[&1].metadata_version, group.metadata_version);
}

#[test]
fn rule_4_1_11_of_two_heartbeats_of_one_member_only_the_newest_gets_the_outcome() {
    let (mut fixture, mut p, mut m) = two_settled();
    p.draining = vec![p.owned.pop().unwrap()];
    let requests =
        vec![p.request(&mut fixture, false), m.request(&mut fixture, true), p.request(&mut fixture, true)];
    let echoed = requests[0].clone();
    let responses = batch(&mut fixture, requests.clone());
    assert_eq!(statuses(&responses), [Status::Retry, Status::Ok, Status::Ok]);
    assert_eq!((responses[0].assignment_lease_ms, assigned(&responses[0])), (0, vec![]));
    assert_eq!(
        (responses[0].member_epoch, responses[0].metadata_version),
        (echoed.member_epoch, echoed.metadata_version)
    );
    for (request, response) in requests.iter().zip(&responses) {
        assert_eq!(response.response_to, request.request_id);
    }
    // Both were applied, in order.
    assert_eq!(fixture.stats.last().unwrap().releases, 1);
}

#[test]
fn rule_4_1_11_an_older_heartbeat_is_not_answered_ok_when_a_newer_one_gets_its_member_fenced() {
    let (mut fixture, mut p, m) = two_settled();
    let first = p.request(&mut fixture, true);
    let mut second = p.request(&mut fixture, true);
    second.owned_shards.push(rsc_protocol::ShardRef { shard_index: m.owned[0] });
    let responses = batch(&mut fixture, vec![first, second]);
    assert_eq!(statuses(&responses), [Status::Retry, Status::FencedMemberEpoch]);
    assert_eq!(fixture.group().members["p"].state, MemberState::Fenced);
}

#[test]
fn rule_4_1_11_a_refused_stranger_does_not_take_the_outcome_from_the_accepted_incarnation() {
    let (mut fixture, mut p, _) = two_settled();
    let accepted = p.request(&mut fixture, true);
    let other = fixture.request("p").epoch(p.epoch).version(p.version).instance("p-0", 1);
    let late = fixture.request("p").epoch(p.epoch).version(p.version).instance("p-1", p.sequence - 1);
    let responses = batch(&mut fixture, vec![accepted, other, late]);
    assert_eq!(statuses(&responses), [Status::Ok, Status::FencedMemberEpoch, Status::Retry]);
}

#[test]
fn rule_4_1_11_a_heartbeat_and_the_join_that_supersedes_it_in_one_batch() {
    let (mut fixture, mut p, _) = two_settled();
    let requests = vec![p.request(&mut fixture, true), fixture.request("p").instance("p-2", 1)];
    let responses = batch(&mut fixture, requests);
    assert_eq!(statuses(&responses), [Status::Retry, Status::Ok], "the former one's view is gone");
    assert_eq!((assigned(&responses[1]), pending(&responses[1])), (vec![], vec![0, 1]));
}

#[test]
fn rule_4_1_11_leave_and_rejoin_in_one_batch() {
    let (mut fixture, mut p, _) = two_settled();
    let leave = p.request(&mut fixture, true).epoch(-1).owned(&[]);
    let rejoin = p.request(&mut fixture, true).epoch(0).owned(&[]);
    let responses = batch(&mut fixture, vec![leave, rejoin]);
    assert_eq!(statuses(&responses), [Status::Retry, Status::Ok]);
    assert_eq!(assigned(&responses[1]), [0, 1]);
    assert_eq!(fixture.group().members["p"].state, MemberState::Starting);
}

#[test]
fn rule_4_1_11_a_join_and_a_leave_of_the_last_members_leave_an_empty_group() {
    let (mut fixture, mut p, mut m) = two_settled();
    let leaves =
        [&mut p, &mut m].map(|client| client.request(&mut fixture, true).epoch(-1).owned(&[])).to_vec();
    let responses = batch(&mut fixture, leaves);
    assert_eq!(statuses(&responses), [Status::Ok; 2]);
    let group = fixture.group();
    assert_eq!((group.state, group.live_members().count()), (GroupState::Empty, 0));
    assert!(group.members.values().all(|member| member.termination == Some(Termination::Left)));
}

#[test]
fn rule_4_1_11_the_limit_of_members_counts_within_a_batch() {
    let settings = Settings { max_members_per_group: 3, ..Settings::default() };
    let mut fixture = Fixture::with_settings(4, settings);
    let commands: Vec<Command> =
        (0..5).map(|index| heartbeat(fixture.request(&format!("m{index}")))).collect();
    let replies = fixture.run(&commands);
    let is_refused =
        |reply: &Reply| matches!(reply, Reply::Rejected { code: ErrorCode::GroupMaxSizeReached, .. });
    assert_eq!(replies.iter().map(is_refused).collect::<Vec<_>>(), [false, false, false, true, true]);
    assert_eq!(fixture.group().live_members().count(), 3);
}

#[test]
fn rule_4_1_11_heartbeats_and_ticks_of_a_steady_group_are_one_lease_only_write() {
    let (mut fixture, mut p, mut m) = two_settled();
    let commands = [
        heartbeat(p.request(&mut fixture, true)),
        Command::Tick,
        heartbeat(m.request(&mut fixture, true)),
        Command::Tick,
    ];
    let replies = fixture.run(&commands);
    assert_eq!((&replies[1], &replies[3]), (&Reply::Done, &Reply::Done));
    let write = fixture.last_write().unwrap();
    assert_eq!(write.kind, WriteKind::LeaseOnly);
    assert_eq!(write.leases.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["m", "p"]);
}

#[test]
fn rule_4_1_11_a_version_that_only_an_answer_moves_is_the_version_of_every_answer() {
    let mut fixture = Fixture::new(1);
    let (mut old, mut standby) = (Client::new("p", "p-1"), Client::new("z", "z-1"));
    settle(&mut fixture, &mut [&mut old, &mut standby]);
    let mut new = Client::new("p", "p-2");
    for client in [&mut new, &mut standby] {
        client.heartbeat(&mut fixture);
        client.heartbeat(&mut fixture);
    }
    // The hold ends: nothing has moved until the answers grant.
    fixture.now = fixture.group().holds[0].until;
    let before = fixture.group().metadata_version;
    let fields = fixture.fields.clone();
    for order in [true, false] {
        fixture.fields.clone_from(&fields);
        let mut requests = vec![new.request(&mut fixture, true), standby.request(&mut fixture, true)];
        if order {
            requests.reverse();
        }
        let responses = batch(&mut fixture, requests);
        assert_eq!(fixture.group().metadata_version, before + 1);
        for response in &responses {
            assert_eq!((response.status, response.metadata_version), (Status::Ok, before + 1));
            assert_eq!(response.metadata_token, fixture.group().metadata_token);
        }
    }
}

#[test]
fn rule_4_1_11_answers_that_move_nothing_for_others_in_the_same_batch_carry_the_final_version() {
    let (mut fixture, mut p, _) = two_settled();
    let unknown = fixture.request("stranger").epoch(4);
    let join = fixture.request("c");
    let requests = vec![unknown, p.request(&mut fixture, true), join];
    let before = fixture.group().metadata_version;
    let responses = batch(&mut fixture, requests);
    assert_eq!(responses[0].status, Status::UnknownMemberId);
    assert_eq!(responses[0].metadata_version, before + 1);
    assert_eq!(fixture.group().metadata_version, before + 1);
}
