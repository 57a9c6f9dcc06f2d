//! Metadata written by other implementations of the protocol, without our optional fields.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::{Command, Grant, RawFields, Termination, WriteKind};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::{
    Epoch, HeartbeatEpoch, HeartbeatRequest, MetadataVersion, Status, StoreRevision, Timestamp,
};
use serde_json::{Value, json};

const VERSION: MetadataVersion = MetadataVersion(41);

fn shard_list(shards: &[u32]) -> Value {
    shards.iter().map(|shard| json!({ "shardIndex": shard })).collect()
}

fn member(id: &str, current: &[u32]) -> Value {
    let last_heartbeat = Timestamp::from_millis(START);
    json!({
        "memberId": id, "memberName": null, "state": "ACTIVE", "memberEpoch": 12, "metadataVersion": VERSION,
        "runtimeMaxConcurrency": 8, "activeConsumerWorkers": 2, "currentAssignment": shard_list(current),
        "revoking": [], "lastHeartbeatAt": last_heartbeat, "memberLeaseExpiresAt": last_heartbeat.plus(LEASE),
        "rebalanceTimeoutMs": 60_000, "rebalanceDeadlineAt": null, "shardProgress": null,
        "zone": "eu-west-1b",
    })
}

/// Two members, a with 0 and 1, b with 2 and 3, converged.
fn foreign_snapshot() -> Value {
    json!({
        "streamPrefix": "orders", "consumerGroup": "billing", "schemaVersion": 1, "storeRevision": 7,
        "groupEpoch": 12, "metadataVersion": VERSION, "assignmentEpoch": 12, "state": "STABLE", "shardCount": 4,
        "members": { "a": member("a", &[0, 1]), "b": member("b", &[2, 3]) },
        "targetAssignments": { "a": shard_list(&[0, 1]), "b": shard_list(&[2, 3]) },
        "migrations": {}, "activeReshardingId": null, "metadataCorrection": null,
        "createdAt": "2027-01-15T07:00:00Z", "updatedAt": Timestamp::from_millis(START),
        "labels": { "team": "payments" },
    })
}

fn fixture_with(snapshot: &Value) -> Fixture {
    let mut fixture = Fixture::new(1);
    fixture.fields = RawFields::from([
        ("aggregate".to_owned(), snapshot.to_string().into_bytes()),
        ("revision".to_owned(), b"7".to_vec()),
        ("schemaVersion".to_owned(), b"1".to_vec()),
        ("layoutVersion".to_owned(), b"1".to_vec()),
        ("updatedAt".to_owned(), snapshot["updatedAt"].as_str().unwrap().as_bytes().to_vec()),
    ]);
    fixture.advance(1_000);
    fixture
}

/// Returns a fixture with an edited snapshot.
fn edited(edit: impl FnOnce(&mut Value)) -> Fixture {
    let mut snapshot = foreign_snapshot();
    edit(&mut snapshot);
    fixture_with(&snapshot)
}

fn steady(fixture: &mut Fixture, id: &str, owned: &[u32]) -> HeartbeatRequest {
    fixture.request(id).epoch(HeartbeatEpoch(12)).version(VERSION).owned(owned)
}

#[test]
fn defaults_optional_fields() {
    let group = fixture_with(&foreign_snapshot()).group();
    assert_eq!(
        (group.store_revision, group.group_epoch, group.metadata_version),
        (StoreRevision(7), Epoch(12), VERSION)
    );
    assert_eq!((group.state, group.metadata_token.as_str()), (GroupState::Stable, ""));
    assert!(group.holds.is_empty() && group.fencing_tokens.is_empty() && !group.provisioning_pending);
    assert_eq!(group.max_routing_cache_ttl_ms, 30_000);
    let a = &group.members["a"];
    assert_eq!(a.lease.confirmed_member_epoch, a.lease.member_epoch);
    let grant = Grant { metadata_version: VERSION, revoked: false };
    assert_eq!(
        a.granted.iter().collect::<Vec<_>>(),
        [(&0, &grant), (&1, &grant)],
        "grants take the snapshot's version"
    );
    assert_eq!(a.lease.member_lease_expires_at, Timestamp::from_millis(START + LEASE));
    assert!(group.validate().is_empty());
}

#[test]
fn serves_group_without_disruption() {
    let mut fixture = fixture_with(&foreign_snapshot());
    for (id, owned) in [("a", [0, 1]), ("b", [2, 3])] {
        let request = steady(&mut fixture, id, &owned);
        let response = fixture.send(request);
        assert_eq!((response.status, response.member_epoch), (Status::Ok, HeartbeatEpoch(12)));
        assert_eq!((assigned(&response), response.metadata_version), (owned.to_vec(), VERSION));
        assert_eq!(fixture.is_lease_only(), id == "b", "only the first write stores the adopted group");
    }
    let mut c = Client::new("c", "c-1");
    assert_eq!(pending(&c.heartbeat(&mut fixture)).len(), 1);
    let request = steady(&mut fixture, "b", &[2, 3]);
    let drained = to_revoke(&fixture.send(request));
    assert_eq!(drained.len() + 2, 3);
}

#[test]
fn assumes_free_target_shards_are_granted() {
    // b has only reported 2, but a response granting 3 may be in transit.
    let mut fixture = edited(|group| group["members"]["b"]["currentAssignment"] = shard_list(&[2]));
    assert!(fixture.group().members["b"].owns(3));
    let leave = steady(&mut fixture, "b", &[]).epoch(HeartbeatEpoch::LEAVE);
    let response = fixture.send(leave.version(VERSION - 1).owned(&[2]));
    assert_eq!(to_revoke(&response), [2, 3], "an older report cannot release 3");
    // No grant is assumed for a shard that another member is draining.
    let fixture = edited(|group| {
        group["members"]["a"]["revoking"] =
            json!([{ "shard": { "shardIndex": 3 }, "state": "DRAINING", "inFlight": 1 }]);
        group["members"]["a"]["rebalanceDeadlineAt"] = json!(Timestamp::from_millis(START + 5_000));
        group["members"]["b"]["currentAssignment"] = shard_list(&[2]);
    });
    let group = fixture.group();
    assert!(!group.members["b"].owns(3) && group.members["a"].owns(3));
    assert_eq!(group.validate(), []);
}

#[test]
fn grants_without_version_use_snapshot_version() {
    let fixture = edited(|group| group["members"]["b"]["grantedAssignment"] = shard_list(&[3]));
    let b = &fixture.group().members["b"];
    let grant = Grant { metadata_version: VERSION, revoked: false };
    assert_eq!(b.granted.iter().collect::<Vec<_>>(), [(&3, &grant)]);
    assert_eq!(b.ownership().iter().collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn defaults_null_and_absent_fields() {
    let nullable = ["metadataToken", "state", "members", "targetAssignments", "holds", "fencingTokens"];
    let nullable = nullable.into_iter().chain(["maxRoutingCacheTtlMs", "migrations", "activeReshardingId"]);
    for field in nullable.chain(["metadataCorrection", "createdAt", "updatedAt", "provisioningPending"]) {
        for null in [true, false] {
            let mut value = foreign_snapshot();
            if field == "members" {
                value["targetAssignments"] = Value::Null;
            }
            let object = value.as_object_mut().unwrap();
            object.remove(field);
            if null {
                object.insert(field.to_owned(), Value::Null);
            }
            let mut fixture = fixture_with(&foreign_snapshot());
            fixture.fields.insert("aggregate".to_owned(), value.to_string().into_bytes());
            let group = fixture.group();
            assert_eq!((group.metadata_version, group.shard_count), (VERSION, 4), "{field} null: {null}");
        }
    }
    let member_fields = ["memberName", "confirmedMemberEpoch", "metadataVersion", "runtimeMaxConcurrency"];
    let more =
        ["activeConsumerWorkers", "currentAssignment", "grantedAssignment", "revoking", "shardProgress"];
    let times = ["lastHeartbeatAt", "memberLeaseExpiresAt", "memberLeaseTtlMs", "rebalanceTimeoutMs"];
    let ours =
        ["rebalanceDeadlineAt", "instanceId", "sequence", "superseded", "joinRequestId", "hasHeartbeat"];
    for field in member_fields.into_iter().chain(more).chain(times).chain(ours) {
        let fixture = edited(|group| group["members"]["a"][field] = Value::Null);
        assert!(fixture.group().members["a"].is_live(), "{field}");
        let fixture = edited(|group| {
            group["members"]["a"].as_object_mut().unwrap().remove(field);
        });
        assert!(fixture.group().members["a"].is_live(), "{field}");
    }
}

#[test]
fn preserves_unknown_fields() {
    let mut fixture = edited(|group| {
        group["migrations"] = json!({ "reshard-1": { "state": "DEPRECATED", "toShardCount": 4 } });
    });
    for id in ["c", "d"] {
        Client::new(id, id).heartbeat(&mut fixture);
        assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. });
    }
    // They also survive a member's restart.
    Client::new("a", "a-2").heartbeat(&mut fixture);
    let stored: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    assert_eq!(stored["labels"], json!({ "team": "payments" }));
    assert_eq!(stored["members"]["b"]["zone"], json!("eu-west-1b"));
    assert_eq!(stored["members"]["a"]["zone"], json!("eu-west-1b"));
    assert_eq!(stored["members"]["c"].get("zone"), None);
    assert_eq!(stored["migrations"]["reshard-1"]["toShardCount"], json!(4));
    assert_eq!(stored["createdAt"], json!("2027-01-15T07:00:00.000Z"));
    assert_eq!(fixture.fields["layoutVersion"], b"2");
}

#[test]
fn writes_all_fields_of_shared_format() {
    let mut fixture = fixture_with(&foreign_snapshot());
    Client::new("c", "c-1").heartbeat(&mut fixture);
    let stored: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    for field in foreign_snapshot().as_object().unwrap().keys() {
        assert!(stored.get(field).is_some(), "{field}");
    }
    let written = &stored["members"]["c"];
    let shared = foreign_snapshot()["members"]["a"].as_object().unwrap().clone();
    for field in shared.keys().filter(|field| *field != "zone") {
        assert!(written.get(field).is_some(), "{field}");
    }
    assert!(written.get("grantedAssignment").is_some());
    assert_eq!(
        stored["targetAssignments"]["c"][0].as_object().unwrap().keys().collect::<Vec<_>>(),
        ["shardIndex"]
    );
    assert_eq!(stored["schemaVersion"], json!(4));
    assert_eq!(stored["storeRevision"], json!(8));
    let instant = stored["members"]["c"]["memberLeaseExpiresAt"].as_str().unwrap();
    assert!(instant.ends_with('Z') && instant.contains('T'), "ISO-8601 UTC: {instant}");
}

#[test]
fn completes_interrupted_assignment() {
    // The writer crashed between the membership change and the assignment.
    for command in [true, false] {
        let mut fixture = edited(|group| {
            group["groupEpoch"] = json!(13);
            group["state"] = json!("ASSIGNING");
        });
        assert_eq!(fixture.group().state, GroupState::Assigning);
        if command {
            fixture.run(&[Command::Tick]);
        } else {
            let request = steady(&mut fixture, "a", &[0, 1]);
            assert_eq!(fixture.send(request).assignment_epoch, Epoch(13));
        }
        let group = fixture.group();
        assert_eq!((group.assignment_epoch, group.state), (Epoch(13), GroupState::Stable));
        assert_eq!(group.metadata_version, VERSION + 1);
    }
}

#[test]
fn recomputes_invalid_targets() {
    let illegal: [(&str, Value); 7] = [
        ("a shard twice, another not at all", json!({ "a": shard_list(&[0, 1]), "b": shard_list(&[1, 2]) })),
        ("a shard twice", json!({ "a": shard_list(&[0, 1, 2]), "b": shard_list(&[2, 3]) })),
        ("one outside of the read set", json!({ "a": shard_list(&[0, 1]), "b": shard_list(&[2, 4]) })),
        ("one missing", json!({ "a": shard_list(&[0, 1]), "b": shard_list(&[2]) })),
        ("a member missing", json!({ "a": shard_list(&[0, 1, 2, 3]) })),
        (
            "an unknown member",
            json!({ "a": shard_list(&[0, 1]), "b": shard_list(&[2]), "c": shard_list(&[3]) }),
        ),
        ("none at all", Value::Null),
    ];
    for (what, targets) in illegal {
        let mut fixture = edited(|group| group["targetAssignments"] = targets);
        fixture.tick();
        let group = fixture.group();
        let named: Vec<u32> = group.targets.values().flat_map(rsc_group_core::ShardSet::iter).collect();
        assert_eq!(named.len(), 4, "{what}: {named:?}");
        assert!(group.metadata_version > VERSION && group.group_epoch == group.assignment_epoch, "{what}");
    }
}

#[test]
fn adds_stable_missing_rebalance_deadline() {
    let mut fixture = edited(|group| {
        group["members"]["a"]["currentAssignment"] = shard_list(&[0, 1, 2]);
        group["members"]["b"]["currentAssignment"] = shard_list(&[3]);
    });
    let stored = Timestamp::from_millis(START);
    let deadline = stored.plus(REBALANCE);
    while fixture.now < deadline {
        for (id, owned) in [("a", vec![0, 1, 2]), ("b", vec![3])] {
            let request = steady(&mut fixture, id, &owned).version(fixture.group().metadata_version);
            assert_eq!(fixture.send(request).status, Status::Ok);
        }
        assert_eq!(fixture.group().members["a"].rebalance_deadline_at, Some(deadline));
        fixture.advance(3_000);
    }
    fixture.tick();
    assert_eq!(fixture.group().members["a"].termination, Some(Termination::RebalanceTimeout));
}

#[test]
fn clears_obsolete_rebalance_deadline() {
    let mut fixture = edited(|group| {
        group["members"]["a"]["rebalanceDeadlineAt"] = json!(Timestamp::from_millis(START + 500));
    });
    fixture.tick();
    assert_eq!(fixture.group().members["a"].state, MemberState::Active);
    assert_eq!(fixture.group().members["a"].rebalance_deadline_at, None);
}

#[test]
fn frees_shards_of_terminated_member() {
    let mut fixture = edited(|group| {
        group["members"]["b"]["state"] = json!("EXPIRED");
        group["targetAssignments"] = json!({ "a": shard_list(&[0, 1, 2, 3]) });
    });
    assert!(fixture.group().members["b"].owns_nothing());
    assert_eq!(fixture.group().validate(), []);
    let request = steady(&mut fixture, "a", &[0, 1]);
    assert_eq!(assigned(&fixture.send(request)), [0, 1, 2, 3]);
    // A missing termination time defaults to the lease expiry.
    let terminated = fixture.group().members["b"].terminated_at;
    assert_eq!(terminated, Some(Timestamp::from_millis(START + LEASE)));
}

#[test]
fn accepts_flat_revoking_entry_and_raises_group_epoch() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let mut snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    snapshot["members"]["p"]["revoking"] = json!([{"shardIndex": 1}]);
    snapshot["assignmentEpoch"] = json!(77);
    fixture.fields.insert("aggregate".to_owned(), snapshot.to_string().into_bytes());
    let group = fixture.group();
    assert!(group.members["p"].revoking.contains_key(&1));
    assert_eq!(
        (group.group_epoch, group.assignment_epoch),
        (Epoch(77), Epoch(77)),
        "the group epoch is at least the assignment epoch"
    );
}

#[test]
fn first_lease_renewal_stores_the_adopted_group_in_full() {
    let mut fixture = fixture_with(&foreign_snapshot());
    let adopted = fixture.group().ordering;
    let request = steady(&mut fixture, "a", &[0, 1]);
    assert_eq!(fixture.send(request).metadata_version, VERSION);
    assert_eq!(fixture.fields["schemaVersion"], b"4");
    assert_eq!(snapshot(&fixture)["ordering"], json!(adopted));
}
