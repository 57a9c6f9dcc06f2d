//! Creating and deleting groups.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::lifecycle::{Creation, create, delete};
use rsc_group_core::{Command, Settings, StoreVersion, Tombstone, WriteKind};
use rsc_protocol::admin::GroupState;
use rsc_protocol::{
    Epoch, ErrorCode, GroupKey, HeartbeatEpoch, LiveRevision, MetadataVersion, Status, StoreRevision,
    Timestamp,
};
use serde_json::{Value, json};

fn key() -> GroupKey {
    GroupKey::new("orders", "billing").unwrap()
}

fn create_after(tombstone: Option<&Tombstone>) -> Creation {
    let now = Timestamp::from_millis(START);
    create(&key(), 4, now, "token", tombstone, &Settings::default())
}

fn store_version(fixture: &Fixture) -> StoreVersion {
    rsc_group_core::load(&fixture.key, &fixture.fields, &fixture.settings).unwrap().store_version
}

#[test]
fn creates_empty_group_with_full_write() {
    let Creation { group, write } = create_after(None);
    assert_eq!((group.state, group.shard_count), (GroupState::Empty, 4));
    assert!(group.members.is_empty() && group.targets.is_empty() && group.holds.is_empty());
    assert_eq!((group.group_epoch, group.assignment_epoch), (Epoch(1), Epoch(1)));
    assert_eq!((group.metadata_version, group.metadata_token.as_str()), (MetadataVersion(1), "token"));
    assert_eq!((group.created_at, group.updated_at), (Timestamp::from_millis(START), group.created_at));
    assert_eq!(group.max_routing_cache_ttl_ms, Settings::default().routing_cache_ttl_ms);
    assert_eq!(group.validate(), []);
    let WriteKind::Full { snapshot, revision } = &write.kind else { panic!("{write:?}") };
    assert_eq!(*revision, group.store_revision);
    let snapshot: Value = serde_json::from_str(snapshot).unwrap();
    assert_eq!(snapshot["storeRevision"], json!(revision));
    assert_eq!(
        (&snapshot["streamPrefix"], &snapshot["consumerGroup"]),
        (&json!("orders"), &json!("billing"))
    );
    let history: Value = serde_json::from_str(write.history.as_ref().unwrap()).unwrap();
    assert_eq!(history["transitions"][0]["type"], json!("GROUP_CREATED"));
}

#[test]
fn rejects_joins_until_provisioned() {
    let creation = create_after(None);
    let mut fixture = Fixture::new(4);
    let WriteKind::Full { snapshot, revision } = creation.write.kind else { panic!() };
    fixture.fields.insert("aggregate".to_owned(), snapshot.into_bytes());
    fixture.fields.insert("revision".to_owned(), revision.to_string().into_bytes());
    let join = fixture.request("p");
    assert_eq!(fixture.send(join).status, Status::Retry);
    assert_eq!(fixture.last_write(), None);
    let before = fixture.group();
    fixture.run(&[Command::Provisioned]);
    assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. }, "provisioning is persisted");
    assert_eq!(fixture.group().metadata_version, before.metadata_version, "not visible to clients");
    let join = fixture.request("p");
    assert_eq!(assigned(&fixture.send(join)), [0, 1, 2, 3]);
    fixture.run(&[Command::Provisioned]);
    assert_eq!(fixture.last_write(), None, "idempotent");
}

#[test]
fn recreated_group_starts_above_tombstone() {
    let tombstone = Tombstone {
        stream_prefix: "orders".to_owned(),
        consumer_group: "billing".to_owned(),
        group_epoch: Epoch(40),
        metadata_version: MetadataVersion(70),
        store_revision: StoreRevision(90),
        live_revision: LiveRevision(500),
        deleted_at: Timestamp::from_millis(START + 5_000),
        reading_until: Timestamp::MIN,
    };
    let group = create_after(Some(&tombstone)).group;
    assert!(group.group_epoch > Epoch(40) && group.assignment_epoch == group.group_epoch);
    assert!(group.metadata_version > MetadataVersion(70) && group.store_revision > StoreRevision(90));
    // The clock is behind the deletion time, so the creation time is clamped.
    assert_eq!((group.created_at, group.updated_at), (tombstone.deleted_at, tombstone.deleted_at));
}

#[test]
fn member_of_deleted_group_does_not_trigger_correction() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let old = fixture.group();
    let tombstone = delete(&old, &store_version(&fixture), fixture.now, true).unwrap();
    let creation = create(&key(), 4, fixture.now, "new", Some(&tombstone), &fixture.settings);
    let mut again = Fixture::new(4);
    let WriteKind::Full { snapshot, revision } = creation.write.kind else { panic!() };
    again.fields.insert("aggregate".to_owned(), snapshot.into_bytes());
    again.fields.insert("revision".to_owned(), revision.to_string().into_bytes());
    again.run(&[Command::Provisioned]);
    let request = p.request(&mut again);
    let response = again.send(request);
    assert_eq!(response.status, Status::UnknownMemberId);
    assert!(response.metadata_version > p.version);
    assert_eq!(again.stats.last().unwrap().evidence_of_loss, 0);
    p.apply(&response);
    assert!(p.heartbeat(&mut again).member_epoch > HeartbeatEpoch::from(old.group_epoch));
}

#[test]
fn tombstone_keeps_final_counters() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let leave = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE).owned(&[]);
    fixture.send(leave);
    let (group, version) = (fixture.group(), store_version(&fixture));
    assert!(version.live_revision > LiveRevision(0));
    let tombstone = delete(&group, &version, fixture.now.plus(7), false).unwrap();
    assert_eq!(
        tombstone,
        Tombstone {
            stream_prefix: "orders".to_owned(),
            consumer_group: "billing".to_owned(),
            group_epoch: group.group_epoch,
            metadata_version: group.metadata_version,
            store_revision: group.store_revision,
            live_revision: version.live_revision,
            deleted_at: fixture.now.plus(7),
            reading_until: Timestamp::MIN,
        }
    );
    assert!(tombstone.belongs_to(&group.key));
    let earlier = delete(&group, &version, fixture.now.plus(-60_000), false).unwrap();
    assert_eq!(earlier.deleted_at, group.updated_at, "time does not run backwards");
    // These two groups share a Redis key.
    let colliding =
        Tombstone { stream_prefix: "a:b".to_owned(), consumer_group: "c".to_owned(), ..tombstone };
    assert!(!colliding.belongs_to(&GroupKey::new("a", "b:c").unwrap()));
    assert_eq!(Tombstone::TTL_MS, 86_400_000, "one day");
}

#[test]
fn deleting_with_live_members_requires_force() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let attempt =
        |fixture: &Fixture, force| delete(&fixture.group(), &store_version(fixture), fixture.now, force);
    let error = attempt(&fixture, false).unwrap_err();
    assert_eq!(error.code(), ErrorCode::GroupHasActiveMembers);
    assert!(error.to_string().contains("1 live member") && error.hint().unwrap().contains("force"));
    let leave = p.request(&mut fixture).epoch(HeartbeatEpoch::LEAVE);
    fixture.send(leave);
    assert!(attempt(&fixture, false).is_err(), "LEAVING is live");
    assert!(attempt(&fixture, true).is_ok());
    fixture.advance(LEASE);
    fixture.tick();
    assert!(attempt(&fixture, false).is_ok(), "EXPIRED is not");
}

/// Recreates the group on top of `tombstone`.
fn created_again(old: &Fixture, tombstone: &Tombstone) -> Fixture {
    let creation = create(&key(), 4, old.now, "new", Some(tombstone), &old.settings);
    let mut again = Fixture::new(4);
    again.now = old.now;
    let snapshot = rsc_group_core::encode_snapshot(&creation.group).unwrap();
    let revision = creation.group.store_revision;
    again.fields.insert("aggregate".to_owned(), snapshot.into_bytes());
    again.fields.insert("revision".to_owned(), revision.to_string().into_bytes());
    again.run(&[Command::Provisioned]);
    again
}

#[test]
fn recreated_group_waits_for_old_leases() {
    let mut fixture = Fixture::new(4);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let lease_end = lease_end(&fixture, "p");
    let tombstone = delete(&fixture.group(), &store_version(&fixture), fixture.now, true).unwrap();
    assert_eq!(tombstone.reading_until, lease_end);
    let mut again = created_again(&fixture, &tombstone);
    // The wait carries over through a second deletion.
    let second = delete(&again.group(), &store_version(&again), again.now, false).unwrap();
    assert_eq!(second.reading_until, lease_end);
    let mut m = Client::new("m", "m-1");
    while again.now < lease_end {
        let response = m.heartbeat(&mut again);
        assert_eq!((response.status, assigned(&response), pending(&response).len()), (Status::Ok, vec![], 4));
        again.advance(1_000);
    }
    assert_eq!(assigned(&m.heartbeat(&mut again)), [0, 1, 2, 3]);
    assert_eq!(again.group().grants_from, None);
}

#[test]
fn recreated_group_grants_immediately_without_old_leases() {
    let fixture = Fixture::new(4);
    let tombstone = delete(&fixture.group(), &store_version(&fixture), fixture.now, false).unwrap();
    let mut again = created_again(&fixture, &tombstone);
    assert_eq!(assigned(&Client::new("m", "m-1").heartbeat(&mut again)), [0, 1, 2, 3]);
}

#[test]
fn sanitises_corrupt_tombstone() {
    let far = Timestamp::from_millis(i64::MAX);
    let tombstone = Tombstone {
        group_epoch: Epoch(1 << 62),
        metadata_version: MetadataVersion(u64::MAX),
        store_revision: StoreRevision(1 << 62),
        live_revision: LiveRevision(u64::MAX),
        deleted_at: far,
        reading_until: far,
        ..Tombstone::default()
    };
    let fixture = Fixture::new(4);
    let again = created_again(&fixture, &tombstone);
    let group = again.group();
    assert!(group.updated_at <= fixture.now.plus(3_600_000), "an hour ahead at most");
    assert!(group.grants_from.is_none_or(|from| from <= fixture.now.plus(3_600_000)));
    assert_eq!((group.group_epoch, group.metadata_version), (Epoch(1), MetadataVersion(1)));
}
