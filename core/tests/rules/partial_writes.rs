//! Layout 3 (protocol 2): a change of a large group writes the members that it changes. That a record loads as what was decided after any
//! sequence of such writes is checked by `Bench::turn`, in every test of these rules.

use crate::support::*;
use rsc_core::settings::PartialWrites;
use rsc_core::write::{RawFields, WriteKind};
use rsc_core::{Command, LoadError, Settings, load};
use serde_json::{Value, json};

/// Eight members, of four shards each, that have what is theirs; written partially from now on.
fn large() -> Bench {
    let mut bench = Bench::new(32);
    let joins: Vec<_> = (0..8).map(|number| heartbeat(bench.request(&format!("m{number}")))).collect();
    bench.turn(&joins);
    for number in 0..8 {
        let member = format!("m{number}");
        let (epoch, version) = (bench.group().group_epoch, bench.group().metadata_version);
        let shards: Vec<u32> = bench.group().target(&member).iter().collect();
        let beat = bench.request(&member).epoch(epoch.cast_signed()).version(version).owned(&shards);
        bench.send(beat);
    }
    bench.settings.partial_writes = PartialWrites::from(8);
    bench
}

/// `member` says that it drains its first shard, or no longer does.
fn report(bench: &mut Bench, member: &str, drains: bool) {
    let (epoch, version) = (bench.group().group_epoch, bench.group().metadata_version);
    let mut shards: Vec<u32> = bench.group().target(member).iter().collect();
    let draining: Vec<u32> = drains.then(|| shards.remove(0)).into_iter().collect();
    let beat = bench.request(member).epoch(epoch.cast_signed()).version(version);
    bench.send(beat.owned(&shards).draining(&draining));
}

fn fields_of_members(fields: &RawFields) -> Vec<&str> {
    fields.keys().filter_map(|field| field.strip_prefix("member:")).collect()
}

fn layout(bench: &Bench) -> &[u8] {
    &bench.fields["layoutVersion"]
}

#[test]
fn protocol_2_a_change_of_a_large_group_writes_the_member_that_changed() {
    let mut bench = large();
    let aggregate = bench.fields["aggregate"].clone();
    report(&mut bench, "m3", true);
    let Some(WriteKind::Partial { group, members, revision, .. }) = bench.last_write().map(|it| &it.kind)
    else {
        panic!("{:?}", bench.last_write())
    };
    assert_eq!(*revision, bench.group().store_revision);
    let ids: Vec<&str> = members.iter().map(|(id, _)| id.as_str()).collect();
    assert_eq!(ids, ["m3"]);
    assert!(group.len() + members[0].1.len() < aggregate.len() / 3, "{group} {members:?}");
    assert_eq!(bench.fields["aggregate"], aggregate);
    assert_eq!((layout(&bench), fields_of_members(&bench.fields)), (&b"3"[..], vec!["m3"]));
    assert_eq!(bench.group().members["m3"].revoking.len(), 1);

    // What only renews leases leaves the layout alone.
    bench.pass(1_000);
    report(&mut bench, "m3", true);
    assert!(bench.is_lease_only());
    assert_eq!(layout(&bench), b"3");
}

#[test]
fn protocol_2_a_group_of_few_members_is_written_whole() {
    let mut bench = large();
    bench.settings.partial_writes = PartialWrites::from(9);
    report(&mut bench, "m3", true);
    assert!(matches!(bench.last_write().unwrap().kind, WriteKind::Structural { .. }));
    bench.settings.partial_writes = PartialWrites::from(0);
    report(&mut bench, "m3", false);
    assert!(matches!(bench.last_write().unwrap().kind, WriteKind::Structural { .. }), "switched off");
    assert_eq!(layout(&bench), b"2");
}

#[test]
fn protocol_2_when_much_has_changed_the_whole_group_is_written_and_nothing_is_left_over_it() {
    let mut bench = large();
    for member in ["m1", "m2", "m1"] {
        report(&mut bench, member, true);
        report(&mut bench, member, false);
        assert_eq!(layout(&bench), b"3");
    }
    assert_eq!(fields_of_members(&bench.fields), ["m1", "m2"]);
    report(&mut bench, "m5", true);
    assert_eq!((layout(&bench), fields_of_members(&bench.fields)), (&b"2"[..], vec![]));
    assert!(!bench.fields.contains_key("group"));
    let aggregate: Value = serde_json::from_slice(&bench.fields["aggregate"]).unwrap();
    assert_eq!(aggregate["storeRevision"], bench.group().store_revision);
    assert_eq!(aggregate["members"]["m5"]["revoking"].as_array().unwrap().len(), 1);

    report(&mut bench, "m5", false);
    bench.settings.partial_writes = PartialWrites::from(0);
    report(&mut bench, "m6", true);
    assert_eq!(fields_of_members(&bench.fields), [""; 0], "switched off, everything is written");
}

#[test]
fn protocol_2_a_member_that_joins_or_goes_is_laid_over_the_aggregate() {
    let mut bench = Bench::new(4);
    bench.settings.partial_writes = PartialWrites { from_members: 1, one_in: 1 };
    for member in ["a", "b", "c"] {
        let join = bench.request(member);
        bench.send(join);
    }
    bench.pass(LEASE + 1);
    bench.tick();
    let join = bench.request("d");
    bench.send(join);
    bench.pass(RETENTION - LEASE);
    let known = bench.group();
    let d = &known.members["d"];
    let beat = bench.request("d").epoch(d.live.member_epoch.cast_signed()).version(known.metadata_version);
    let shards: Vec<u32> = d.granted.keys().copied().collect();
    bench.send(beat.owned(&shards));
    bench.pass(LEASE);
    bench.turn(&[Command::Tick]);
    let left: Vec<_> = bench.group().members.keys().cloned().collect();
    assert_eq!(left, ["d"], "the others were forgotten");
}

/// What a load says of a large group's record that somebody has changed.
fn refused(change: impl FnOnce(&mut RawFields)) -> LoadError {
    let mut bench = large();
    report(&mut bench, "m1", true);
    report(&mut bench, "m2", true);
    change(&mut bench.fields);
    load(&bench.key, &bench.fields, &Settings::default()).expect_err("not what was written")
}

fn edit(fields: &mut RawFields, field: &str, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&fields[field]).unwrap();
    change(&mut value);
    fields.insert(field.to_owned(), value.to_string().into_bytes());
}

#[test]
fn protocol_2_what_does_not_belong_together_is_refused() {
    let is_overlay = |error: LoadError, about: &str| {
        let text = error.to_string();
        assert!(matches!(error, LoadError::Overlay(_)) && text.contains(about), "{text}");
    };
    let together = "were not written one after the other";
    is_overlay(refused(|fields| drop(fields.remove("member:m1"))), together);
    is_overlay(
        refused(|fields| edit(fields, "member:m1", |it| it["storeRevision"] = json!(1_000))),
        together,
    );
    is_overlay(refused(|fields| edit(fields, "group", |it| drop(it["overlay"].take()))), together);
    is_overlay(refused(|fields| edit(fields, "aggregate", |it| it["storeRevision"] = json!(2))), together);
    is_overlay(refused(|fields| drop(fields.insert("member:m1".to_owned(), b"{".to_vec()))), "member:m1");
    is_overlay(refused(|fields| drop(fields.insert("group".to_owned(), b"{".to_vec()))), "group");
    is_overlay(
        refused(|fields| edit(fields, "group", |it| it["consumerGroup"] = json!("x"))),
        "another group",
    );
    let error = refused(|fields| drop(fields.remove("group")));
    assert!(matches!(error, LoadError::Field { field: "group", .. }), "{error}");
    let error = refused(|fields| drop(fields.insert("revision".to_owned(), b"3".to_vec())));
    assert!(matches!(error, LoadError::RevisionMismatch { .. }), "{error}");
    let error = refused(|fields| edit(fields, "member:m1", |it| it["member"]["memberId"] = json!("m2")));
    assert!(error.to_string().contains("calls itself"), "{error}");
    // An instance that knows no layout 3 and looks at nothing else has a reason to refuse it, too.
    let error = refused(|fields| drop(fields.insert("layoutVersion".to_owned(), b"2".to_vec())));
    assert!(matches!(error, LoadError::RevisionMismatch { .. }), "{error}");
}

#[test]
fn protocol_2_what_is_older_than_the_aggregate_is_left_over() {
    let mut bench = large();
    report(&mut bench, "m1", true);
    let left = bench.fields["member:m1"].clone();
    bench.settings.partial_writes = PartialWrites::from(0);
    report(&mut bench, "m1", false);
    bench.fields.insert("member:m1".to_owned(), left);
    assert!(bench.group().members["m1"].revoking.is_empty());
    bench.settings.partial_writes = PartialWrites::from(8);
    report(&mut bench, "m2", true);
    assert_eq!(layout(&bench), b"3");
    assert!(bench.group().members["m1"].revoking.is_empty());
}

#[test]
fn protocol_2_who_remembers_a_late_state_takes_in_what_was_written_since() {
    let mut bench = large();
    let before = bench.taken_in;
    for turn in 0..12 {
        bench.pass(1_000);
        report(&mut bench, ["m1", "m2", "m3"][turn % 3], turn % 2 == 0);
    }
    // `Bench::turn` compares it with the whole each time.
    assert!(bench.taken_in >= before + 3, "{} of 4 times", bench.taken_in - before);
}

#[test]
fn a_change_ends_the_quiet_of_a_group_when_a_member_that_it_writes_is_due() {
    let mut bench = large();
    report(&mut bench, "m3", true);
    let (group, write) = (bench.group(), bench.last_write().unwrap());
    let lease_end = group.members["m3"].live.member_lease_expires_at;
    let quiet = |until| group.quiet_after(until, write, &bench.settings);
    assert_eq!(quiet(lease_end.plus(1)), Some(lease_end));
    assert_eq!(quiet(lease_end.plus(-1)), Some(lease_end.plus(-1)), "another one is due before");
}
