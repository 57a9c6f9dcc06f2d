//! ADR 0030: what is worth a warning, what it costs, and when it ends.

use rsc_core::Command;
use rsc_core::warnings::{MOST_WARNINGS, Suspicions, WarningKind};

use crate::support::{Bench, Client, LEASE, REBALANCE, settle};

/// What an actor does after a turn.
fn follow_up(bench: &mut Bench, suspicions: &mut Suspicions) {
    let decision = bench.last.clone().unwrap();
    suspicions.count(decision.signs, &decision.group, &bench.settings);
    if let Some(due) = suspicions.take_due() {
        bench.turn(&[Command::Warn(due)]);
    }
}

fn evicted(bench: &mut Bench, client: &mut Client) {
    settle(bench, &mut [client]);
    bench.turn(&[Command::Evict { member_id: client.id.clone() }]);
    bench.pass(LEASE);
    bench.tick();
}

fn ignores(bench: &mut Bench, suspicions: &mut Suspicions, client: &mut Client, times: usize, pause: i64) {
    for _ in 0..times {
        bench.pass(pause);
        client.beat_in_vain(bench);
        follow_up(bench, suspicions);
    }
}

#[test]
fn a_zombie_is_recorded_when_it_persists_moves_no_version_and_is_forgotten_a_lease_later() {
    let (mut bench, mut suspicions, mut zombie) =
        (Bench::new(4), Suspicions::default(), Client::new("z", "z-1"));
    evicted(&mut bench, &mut zombie);
    let (before, version) = (bench.mark(), bench.group().metadata_version);
    ignores(&mut bench, &mut suspicions, &mut zombie, 30, 100);
    assert_eq!(bench.mark(), before, "within a heartbeat interval answers may just have been lost");
    ignores(&mut bench, &mut suspicions, &mut zombie, 77, 100);
    assert_eq!(bench.mark(), before + 3, "once, and again with each quarter of a lease");
    let group = bench.group();
    assert_eq!((group.warnings[0].kind, group.warnings[0].times), (WarningKind::Zombie, 107));
    assert_eq!(group.metadata_version, version);
    bench.pass(LEASE - 1);
    bench.tick();
    assert_eq!(bench.group().next_deadline(&bench.settings), Some(bench.now.plus(1)));
    bench.pass(1);
    bench.tick();
    assert_eq!(bench.group().warnings, []);
}

#[test]
fn who_stops_and_comes_back_is_no_zombie_however_often() {
    let (mut bench, mut suspicions, mut client) =
        (Bench::new(4), Suspicions::default(), Client::new("m", "m-1"));
    for ignored in [2, 2, 2, 3] {
        evicted(&mut bench, &mut client);
        ignores(&mut bench, &mut suspicions, &mut client, ignored, 3_000);
        assert_eq!(bench.group().warnings.len(), usize::from(ignored == 3));
        client.beat(&mut bench);
        client.beat(&mut bench);
        assert_eq!(bench.group().warnings, []);
    }
}

#[test]
fn a_superseded_process_that_keeps_joining_is_a_duplicate_and_one_restart_is_not() {
    let (mut bench, mut suspicions) = (Bench::new(4), Suspicions::default());
    let (mut former, mut successor) = (Client::new("m", "m-1"), Client::new("m", "m-2"));
    former.beat(&mut bench);
    for _ in 0..2 {
        successor.beat(&mut bench);
        follow_up(&mut bench, &mut suspicions);
    }
    former.beat(&mut bench);
    ignores(&mut bench, &mut suspicions, &mut former, 1, 3_000);
    assert_eq!(bench.group().warnings, []);
    ignores(&mut bench, &mut suspicions, &mut former, 1, 3_000);
    assert_eq!(bench.group().warnings[0].kind, WarningKind::DuplicateId);
}

#[test]
fn invented_names_fill_neither_the_record_nor_redis_with_writes() {
    let (mut bench, mut suspicions) = (Bench::new(1_000), Suspicions::default());
    for _ in 0..3 {
        bench.pass(2_000);
        for number in 0..100 {
            let mut stranger =
                Client { epoch: 1, owned: (0..1_000).collect(), ..Client::old(&format!("s{number}")) };
            ignores(&mut bench, &mut suspicions, &mut stranger, 1, 0);
        }
    }
    assert_eq!((bench.group().warnings.len(), bench.mark()), (MOST_WARNINGS, MOST_WARNINGS));
    assert!(bench.fields["aggregate"].len() < 10_000);
    assert!(bench.group().response().warnings[0].contains("shards 0-63, and 936 above these"));
}

#[test]
fn who_reports_shards_with_epoch_0_each_time_is_named_for_that() {
    let (mut bench, mut suspicions) = (Bench::new(4), Suspicions::default());
    ignores(&mut bench, &mut suspicions, &mut Client::new("unanswered", "u-1"), 4, 3_000);
    assert_eq!(bench.group().warnings, []);
    ignores(&mut bench, &mut suspicions, &mut Client { owned: vec![0], ..Client::new("m", "m-1") }, 4, 3_000);
    assert_eq!(bench.group().warnings[0].kind, WarningKind::KeepsJoining);
}

#[test]
fn who_takes_a_new_id_after_each_fence_is_known_by_its_shards() {
    let (mut bench, mut suspicions) = (Bench::new(4), Suspicions::default());
    settle(&mut bench, &mut [&mut Client::new("good", "g-1")]);
    for id in ["bad0", "bad1", "bad2"] {
        assert_eq!(bench.group().warnings, []);
        let mut bad = Client::old(id);
        bad.beat(&mut bench);
        bad.owned = vec![0, 1];
        ignores(&mut bench, &mut suspicions, &mut bad, 1, 1_000);
    }
    let said = bench.group().response().warnings.concat();
    assert!(
        said.contains("\"bad2\" was fenced 3 times") && said.contains("under this id and others"),
        "{said}"
    );
}

#[test]
fn who_runs_into_the_rebalance_timeout_twice_in_a_row_is_named() {
    let (mut bench, mut suspicions) = (Bench::new(4), Suspicions::default());
    let mut client = Client::new("m", "m-1");
    for before in 0..2 {
        (client.epoch, client.owned) = (0, Vec::new());
        settle(&mut bench, &mut [&mut client]);
        client.epoch = -1;
        ignores(&mut bench, &mut suspicions, &mut client, 7, REBALANCE / 6);
        assert_eq!(bench.group().warnings.len(), before);
    }
    assert_eq!(bench.group().warnings[0].kind, WarningKind::NeverDrains);
}

#[test]
fn who_only_hears_no_answers_is_not_blamed() {
    let (mut bench, mut suspicions) = (Bench::new(4), Suspicions::default());
    let mut client = Client::new("m", "m-1");
    settle(&mut bench, &mut [&mut client]);
    bench.turn(&[Command::Evict { member_id: client.id.clone() }]);
    ignores(&mut bench, &mut suspicions, &mut client, 4, 3_000);
    assert_eq!(bench.group().warnings, [], "it may read until its lease is over");
    ignores(&mut bench, &mut suspicions, &mut Client::old("joiner"), 6, 3_000);
    assert_eq!(bench.group().warnings, [], "each join looks like another process");
}
