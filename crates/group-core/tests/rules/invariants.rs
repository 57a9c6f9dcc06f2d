//! The invariant checks match their documentation, and each one can fail.

use std::collections::BTreeSet;

use crate::support::streams::Stream;
use crate::support::*;
use rsc_group_core::{
    Grant, Group, Hold, HoldCause, Migration, Superseded, Validator, Write, WriteKind, validate_transition,
};
use rsc_protocol::StoreRevision;
use rsc_protocol::admin::MemberState;
use rsc_protocol::resize::MigrationState;

const DOCUMENT: &str = include_str!("../../../../docs/internals/invariants.md");

/// The ids that [`Group::validate`] and [`validate_transition`] can report.
const INVARIANTS: &[&str] = &[
    "one-holder",
    "legal-target",
    "balanced-target",
    "epoch-order",
    "grant-not-from-the-future",
    "terminal-holds-nothing",
    "drain-clock",
    "one-migration",
    "drained-or-read",
    "accepted-not-superseded",
    "version-monotonic",
    "epoch-monotonic",
    "lease-monotonic",
    "fencing-monotonic",
    "hold-blocks-grant",
    "observable-moves-version",
];

/// Id and last column of each row of the document's table.
fn rows() -> Vec<(&'static str, &'static str)> {
    DOCUMENT
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`'))
        .map(|(id, rest)| {
            let cells: Vec<&str> = rest.split('|').map(str::trim).filter(|cell| !cell.is_empty()).collect();
            assert_eq!(cells.len(), 3, "{id}: expected description, section and checker");
            (id, cells[2])
        })
        .collect()
}

#[test]
fn documentation_lists_every_invariant() {
    let rows = rows();
    let ids: BTreeSet<&str> = rows.iter().map(|(id, _)| *id).collect();
    assert_eq!(ids.len(), rows.len(), "duplicate id");
    let by_the_core: BTreeSet<&str> = rows
        .iter()
        .filter(|(_, by)| matches!(*by, "Group::validate" | "validate_transition"))
        .map(|(id, _)| *id)
        .collect();
    assert_eq!(by_the_core, INVARIANTS.iter().copied().collect());
    for (id, by) in rows.iter().filter(|(id, _)| !INVARIANTS.contains(id)) {
        assert!(
            *by == "property test" || by.starts_with("simulation") || by.starts_with("later: "),
            "{id} is checked by {by}"
        );
    }
}

/// p owns 0, 1 and 2. m waits for 2, which is being removed.
fn healthy() -> Group {
    let mut stream = Stream::new(3, &["billing"]);
    let mut p = Client::new("p", "p-1");
    settle(&mut stream.groups[0], &mut [&mut p]);
    stream.now = stream.groups[0].now;
    stream.scale(2);
    Client::new("m", "m-1").heartbeat(&mut stream.groups[0]);
    stream.groups[0].group()
}

fn running(group: &mut Group) -> &mut Migration {
    let id = group.active_resharding_id.clone().unwrap();
    group.migrations.get_mut(&id).unwrap()
}

/// Builds a partial write that lists the changed members.
fn partial_write(before: &Group, now: &Group) -> Write {
    let differs =
        |id: &&String| (before.members.get(*id), before.target(id)) != (now.members.get(*id), now.target(id));
    let members = now.members.keys().filter(differs).map(|id| (id.clone(), String::new())).collect();
    let kind = WriteKind::Partial {
        group: String::new(),
        members,
        revision: StoreRevision(0),
        delta: Default::default(),
    };
    Write::new(kind, None, now.updated_at)
}

fn hold_shard_1(group: &mut Group, cause: HoldCause, until: rsc_protocol::Timestamp) {
    group.holds.push(Hold {
        shard_index: 1,
        member_id: "x".to_owned(),
        instance_id: None,
        sequence: None,
        cause,
        until,
        since: group.updated_at,
        follows_lease: false,
    });
}

type Break = fn(&mut Group);

#[test]
fn detects_each_violation() {
    let state_cases: [(&str, Break); 12] = [
        ("one-holder", |group| {
            group.members.get_mut("m").unwrap().current.insert(1);
        }),
        ("legal-target", |group| {
            group.targets.get_mut("m").unwrap().remove(2);
        }),
        ("balanced-target", |group| {
            let moved = group.targets.insert("m".to_owned(), [].into()).unwrap();
            group.targets.get_mut("p").unwrap().extend(moved.iter());
        }),
        ("epoch-order", |group| group.assignment_epoch = group.group_epoch + 1),
        ("grant-not-from-the-future", |group| {
            let grant = Grant { metadata_version: group.metadata_version + 1, revoked: false };
            group.members.get_mut("p").unwrap().granted.insert(0, grant);
        }),
        ("terminal-holds-nothing", |group| {
            group.members.get_mut("p").unwrap().state = MemberState::Expired;
        }),
        ("drain-clock", |group| group.members.get_mut("p").unwrap().rebalance_deadline_at = None),
        ("one-migration", |group| group.active_resharding_id = None),
        ("one-migration", |group| {
            let mut second = group.active_migration().unwrap().clone();
            second.resharding_id = "reshard-second".to_owned();
            group.migrations.insert(second.resharding_id.clone(), second);
        }),
        ("drained-or-read", |group| running(group).retired = [2].into()),
        ("drained-or-read", |group| {
            running(group).state = MigrationState::Deprecated;
            group.active_resharding_id = None;
        }),
        ("accepted-not-superseded", |group| {
            let superseded_at = group.updated_at;
            let former = Superseded { instance_id: "p-1".to_owned(), superseded_at };
            group.members.get_mut("p").unwrap().superseded.push(former);
        }),
    ];
    let transition_cases: [(&str, Break); 6] = [
        ("version-monotonic", |group| group.metadata_version.0 -= 1),
        ("epoch-monotonic", |group| group.members.get_mut("p").unwrap().lease.member_epoch.0 -= 1),
        ("lease-monotonic", |group| {
            let lease = &mut group.members.get_mut("p").unwrap().lease;
            lease.member_lease_expires_at = lease.member_lease_expires_at.plus(-1);
        }),
        ("fencing-monotonic", |group| {
            group.fencing_tokens.remove(&0).unwrap();
        }),
        ("hold-blocks-grant", |group| {
            hold_shard_1(group, HoldCause::Superseded, group.updated_at.plus(1));
            let grant = Grant { metadata_version: group.metadata_version, revoked: false };
            group.members.get_mut("m").unwrap().granted.insert(1, grant);
        }),
        ("observable-moves-version", |group| {
            group.targets.get_mut("m").unwrap().insert(0);
        }),
    ];
    let healthy = healthy();
    let now = healthy.updated_at;
    assert_eq!(healthy.validate(), []);
    assert_eq!(validate_transition(&healthy, &healthy, now), []);
    let mut found = BTreeSet::new();
    for (id, broken, by) in state_cases
        .into_iter()
        .map(|(id, broken)| (id, broken, "Group::validate"))
        .chain(transition_cases.into_iter().map(|(id, broken)| (id, broken, "validate_transition")))
    {
        let mut group = healthy.clone();
        broken(&mut group);
        let violations = match by {
            "Group::validate" => {
                assert_eq!(
                    group.validate_write(&healthy, &partial_write(&healthy, &group)),
                    group.validate()
                );
                group.validate()
            }
            _ => validate_transition(&healthy, &group, now),
        };
        assert!(violations.iter().any(|violation| violation.invariant == id), "{id}: {violations:?}");
        assert!(violations.iter().all(|violation| INVARIANTS.contains(&violation.invariant)));
        assert!(
            violations.iter().all(|violation| !violation.detail.is_empty()),
            "missing detail: {violations:?}"
        );
        assert!(rows().contains(&(id, by)), "{id} is checked by {by}");
        found.insert(id);
    }
    assert_eq!(found, INVARIANTS.iter().copied().collect(), "every invariant needs a case");
}

#[test]
fn hold_allows_existing_grant_but_not_regrant() {
    let mut before = healthy();
    let until = before.updated_at.plus(1_000);
    hold_shard_1(&mut before, HoldCause::OwnershipViolation, until);
    let now = before.updated_at;
    assert_eq!(validate_transition(&before, &before, now), []);
    let mut after = before.clone();
    after.metadata_version += 1;
    after.metadata_token = "next".to_owned();
    let grant = Grant { metadata_version: after.metadata_version, revoked: false };
    after.members.get_mut("p").unwrap().granted.insert(1, grant);
    let found = validate_transition(&before, &after, now);
    assert_eq!(found.iter().map(|violation| violation.invariant).collect::<Vec<_>>(), ["hold-blocks-grant"]);
    assert_eq!(validate_transition(&before, &after, until), [], "allowed after the hold ends");
}

#[test]
fn validator_skips_unchanged_members_only_if_valid() {
    let next = |group: &Group| Group { store_revision: group.store_revision + 1, ..group.clone() };
    let healthy = healthy();
    let mut write = partial_write(&healthy, &healthy);
    let mut loaded = healthy.clone();
    loaded.members.get_mut("m").unwrap().lease.member_epoch += 9;
    let mut validator = Validator::default();
    for before in [&loaded, &next(&loaded)] {
        assert_eq!(validator.check(before, &next(before), &write).len(), 1, "reported until fixed");
    }
    assert_eq!(validator.check(&healthy, &next(&healthy), &write), []);
    write.leases.push(("m".to_owned(), String::new()));
    assert_eq!(
        validator.check(&next(&healthy), &next(&next(&loaded)), &write).len(),
        1,
        "a lease write is validated too"
    );
}
