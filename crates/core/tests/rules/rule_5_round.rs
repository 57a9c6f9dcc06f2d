//! How a round is recorded, who has synchronised, and when it ends (protocol 5, *The round*).

use crate::support::rounds::*;
use crate::support::*;
use rsc_core::{Command, WriteKind, load};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{ErrorCode, Status};
use serde_json::{Value, json};

/// The stored aggregate, changed as another implementation might have written it.
fn rewrite(fixture: &mut Fixture, change: impl FnOnce(&mut Value)) {
    let mut snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    change(&mut snapshot);
    fixture.fields.insert("aggregate".to_owned(), snapshot.to_string().into_bytes());
}

#[test]
fn rule_5_the_round_is_recorded_in_the_aggregate_under_the_shared_names() {
    let (mut fixture, mut p, _, _) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    let round = snapshot["metadataCorrection"].as_object().unwrap();
    for name in [
        "targetMetadataVersion",
        "observedMetadataVersion",
        "requestedAt",
        "updatedAt",
        "acknowledgedMembers",
    ] {
        assert!(round.contains_key(name), "{name}: {round:?}");
    }
    assert!(round["requestedAt"].is_string());
    assert_eq!(snapshot["correctionStarters"][0]["memberId"], "p", "outside the round");
}

#[test]
fn rule_5_start_acknowledgements_holds_and_end_move_no_version() {
    let (mut fixture, mut p, mut m) = lost_leave();
    let group = fixture.group();
    let before = (group.metadata_version, group.metadata_token, group.group_epoch);
    p.heartbeat(&mut fixture);
    assert!(is_on_hold(&fixture, 2));
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
    let group = fixture.group();
    assert_eq!((group.metadata_version, group.metadata_token, group.group_epoch), before);
    assert_eq!(group.state, GroupState::Stable);
}

#[test]
fn rule_5_a_report_that_only_acknowledges_is_a_lease_only_commit() {
    let (mut fixture, mut p, mut m) = in_correction();
    // Whoever is told that nothing changes for it has its answer recorded in its live field, too.
    for client in [&mut p, &mut m] {
        let request = client.request(&mut fixture, true).version(client.version - 1);
        assert_eq!(fixture.send(request).status, Status::SyncMetadata);
        assert!(fixture.is_lease_only());
    }
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(fixture.is_lease_only());
    assert!(has_synchronised(&fixture, "p") && !has_synchronised(&fixture, "m"));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(fixture.is_lease_only());
    // The aggregate's list is for people; it follows with the next structural commit.
    assert_eq!(correction(&fixture).acknowledged_members, Vec::<String>::new());
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    assert_eq!(correction(&fixture).acknowledged_members, ["p", "q"]);
}

#[test]
fn rule_5_synchronised_by_the_current_version_but_not_with_another_token() {
    let (mut fixture, mut p, _, _) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    let current = fixture.group().metadata_version;
    let epoch = i64::try_from(fixture.group().members["p"].lease.member_epoch).unwrap();
    let mut other = p.request(&mut fixture, true).version(current).epoch(epoch);
    other.metadata_token = Some("of-another-history".to_owned());
    assert_eq!(fixture.send(other).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
    let mut without = p.request(&mut fixture, true).version(current).epoch(epoch);
    without.metadata_token = None;
    assert_eq!(fixture.send(without).status, Status::RevokePending);
    assert!(has_synchronised(&fixture, "p"));
}

#[test]
fn rule_5_an_older_version_or_a_later_epoch_does_not_synchronise() {
    let (mut fixture, mut p, _) = in_correction();
    let older = p.request(&mut fixture, true).version(p.version - 1);
    assert_eq!(fixture.send(older).status, Status::SyncMetadata);
    let later = p.request(&mut fixture, true).epoch(p.epoch + 1);
    assert_eq!(fixture.send(later).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
}

#[test]
fn rule_5_synchronised_by_the_version_that_the_last_answer_carried() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].lease.answered_version, Some(p.version));
    // Somebody else moves the version meanwhile.
    let answered = p.version;
    Client::with_token("q", "q-1").heartbeat(&mut fixture);
    assert!(fixture.group().metadata_version > answered);
    let mut other = p.clone().request(&mut fixture, true);
    other.metadata_token = Some("of-another-history".to_owned());
    assert_eq!(fixture.send(other).status, Status::SyncMetadata, "with the token if it sends one");
    // That answer carried the newer version; what the one before carried no longer counts.
    p.sequence += 1;
    let request = p.request(&mut fixture, true);
    assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    // m was answered nothing in this round yet.
    assert_eq!(m.heartbeat(&mut fixture).status, Status::SyncMetadata);
    let answered = m.version;
    Client::with_token("r", "r-1").heartbeat(&mut fixture);
    assert!(fixture.group().metadata_version > answered);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
}

#[test]
fn rule_5_moves_that_others_cause_do_not_undo_it() {
    let (mut fixture, mut p, _) = in_correction();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    for other in ["q", "r"] {
        Client::with_token(other, other).heartbeat(&mut fixture);
    }
    assert!(fixture.group().metadata_version > p.version + 1);
    // The answers that carried the newer versions were lost.
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::RevokePending);
    assert!(has_synchronised(&fixture, "p"));
}

#[test]
fn rule_5_what_an_earlier_round_answered_does_not_synchronise_in_a_later_one() {
    let (mut fixture, mut p, mut m) = in_correction();
    let request = p.request(&mut fixture, true).version(p.version - 1);
    p.apply(&fixture.send(request));
    let answered = p.clone();
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
    // The version moves on, p's answers are lost; then Redis forgets again.
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    detect_loss(&mut fixture);
    p = Client { sequence: p.sequence, ..answered };
    assert_eq!(fixture.group().members["p"].lease.answered_version, Some(p.version));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
}

#[test]
fn rule_5_joins_and_rejoins_count_as_synchronised() {
    let (mut fixture, mut p, _) = in_correction();
    let join = fixture.request("q").instance("q-1", 1);
    fixture.send(join.clone());
    assert!(has_synchronised(&fixture, "q"), "a join");
    p.epoch = 0;
    p.owned.clear();
    p.heartbeat(&mut fixture);
    assert!(has_synchronised(&fixture, "p"), "a rejoin of the same process");
    let restart = fixture.request("m").instance("m-2", 1);
    fixture.send(restart);
    assert!(has_synchronised(&fixture, "m"), "a restart");
    // The same join again, in a round that has begun anew.
    detect_loss(&mut fixture);
    assert!(!has_synchronised(&fixture, "q"));
    assert_eq!(fixture.send(join).status, Status::Ok, "the sequence is the same: the same answer");
    let join = fixture.request("q").instance("q-1", 2);
    assert_eq!(fixture.send(join).status, Status::Ok);
    assert!(has_synchronised(&fixture, "q"));
    // One that had expired.
    fixture.advance(2 * LEASE);
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    detect_loss(&mut fixture);
    p.epoch = 0;
    p.owned.clear();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(has_synchronised(&fixture, "p"));
}

/// The conditions under which a round ends, all met but for what a test adds.
struct Ending {
    fixture: Fixture,
    p: Client,
    m: Client,
    /// The instant at which the round is one lease old.
    at: rsc_protocol::Timestamp,
}

fn ending() -> Ending {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    heartbeat_until(&mut fixture, at.plus(-1), &mut [&mut p, &mut m]);
    Ending { fixture, p, m, at }
}

#[test]
fn rule_5_a_round_ends_when_it_is_one_lease_old_and_not_a_millisecond_before() {
    let Ending { mut fixture, mut p, mut m, at } = ending();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    fixture.tick();
    assert!(is_correcting(&fixture));
    fixture.now = at;
    // Maintenance ends it before the request is decided.
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
    assert_eq!(m.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn rule_5_maintenance_ends_a_round_before_the_request_is_decided() {
    let (mut fixture, mut former, mut m) = two_members();
    let mut p = Client::with_token("p", "p-2");
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    detect_loss(&mut fixture);
    let at = fixture.now.plus(LEASE);
    heartbeat_until(&mut fixture, at, &mut [&mut p, &mut m]);
    assert!(is_correcting(&fixture));
    former.epoch = 0;
    former.owned.clear();
    let response = former.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::InvalidRequest, "in a round it would be RETRY");
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_a_tick_ends_a_round() {
    let Ending { mut fixture, at, .. } = ending();
    fixture.now = at;
    fixture.tick();
    assert!(!is_correcting(&fixture));
    assert!(matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. }));
}

#[test]
fn rule_5_a_round_without_members_ends_too_and_has_a_deadline() {
    let mut fixture = Fixture::new(4);
    detect_loss(&mut fixture);
    let end = fixture.now.plus(LEASE);
    assert_eq!(fixture.group().next_deadline(&fixture.settings), Some(end));
    fixture.now = end;
    fixture.tick();
    assert!(!is_correcting(&fixture));
    assert_eq!(fixture.group().next_deadline(&fixture.settings), None);
}

#[test]
fn rule_5_the_last_to_synchronise_ends_an_old_round_with_its_own_heartbeat() {
    let (mut fixture, mut p, mut m) = in_correction();
    let send_stale = |fixture: &mut Fixture, m: &mut Client| {
        let request = m.request(fixture, true).version(m.version - 1);
        assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    };
    for _ in 0..8 {
        send_stale(&mut fixture, &mut m);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert!(is_correcting(&fixture), "m has not synchronised");
    assert_eq!(m.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_a_member_that_has_not_synchronised_keeps_the_round_open_until_it_is_fenced() {
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    while fixture.now.plus(3_000) < started.plus(REBALANCE) {
        let request = m.request(&mut fixture, true).version(m.version - 1);
        fixture.send(request);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
        assert!(is_correcting(&fixture));
    }
    fixture.now = started.plus(REBALANCE - 1);
    fixture.tick();
    assert!(is_correcting(&fixture));
    let until = lease_end(&fixture, "m");
    fixture.now = started.plus(REBALANCE);
    fixture.tick();
    let group = fixture.group();
    assert_eq!(group.members["m"].state, MemberState::Fenced);
    assert!(group.holds.iter().all(|hold| hold.member_id == "m" && hold.until == until));
    assert_eq!(group.holds.iter().map(|hold| hold.shard_index).collect::<Vec<_>>(), [2, 3]);
    assert!(!is_correcting(&fixture), "those are ordinary holds");
}

#[test]
fn rule_5_the_rebalance_timeout_of_a_member_is_the_one_it_was_told() {
    let (mut fixture, mut p, mut m) = in_correction();
    fixture.settings.rebalance_timeout_ms = 20_000;
    for _ in 0..10 {
        let request = m.request(&mut fixture, true).version(1);
        assert_eq!(fixture.send(request).status, Status::SyncMetadata);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
}

#[test]
fn rule_5_a_silent_member_keeps_a_round_open_only_until_it_expires() {
    let (mut fixture, mut p, m) = in_correction();
    drop(m);
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    fixture.tick();
    assert_eq!(fixture.group().members["m"].state, MemberState::Expired);
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_a_hold_of_the_round_keeps_it_open() {
    let (mut fixture, mut p, mut m) = in_correction();
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    // A party that may not restart the round: it has begun one before.
    let non_member = fixture.request("s").epoch(9).version(p.version + 5);
    fixture.send(non_member.clone());
    let old_enough = correction(&fixture).requested_at.plus(LEASE);
    heartbeat_until(&mut fixture, old_enough.plus(-1_000), &mut [&mut p, &mut m]);
    fixture.send(non_member.owned(&[3]));
    let until = correction_holds(&fixture, 3)[0].until;
    heartbeat_until(&mut fixture, until.plus(-1), &mut [&mut p, &mut m]);
    assert!(fixture.now > old_enough);
    fixture.tick();
    assert!(is_correcting(&fixture));
    fixture.now = until;
    fixture.tick();
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_an_ordinary_hold_does_not_keep_it_open() {
    let Ending { mut fixture, mut p, mut m, at } = ending();
    // m is fenced by the ownership check: what it may be reading is on hold for a lease.
    m.owned.push(0);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    fixture.now = at;
    let response = p.heartbeat(&mut fixture);
    assert!(!is_correcting(&fixture));
    assert_eq!(
        (response.status, pending(&response)),
        (Status::Ok, vec![2, 3]),
        "they block their own shards"
    );
}

#[test]
fn rule_5_a_revoke_of_its_first_lease_keeps_it_open() {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    for _ in 0..10 {
        for client in [&mut p, &mut m, &mut q] {
            client.heartbeat_draining(&mut fixture);
        }
        fixture.advance(3_000);
    }
    assert!(fixture.now > at && is_correcting(&fixture));
    p.heartbeat(&mut fixture);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
    // m had nothing to give back.
    assert_eq!(fixture.group().members["m"].ownership(), fixture.group().target("m"));
}

#[test]
fn rule_5_a_later_drain_does_not_keep_it_open() {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    while fixture.now <= at {
        let older = m.request(&mut fixture, true).version(1);
        assert_eq!(fixture.send(older).status, Status::SyncMetadata);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    assert!(is_correcting(&fixture));
    p.heartbeat_draining(&mut fixture);
    assert!(fixture.group().members["p"].rebalance_deadline_at.is_some());
    assert_eq!(m.heartbeat_draining(&mut fixture).status, Status::Ok, "p still drains");
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_a_time_jump_ends_no_round() {
    let Ending { mut fixture, mut p, at, .. } = ending();
    fixture.now = at;
    fixture.may_grant = false;
    fixture.tick();
    assert!(is_correcting(&fixture));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    fixture.may_grant = true;
    fixture.tick();
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_nobody_expires_and_nobody_is_fenced_for_slowness_while_the_round_is_young() {
    let (mut fixture, mut p, m) = two_members();
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    p.heartbeat_draining(&mut fixture);
    let deadline = fixture.group().members["p"].rebalance_deadline_at.unwrap();
    while fixture.now.plus(3_000) < deadline {
        fixture.advance(3_000);
        for client in [&mut p, &mut q, &mut m.clone()] {
            client.heartbeat_draining(&mut fixture);
        }
    }
    fixture.advance(1_000);
    detect_loss(&mut fixture);
    fixture.now = fixture.now.plus(LEASE - 1);
    fixture.tick();
    let group = fixture.group();
    assert!(group.members.values().all(|member| member.lease.member_lease_expires_at < fixture.now));
    assert!(fixture.now > deadline);
    assert_eq!(group.live_members().count(), 3);
    fixture.advance(1);
    fixture.tick();
    assert_eq!(fixture.group().live_members().count(), 0, "all of them are silent");
}

#[test]
fn rule_5_an_instance_that_finds_a_young_round_expires_nobody_either() {
    let (mut fixture, _, _) = in_correction();
    // Another instance, in service for long, loads the record.
    fixture.may_expire = true;
    fixture.advance(LEASE - 1);
    fixture.tick();
    assert_eq!(fixture.group().live_members().count(), 2);
}

#[test]
fn rule_5_nobody_is_fenced_by_an_instance_out_of_service() {
    let (mut fixture, mut p, mut m) = in_correction();
    fixture.may_expire = false;
    for _ in 0..30 {
        let request = m.request(&mut fixture, true).version(1);
        fixture.send(request);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert!(fixture.group().members["m"].is_live());
    fixture.may_expire = true;
    fixture.tick();
    assert_eq!(fixture.group().members["m"].state, MemberState::Fenced);
}

#[test]
fn rule_5_the_next_deadline_knows_the_end_of_the_first_lease_and_who_is_not_synchronised() {
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    let next = |fixture: &Fixture| fixture.group().next_deadline(&fixture.settings).unwrap();
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    assert_eq!(next(&fixture), started.plus(LEASE), "leases end later");
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    while fixture.now.plus(3_000) < started.plus(REBALANCE) {
        let request = m.request(&mut fixture, true).version(1);
        fixture.send(request);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert_eq!(next(&fixture), started.plus(REBALANCE), "m is fenced then, though both are heard");
}

#[test]
fn rule_5_a_group_is_not_deleted_in_a_round() {
    let (fixture, _, _) = in_correction();
    let group = fixture.group();
    for force in [false, true] {
        let (code, message) =
            rsc_core::lifecycle::delete(&group, &rsc_core::StoreVersion::default(), fixture.now, force)
                .unwrap_err();
        assert_eq!(code, ErrorCode::MetadataSyncInProgress, "{message}");
    }
}

#[test]
fn rule_5_the_round_of_another_implementation_goes_on() {
    let (mut fixture, mut p, mut m) = two_members();
    let requested_at = fixture.now.plus(-5_000);
    let version = fixture.group().metadata_version;
    rewrite(&mut fixture, |snapshot| {
        snapshot["metadataCorrection"] = json!({
            "targetMetadataVersion": version,
            "observedMetadataVersion": version + 4,
            "requestedAt": requested_at,
            "updatedAt": requested_at,
            "acknowledgedMembers": ["p"],
        });
    });
    let round = correction(&fixture);
    assert_eq!((round.observed_metadata_version, round.requested_at), (version + 4, requested_at));
    assert!(has_synchronised(&fixture, "p"), "acknowledged there");
    assert!(!has_synchronised(&fixture, "m"));
    let older = m.request(&mut fixture, true).version(version - 1);
    assert_eq!(fixture.send(older).status, Status::SyncMetadata);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    heartbeat_until(&mut fixture, requested_at.plus(LEASE), &mut [&mut p, &mut m]);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_an_acknowledgement_in_the_aggregate_is_not_undone_by_a_live_field_without_it() {
    let (mut fixture, mut p, _) = in_correction();
    p.heartbeat(&mut fixture);
    rewrite(&mut fixture, |snapshot| {
        snapshot["metadataCorrection"]["acknowledgedMembers"] = json!(["m", "gone"]);
    });
    assert!(has_synchronised(&fixture, "p") && has_synchronised(&fixture, "m"));
}

#[test]
fn rule_5_an_odd_correction_value_does_not_make_the_group_unreadable() {
    let (mut fixture, mut p, mut m) = two_members();
    fixture.may_expire = true;
    let unchanged = fixture.fields.clone();
    rewrite(&mut fixture, |snapshot| snapshot["metadataCorrection"] = json!(null));
    assert!(!is_correcting(&fixture));
    // A round of which nothing is known but that it is on: it began with the last write at the latest.
    for odd in [
        json!({}),
        json!({"requestedAt": null, "acknowledgedMembers": null, "updatedAt": null,
            "targetMetadataVersion": null, "observedMetadataVersion": null}),
        json!({"holdSetters": null, "reason": "of another implementation"}),
    ] {
        fixture.fields.clone_from(&unchanged);
        rewrite(&mut fixture, |snapshot| snapshot["metadataCorrection"] = odd.clone());
        let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
        assert_eq!(json!(correction(&fixture).requested_at), snapshot["updatedAt"], "{odd}");
        fixture.tick();
        assert_eq!(fixture.group().live_members().count(), 2, "nobody is fenced for it");
        assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    }
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
}

#[test]
fn rule_5_a_correction_value_that_is_no_object_is_not_understood() {
    let (mut fixture, _, _) = two_members();
    for odd in [json!("on"), json!([1]), json!(true), json!({"requestedAt": "yesterday"})] {
        rewrite(&mut fixture, |snapshot| snapshot["metadataCorrection"] = odd);
        let rejected = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap_err();
        assert!(matches!(rejected, rsc_core::LoadError::Snapshot(_)), "{rejected}");
    }
}

#[test]
fn rule_5_a_round_begun_in_a_batch_is_over_for_none_of_its_answers() {
    let (mut fixture, mut p, mut m) = two_members();
    let commands = [
        heartbeat(p.request(&mut fixture, true)),
        Command::LostWrites { observed_metadata_version: 0 },
        heartbeat(m.request(&mut fixture, true)),
    ];
    let statuses: Vec<Status> = fixture
        .run(&commands)
        .into_iter()
        .filter_map(|reply| match reply {
            rsc_core::Reply::Heartbeat(response) => Some(response.status),
            _ => None,
        })
        .collect();
    assert_eq!(statuses, [Status::SyncMetadata, Status::RevokePending]);
}
