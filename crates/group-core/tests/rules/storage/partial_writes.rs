//! Deltas and the changelog. In addition, `Fixture::run` repeats every test with partial writes.

use std::assert_matches;

use crate::support::*;
use rsc_group_core::{Command, LoadError, PartialWrites, RawFields, Settings, WriteKind, load};
use serde_json::{Value, json};

/// Eight converged members with four shards each, with partial writes enabled.
fn large() -> Fixture {
    let mut fixture = Fixture::new(32);
    let joins: Vec<_> = (0..8).map(|number| heartbeat(fixture.request(&format!("m{number}")))).collect();
    fixture.run(&joins);
    for number in 0..8 {
        let member = format!("m{number}");
        let (epoch, version) = (fixture.group().group_epoch, fixture.group().metadata_version);
        let shards: Vec<u32> = fixture.group().target(&member).iter().collect();
        let request = fixture.request(&member).epoch(epoch.into()).version(version).owned(&shards);
        fixture.send(request);
    }
    fixture.settings.partial_writes = PartialWrites::new(8);
    fixture
}

#[derive(Clone, Copy, PartialEq)]
enum FirstShard {
    Draining,
    Owned,
}

/// Sends a heartbeat that reports the member's target shards.
fn report(fixture: &mut Fixture, member: &str, first_shard: FirstShard) {
    let drains = first_shard == FirstShard::Draining;
    let (epoch, version) = (fixture.group().group_epoch, fixture.group().metadata_version);
    let mut shards: Vec<u32> = fixture.group().target(member).iter().collect();
    let draining: Vec<u32> = drains.then(|| shards.remove(0)).into_iter().collect();
    let request = fixture.request(member).epoch(epoch.into()).version(version);
    fixture.send(request.owned(&shards).draining(&draining));
}

fn fields_of_members(fields: &RawFields) -> Vec<&str> {
    fields.keys().filter_map(|field| field.strip_prefix("member:")).collect()
}

fn layout(fixture: &Fixture) -> &[u8] {
    &fixture.fields["layoutVersion"]
}

#[test]
fn large_group_writes_only_changed_member() {
    let mut fixture = large();
    let snapshot = fixture.fields["aggregate"].clone();
    report(&mut fixture, "m3", FirstShard::Draining);
    let Some(WriteKind::Partial { group, members, revision, .. }) = fixture.last_write().map(|it| &it.kind)
    else {
        panic!("{:?}", fixture.last_write())
    };
    assert_eq!(*revision, fixture.group().store_revision);
    let ids: Vec<&str> = members.iter().map(|(id, _)| id.as_str()).collect();
    assert_eq!(ids, ["m3"]);
    assert!(group.len() + members[0].1.len() < snapshot.len() / 3, "{group} {members:?}");
    assert_eq!(fixture.fields["aggregate"], snapshot);
    assert_eq!((layout(&fixture), fields_of_members(&fixture.fields)), (&b"3"[..], vec!["m3"]));
    assert_eq!(fixture.group().members["m3"].revoking.len(), 1);

    // A lease-only write keeps the storage format.
    fixture.advance(1_000);
    report(&mut fixture, "m3", FirstShard::Draining);
    assert!(fixture.is_lease_only());
    assert_eq!(layout(&fixture), b"3");
}

#[test]
fn six_shards_count_as_one_member() {
    let mut fixture = large();
    fixture.settings.partial_writes = PartialWrites::new(8 + 32 / 6);
    report(&mut fixture, "m3", FirstShard::Draining);
    assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Partial { .. });
}

#[test]
fn small_group_writes_snapshot() {
    let mut fixture = large();
    fixture.settings.partial_writes = PartialWrites::new(14);
    report(&mut fixture, "m3", FirstShard::Draining);
    assert_matches!(fixture.last_write().unwrap().kind, WriteKind::Full { .. });
    fixture.settings.partial_writes = PartialWrites::new(0);
    report(&mut fixture, "m3", FirstShard::Owned);
    assert_matches!(
        fixture.last_write().unwrap().kind,
        WriteKind::Full { .. },
        "partial writes are disabled"
    );
    assert_eq!(layout(&fixture), b"2");
}

#[test]
fn compacts_large_delta_into_snapshot() {
    let mut fixture = large();
    for member in ["m1", "m2", "m3", "m1"] {
        report(&mut fixture, member, FirstShard::Draining);
        report(&mut fixture, member, FirstShard::Owned);
        assert_eq!(layout(&fixture), b"3");
    }
    assert_eq!(fields_of_members(&fixture.fields), ["m1", "m2", "m3"]);
    report(&mut fixture, "m5", FirstShard::Draining);
    assert_eq!((layout(&fixture), fields_of_members(&fixture.fields)), (&b"2"[..], vec![]));
    assert!(!fixture.fields.contains_key("group"));
    let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    assert_eq!(snapshot["storeRevision"], fixture.group().store_revision.0);
    assert_eq!(snapshot["members"]["m5"]["revoking"].as_array().unwrap().len(), 1);

    report(&mut fixture, "m5", FirstShard::Owned);
    fixture.settings.partial_writes = PartialWrites::new(0);
    report(&mut fixture, "m6", FirstShard::Draining);
    assert_eq!(fields_of_members(&fixture.fields), [""; 0], "disabling partial writes removes the delta");
}

#[test]
fn delta_adds_and_removes_members() {
    let mut fixture = Fixture::new(4);
    fixture.settings.partial_writes = PartialWrites { from_members: 1, one_in: 1 };
    for member in ["a", "b", "c"] {
        let join = fixture.request(member);
        fixture.send(join);
    }
    fixture.advance(LEASE + 1);
    fixture.tick();
    let join = fixture.request("d");
    fixture.send(join);
    fixture.advance(RETENTION - LEASE);
    let cached = fixture.group();
    let d = &cached.members["d"];
    let request = fixture.request("d").epoch(d.lease.member_epoch.into()).version(cached.metadata_version);
    let shards: Vec<u32> = d.granted.keys().copied().collect();
    fixture.send(request.owned(&shards));
    fixture.advance(LEASE);
    fixture.run(&[Command::Tick]);
    let left: Vec<_> = fixture.group().members.keys().cloned().collect();
    assert_eq!(left, ["d"], "the others were pruned");
}

/// Returns the load error after `change` corrupts a group with a delta.
fn rejected(change: impl FnOnce(&mut RawFields)) -> LoadError {
    let mut fixture = large();
    report(&mut fixture, "m1", FirstShard::Draining);
    report(&mut fixture, "m2", FirstShard::Draining);
    change(&mut fixture.fields);
    load(&fixture.key, &fixture.fields, &Settings::default()).expect_err("corruption must be detected")
}

fn edit(fields: &mut RawFields, field: &str, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&fields[field]).unwrap();
    change(&mut value);
    fields.insert(field.to_owned(), value.to_string().into_bytes());
}

#[test]
fn rejects_inconsistent_delta() {
    for error in [
        rejected(|fields| drop(fields.remove("member:m1"))),
        rejected(|fields| edit(fields, "member:m1", |it| it["storeRevision"] = json!(1_000))),
        rejected(|fields| edit(fields, "group", |it| drop(it["checksum"].take()))),
        rejected(|fields| edit(fields, "aggregate", |it| it["storeRevision"] = json!(2))),
    ] {
        assert_matches!(error, LoadError::DeltaChecksum, "{error}");
    }
    for name in ["member:m1", "group"] {
        let error = rejected(|fields| drop(fields.insert(name.to_owned(), b"{".to_vec())));
        assert_matches!(&error, LoadError::Json { field, .. } if field == name, "{error}");
    }
    let error = rejected(|fields| edit(fields, "group", |it| it["consumerGroup"] = json!("x")));
    assert_matches!(error, LoadError::ForeignDelta, "{error}");
    let error = rejected(|fields| drop(fields.remove("group")));
    assert_matches!(error, LoadError::MissingField("group"), "{error}");
    let error = rejected(|fields| drop(fields.insert("revision".to_owned(), b"3".to_vec())));
    assert_matches!(error, LoadError::RevisionMismatch { .. }, "{error}");
    let error = rejected(|fields| edit(fields, "member:m1", |it| it["member"]["memberId"] = json!("m2")));
    assert_matches!(error, LoadError::MemberIdMismatch { .. }, "{error}");
    // A reader that ignores the delta must also reject the hash.
    let error = rejected(|fields| drop(fields.insert("layoutVersion".to_owned(), b"2".to_vec())));
    assert_matches!(error, LoadError::RevisionMismatch { .. }, "{error}");
}

#[test]
fn ignores_member_field_older_than_snapshot() {
    let mut fixture = large();
    report(&mut fixture, "m1", FirstShard::Draining);
    let left = fixture.fields["member:m1"].clone();
    fixture.settings.partial_writes = PartialWrites::new(0);
    report(&mut fixture, "m1", FirstShard::Owned);
    fixture.fields.insert("member:m1".to_owned(), left);
    assert!(fixture.group().members["m1"].revoking.is_empty());
    fixture.settings.partial_writes = PartialWrites::new(8);
    report(&mut fixture, "m2", FirstShard::Draining);
    assert_eq!(layout(&fixture), b"3");
    assert!(fixture.group().members["m1"].revoking.is_empty());
}

#[test]
fn peer_catches_up_from_changelog() {
    let mut fixture = large();
    let before = fixture.peer_catch_ups;
    for index in 0..12 {
        fixture.advance(1_000);
        let first_shard = if index % 2 == 0 { FirstShard::Draining } else { FirstShard::Owned };
        report(&mut fixture, ["m1", "m2", "m3"][index % 3], first_shard);
    }
    // `Fixture::run` compares each catch-up with a full load.
    assert!(fixture.peer_catch_ups >= before + 3, "{} of 4 times", fixture.peer_catch_ups - before);
}

#[test]
fn changed_member_deadline_shortens_idle_time() {
    let mut fixture = large();
    report(&mut fixture, "m3", FirstShard::Draining);
    let (group, write) = (fixture.group(), fixture.last_write().unwrap());
    let lease_end = group.members["m3"].lease.member_lease_expires_at;
    let idle_until = |until| group.idle_until_after(until, write.changed_members()?, &fixture.settings);
    assert_eq!(idle_until(lease_end.plus(1)), Some(lease_end));
    assert_eq!(idle_until(lease_end.plus(-1)), Some(lease_end.plus(-1)), "an earlier deadline is kept");
}
