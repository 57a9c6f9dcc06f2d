//! What the group's history tells people (protocol 2).

use crate::support::rounds::*;
use crate::support::*;
use rsc_core::WriteKind;
use serde_json::{Value, json};

/// The entry of the last write: its types, and the rest of it.
fn last_entry(fixture: &Fixture) -> Option<(Vec<String>, Value)> {
    let write = fixture.last_write()?;
    let entry: Value = serde_json::from_str(write.history.as_ref()?).unwrap();
    assert!(matches!(write.kind, WriteKind::Full { .. }), "no write of its own: {entry}");
    let transitions = entry["transitions"].as_array().unwrap().iter();
    Some((transitions.map(|row| row["type"].as_str().unwrap().to_owned()).collect(), entry))
}

/// What is told while everybody lives for a while.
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
fn protocol_2_history_gets_one_compact_entry_per_observable_transition() {
    let (mut fixture, mut p, mut m) = two_members();
    let mut q = Client::with_token("q", "q-1");
    q.heartbeat(&mut fixture);
    let group = fixture.group();
    let (kinds, entry) = last_entry(&fixture).unwrap();
    assert_eq!(kinds, ["MEMBER_JOINED", "TARGET_CHANGED"]);
    assert_eq!(entry["metadataVersion"], json!(group.metadata_version));
    assert_eq!(entry["groupEpoch"], json!(group.group_epoch));
    q.heartbeat(&mut fixture);
    assert_eq!(last_entry(&fixture), None, "STARTING to ACTIVE is no transition of that kind");

    // The end of the rebalance is told once, with the commit that records it.
    let entries = collect_entries(&mut fixture, &mut [&mut p, &mut m, &mut q]);
    let kinds: Vec<_> = entries.iter().map(|(kinds, _)| kinds.join(" ")).collect();
    assert_eq!(kinds, ["RELEASED", "GRANTED", "GROUP_STABLE"]);
    let states: Vec<_> = entries.iter().map(|(_, entry)| entry["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["RECONCILING", "RECONCILING", "STABLE"]);
    assert_eq!(entries[2].1["metadataVersion"], entries[1].1["metadataVersion"], "it moves no version");
}

#[test]
fn protocol_5_history_tells_when_a_round_begins_and_ends() {
    let (mut fixture, mut p, mut m) = two_members();
    detect_loss(&mut fixture);
    assert_eq!(last_entry(&fixture).unwrap().0, ["CORRECTION_BEGUN"]);
    // Further signs of the same loss are not.
    detect_loss(&mut fixture);
    assert_eq!(last_entry(&fixture), None);
    let entries = collect_entries(&mut fixture, &mut [&mut p, &mut m]);
    let kinds: Vec<_> = entries.iter().map(|(kinds, _)| kinds.join(" ")).collect();
    assert_eq!(kinds, ["CORRECTION_ENDED"]);
}

#[test]
fn a_member_that_never_reads_what_it_is_granted_is_told_of_once_and_since_when_is_on_record() {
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
        assert_eq!(member.granted.len(), 4, "protocol 4.1.10 and 4.2: given back, and granted anew");
    }
    assert_eq!(logged, ["RELEASED GRANTED"]);
    assert!(versions.is_sorted_by(|one, next| one < next), "a late report must not release the new grant");
}
