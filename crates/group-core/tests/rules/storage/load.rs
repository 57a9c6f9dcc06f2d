//! Validation on load, and merging of lease fields.

use std::assert_matches;

use crate::support::lost_writes::{heartbeat_for, heartbeat_until};
use crate::support::*;
use proptest::prelude::*;
use rsc_group_core::{LoadError, Settings, StoreVersion, load, read_version};
use rsc_protocol::{GroupKey, LiveRevision, Status};
use serde_json::{Value, json};

fn edit_lease(fixture: &mut Fixture, id: &str, edit: impl FnOnce(&mut Value)) {
    let mut lease: Value = serde_json::from_slice(&fixture.fields[&format!("live:{id}")]).unwrap();
    edit(&mut lease);
    set_field(&mut fixture.fields, &format!("live:{id}"), lease);
}

fn load_error(fixture: &Fixture) -> LoadError {
    match load(&fixture.key, &fixture.fields, &fixture.settings) {
        Ok(loaded) => panic!("expected a load error: {loaded:?}"),
        Err(error) => error,
    }
}

fn loads(fixture: &Fixture) -> bool {
    load(&fixture.key, &fixture.fields, &fixture.settings).is_ok()
}

#[test]
fn rejects_unsupported_schema() {
    for found in ["0", "5", "1.0", "", "one"] {
        let (mut fixture, _) = one_settled(2);
        set_field(&mut fixture.fields, "schemaVersion", found);
        assert_matches!(load_error(&fixture), LoadError::Schema { found: actual } if actual == found);
    }
    let (mut fixture, _) = one_settled(2);
    edit_snapshot(&mut fixture, |snapshot| snapshot["schemaVersion"] = json!(5));
    assert_matches!(load_error(&fixture), LoadError::Schema { found } if found == "5");
    // A newer schema is reported as such even if it does not parse.
    edit_snapshot(&mut fixture, |snapshot| snapshot["members"] = json!("elsewhere"));
    assert_matches!(load_error(&fixture), LoadError::Schema { found } if found == "5");
}

#[test]
fn rejects_schemas_between_the_supported_ones() {
    for schema in 2..=3 {
        let (mut fixture, _) = one_settled(2);
        edit_snapshot(&mut fixture, |snapshot| snapshot["schemaVersion"] = json!(schema));
        assert_matches!(load_error(&fixture), LoadError::Schema { found } if found == schema.to_string());
        set_field(&mut fixture.fields, "schemaVersion", schema);
        assert_matches!(load_error(&fixture), LoadError::Schema { found } if found == schema.to_string());
        let snapshot_len = fixture.fields["aggregate"].len() as u64;
        assert_eq!(rsc_group_core::load_routing(&fixture.fields, snapshot_len), None);
    }
}

#[test]
fn rejects_current_schema_without_ordering() {
    let (mut fixture, _) = one_settled(2);
    edit_snapshot(&mut fixture, |snapshot| drop(snapshot["ordering"].take()));
    assert_matches!(load_error(&fixture), LoadError::MissingField("ordering"));
}

#[test]
fn rejects_unsupported_layout() {
    for layout in [None, Some("1"), Some("2")] {
        let (mut fixture, _) = one_settled(2);
        fixture.fields.remove("layoutVersion");
        if let Some(layout) = layout {
            set_field(&mut fixture.fields, "layoutVersion", layout);
        }
        assert!(loads(&fixture), "{layout:?}");
    }
    let (mut fixture, _) = one_settled(2);
    set_field(&mut fixture.fields, "layoutVersion", 4);
    assert_matches!(load_error(&fixture), LoadError::StorageFormat { found: 4 });
    set_field(&mut fixture.fields, "layoutVersion", "two");
    assert_matches!(load_error(&fixture), LoadError::NotANumber("layoutVersion"));
}

#[test]
fn rejects_revision_mismatch() {
    let (mut fixture, _) = one_settled(2);
    let store_revision = fixture.group().store_revision;
    for revision in [store_revision - 1, store_revision + 1] {
        set_field(&mut fixture.fields, "revision", revision);
        assert_matches!(load_error(&fixture), LoadError::RevisionMismatch { revision: field, store_revision: stored }
            if (field, stored) == (revision, store_revision));
    }
    for broken in ["", "-1", "many"] {
        set_field(&mut fixture.fields, "revision", broken);
        assert_matches!(load_error(&fixture), LoadError::NotANumber("revision"), "{broken}");
    }
    fixture.fields.remove("revision");
    assert_matches!(load_error(&fixture), LoadError::MissingField("revision"));
}

#[test]
fn rejects_malformed_snapshot() {
    let whole = one_settled(2).0.fields["aggregate"].clone();
    let broken: [&[u8]; 6] = [b"", b"{", b"null", b"[]", b"{}", &whole[..whole.len() / 2]];
    for bytes in broken {
        let (mut fixture, _) = one_settled(2);
        fixture.fields.insert("aggregate".to_owned(), bytes.to_vec());
        assert_matches!(load_error(&fixture), LoadError::Json { .. }, "{bytes:?}");
    }
    let (mut fixture, _) = one_settled(2);
    fixture.fields.insert("aggregate".to_owned(), vec![0xff, 0xfe]);
    assert_matches!(load_error(&fixture), LoadError::NotUtf8 { field: "aggregate", .. });
    fixture.fields.remove("aggregate");
    assert_matches!(load_error(&fixture), LoadError::MissingField("aggregate"));
}

#[test]
fn rejects_missing_or_mistyped_required_field() {
    let required = [
        "streamPrefix",
        "consumerGroup",
        "storeRevision",
        "groupEpoch",
        "metadataVersion",
        "assignmentEpoch",
    ];
    for field in required.into_iter().chain(["shardCount", "schemaVersion"]) {
        for value in [None, Some(Value::Null), Some(json!({})), Some(json!(-1))] {
            let (mut fixture, _) = one_settled(2);
            edit_snapshot(&mut fixture, |snapshot| match &value {
                Some(value) => snapshot[field] = value.clone(),
                None => {
                    snapshot.as_object_mut().unwrap().remove(field).unwrap();
                }
            });
            assert_matches!(load_error(&fixture), LoadError::Json { .. }, "{field}: {value:?}");
        }
    }
    for field in ["state", "memberEpoch"] {
        let (mut fixture, _) = one_settled(2);
        edit_snapshot(&mut fixture, |snapshot| snapshot["members"]["p"][field] = json!("INVALID"));
        assert_matches!(load_error(&fixture), LoadError::Json { .. }, "{field}");
    }
}

#[test]
fn rejects_mismatched_member_id() {
    let (mut fixture, _) = one_settled(2);
    edit_snapshot(&mut fixture, |snapshot| snapshot["members"]["p"]["memberId"] = json!("q"));
    assert_matches!(load_error(&fixture), LoadError::MemberIdMismatch { .. });
}

#[test]
fn distinguishes_key_collision_from_foreign_group() {
    let settings = Settings::default();
    let pair = |prefix: &str, group: &str| {
        let (mut fixture, _) = one_settled(2);
        edit_snapshot(&mut fixture, |snapshot| {
            snapshot["streamPrefix"] = json!(prefix);
            snapshot["consumerGroup"] = json!(group);
        });
        fixture.fields
    };
    let fields = pair("a:b", "c");
    assert!(
        load(&GroupKey::new("a:b", "c").unwrap(), &fields, &settings).is_ok(),
        "the owning group still loads"
    );
    let error = load(&GroupKey::new("a", "b:c").unwrap(), &fields, &settings).unwrap_err();
    let LoadError::Collision { stream_prefix, consumer_group } = error else { panic!("{error}") };
    assert_eq!([stream_prefix, consumer_group], ["a:b", "c"]);
    for (prefix, group) in [("x", "y"), ("a", "b"), ("A:b", "c"), ("", ""), ("{a:b", "c")] {
        let error = load(&GroupKey::new("a", "b:c").unwrap(), &pair(prefix, group), &settings).unwrap_err();
        let LoadError::Foreign { stream_prefix, consumer_group } = error else { panic!("{error}") };
        assert_eq!([stream_prefix, consumer_group], [prefix, group]);
    }
}

#[test]
fn defaults_missing_version_fields() {
    let (mut fixture, _) = one_settled(2);
    let revision = fixture.group().store_revision;
    set_field(&mut fixture.fields, "writeId", "w-7");
    set_field(&mut fixture.fields, "liveRevision", 41);
    let full = StoreVersion { revision, live_revision: LiveRevision(41), write_id: "w-7".to_owned() };
    assert_eq!(read_version(&fixture.fields).unwrap(), full);
    assert_eq!(load(&fixture.key, &fixture.fields, &fixture.settings).unwrap().store_version, full);
    fixture.fields.remove("writeId");
    fixture.fields.remove("liveRevision");
    assert_eq!(read_version(&fixture.fields).unwrap(), StoreVersion { revision, ..StoreVersion::default() });
    set_field(&mut fixture.fields, "liveRevision", "x");
    assert_matches!(load_error(&fixture), LoadError::NotANumber("liveRevision"));
}

#[test]
fn later_lease_expiry_wins() {
    let (mut fixture, _) = one_settled(2);
    let stored = fixture.group().members["p"].lease.member_lease_expires_at;
    let later = stored.plus(5_000);
    let find = |fixture: &Fixture| fixture.group().members["p"].lease.member_lease_expires_at;
    for (in_snapshot, in_lease_field) in [(stored, later), (later, stored)] {
        edit_snapshot(&mut fixture, |snapshot| {
            snapshot["members"]["p"]["memberLeaseExpiresAt"] = json!(in_snapshot);
        });
        edit_lease(&mut fixture, "p", |lease| lease["memberLeaseExpiresAt"] = json!(in_lease_field));
        assert_eq!(find(&fixture), later);
    }
    fixture.fields.remove("live:p");
    assert_eq!(find(&fixture), later, "the snapshot's lease applies without a lease field");
}

#[test]
fn higher_epochs_and_sequence_win() {
    let (mut fixture, _) = one_settled(2);
    let lease = fixture.group().members["p"].lease.clone();
    // The lease field is newer.
    edit_lease(&mut fixture, "p", |found| {
        found["memberEpoch"] = json!(lease.member_epoch + 3);
        found["confirmedMemberEpoch"] = json!(lease.member_epoch + 2);
        found["sequence"] = json!(9_000);
        found["activeConsumerWorkers"] = json!(2);
        found["lastHeartbeatAt"] = json!(lease.last_heartbeat_at.plus(1));
    });
    let merged = fixture.group().members["p"].lease.clone();
    assert_eq!(merged.member_epoch, lease.member_epoch + 3);
    assert_eq!(merged.confirmed_member_epoch, lease.member_epoch + 2);
    assert_eq!((merged.sequence, merged.active_consumer_workers), (Some(9_000), 2));
    // The snapshot is newer.
    edit_snapshot(&mut fixture, |snapshot| {
        snapshot["members"]["p"]["memberEpoch"] = json!(lease.member_epoch + 7);
        snapshot["members"]["p"]["sequence"] = json!(9_500);
    });
    let merged = fixture.group().members["p"].lease.clone();
    assert_eq!((merged.member_epoch, merged.sequence), (lease.member_epoch + 7, Some(9_500)));
    assert_eq!(merged.confirmed_member_epoch, lease.member_epoch + 2);
}

#[test]
fn older_lease_field_does_not_override_snapshot() {
    let (mut fixture, _) = one_settled(2);
    let lease = fixture.group().members["p"].lease.clone();
    edit_snapshot(&mut fixture, |snapshot| {
        snapshot["members"]["p"]["lastHeartbeatAt"] = json!(lease.last_heartbeat_at.plus(1_000));
        snapshot["members"]["p"]["activeConsumerWorkers"] = json!(3);
    });
    assert_eq!(fixture.group().members["p"].lease.active_consumer_workers, 3);
}

#[test]
fn lease_field_of_earlier_incarnation_only_extends_expiry() {
    let (mut fixture, p) = one_settled(2);
    let old = fixture.fields["live:p"].clone();
    let mut new = Client::new("p", "p-2");
    new.heartbeat(&mut fixture);
    let joined = fixture.group().members["p"].lease.clone();
    assert!(joined.sequence < Some(p.sequence), "the new incarnation has its own sequence");
    fixture.fields.insert("live:p".to_owned(), old);
    let later = joined.member_lease_expires_at.plus(60_000);
    edit_lease(&mut fixture, "p", |lease| {
        lease["memberLeaseExpiresAt"] = json!(later);
        lease["lastHeartbeatAt"] = json!(later);
    });
    let mut expected = joined;
    expected.member_lease_expires_at = later;
    assert_eq!(fixture.group().members["p"].lease, expected);
}

#[test]
fn metadata_change_removes_orphaned_lease_fields() {
    let (mut fixture, mut p) = one_settled(2);
    let before = fixture.group();
    let stray = fixture.fields["live:p"].clone();
    fixture.fields.insert("live:orphan".to_owned(), stray);
    set_field(&mut fixture.fields, "live:", "{}");
    assert_eq!(fixture.group(), before);
    p.heartbeat(&mut fixture);
    assert!(fixture.is_lease_only());
    assert!(fixture.fields.contains_key("live:orphan"), "a lease-only write deletes nothing");
    let join = fixture.request("q");
    fixture.send(join);
    assert!(!fixture.fields.contains_key("live:orphan") && !fixture.fields.contains_key("live:"));
    assert!(fixture.fields.contains_key("live:p") && fixture.fields.contains_key("live:q"));
}

#[test]
fn join_overwrites_orphaned_lease_field() {
    let (mut fixture, p) = one_settled(2);
    set_field(&mut fixture.fields, "live:q", r#"{"memberEpoch": 77, "sequence": 5}"#);
    let join = fixture.request("q").version(p.version);
    assert_eq!(fixture.send(join).status, Status::Ok);
    let lease: Value = serde_json::from_slice(&fixture.fields["live:q"]).unwrap();
    assert_eq!(lease["memberEpoch"], json!(fixture.group().assignment_epoch));
    assert_eq!(lease.get("sequence"), None);
}

#[test]
fn missing_or_damaged_lease_field_means_one_lease_from_last_write() {
    let damages: [fn(&mut Fixture); 7] = [
        |fixture| drop(fixture.fields.remove("live:m")),
        |fixture| set_field(&mut fixture.fields, "live:m", "{"),
        |fixture| set_field(&mut fixture.fields, "live:m", "{}"),
        |fixture| edit_lease(fixture, "m", |lease| lease["memberEpoch"] = json!("x")),
        |fixture| {
            edit_lease(fixture, "m", |it| drop(it.as_object_mut().unwrap().remove("memberLeaseExpiresAt")))
        },
        |fixture| edit_lease(fixture, "m", |it| it["memberLeaseExpiresAt"] = json!("2020-01-01T00:00:00Z")),
        |fixture| edit_lease(fixture, "m", |it| it["memberLeaseExpiresAt"] = json!("2099-01-01T00:00:00Z")),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let (mut fixture, mut p, mut m) = two_settled();
        // The leases in the snapshot end during this time.
        heartbeat_for(&mut fixture, 2 * LEASE, &mut [&mut p, &mut m]);
        let end = lease_end(&fixture, "m");
        damage(&mut fixture);
        heartbeat_until(&mut fixture, end, &mut [&mut p]);
        assert_eq!(p.owned, [0, 1], "case {case}");
        p.heartbeat(&mut fixture);
        assert_eq!(p.owned, [0, 1, 2, 3], "case {case}");
    }
}

#[test]
fn clamps_time_to_updated_at_field() {
    let (mut fixture, mut p) = one_settled(2);
    // A lease-only write happened while the Redis clock was ahead.
    let ahead = fixture.now.plus(3_000);
    set_field(&mut fixture.fields, "updatedAt", ahead);
    assert_eq!(fixture.group().updated_at, ahead);
    p.heartbeat(&mut fixture);
    assert_eq!(fixture.group().members["p"].lease.member_lease_expires_at, ahead.plus(LEASE));
    // Earlier or invalid values are ignored.
    for text in [ahead.plus(-1).to_string(), "yesterday".to_owned(), String::new()] {
        set_field(&mut fixture.fields, "updatedAt", &text);
        assert_eq!(fixture.group().updated_at, ahead, "{text}");
    }
}

#[test]
fn loads_with_minimal_and_unknown_fields() {
    let (mut fixture, _) = one_settled(2);
    fixture.fields.retain(|field, _| field == "aggregate" || field == "revision");
    set_field(&mut fixture.fields, "unknownField", "\u{1F980}");
    fixture.fields.insert("binary".to_owned(), vec![0xff]);
    assert!(loads(&fixture));
}

/// Collects the JSON pointer of every nested value.
fn pointers(value: &Value, at: &str, found: &mut Vec<String>) {
    found.push(at.to_owned());
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(field, value)| pointers(value, &format!("{at}/{field}"), found));
        }
        Value::Array(items) => {
            let items = items.iter().enumerate();
            items.for_each(|(index, value)| pointers(value, &format!("{at}/{index}"), found));
        }
        _ => {}
    }
}

fn anything() -> impl Strategy<Value = Value> {
    let numbers = [json!(-1), json!(0), json!(1.5), json!(1_u64 << 53), json!(u64::MAX), json!(i64::MIN)];
    let others = [Value::Null, json!(true), json!(""), json!("x"), json!([]), json!({}), json!([[]])];
    let instants = [json!("0000-01-01T00:00:00Z"), json!("9999-12-31T23:59:59.999Z")];
    prop::sample::select([&numbers[..], &others[..], &instants[..]].concat())
}

mod properties {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 300,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn mutated_snapshot_is_rejected_or_round_trips(
            changes in prop::collection::vec((any::<prop::sample::Index>(), anything()), 1..4),
            lease in anything(),
        ) {
            let (mut fixture, _) = one_settled(2);
            let mut second = Client::new("p", "p-2");
            second.heartbeat(&mut fixture);
            Client::new("m", "m-1").heartbeat(&mut fixture);
            let mut value = snapshot(&fixture);
            for (index, replacement) in changes {
                let mut found = Vec::new();
                pointers(&value, "", &mut found);
                *value.pointer_mut(&found[index.index(found.len())]).unwrap() = replacement;
            }
            set_field(&mut fixture.fields, "aggregate", value);
            set_field(&mut fixture.fields, "live:p", lease);
            if let Ok(loaded) = load(&fixture.key, &fixture.fields, &fixture.settings) {
                let again = rsc_group_core::encode_snapshot(&loaded.group).unwrap();
                set_field(&mut fixture.fields, "aggregate", again);
                fixture.fields.remove("live:p");
                let read_again = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap();
                prop_assert_eq!(read_again.group, loaded.group, "round trip changed the group");
            }
        }
    }
}

#[test]
fn rejects_out_of_range_numbers() {
    let fixture = Fixture::new(2);
    let snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).expect("the snapshot is JSON");
    for (field, value) in [
        ("shardCount", json!(4_294_967_295_u32)),
        ("groupEpoch", json!(u64::MAX)),
        ("metadataVersion", json!(u64::MAX)),
        ("fencingTokens", json!([{"shardIndex": 0, "token": u64::MAX}])),
        ("targetAssignments", json!({"a": [{"shardIndex": u32::MAX}]})),
    ] {
        let mut damaged = snapshot.clone();
        damaged[field] = value;
        let mut fields = fixture.fields.clone();
        fields.insert("aggregate".to_owned(), damaged.to_string().into_bytes());
        let error = rsc_group_core::load(&fixture.key, &fields, &fixture.settings).expect_err(field);
        assert!(error.to_string().contains("out of range"), "{field}: {error}");
    }
}

#[test]
fn rejects_out_of_range_live_revision() {
    let fixture = Fixture::new(2);
    for (number, is_valid) in [(1_u64 << 53, true), ((1 << 53) + 1, false), (u64::MAX, false)] {
        let mut fields = fixture.fields.clone();
        fields.insert("liveRevision".to_owned(), number.to_string().into_bytes());
        match rsc_group_core::load(&fixture.key, &fields, &fixture.settings) {
            Ok(_) => assert!(is_valid, "{number}"),
            Err(error) => {
                assert!(!is_valid && error.to_string().contains("out of range"), "{number}: {error}");
                assert!(error.to_string().contains("liveRevision"), "{number}: {error}");
            }
        }
    }
}

#[test]
fn rejects_non_canonical_numbers() {
    let fixture = Fixture::new(2);
    for (field, value) in
        [("revision", "+2"), ("revision", "02"), ("liveRevision", " 2"), ("liveRevision", "2 ")]
    {
        let mut fields = fixture.fields.clone();
        fields.insert(field.to_owned(), value.as_bytes().to_vec());
        let error = rsc_group_core::load(&fixture.key, &fields, &fixture.settings).expect_err(value);
        assert!(error.to_string().contains(field), "{error}");
    }
}

#[test]
fn tolerates_unknown_causes() {
    let mut fixture = Fixture::new(2);
    let mut p = Client::new("p", "p-1");
    settle(&mut fixture, &mut [&mut p]);
    let mut snapshot: Value = serde_json::from_slice(&fixture.fields["aggregate"]).unwrap();
    snapshot["members"]["p"]["termination"] = json!("EATEN_BY_BEARS");
    snapshot["holds"] = json!([
        {"shardIndex": 1, "memberId": "q", "cause": "FUTURE_CAUSE", "until": fixture.now.plus(LEASE)}
    ]);
    fixture.fields.insert("aggregate".to_owned(), snapshot.to_string().into_bytes());
    let group = fixture.group();
    assert!(group.is_on_hold(1, fixture.now), "a hold with an unknown cause still applies");
    assert_eq!(json!(group.members["p"].termination), "EATEN_BY_BEARS");
}

#[test]
fn lease_renewal_repairs_the_routing_field() {
    let routing = |fixture: &Fixture| {
        rsc_group_core::load_routing(&fixture.fields, fixture.fields["aggregate"].len() as u64)
    };
    for field in ["routing", "aggregateBytes"] {
        let (mut fixture, mut member) = one_settled(2);
        fixture.fields.remove(field);
        assert_eq!(routing(&fixture), None);
        for repairs in [true, false] {
            fixture.advance(1);
            member.heartbeat(&mut fixture);
            assert!(fixture.is_lease_only());
            assert_eq!(fixture.last_write().unwrap().routing.is_some(), repairs);
            assert_eq!(routing(&fixture), Some(fixture.group().routing_state()));
        }
    }
}
