//! ADR 0030: what is worth a warning, what it costs, and when it ends.

use rsc_core::Command;
use rsc_core::warnings::{AnomalyTracker, MAX_WARNINGS_PER_KIND, WarningKind};

use crate::support::{Client, Fixture, LEASE, REBALANCE, settle};

/// What an actor does after a turn.
fn track_anomalies(fixture: &mut Fixture, tracker: &mut AnomalyTracker) {
    let decision = fixture.last.clone().unwrap();
    tracker.observe(decision.anomalies, &decision.group, &fixture.settings);
    if let Some(due) = tracker.take_due() {
        fixture.run(&[Command::Warn(due)]);
    }
}

fn evicted(fixture: &mut Fixture, client: &mut Client) {
    settle(fixture, &mut [client]);
    fixture.run(&[Command::Evict { member_id: client.id.clone() }]);
    fixture.advance(LEASE);
    fixture.tick();
}

fn send_ignoring_responses(
    fixture: &mut Fixture,
    tracker: &mut AnomalyTracker,
    client: &mut Client,
    times: usize,
    interval: i64,
) {
    for _ in 0..times {
        fixture.advance(interval);
        client.heartbeat_losing_response(fixture);
        track_anomalies(fixture, tracker);
    }
}

#[test]
fn a_zombie_is_recorded_when_it_persists_moves_no_version_and_is_forgotten_a_lease_later() {
    let (mut fixture, mut tracker, mut zombie) =
        (Fixture::new(4), AnomalyTracker::default(), Client::new("z", "z-1"));
    evicted(&mut fixture, &mut zombie);
    let (before, version) = (fixture.checkpoint(), fixture.group().metadata_version);
    send_ignoring_responses(&mut fixture, &mut tracker, &mut zombie, 30, 100);
    assert_eq!(fixture.checkpoint(), before, "within a heartbeat interval answers may just have been lost");
    send_ignoring_responses(&mut fixture, &mut tracker, &mut zombie, 77, 100);
    assert_eq!(fixture.checkpoint(), before + 3, "once, and again with each quarter of a lease");
    let group = fixture.group();
    assert_eq!((group.warnings[0].kind, group.warnings[0].times), (WarningKind::Zombie, 107));
    assert_eq!(group.metadata_version, version);
    fixture.advance(LEASE - 1);
    fixture.tick();
    assert_eq!(fixture.group().next_deadline(&fixture.settings), Some(fixture.now.plus(1)));
    fixture.advance(1);
    fixture.tick();
    assert_eq!(fixture.group().warnings, []);
}

#[test]
fn who_stops_and_comes_back_is_no_zombie_however_often() {
    let (mut fixture, mut tracker, mut client) =
        (Fixture::new(4), AnomalyTracker::default(), Client::new("m", "m-1"));
    for ignored in [2, 2, 2, 3] {
        evicted(&mut fixture, &mut client);
        send_ignoring_responses(&mut fixture, &mut tracker, &mut client, ignored, 3_000);
        assert_eq!(fixture.group().warnings.len(), usize::from(ignored == 3));
        client.heartbeat(&mut fixture);
        client.heartbeat(&mut fixture);
        assert_eq!(fixture.group().warnings, []);
    }
}

#[test]
fn a_superseded_process_that_keeps_joining_is_a_duplicate_and_one_restart_is_not() {
    let (mut fixture, mut tracker) = (Fixture::new(4), AnomalyTracker::default());
    let (mut former, mut successor) = (Client::new("m", "m-1"), Client::new("m", "m-2"));
    former.heartbeat(&mut fixture);
    for _ in 0..2 {
        successor.heartbeat(&mut fixture);
        track_anomalies(&mut fixture, &mut tracker);
    }
    former.heartbeat(&mut fixture);
    send_ignoring_responses(&mut fixture, &mut tracker, &mut former, 1, 3_000);
    assert_eq!(fixture.group().warnings, []);
    send_ignoring_responses(&mut fixture, &mut tracker, &mut former, 1, 3_000);
    assert_eq!(fixture.group().warnings[0].kind, WarningKind::DuplicateId);
}

#[test]
fn invented_names_fill_neither_the_record_nor_redis_with_writes() {
    let (mut fixture, mut tracker) = (Fixture::new(1_000), AnomalyTracker::default());
    for _ in 0..3 {
        fixture.advance(2_000);
        for number in 0..100 {
            let mut non_member = Client {
                epoch: 1,
                owned: (0..1_000).collect(),
                ..Client::without_instance(&format!("s{number}"))
            };
            send_ignoring_responses(&mut fixture, &mut tracker, &mut non_member, 1, 0);
        }
    }
    assert_eq!(
        (fixture.group().warnings.len(), fixture.checkpoint()),
        (MAX_WARNINGS_PER_KIND, MAX_WARNINGS_PER_KIND)
    );
    assert!(fixture.fields["aggregate"].len() < 10_000);
    assert!(fixture.group().response().warnings[0].contains("shards 0-63, and 936 above these"));
}

#[test]
fn who_reports_shards_with_epoch_0_each_time_is_named_for_that() {
    let (mut fixture, mut tracker) = (Fixture::new(4), AnomalyTracker::default());
    send_ignoring_responses(&mut fixture, &mut tracker, &mut Client::new("unanswered", "u-1"), 4, 3_000);
    assert_eq!(fixture.group().warnings, []);
    send_ignoring_responses(
        &mut fixture,
        &mut tracker,
        &mut Client { owned: vec![0], ..Client::new("m", "m-1") },
        4,
        3_000,
    );
    assert_eq!(fixture.group().warnings[0].kind, WarningKind::KeepsJoining);
}

#[test]
fn who_takes_a_new_id_after_each_fence_is_known_by_its_shards() {
    let (mut fixture, mut tracker) = (Fixture::new(4), AnomalyTracker::default());
    settle(&mut fixture, &mut [&mut Client::new("good", "g-1")]);
    for id in ["bad0", "bad1", "bad2"] {
        assert_eq!(fixture.group().warnings, []);
        let mut bad = Client::without_instance(id);
        bad.heartbeat(&mut fixture);
        bad.owned = vec![0, 1];
        send_ignoring_responses(&mut fixture, &mut tracker, &mut bad, 1, 1_000);
    }
    let text = fixture.group().response().warnings.concat();
    assert!(
        text.contains("\"bad2\" was fenced 3 times") && text.contains("under this id and others"),
        "{text}"
    );
}

#[test]
fn who_runs_into_the_rebalance_timeout_twice_in_a_row_is_named() {
    let (mut fixture, mut tracker) = (Fixture::new(4), AnomalyTracker::default());
    let mut client = Client::new("m", "m-1");
    for before in 0..2 {
        (client.epoch, client.owned) = (0, Vec::new());
        settle(&mut fixture, &mut [&mut client]);
        client.epoch = -1;
        send_ignoring_responses(&mut fixture, &mut tracker, &mut client, 7, REBALANCE / 6);
        assert_eq!(fixture.group().warnings.len(), before);
    }
    assert_eq!(fixture.group().warnings[0].kind, WarningKind::NeverDrains);
}

#[test]
fn who_only_hears_no_answers_is_not_blamed() {
    let (mut fixture, mut tracker) = (Fixture::new(4), AnomalyTracker::default());
    let mut client = Client::new("m", "m-1");
    settle(&mut fixture, &mut [&mut client]);
    fixture.run(&[Command::Evict { member_id: client.id.clone() }]);
    send_ignoring_responses(&mut fixture, &mut tracker, &mut client, 4, 3_000);
    assert_eq!(fixture.group().warnings, [], "it may read until its lease is over");
    send_ignoring_responses(&mut fixture, &mut tracker, &mut Client::without_instance("joiner"), 6, 3_000);
    assert_eq!(fixture.group().warnings, [], "each join looks like another process");
}
