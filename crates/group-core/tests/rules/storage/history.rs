//! Entries of the group history.

use std::assert_matches;

use crate::support::lost_writes::*;
use crate::support::*;
use rsc_group_core::WriteKind;
use serde_json::{Value, json};

/// Returns the event types and JSON of the last write's history entry.
fn last_entry(fixture: &Fixture) -> Option<(Vec<String>, Value)> {
    let write = fixture.last_write()?;
    let entry: Value = serde_json::from_str(write.history.as_ref()?).unwrap();
    assert_matches!(write.kind, WriteKind::Full { .. }, "history must accompany a metadata change: {entry}");
    let transitions = entry["transitions"].as_array().unwrap().iter();
    Some((transitions.map(|row| row["type"].as_str().unwrap().to_owned()).collect(), entry))
}

/// Collects the entries from one minute of heartbeats.
fn collect_entries(fixture: &mut Fixture, clients: &mut [&mut Client]) -> Vec<(Vec<String>, Value)> {
    let mut entries = Vec::new();
    for _ in 0..20 {
        for client in &mut *clients {
            client.heartbeat(fixture);
            entries.extend(last_entry(fixture));
        }
        fixture.advance(3_000);
    }
    entries
}

#[test]
fn logs_one_entry_per_observable_change() {
    let (mut fixture, mut p, mut m) = two_members();
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    let group = fixture.group();
    let (kinds, entry) = last_entry(&fixture).unwrap();
    assert_eq!(kinds, ["MEMBER_JOINED", "TARGET_CHANGED"]);
    assert_eq!(entry["metadataVersion"], json!(group.metadata_version));
    assert_eq!(entry["groupEpoch"], json!(group.group_epoch));
    q.heartbeat(&mut fixture);
    assert_eq!(last_entry(&fixture), None, "STARTING to ACTIVE is not logged");

    // The end of the rebalance is logged once.
    let entries = collect_entries(&mut fixture, &mut [&mut p, &mut m, &mut q]);
    let kinds: Vec<_> = entries.iter().map(|(kinds, _)| kinds.join(" ")).collect();
    assert_eq!(kinds, ["RELEASED", "GRANTED", "GROUP_STABLE"]);
    let states: Vec<_> = entries.iter().map(|(_, entry)| entry["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["RECONCILING", "RECONCILING", "STABLE"]);
    assert_eq!(
        entries[2].1["metadataVersion"], entries[1].1["metadataVersion"],
        "becoming stable keeps the version"
    );
}

#[test]
fn logs_correction_start_and_end() {
    let (mut fixture, mut p, mut m) = two_members();
    detect_loss(&mut fixture);
    assert_eq!(last_entry(&fixture).unwrap().0, ["CORRECTION_BEGUN"]);
    // A restart is not logged.
    detect_loss(&mut fixture);
    assert_eq!(last_entry(&fixture), None);
    let entries = collect_entries(&mut fixture, &mut [&mut p, &mut m]);
    let kinds: Vec<_> = entries.iter().map(|(kinds, _)| kinds.join(" ")).collect();
    assert_eq!(kinds, ["CORRECTION_ENDED"]);
}

#[test]
fn logs_repeated_regrants_once() {
    let mut fixture = Fixture::new(4);
    let mut lazy = Client::with_token("lazy", "l-1");
    lazy.heartbeat(&mut fixture);
    let granted_at = fixture.now;
    let (mut logged, mut versions) = (Vec::new(), Vec::new());
    for _ in 0..30 {
        fixture.advance(1_000);
        lazy.owned.clear();
        lazy.heartbeat(&mut fixture);
        logged.extend(last_entry(&fixture).map(|(kinds, _)| kinds.join(" ")));
        versions.push(fixture.group().metadata_version);
        let member = &fixture.group().members["lazy"];
        assert_eq!(member.unconfirmed.unwrap().since, granted_at);
        assert_eq!(member.granted.len(), 4, "released and granted again");
    }
    assert_eq!(logged, ["RELEASED GRANTED"]);
    assert!(versions.is_sorted_by(|one, next| one < next), "a late report must not release the new grant");
}
