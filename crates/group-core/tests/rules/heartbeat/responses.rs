//! The fields of heartbeat responses, and when epochs and versions change.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::{Command, Group, Reply, Settings, WriteKind, response_without_group};
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, Status};
use serde_json::{Value, json};

/// One request, response and resulting group for each status.
fn every_status() -> Vec<(HeartbeatRequest, HeartbeatResponse, Group)> {
    type BuildRequest = fn(&mut Fixture, &mut Client) -> HeartbeatRequest;
    let cases: [(Status, BuildRequest); 8] = [
        (Status::Ok, |fixture, p| p.request(fixture)),
        (Status::SyncMetadata, |fixture, p| p.request(fixture).version(MetadataVersion(9_999))),
        (Status::RevokePending, |fixture, p| {
            fixture.run(&[rsc_group_core::Command::LostWrites {
                observed_metadata_version: MetadataVersion(9_999),
                longest_lease_ms: 0,
            }]);
            p.request(fixture)
        }),
        (Status::Retry, |fixture, p| {
            let sequence = p.sequence - 1;
            p.request(fixture).instance("p-1", sequence)
        }),
        (Status::UnknownMemberId, |fixture, p| {
            fixture.request("unknown").epoch(HeartbeatEpoch(3)).version(p.version - 1)
        }),
        (Status::FencedMemberEpoch, |fixture, p| p.request(fixture).instance("p-0", 1)),
        (Status::InvalidRequest, |fixture, p| p.request(fixture).epoch(HeartbeatEpoch(-2))),
        (Status::UnsupportedProtocol, |fixture, p| {
            let mut request = p.request(fixture);
            request.protocol_version = 2;
            request
        }),
    ];
    cases
        .into_iter()
        .map(|(status, build)| {
            let (mut fixture, mut p) = one_settled(2);
            let request = build(&mut fixture, &mut p);
            let response = fixture.send(request.clone());
            assert_eq!(response.status, status, "{response:?}");
            (request, response, fixture.group())
        })
        .collect()
}

#[test]
fn every_status_includes_all_fields() {
    for (_, response, _) in every_status() {
        let json: Value = serde_json::to_value(&response).unwrap();
        for field in [
            "responseTo",
            "status",
            "memberId",
            "memberEpoch",
            "heartbeatIntervalMs",
            "rebalanceTimeoutMs",
            "groupEpoch",
            "assignmentEpoch",
            "metadataVersion",
            "assignment",
            "assignmentLeaseMs",
            "metadataToken",
            "maxWaitMs",
            "reason",
        ] {
            assert!(
                json.get(field).is_some_and(|value| !value.is_null()),
                "{field} of {:?}",
                response.status
            );
        }
        for field in ["assignedShards", "pendingShards", "revokingShards"] {
            assert!(json["assignment"][field].is_array(), "{field} of {:?}", response.status);
        }
        assert_eq!(json["assignment"]["metadataVersion"], json["metadataVersion"], "{:?}", response.status);
    }
}

#[test]
fn includes_request_id_member_and_timing() {
    for (request, response, group) in every_status() {
        assert_eq!((&response.response_to, &response.member_id), (&request.request_id, &request.member_id));
        assert_eq!((response.heartbeat_interval_ms, response.rebalance_timeout_ms), (3_000, 60_000));
        assert_eq!(
            (response.group_epoch, response.assignment_epoch),
            (group.group_epoch, group.assignment_epoch)
        );
        assert_eq!(response.max_wait_ms, 3_000, "one heartbeat interval");
    }
}

#[test]
fn reason_and_lease_depend_on_status() {
    for (_, response, _) in every_status() {
        let extends = matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending);
        assert_eq!(response.reason.is_empty(), response.status == Status::Ok, "{response:?}");
        assert_eq!(response.assignment_lease_ms > 0, extends, "{response:?}");
        assert_eq!(!assigned(&response).is_empty(), extends, "{response:?}");
        assert!(extends || (pending(&response).is_empty() && to_revoke(&response).is_empty()));
    }
}

#[test]
fn rejections_carry_current_version_and_epoch_zero() {
    let mut seen = 0;
    for (_, response, group) in every_status() {
        if matches!(response.status, Status::UnknownMemberId | Status::FencedMemberEpoch) {
            assert_eq!(
                response.metadata_version, group.metadata_version,
                "the client must be able to adopt the stored version"
            );
            assert_eq!(response.metadata_token, group.metadata_token);
            assert_eq!(response.member_epoch, HeartbeatEpoch::JOIN, "the client must rejoin");
            seen += 1;
        }
    }
    assert_eq!(seen, 2);
}

#[test]
fn retry_echoes_request_versions() {
    let (mut fixture, mut p) = one_settled(2);
    let late = p.sequence - 1;
    let mut request = p.request(&mut fixture).version(MetadataVersion(9_999)).instance("p-1", late);
    request.metadata_token = Some("mine".to_owned());
    let response = fixture.send(request);
    assert_eq!(response.status, Status::Retry);
    assert_eq!((response.member_epoch, response.metadata_version), (p.epoch, MetadataVersion(9_999)));
    assert_eq!(
        (response.assignment.metadata_version, response.metadata_token.as_str()),
        (MetadataVersion(9_999), "mine")
    );
}

#[test]
fn ok_includes_lease_version_and_fencing_tokens() {
    let (mut fixture, mut p) = one_settled(2);
    let response = p.heartbeat(&mut fixture);
    let group = fixture.group();
    let lease = &group.members["p"].lease;
    assert_eq!(response.assignment_lease_ms, 13_500);
    assert!(
        lease.member_lease_expires_at
            >= fixture.now.plus(i64::try_from(response.assignment_lease_ms).unwrap())
    );
    assert_eq!(
        (response.metadata_version, &response.metadata_token),
        (group.metadata_version, &group.metadata_token)
    );
    for shard in &response.assignment.assigned_shards {
        assert_eq!(shard.fencing_token, Some(group.fencing_tokens[&shard.shard_index]));
    }
    assert_eq!(response.assignment.assigned_shards.len(), 2);
}

#[test]
fn missing_group_yields_zero_fields() {
    let mut fixture = Fixture::new(1);
    let request = fixture.request("p").epoch(HeartbeatEpoch(7)).version(MetadataVersion(8));
    let response =
        response_without_group(&request, Status::UnknownMemberId, "no such group", &Settings::default());
    let json = serde_json::to_value(&response).unwrap();
    let expected = json!({
        "responseTo": request.request_id, "status": "UNKNOWN_MEMBER_ID", "memberId": "p", "memberEpoch": 0,
        "heartbeatIntervalMs": 3_000, "rebalanceTimeoutMs": 60_000, "groupEpoch": 0, "assignmentEpoch": 0,
        "metadataVersion": 0, "assignmentLeaseMs": 0, "metadataToken": "", "maxWaitMs": 0,
        "reason": "no such group",
        "assignment": {
            "assignedShards": [], "pendingShards": [], "revokingShards": [], "metadataVersion": 0,
        },
    });
    assert_eq!(json, expected);
    let retry = response_without_group(&request, Status::Retry, "busy", &Settings::default());
    assert_eq!(
        (retry.member_epoch, retry.metadata_version),
        (HeartbeatEpoch(7), MetadataVersion(8)),
        "RETRY echoes the request"
    );
    assert_eq!(retry.assignment.metadata_version, MetadataVersion(8));
}

#[test]
fn membership_change_bumps_epochs_and_version() {
    type Change = fn(&mut Fixture, &mut Client);
    let changes: [(&str, Change); 5] = [
        ("join", |fixture, _| {
            Client::new("q", "q-1").heartbeat(fixture);
        }),
        ("supersession", |fixture, _| {
            Client::new("p", "p-2").heartbeat(fixture);
        }),
        ("leave", |fixture, p| {
            let leave = p.request(fixture).epoch(HeartbeatEpoch::LEAVE);
            fixture.send(leave);
        }),
        ("expiry", |fixture, _| {
            fixture.advance(LEASE);
            fixture.tick();
        }),
        ("fencing", |fixture, p| {
            let report = p.request(fixture).owned(&[0, 1, 2]);
            fixture.send(report);
        }),
    ];
    for (what, change) in changes {
        let (mut fixture, mut p) = one_settled(2);
        let before = fixture.group();
        change(&mut fixture, &mut p);
        let after = fixture.group();
        assert!(after.group_epoch > before.group_epoch, "{what}");
        assert_eq!(after.assignment_epoch, after.group_epoch, "{what}");
        assert_eq!(after.metadata_version, before.metadata_version + 1, "{what}");
        assert_ne!(after.metadata_token, before.metadata_token, "{what}: each version has a new token");
        assert_eq!(after.store_revision, before.store_revision + 1, "{what}");
        let write = fixture.last_write().unwrap();
        assert_matches!(write.kind, WriteKind::Full { revision, .. } if revision == after.store_revision);
        assert!(write.history.is_some(), "{what} is observable");
    }
}

#[test]
fn replies_follow_command_order() {
    let (mut fixture, mut p) = one_settled(2);
    let ids = [p.request(&mut fixture), fixture.request("q"), fixture.request("r").epoch(HeartbeatEpoch(5))];
    let mut commands: Vec<Command> = ids.iter().cloned().map(heartbeat).collect();
    commands.insert(1, Command::Tick);
    let replies = fixture.run(&commands);
    let named: Vec<Option<&str>> = replies
        .iter()
        .map(|reply| match reply {
            Reply::Heartbeat(response) => Some(response.response_to.as_str()),
            _ => None,
        })
        .collect();
    let id = |index: usize| Some(ids[index].request_id.as_str());
    assert_eq!(named, [id(0), None, id(1), id(2)]);
}
