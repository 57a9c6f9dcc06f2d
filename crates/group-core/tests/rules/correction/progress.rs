//! How a correction is stored, how members synchronise, and when it ends.

use std::assert_matches;

use crate::support::lost_writes::*;
use crate::support::*;
use rsc_group_core::{Command, WriteKind, load};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{ErrorCode, HeartbeatEpoch, MetadataVersion, Status};
use serde_json::{Value, json};

#[test]
fn uses_shared_field_names() {
    let (mut fixture, mut p, _, _) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    let active = snapshot["metadataCorrection"].as_object().unwrap();
    for name in [
        "targetMetadataVersion",
        "observedMetadataVersion",
        "requestedAt",
        "updatedAt",
        "acknowledgedMembers",
    ] {
        assert!(active.contains_key(name), "{name}: {active:?}");
    }
    assert!(active["requestedAt"].is_string());
    assert_eq!(snapshot["correctionInitiators"][0]["memberId"], "p", "stored outside metadataCorrection");
}

#[test]
fn correction_keeps_metadata_version() {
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
fn acknowledgement_is_lease_only_write() {
    let (mut fixture, mut p, mut m) = in_correction();
    // Responding with SYNC_METADATA also writes only the lease field.
    for client in [&mut p, &mut m] {
        let request = client.request(&mut fixture).version(client.version - 1);
        assert_eq!(fixture.send(request).status, Status::SyncMetadata);
        assert!(fixture.is_lease_only());
    }
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(fixture.is_lease_only());
    assert!(has_synchronised(&fixture, "p") && !has_synchronised(&fixture, "m"));
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    assert!(fixture.is_lease_only());
    // The list in the snapshot is updated by the next metadata change.
    assert_eq!(correction(&fixture).acknowledged_members, Vec::<String>::new());
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    assert_eq!(correction(&fixture).acknowledged_members, ["p", "q"]);
}

#[test]
fn current_version_synchronises_unless_token_differs() {
    let (mut fixture, mut p, _, _) = lost_join();
    p.heartbeat_losing_response(&mut fixture);
    let current = fixture.group().metadata_version;
    let epoch = HeartbeatEpoch::from(fixture.group().members["p"].lease.member_epoch);
    let mut other = p.request(&mut fixture).version(current).epoch(epoch);
    other.metadata_token = Some("divergent-token".to_owned());
    assert_eq!(fixture.send(other).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
    let mut without = p.request(&mut fixture).version(current).epoch(epoch);
    without.metadata_token = None;
    assert_eq!(fixture.send(without).status, Status::RevokePending);
    assert!(has_synchronised(&fixture, "p"));
}

#[test]
fn older_version_or_unissued_epoch_does_not_synchronise() {
    let (mut fixture, mut p, _) = in_correction();
    let older = p.request(&mut fixture).version(p.version - 1);
    assert_eq!(fixture.send(older).status, Status::SyncMetadata);
    let later = p.request(&mut fixture).epoch(p.epoch + 1);
    assert_eq!(fixture.send(later).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
}

#[test]
fn version_of_last_response_synchronises() {
    let (mut fixture, mut p, mut m) = lost_leave();
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].lease.sent_version, Some(p.version));
    // A join bumps the version.
    let earlier = p.version;
    Client::with_token("q", "q-1").heartbeat(&mut fixture);
    assert!(fixture.group().metadata_version > earlier);
    let mut other = p.clone().request(&mut fixture);
    other.metadata_token = Some("divergent-token".to_owned());
    assert_eq!(fixture.send(other).status, Status::SyncMetadata, "the token must match");
    // That response carried the newer version, so the earlier one no longer counts.
    p.sequence += 1;
    let request = p.request(&mut fixture);
    assert_eq!(fixture.send(request).status, Status::SyncMetadata);
    // m has had no response in this correction yet.
    assert_eq!(m.heartbeat(&mut fixture).status, Status::SyncMetadata);
    let earlier = m.version;
    Client::with_token("r", "r-1").heartbeat(&mut fixture);
    assert!(fixture.group().metadata_version > earlier);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
}

#[test]
fn acknowledgement_survives_version_bumps() {
    let (mut fixture, mut p, _) = in_correction();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    for other in ["q", "r"] {
        Client::with_token(other, other).heartbeat(&mut fixture);
    }
    assert!(fixture.group().metadata_version > p.version + 1);
    // The responses with the newer versions are lost.
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.heartbeat_losing_response(&mut fixture).status, Status::RevokePending);
    assert!(has_synchronised(&fixture, "p"));
}

#[test]
fn response_from_earlier_correction_does_not_synchronise() {
    let (mut fixture, mut p, mut m) = in_correction();
    let request = p.request(&mut fixture).version(p.version - 1);
    p.apply(&fixture.send(request));
    let earlier = p.clone();
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
    // p misses a version bump, then a second correction starts.
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    detect_loss(&mut fixture);
    p = Client { sequence: p.sequence, ..earlier };
    assert_eq!(fixture.group().members["p"].lease.sent_version, Some(p.version));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::SyncMetadata);
    assert!(!has_synchronised(&fixture, "p"));
    assert_eq!(p.heartbeat_draining(&mut fixture).status, Status::RevokePending);
}

#[test]
fn joins_count_as_synchronised() {
    let (mut fixture, mut p, _) = in_correction();
    let join = fixture.request("q").instance("q-1", 1);
    fixture.send(join.clone());
    assert!(has_synchronised(&fixture, "q"), "a join");
    p.epoch = HeartbeatEpoch::JOIN;
    p.owned.clear();
    p.heartbeat(&mut fixture);
    assert!(has_synchronised(&fixture, "p"), "a rejoin of the same process");
    let restart = fixture.request("m").instance("m-2", 1);
    fixture.send(restart);
    assert!(has_synchronised(&fixture, "m"), "a restart");
    // A duplicate join after the correction restarts.
    detect_loss(&mut fixture);
    assert!(!has_synchronised(&fixture, "q"));
    assert_eq!(fixture.send(join).status, Status::Ok, "duplicate sequence");
    let join = fixture.request("q").instance("q-1", 2);
    assert_eq!(fixture.send(join).status, Status::Ok);
    assert!(has_synchronised(&fixture, "q"));
    // A rejoin after expiry.
    fixture.advance(2 * LEASE);
    fixture.tick();
    assert_eq!(fixture.group().members["p"].state, MemberState::Expired);
    detect_loss(&mut fixture);
    p.epoch = HeartbeatEpoch::JOIN;
    p.owned.clear();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(has_synchronised(&fixture, "p"));
}

/// A correction that only waits for the last millisecond of its grace period.
struct Ending {
    fixture: Fixture,
    p: Client,
    m: Client,
    /// The end of the grace period.
    at: rsc_protocol::Timestamp,
}

fn ending() -> Ending {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    heartbeat_until(&mut fixture, at.plus(-1), &mut [&mut p, &mut m]);
    Ending { fixture, p, m, at }
}

#[test]
fn ends_exactly_after_grace_period() {
    let Ending { mut fixture, mut p, mut m, at } = ending();
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    fixture.tick();
    assert!(is_correcting(&fixture));
    fixture.now = at;
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
    assert_eq!(m.heartbeat(&mut fixture).status, Status::Ok);
}

#[test]
fn ends_before_request_is_processed() {
    let (mut fixture, mut former, mut m) = two_members();
    let mut p = Client::with_token("p", "p-2");
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    detect_loss(&mut fixture);
    let at = fixture.now.plus(LEASE);
    heartbeat_until(&mut fixture, at, &mut [&mut p, &mut m]);
    assert!(is_correcting(&fixture));
    former.epoch = HeartbeatEpoch::JOIN;
    former.owned.clear();
    let response = former.heartbeat(&mut fixture);
    assert_eq!(response.status, Status::InvalidRequest, "a correction would yield RETRY");
    assert!(!is_correcting(&fixture));
}

#[test]
fn ends_on_tick() {
    let Ending { mut fixture, at, .. } = ending();
    fixture.now = at;
    fixture.tick();
    assert!(!is_correcting(&fixture));
    assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. });
}

#[test]
fn ends_without_members() {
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
fn ends_with_last_acknowledgement() {
    let (mut fixture, mut p, mut m) = in_correction();
    let send_stale = |fixture: &mut Fixture, m: &mut Client| {
        let request = m.request(fixture).version(m.version - 1);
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
fn unsynchronised_member_blocks_end_until_fenced() {
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    while fixture.now.plus(3_000) < started.plus(REBALANCE) {
        let request = m.request(&mut fixture).version(m.version - 1);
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
    assert!(!is_correcting(&fixture), "ordinary holds do not block the end");
}

#[test]
fn uses_timeout_from_members_join() {
    let (mut fixture, mut p, mut m) = in_correction();
    fixture.settings.rebalance_timeout_ms = 20_000;
    for _ in 0..10 {
        let request = m.request(&mut fixture).version(MetadataVersion(1));
        assert_eq!(fixture.send(request).status, Status::SyncMetadata);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
}

#[test]
fn unresponsive_member_blocks_end_until_expired() {
    let (mut fixture, mut p, m) = in_correction();
    drop(m);
    heartbeat_for(&mut fixture, LEASE, &mut [&mut p]);
    fixture.tick();
    assert_eq!(fixture.group().members["m"].state, MemberState::Expired);
    assert!(!is_correcting(&fixture));
}

#[test]
fn members_correction_hold_blocks_end() {
    let (mut fixture, mut p, mut m) = lost_leave();
    for _ in 0..=2 * LEASE / 3_000 {
        p.heartbeat_draining(&mut fixture);
        m.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert!(is_correcting(&fixture) && is_on_hold(&fixture, 3));
    p.heartbeat(&mut fixture);
    assert!(!is_correcting(&fixture));
}

#[test]
fn late_report_of_non_member_does_not_delay_end() {
    let (mut fixture, mut p, mut m) = in_correction();
    // The first request makes this client an initiator, so its later report causes no restart.
    let non_member = fixture.request("s").epoch(HeartbeatEpoch(9)).version(p.version + 5);
    fixture.send(non_member.clone());
    let end = correction(&fixture).requested_at.plus(LEASE);
    heartbeat_until(&mut fixture, end.plus(-1_000), &mut [&mut p, &mut m]);
    fixture.send(non_member.owned(&[3]));
    assert_eq!(correction_holds(&fixture, 3)[0].until, end);
    fixture.now = end;
    fixture.tick();
    assert!(!is_correcting(&fixture));
}

#[test]
fn ordinary_hold_does_not_block_end() {
    let Ending { mut fixture, mut p, mut m, at } = ending();
    // m is fenced for an illegal report, which sets ordinary holds.
    m.owned.push(0);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::FencedMemberEpoch);
    fixture.now = at;
    let response = p.heartbeat(&mut fixture);
    assert!(!is_correcting(&fixture));
    assert_eq!(
        (response.status, pending(&response)),
        (Status::Ok, vec![2, 3]),
        "the held shards stay pending"
    );
}

#[test]
fn revocation_in_grace_period_blocks_end() {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    let mut q = Client::with_token("q", "q-1");
    join_with_share(&mut fixture, &mut q);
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
    // m had nothing to release.
    assert_eq!(fixture.group().members["m"].ownership(), fixture.group().target("m"));
}

#[test]
fn later_revocation_does_not_block_end() {
    let (mut fixture, mut p, mut m) = in_correction();
    let at = fixture.now.plus(LEASE);
    while fixture.now <= at {
        let older = m.request(&mut fixture).version(MetadataVersion(1));
        assert_eq!(fixture.send(older).status, Status::SyncMetadata);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    let mut q = Client::with_token("q", "q-1");
    join_with_share(&mut fixture, &mut q);
    assert!(is_correcting(&fixture));
    p.heartbeat_draining(&mut fixture);
    assert!(fixture.group().members["p"].rebalance_deadline_at.is_some());
    assert_eq!(m.heartbeat_draining(&mut fixture).status, Status::Ok, "p still drains");
    assert!(!is_correcting(&fixture));
}

#[test]
fn clock_jump_blocks_end() {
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
fn grace_period_suspends_expiry_and_fencing() {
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
    assert_eq!(fixture.group().live_members().count(), 0, "all leases have expired");
}

#[test]
fn expiry_grace_period_suspends_sync_timeout() {
    let (mut fixture, mut p, mut m) = in_correction();
    fixture.may_expire = false;
    for _ in 0..30 {
        let request = m.request(&mut fixture).version(MetadataVersion(1));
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
fn next_deadline_includes_grace_period_and_sync_timeout() {
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    let next = |fixture: &Fixture| fixture.group().next_deadline(&fixture.settings).unwrap();
    heartbeat_for(&mut fixture, 6_000, &mut [&mut p, &mut m]);
    assert_eq!(next(&fixture), started.plus(LEASE), "leases end later");
    let (mut fixture, mut p, mut m) = in_correction();
    let started = fixture.now;
    while fixture.now.plus(3_000) < started.plus(REBALANCE) {
        let request = m.request(&mut fixture).version(MetadataVersion(1));
        fixture.send(request);
        p.heartbeat(&mut fixture);
        fixture.advance(3_000);
    }
    assert_eq!(next(&fixture), started.plus(REBALANCE), "m's synchronisation timeout");
}

#[test]
fn blocks_group_deletion() {
    let (fixture, _, _) = in_correction();
    let group = fixture.group();
    for force in [false, true] {
        let error = rsc_group_core::lifecycle::delete(
            &group,
            &rsc_group_core::StoreVersion::default(),
            fixture.now,
            force,
        )
        .unwrap_err();
        assert_eq!(error.code(), ErrorCode::MetadataSyncInProgress, "{error}");
    }
}

#[test]
fn continues_correction_of_other_implementation() {
    let (mut fixture, mut p, mut m) = two_members();
    let requested_at = fixture.now.plus(-5_000);
    let version = fixture.group().metadata_version;
    edit_snapshot(&mut fixture, |snapshot| {
        snapshot["metadataCorrection"] = json!({
            "targetMetadataVersion": version,
            "observedMetadataVersion": version + 4,
            "requestedAt": requested_at,
            "updatedAt": requested_at,
            "acknowledgedMembers": ["p"],
        });
    });
    let active = correction(&fixture);
    assert_eq!((active.observed_metadata_version, active.requested_at), (version + 4, requested_at));
    assert!(has_synchronised(&fixture, "p"), "listed in acknowledgedMembers");
    assert!(!has_synchronised(&fixture, "m"));
    let older = m.request(&mut fixture).version(version - 1);
    assert_eq!(fixture.send(older).status, Status::SyncMetadata);
    assert_eq!(m.heartbeat(&mut fixture).status, Status::RevokePending);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    heartbeat_until(&mut fixture, requested_at.plus(LEASE), &mut [&mut p, &mut m]);
    assert_eq!(p.heartbeat(&mut fixture).status, Status::Ok);
    assert!(!is_correcting(&fixture));
}

#[test]
fn merges_acknowledgements_from_snapshot_and_leases() {
    let (mut fixture, mut p, _) = in_correction();
    p.heartbeat(&mut fixture);
    edit_snapshot(&mut fixture, |snapshot| {
        snapshot["metadataCorrection"]["acknowledgedMembers"] = json!(["m", "gone"]);
    });
    assert!(has_synchronised(&fixture, "p") && has_synchronised(&fixture, "m"));
}

#[test]
fn defaults_missing_correction_fields() {
    let (mut fixture, mut p, mut m) = two_members();
    fixture.may_expire = true;
    let unchanged = fixture.fields.clone();
    edit_snapshot(&mut fixture, |snapshot| snapshot["metadataCorrection"] = json!(null));
    assert!(!is_correcting(&fixture));
    // A missing start time defaults to the last write.
    for odd in [
        json!({}),
        json!({"requestedAt": null, "acknowledgedMembers": null, "updatedAt": null,
            "targetMetadataVersion": null, "observedMetadataVersion": null}),
        json!({"partiesWithHolds": null, "reason": "of another implementation"}),
    ] {
        fixture.fields.clone_from(&unchanged);
        edit_snapshot(&mut fixture, |snapshot| snapshot["metadataCorrection"] = odd.clone());
        let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
        assert_eq!(json!(correction(&fixture).requested_at), snapshot["updatedAt"], "{odd}");
        fixture.tick();
        assert_eq!(fixture.group().live_members().count(), 2, "no member is fenced");
        assert_eq!(p.heartbeat(&mut fixture).status, Status::RevokePending);
    }
    heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
    assert!(!is_correcting(&fixture));
}

#[test]
fn rejects_malformed_correction() {
    let (mut fixture, _, _) = two_members();
    for odd in [json!("on"), json!([1]), json!(true), json!({"requestedAt": "yesterday"})] {
        edit_snapshot(&mut fixture, |snapshot| snapshot["metadataCorrection"] = odd);
        let rejected = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap_err();
        assert_matches!(rejected, rsc_group_core::LoadError::Json { .. }, "{rejected}");
    }
}

#[test]
fn starts_in_middle_of_batch() {
    let (mut fixture, mut p, mut m) = two_members();
    let commands = [
        heartbeat(p.request(&mut fixture)),
        Command::LostWrites { observed_metadata_version: MetadataVersion(0), longest_lease_ms: 0 },
        heartbeat(m.request(&mut fixture)),
    ];
    let statuses: Vec<Status> = fixture
        .run(&commands)
        .into_iter()
        .filter_map(|reply| match reply {
            rsc_group_core::Reply::Heartbeat(response) => Some(response.status),
            _ => None,
        })
        .collect();
    assert_eq!(statuses, [Status::SyncMetadata, Status::RevokePending]);
}
