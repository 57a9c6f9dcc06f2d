//! Heartbeat responses during a metadata correction.

use crate::support::lost_writes::*;
use crate::support::*;
use rsc_group_core::{Group, Settings};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{HeartbeatEpoch, HeartbeatResponse, MetadataVersion, Status};

fn grants(fixture: &Fixture) -> u64 {
    fixture.stats.iter().map(|counts| counts.grants).sum()
}

/// The status and the shards of a response.
#[derive(Debug, PartialEq)]
struct View {
    status: Status,
    assigned: Vec<u32>,
    pending: Vec<u32>,
    revoking: Vec<u32>,
}

impl View {
    /// A response without any shards.
    fn of(status: Status) -> Self {
        View { status, assigned: Vec::new(), pending: Vec::new(), revoking: Vec::new() }
    }

    fn assigned(self, shards: &[u32]) -> Self {
        View { assigned: shards.to_vec(), ..self }
    }

    fn pending(self, shards: &[u32]) -> Self {
        View { pending: shards.to_vec(), ..self }
    }

    fn revoking(self, shards: &[u32]) -> Self {
        View { revoking: shards.to_vec(), ..self }
    }
}

fn view(response: &HeartbeatResponse) -> View {
    View::of(response.status)
        .assigned(&assigned(response))
        .pending(&pending(response))
        .revoking(&to_revoke(response))
}

fn ownership(group: &Group, id: &str) -> Vec<u32> {
    group.members[id].ownership().iter().collect()
}

#[test]
fn sync_metadata_carries_stored_state_and_renews_lease() {
    let (mut fixture, mut p, _) = lost_leave();
    fixture.advance(2_000);
    let group = fixture.group();
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).assigned(&[0, 1]));
    assert_eq!(
        (response.metadata_version, &response.metadata_token),
        (group.metadata_version, &group.metadata_token)
    );
    assert_eq!(response.assignment.metadata_version, group.metadata_version);
    assert_eq!(response.member_epoch, HeartbeatEpoch::from(group.members["p"].lease.member_epoch));
    assert_eq!(
        (response.group_epoch, response.assignment_epoch),
        (group.group_epoch, group.assignment_epoch)
    );
    assert_eq!(response.assignment_lease_ms, 13_500);
    assert!(!response.reason.is_empty());
    assert_eq!(lease_end(&fixture, "p"), fixture.now.plus(LEASE));
    let tokens: Vec<_> = response.assignment.assigned_shards.iter().map(|s| s.fencing_token).collect();
    assert_eq!(tokens, [0, 1].map(|shard| group.fencing_tokens.get(&shard).copied()));
}

#[test]
fn sync_metadata_assigns_only_reported_shards() {
    let (mut fixture, mut p, _) = in_correction();
    fixture.stats.clear();
    // The client stopped reading shard 1 and may not resume during the correction.
    p.owned = vec![0];
    p.version.0 -= 1;
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).assigned(&[0]).pending(&[1]));
    p.owned = vec![];
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).pending(&[0, 1]));
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1], "an unsynchronised report releases nothing");
    assert_eq!(fixture.stats.iter().map(|counts| counts.releases).sum::<u64>(), 0);
}

#[test]
fn draining_shard_is_not_assigned() {
    let (mut fixture, mut p, _) = in_correction();
    p.owned = vec![0];
    p.draining = vec![1];
    p.version.0 -= 1;
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).assigned(&[0]).pending(&[1]));
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(view(&response), View::of(Status::RevokePending).assigned(&[0]).pending(&[1]));
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1]);
}

#[test]
fn repeated_report_gets_same_response() {
    let (mut fixture, mut p, _) = lost_leave();
    let mut first = p.heartbeat_losing_response(&mut fixture);
    for _ in 0..3 {
        fixture.advance(1_000);
        let mut again = p.heartbeat_losing_response(&mut fixture);
        assert_eq!(lease_end(&fixture, "p"), fixture.now.plus(LEASE));
        again.response_to.clear();
        first.response_to.clear();
        assert_eq!(again, first);
    }
    // So does an exact duplicate.
    let request = p.request(&mut fixture);
    let response = fixture.send(request.clone());
    assert_eq!(fixture.send(request), response);
}

#[test]
fn fences_client_that_never_adopts_version() {
    let (mut fixture, mut p, mut m) = lost_leave();
    let started = fixture.now;
    while fixture.now < started.plus(REBALANCE) {
        assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::SyncMetadata);
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::FencedMemberEpoch);
}

#[test]
fn adopts_report_of_free_target_shard() {
    let (mut fixture, mut p) = lost_grant();
    let granted = grants(&fixture);
    let response = p.heartbeat(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).assigned(&[0, 1, 2, 3]));
    let group = fixture.group();
    assert_eq!(group.members["p"].current, [0, 1, 2, 3].into());
    assert_eq!(group.holds, [], "adopted shards are not held");
    let version = group.metadata_version;
    let taken = [2, 3].map(|shard| group.members["p"].granted[&shard].metadata_version);
    assert_eq!(
        (taken, response.metadata_version),
        ([version; 2], version),
        "adopted shards get a grant version"
    );
    assert_eq!(grants(&fixture), granted + 2);
    assert_eq!(view(&p.heartbeat(&mut fixture)), View::of(Status::RevokePending).assigned(&[0, 1, 2, 3]));
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(fixture.group().state, GroupState::Stable);
}

#[test]
fn does_not_adopt_shard_of_other_member() {
    let (mut fixture, mut p, mut m) = lost_leave();
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1]);
    let group = fixture.group();
    assert_eq!(ownership(&group, "p"), [0, 1]);
    assert_eq!(ownership(&group, "m"), [2, 3]);
    assert_eq!([2, 3].map(|shard| correction_holds(&fixture, shard).len()), [1, 1]);
    // The holds do not affect the owner.
    let response = m.heartbeat(&mut fixture);
    assert_eq!(view(&response), View::of(Status::RevokePending).assigned(&[2, 3]));
}

#[test]
fn does_not_adopt_shard_held_for_another_client() {
    let (mut fixture, mut p) = lost_grant();
    let ahead = p.version;
    let non_member = fixture.request("s").epoch(HeartbeatEpoch(4)).version(ahead).owned(&[3]);
    fixture.send(non_member);
    let response = p.heartbeat(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).assigned(&[0, 1, 2]).pending(&[3]));
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1, 2]);
    let parties: Vec<String> = correction_holds(&fixture, 3).into_iter().map(|hold| hold.member_id).collect();
    assert_eq!(parties, ["s", "p"]);
}

#[test]
fn conflicting_reports_resolve_by_arrival_order() {
    for owner_first in [true, false] {
        // Shard 3 is free and becomes m's target. Both members report it.
        let (mut fixture, mut p) = lost_grant();
        let mut owner = Client::with_token("m", "m-2");
        fixture.may_grant = false;
        owner.heartbeat(&mut fixture);
        fixture.may_grant = true;
        detect_loss(&mut fixture);
        let free = 3;
        assert!(fixture.group().target("m").contains(free));
        owner.owned = vec![free];
        owner.version = p.version + 10;
        p.owned = vec![0, 1, free];
        p.version += 10;
        let (first, second) = if owner_first { (&mut owner, &mut p) } else { (&mut p, &mut owner) };
        let kept = [first, second].map(|client| assigned(&client.heartbeat(&mut fixture)).contains(&free));
        assert_eq!(kept, [owner_first, false], "p's hold prevents adoption");
        assert!(fixture.group().is_on_hold(free, fixture.now));
    }
}

#[test]
fn later_report_does_not_revoke_adopted_shard() {
    let (mut fixture, mut p) = lost_grant();
    // An incarnation of m also reports shard 3, based on a later lost grant.
    p.heartbeat(&mut fixture);
    let zombie =
        fixture.request("m").epoch(HeartbeatEpoch(9)).version(p.version + 5).owned(&[3]).instance("m-9", 1);
    assert_eq!(fixture.send(zombie).status, Status::FencedMemberEpoch);
    assert_eq!(correction_holds(&fixture, 3).len(), 1);
    assert!(assigned(&p.heartbeat(&mut fixture)).contains(&3), "the hold does not affect the owner");
}

#[test]
fn revoke_pending_lasts_until_correction_ends() {
    let (mut fixture, mut p, mut m) = lost_leave();
    let end = fixture.now.plus(LEASE);
    p.heartbeat(&mut fixture);
    // p releases its divergent shards, and m resumes heartbeating.
    while fixture.now < end {
        let response = p.heartbeat(&mut fixture);
        assert_eq!(view(&response), View::of(Status::RevokePending).assigned(&[0, 1]));
        assert_eq!((response.assignment_lease_ms, response.reason.is_empty()), (13_500, false));
        assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
        fixture.advance(1_000);
    }
    assert_eq!(view(&p.heartbeat(&mut fixture)), View::of(Status::Ok).assigned(&[0, 1]));
    assert_eq!(view(&m.heartbeat(&mut fixture)), View::of(Status::Ok).assigned(&[2, 3]));
}

#[test]
fn grants_nothing_until_correction_ends() {
    let (mut fixture, mut p) = lost_grant();
    p.owned = vec![0, 1];
    let granted = grants(&fixture);
    let mut q = Client::with_token("q", "q-1");
    p.heartbeat(&mut fixture);
    q.heartbeat(&mut fixture);
    let end = correction(&fixture).requested_at.plus(LEASE);
    while fixture.now < end {
        let response = p.heartbeat(&mut fixture);
        assert_eq!((response.status, assigned(&response)), (Status::RevokePending, vec![0, 1]));
        let response = q.heartbeat(&mut fixture);
        assert_eq!((response.status, assigned(&response)), (Status::RevokePending, vec![]));
        fixture.advance(500);
    }
    assert_eq!(grants(&fixture), granted);
    settle(&mut fixture, &mut [&mut p, &mut q]);
    assert_eq!((p.owned.len(), q.owned.len()), (2, 2));
}

#[test]
fn synchronised_report_releases_omitted_shard() {
    let (mut fixture, mut p, mut m) = in_correction();
    let version = fixture.group().metadata_version;
    p.owned = vec![0];
    let response = p.heartbeat(&mut fixture);
    assert_eq!(view(&response), View::of(Status::RevokePending).assigned(&[0]).pending(&[1]));
    assert_eq!(ownership(&fixture.group(), "p"), [0]);
    assert_eq!(fixture.group().metadata_version, version + 1, "a release");
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p, &mut m]);
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1], "granted again");
}

#[test]
fn synchronised_report_releases_unseen_grant() {
    // The response granting 2 and 3 is lost, then a correction starts.
    let (mut fixture, mut p, m) = two_members();
    let leave = fixture
        .request("m")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(m.version)
        .revoked(&m.owned)
        .instance("m-1", m.sequence + 1);
    fixture.send(leave);
    assert_eq!(assigned(&p.heartbeat_losing_response(&mut fixture)), [0, 1, 2, 3]);
    detect_loss(&mut fixture);
    assert_eq!(
        view(&p.heartbeat(&mut fixture)),
        View::of(Status::SyncMetadata).assigned(&[0, 1]).pending(&[2, 3])
    );
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1, 2, 3]);
    assert_eq!(
        view(&p.heartbeat(&mut fixture)),
        View::of(Status::RevokePending).assigned(&[0, 1]).pending(&[2, 3])
    );
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1]);
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    assert_eq!(assigned(&p.heartbeat(&mut fixture)), [0, 1, 2, 3]);
}

#[test]
fn revoking_unowned_shard_only_lifts_hold() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    let before = fixture.group();
    // p reports REVOKED for 2 and 3, which are m's.
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::RevokePending);
    let group = fixture.group();
    assert_eq!(ownership(&group, "m"), [2, 3]);
    assert_eq!(group.members["m"], before.members["m"]);
    assert_eq!(group.metadata_version, before.metadata_version);
    assert_eq!(group.holds, [], "p's holds are lifted");
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
}

#[test]
fn unsynchronised_revocation_releases_nothing() {
    let (mut fixture, mut p, _) = in_correction();
    p.owned = vec![0];
    p.draining = vec![1];
    p.version.0 -= 1;
    let request = p.clone().request(&mut fixture);
    assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    assert_eq!(ownership(&fixture.group(), "p"), [0, 1]);
}

#[test]
fn revocation_proceeds_during_correction() {
    let (mut fixture, mut p, mut m) = in_correction();
    p.heartbeat(&mut fixture);
    m.heartbeat(&mut fixture);
    let mut q = Client::with_token("q", "q-1");
    join_with_share(&mut fixture, &mut q);
    let moved: Vec<u32> = fixture.group().target("q").iter().collect();
    let response = p.heartbeat_draining(&mut fixture);
    assert_eq!(view(&response), View::of(Status::RevokePending).assigned(&[0]).revoking(&moved));
    p.heartbeat(&mut fixture);
    assert_eq!(ownership(&fixture.group(), "p"), [0]);
    assert_eq!(view(&q.heartbeat(&mut fixture)), View::of(Status::RevokePending).pending(&moved));
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p, &mut m, &mut q]);
    q.heartbeat(&mut fixture);
    assert_eq!(q.owned, moved);
}

#[test]
fn epochs_advance_during_correction() {
    let (mut fixture, mut p, _) = in_correction();
    let before = p.epoch;
    Client::with_token("q", "q-1").heartbeat(&mut fixture);
    assert_eq!(
        p.heartbeat_draining(&mut fixture).status,
        Status::SyncMetadata,
        "the join bumped the version"
    );
    assert!(p.epoch > before);
    p.heartbeat_draining(&mut fixture);
    assert_eq!(fixture.group().members["p"].lease.confirmed_member_epoch, p.epoch.to_epoch());
    let mut stale = p.request(&mut fixture).epoch(before);
    stale.sequence = Some(p.sequence);
    assert_eq!(fixture.send(stale).status, Status::FencedMemberEpoch, "stale epochs are still fenced");
}

#[test]
fn unissued_epoch_gets_stored_epoch() {
    let (mut fixture, mut p, _) = in_correction();
    p.heartbeat(&mut fixture);
    assert!(has_synchronised(&fixture, "p"));
    let epoch = p.epoch;
    let request = p.request(&mut fixture).epoch(epoch + 3);
    let response = fixture.send(request);
    assert_eq!((response.status, response.member_epoch), (Status::SyncMetadata, epoch));
    assert_eq!(corrections_started(&fixture), 2, "the correction restarts");
}

#[test]
fn divergent_report_after_rejoin_is_not_applied() {
    let (mut fixture, mut p, _) = two_members();
    let request = p.request(&mut fixture).version(p.version + 1);
    fixture.send(request);
    let rejoin = p.request(&mut fixture).epoch(HeartbeatEpoch::JOIN).owned(&[]).version(p.version + 1);
    p.apply(&fixture.send(rejoin));
    // The report ofly sets a hold: it neither fences p nor releases shards.
    let epoch = p.epoch;
    let request = p.request(&mut fixture).version(p.version + 7).epoch(epoch + 2).owned(&[2]);
    let response = fixture.send(request);
    assert_eq!((response.status, assigned(&response)), (Status::SyncMetadata, vec![]));
    assert_eq!(correction_holds(&fixture, 2).len(), 1);
    assert!(fixture.group().members["p"].is_live());
    assert_eq!(corrections_started(&fixture), 1);
}

#[test]
fn join_gets_ok_without_shards() {
    let (mut fixture, mut p, _) = in_correction();
    let mut q = Client::with_token("q", "q-1");
    let response = q.heartbeat(&mut fixture);
    assert_eq!((response.status, assigned(&response), pending(&response)), (Status::Ok, vec![], vec![]));
    // Check a rejoin and a restart.
    p.epoch = HeartbeatEpoch::JOIN;
    p.owned.clear();
    assert_eq!((p.heartbeat(&mut fixture).status, p.owned.len()), (Status::Ok, 0));
    let mut m = Client::with_token("m", "m-2");
    assert_eq!((m.heartbeat(&mut fixture).status, m.owned.len()), (Status::Ok, 0));
    for client in [&mut p, &mut m, &mut q] {
        assert_eq!(client.heartbeat(&mut fixture).status, Status::RevokePending);
    }
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m, &mut q]);
    assert_eq!(p.owned.len() + m.owned.len() + q.owned.len(), 4);
}

#[test]
fn duplicate_join_keeps_grants() {
    for old in [false, true] {
        let mut fixture = Fixture::new(4);
        let mut p = if old { Client::without_instance("p") } else { Client::with_token("p", "p-1") };
        let join = p.request(&mut fixture);
        assert_eq!(assigned(&fixture.send(join.clone())), [0, 1, 2, 3]);
        detect_loss(&mut fixture);
        let response = fixture.send(join);
        assert_eq!(view(&response), View::of(Status::Ok).pending(&[0, 1, 2, 3]));
        assert_eq!(ownership(&fixture.group(), "p"), [0, 1, 2, 3]);
        // p received the first response, so it reads all shards and may keep them.
        p.epoch = response.member_epoch;
        p.version = response.metadata_version;
        p.owned = vec![0, 1, 2, 3];
        let kept = p.heartbeat(&mut fixture);
        assert_eq!(assigned(&kept), [0, 1, 2, 3], "{:?}", kept.status);
    }
}

#[test]
fn leave_completes_during_correction() {
    let (mut fixture, mut p, mut m) = in_correction();
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .owned(&[0])
        .revoked(&[1])
        .instance("p-1", 900);
    let response = fixture.send(leave);
    assert_eq!(
        (response.status, response.member_epoch, assigned(&response)),
        (Status::Ok, HeartbeatEpoch::LEAVE, vec![])
    );
    assert_eq!(to_revoke(&response), [0]);
    assert_eq!(fixture.group().members["p"].state, MemberState::Leaving);
    let leave = fixture
        .request("p")
        .epoch(HeartbeatEpoch::LEAVE)
        .version(p.version)
        .revoked(&[0])
        .instance("p-1", 901);
    assert_eq!(fixture.send(leave.clone()).status, Status::Ok);
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    assert_eq!(fixture.send(leave).status, Status::Ok);
    p.epoch = HeartbeatEpoch::JOIN;
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut m]);
    assert_eq!(m.owned, [0, 1, 2, 3]);
}

#[test]
fn divergent_leave_holds_unowned_shards() {
    let (mut fixture, p, mut m) = lost_leave();
    let leave = |fixture: &mut Fixture, draining: &[u32], sequence| {
        let request = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).version(p.version).draining(draining);
        let request = request.instance("p-1", p.sequence + sequence);
        fixture.send(request)
    };
    let response = leave(&mut fixture, &[0, 1, 2, 3], 1);
    assert_eq!(
        (response.status, assigned(&response), to_revoke(&response)),
        (Status::Ok, vec![], vec![0, 1])
    );
    assert!(is_on_hold(&fixture, 2) && is_on_hold(&fixture, 3));
    let end = correction(&fixture).requested_at.plus(LEASE);
    let mut sequence = 1;
    while fixture.now < end {
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
        sequence += 1;
        leave(&mut fixture, &[3], sequence);
    }
    // p has released all stored grants, so its leave is complete.
    assert!(!fixture.group().members["p"].is_live());
}

#[test]
fn leave_omitting_shard_lifts_hold() {
    // A leaving member counts as synchronised, so this needs no instance id or sequence.
    let mut fixture = Fixture::new(4);
    let mut p = Client::without_instance("p");
    let mut m = Client::with_token("m", "m-1");
    settle(&mut fixture, &mut [&mut p, &mut m]);
    let leave = |fixture: &mut Fixture, draining: &[u32]| {
        let version = fixture.group().metadata_version + 4;
        let request = fixture.request("p").epoch(HeartbeatEpoch::LEAVE).version(version).draining(draining);
        fixture.send(request)
    };
    leave(&mut fixture, &[0, 1, 2]);
    assert!(is_on_hold(&fixture, 2));
    leave(&mut fixture, &[0, 1]);
    assert!(!is_on_hold(&fixture, 2));
    assert_eq!(fixture.group().members["p"].state, MemberState::Leaving);
}

#[test]
fn superseded_join_gets_retry() {
    let (mut fixture, mut p, _) = two_members();
    let mut successor = Client::with_token("p", "p-2");
    successor.heartbeat(&mut fixture);
    successor.heartbeat(&mut fixture);
    p.epoch = HeartbeatEpoch::JOIN;
    p.owned.clear();
    let join = p.request(&mut fixture);
    assert_eq!(fixture.send(join).status, Status::InvalidRequest, "duplicate member id");
    detect_loss(&mut fixture);
    p.sequence += 1;
    let join = p.request(&mut fixture);
    let response = fixture.send(join);
    assert_eq!((response.status, response.assignment_lease_ms), (Status::Retry, 0));
    assert_eq!(successor.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(fixture.group().members["p"].instance_id.as_deref(), Some("p-2"));
}

#[test]
fn fences_zombie_and_holds_divergent_reports() {
    let (mut fixture, mut p, mut m) = two_members();
    Client::with_token("p", "p-2").heartbeat(&mut fixture);
    detect_loss(&mut fixture);
    m.heartbeat(&mut fixture);
    let current = fixture.group().metadata_version;
    let holds = fixture.group().holds.len();
    for (version, held) in [(p.version, 0), (current, 0), (current + 1, 1)] {
        p.version = version;
        p.token = fixture.group().metadata_token;
        p.owned = vec![3];
        let response = p.heartbeat_losing_response(&mut fixture);
        assert_eq!(
            (response.status, response.member_epoch),
            (Status::FencedMemberEpoch, HeartbeatEpoch::JOIN)
        );
        assert_eq!((response.assignment_lease_ms, response.metadata_version), (0, current));
        assert_eq!(correction_holds(&fixture, 3).len(), held, "version {version}");
    }
    assert_eq!(fixture.group().holds.len(), holds + 1);
}

#[test]
fn fences_terminated_member_and_holds_divergent_reports() {
    let (mut fixture, mut p, mut m) = two_members();
    heartbeat_for(&mut fixture, LEASE, &mut [&mut m]);
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    p.version = fixture.group().metadata_version + 3;
    let response = p.heartbeat_losing_response(&mut fixture);
    assert_eq!((response.status, response.member_epoch), (Status::FencedMemberEpoch, HeartbeatEpoch::JOIN));
    assert_eq!([0, 1].map(|shard| correction_holds(&fixture, shard).len()), [1, 1]);
    p.epoch = HeartbeatEpoch::JOIN;
    p.owned.clear();
    let response = p.heartbeat(&mut fixture);
    assert_eq!((response.status, assigned(&response)), (Status::Ok, vec![]));
}

#[test]
fn member_keeps_shards_while_grants_are_suspended() {
    let settings =
        Settings { member_lease_ttl_ms: 6_000, rebalance_timeout_ms: 6_000, ..Settings::default() };
    let mut fixture = Fixture::with_settings(2, settings);
    let mut p = Client::with_token("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    detect_loss(&mut fixture);
    fixture.may_grant = false;
    for _ in 0..10 {
        assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
        fixture.advance(1_000);
    }
    assert_eq!(p.owned, [0, 1]);
    fixture.may_grant = true;
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert_eq!(p.owned, [0, 1]);
}

#[test]
fn does_not_adopt_target_shard_with_other_owner() {
    // Redis loses a completed handoff from m to p.
    let mut fixture = Fixture::new(4);
    let (mut p, mut m) = (Client::with_token("p", "p-1"), Client::with_token("m", "m-1"));
    settle(&mut fixture, &mut [&mut m]);
    p.heartbeat(&mut fixture);
    let checkpoint = fixture.checkpoint();
    settle(&mut fixture, &mut [&mut m, &mut p]);
    assert_eq!(p.owned.len(), 2);
    fixture.lose_writes_since(checkpoint);
    assert_eq!(fixture.group().members["m"].ownership().len(), 4);
    let reported = p.owned.clone();
    let response = p.heartbeat(&mut fixture);
    assert_eq!(view(&response), View::of(Status::SyncMetadata).pending(&reported));
    assert!(reported.iter().all(|shard| is_on_hold(&fixture, *shard)));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    // m is asked again to release the shards.
    assert_eq!(m.heartbeat(&mut fixture).status, Status::SyncMetadata);
    m.heartbeat(&mut fixture);
    heartbeat_for(&mut fixture, LEASE + 3_000, &mut [&mut p, &mut m]);
    assert_eq!((p.heartbeat(&mut fixture).status, p.owned), (Status::Ok, reported));
}

#[test]
fn no_regrant_after_grace_period() {
    let (mut fixture, mut p, mut m) = in_correction();
    p.heartbeat(&mut fixture);
    // p stops reading 1, while m keeps the correction open.
    p.owned = vec![0];
    p.draining = vec![1];
    let started = fixture.now;
    let granted = grants(&fixture);
    while fixture.now < started.plus(2 * LEASE) {
        let request = m.request(&mut fixture).version(MetadataVersion(1));
        fixture.send(request);
        assert_eq!(
            view(&p.heartbeat_draining(&mut fixture)),
            View::of(Status::RevokePending).assigned(&[0]).pending(&[1])
        );
        fixture.advance(3_000);
    }
    assert_eq!(grants(&fixture), granted);
    m.heartbeat(&mut fixture);
    assert_eq!(view(&p.heartbeat_draining(&mut fixture)), View::of(Status::Ok).assigned(&[0, 1]));
}

#[test]
fn new_member_takes_no_shard_until_one_can_be_granted() {
    let (mut fixture, mut p, mut m) = two_members();
    let mut c = Client::with_token("c", "c-1");
    let checkpoint = fixture.checkpoint();
    fixture.replicas_in_sync = false;
    heartbeat_for(&mut fixture, 6_000, &mut [&mut c, &mut p, &mut m]);
    assert_eq!([p.owned.len(), m.owned.len(), c.owned.len()], [2, 2, 0]);
    assert_eq!(fixture.group().state, GroupState::Assigning);

    fixture.lose_writes_since(checkpoint);
    fixture.replicas_in_sync = true;
    heartbeat_for(&mut fixture, LEASE, &mut [&mut c, &mut p, &mut m]);
    assert!(is_correcting(&fixture) && fixture.group().members["c"].is_live());
    assert_eq!([p.owned.len(), m.owned.len(), c.owned.len()], [2, 2, 0]);

    heartbeat_for(&mut fixture, LEASE, &mut [&mut c, &mut p, &mut m]);
    assert_eq!((c.owned.len(), fixture.group().state), (1, GroupState::Stable));
}

#[test]
fn new_member_gets_its_share_once_the_replicas_have_caught_up() {
    let (mut fixture, mut p, mut m) = two_members();
    let mut c = Client::with_token("c", "c-1");
    fixture.replicas_in_sync = false;
    c.heartbeat(&mut fixture);
    fixture.replicas_in_sync = true;
    heartbeat_for(&mut fixture, 12_000, &mut [&mut c, &mut p, &mut m]);
    assert_eq!((c.owned.len(), fixture.group().state), (1, GroupState::Stable));
}
