//! Per-group timing, pauses and seeks.

use rsc_group_core::{
    Command, ControlChange, Layouts, LongPolls, MigrationSpec, MigrationStep, ParkedHeartbeat, Reply,
    ShardSet, decide_with_long_polls, load,
};
use rsc_protocol::controls::{Pause, Position, Seek};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::resize::Retire;
use rsc_protocol::{ErrorCode, HeartbeatRequest};

use crate::support::lost_writes::*;
use crate::support::*;

fn rejection(fixture: &mut Fixture, command: Command) -> Option<ErrorCode> {
    match fixture.run(&[command]).pop() {
        Some(Reply::Rejected(error)) => Some(error.code()),
        _ => None,
    }
}

fn apply(fixture: &mut Fixture, change: ControlChange) {
    assert_eq!(rejection(fixture, Command::Control(change.into())), None);
}

/// The group's own timing. `None` stands for the coordinator's value.
#[derive(Clone, Copy)]
struct Timing {
    lease_ms: Option<u64>,
    rebalance_timeout_ms: Option<u64>,
}

fn timing(Timing { lease_ms, rebalance_timeout_ms }: Timing) -> ControlChange {
    ControlChange::Timing { lease_ms, rebalance_timeout_ms, reset: true }
}

fn pause(fixture: &mut Fixture, shards: Option<ShardSet>, duration: Option<i64>) {
    let (since, until) = (fixture.now, duration.map(|ms| fixture.now.plus(ms)));
    let pause =
        Pause { shards, resumed: ShardSet::new(), since, until, requested_by: "ops".into(), reason: None };
    apply(fixture, ControlChange::Pause(pause));
}

fn seek(id: &str) -> ControlChange {
    let cursors = [(0, EntryId::MIN)].into();
    let to = Position::Earliest;
    ControlChange::StartSeek(Seek { seek_id: id.into(), to, cursors, moved_at: None, cancelled: false })
}

fn migrate(fixture: &mut Fixture, step: MigrationStep) -> Option<ErrorCode> {
    rejection(fixture, Command::Migrate { resharding_id: "r".into(), step })
}

fn prepare(fixture: &mut Fixture, to_shard_count: u32) -> Option<ErrorCode> {
    prepare_named(fixture, "r", to_shard_count)
}

fn prepare_named(fixture: &mut Fixture, id: &str, to_shard_count: u32) -> Option<ErrorCode> {
    let group = fixture.group();
    let spec = MigrationSpec {
        resharding_id: id.into(),
        from_shard_count: group.shard_count,
        to_shard_count,
        created_at: fixture.now,
        requested_by: "ops".into(),
        reason: "test".into(),
        deprecated_after: None,
        retire: Retire::Keep,
        repairs: false,
        layouts: Layouts::new(group.shard_count, to_shard_count, group.ordering.layout.epoch + 2),
    };
    let step = MigrationStep::prepare(&spec, &[], false);
    rejection(fixture, Command::Migrate { resharding_id: id.into(), step })
}

fn is_live(fixture: &mut Fixture, id: &str) -> bool {
    fixture.tick();
    fixture.group().members[id].is_live()
}

#[test]
fn shorter_lease_applies_once_the_issued_one_has_ended() {
    let (mut fixture, mut p) = one_settled(1);
    p.heartbeat(&mut fixture);
    apply(&mut fixture, timing(Timing { lease_ms: Some(3_000), rebalance_timeout_ms: Some(5_000) }));
    let response = p.heartbeat(&mut fixture);
    assert_eq!(response.assignment_lease_ms, 2_700);
    assert_eq!(response.rebalance_timeout_ms, 5_000);
    assert_eq!(response.heartbeat_interval_ms, 600);
    assert_eq!(response.max_wait_ms, 600);
    fixture.advance(LEASE - 1);
    assert!(is_live(&mut fixture, "p"));
    p.heartbeat(&mut fixture);
    assert_eq!(lease_end(&fixture, "p"), fixture.now.plus(3_000));
}

#[test]
fn client_without_instance_id_keeps_the_coordinators_lease() {
    let mut fixture = Fixture::new(1);
    apply(&mut fixture, timing(Timing { lease_ms: Some(3_000), rebalance_timeout_ms: None }));
    fixture.advance(RETENTION);
    fixture.tick();
    assert_eq!(fixture.group().longest_lease_ms(&fixture.settings), 3_000);
    let mut old = Client::legacy("old");
    for _ in ["join", "renewal"] {
        fixture.advance(1);
        old.heartbeat(&mut fixture);
        assert_eq!(lease_end(&fixture, "old"), fixture.now.plus(LEASE));
        assert_eq!(fixture.group().longest_lease_ms(&fixture.settings), LEASE.unsigned_abs());
    }
}

#[test]
fn long_poll_that_ends_after_a_raise_keeps_the_short_interval() {
    let (mut fixture, mut p) = one_settled(1);
    apply(&mut fixture, timing(Timing { lease_ms: Some(3_000), rebalance_timeout_ms: None }));
    let request = HeartbeatRequest { wait_ms: Some(600), ..p.request(&mut fixture) };
    let response = fixture.send(request.clone());
    let mut polls = LongPolls::default();
    polls.insert(ParkedHeartbeat::try_park(&fixture.group(), &request, &response).unwrap());
    apply(&mut fixture, timing(Timing { lease_ms: Some(60_000), rebalance_timeout_ms: None }));
    assert_eq!(fixture.group().longest_lease.unwrap().ttl_ms, 60_000);
    polls.mark_due("p");
    let loaded = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap();
    let decision = decide_with_long_polls(&loaded, loaded.group.clone(), &[], &polls, &fixture.context());
    let response = &decision.long_poll_responses[0];
    assert_eq!(response.assignment_lease_ms, 2_700);
    assert_eq!(response.heartbeat_interval_ms, 600);
}

#[test]
fn rejected_changes_write_nothing() {
    let (mut fixture, _) = one_settled(1);
    for (change, code) in [
        (timing(Timing { lease_ms: None, rebalance_timeout_ms: Some(14_999) }), ErrorCode::InvalidRequest),
        (ControlChange::Resume(Some([1].into())), ErrorCode::NotFound),
        (ControlChange::CancelSeek, ErrorCode::NotFound),
    ] {
        assert_eq!(rejection(&mut fixture, Command::Control(change.into())), Some(code));
        assert_eq!(fixture.last_write(), None);
    }
    detect_loss(&mut fixture);
    assert_eq!(
        rejection(&mut fixture, Command::Control(seek("s").into())),
        Some(ErrorCode::MetadataSyncInProgress)
    );
}

#[test]
fn pauses_overlap_and_end_independently() {
    let (mut fixture, mut p) = one_settled(3);
    let mut owned = |fixture: &mut Fixture| {
        for _ in ["revoke", "release"] {
            p.heartbeat(fixture);
        }
        p.owned.clone()
    };
    pause(&mut fixture, Some([0].into()), None);
    assert_eq!(owned(&mut fixture), [1, 2]);
    pause(&mut fixture, None, Some(5_000));
    assert!(owned(&mut fixture).is_empty());
    assert_eq!(fixture.group().next_deadline(&fixture.settings), Some(fixture.now.plus(5_000)));
    apply(&mut fixture, ControlChange::Resume(Some([2].into())));
    fixture.advance(4_999);
    assert_eq!(owned(&mut fixture), [2]);
    fixture.advance(1);
    assert_eq!(owned(&mut fixture), [1, 2]);
    apply(&mut fixture, ControlChange::Resume(Some([0].into())));
    assert_eq!(owned(&mut fixture), [0, 1, 2]);
    assert!(fixture.group().controls.is_empty());
}

#[test]
fn pause_of_a_removed_shard_lasts_until_the_migration_ends() {
    let mut fixture = Fixture::new(2);
    pause(&mut fixture, Some([1].into()), None);
    assert_eq!(prepare(&mut fixture, 1), None);
    for step in [MigrationStep::Provisioned, MigrationStep::Activate, MigrationStep::BeginDrain] {
        assert_eq!(migrate(&mut fixture, step), None);
        fixture.advance(60_000);
    }
    assert_eq!(migrate(&mut fixture, MigrationStep::Retire([1].into())), None);
    assert!(fixture.group().controls.is_paused(1), "a late message can reopen the shard");
    assert_eq!(migrate(&mut fixture, MigrationStep::Finish), None);
    assert!(fixture.group().controls.is_empty());
}

#[test]
fn scale_out_that_replaces_a_migration_inherits_no_pause_of_a_retired_shard() {
    let mut fixture = Fixture::new(3);
    pause(&mut fixture, Some([1, 2].into()), None);
    assert_eq!(prepare(&mut fixture, 1), None);
    for step in [MigrationStep::Provisioned, MigrationStep::Activate, MigrationStep::BeginDrain] {
        assert_eq!(migrate(&mut fixture, step), None);
        fixture.advance(60_000);
    }
    assert_eq!(migrate(&mut fixture, MigrationStep::Retire([2].into())), None);

    assert_eq!(prepare_named(&mut fixture, "s", 3), None);
    let group = fixture.group();
    assert_eq!([1, 2].map(|shard| group.controls.is_paused(shard)), [true, false]);
    assert_eq!(group.migration("r").unwrap().replaced_by.as_deref(), Some("s"));
}

#[test]
fn seek_waits_for_owners_and_holds_and_grants_only_when_finished() {
    let (mut fixture, mut p) = one_settled(2);
    apply(&mut fixture, seek("s"));
    apply(&mut fixture, seek("s"));
    assert_eq!(
        rejection(&mut fixture, Command::Control(seek("other").into())),
        Some(ErrorCode::SeekInProgress)
    );
    assert_eq!(prepare(&mut fixture, 1), Some(ErrorCode::SeekInProgress));
    assert_eq!(assigned(&p.heartbeat_draining(&mut fixture)), [1]);
    assert_eq!(fixture.group().ready_seek(), None);
    fixture.run(&[Command::Evict { member_id: "p".into() }]);
    assert_eq!(fixture.group().ready_seek(), None);
    fixture.advance(LEASE);
    let mut m = Client::new("m", "m-1");
    m.heartbeat(&mut fixture);
    let unmoved = fixture.group().ready_seek().unwrap().clone();
    apply(&mut fixture, ControlChange::CursorsMoved("earlier".into()));
    assert!(fixture.group().unmoved_seek().is_some());
    apply(&mut fixture, ControlChange::CursorsMoved("s".into()));
    let Some(Reply::Rejected(error)) = fixture.run(&[Command::Control(seek("other").into())]).pop() else {
        panic!("a second seek was accepted");
    };
    assert_eq!(error.hint(), Some("try again in a few seconds"));
    apply(&mut fixture, ControlChange::FinishSeek(unmoved));
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [1]);
    let moved = fixture.group().ready_seek().unwrap().clone();
    apply(&mut fixture, ControlChange::FinishSeek(moved));
    assert_eq!(assigned(&m.heartbeat(&mut fixture)), [0, 1]);
}

#[test]
fn requested_rebalance_timeout_is_limited_and_yields_to_the_groups() {
    let mut fixture = Fixture::new(2);
    for (id, requested_ms, granted_ms) in
        [("a", 0, 60_000), ("b", 360_000, 360_000), ("c", u64::MAX, 3_600_000)]
    {
        let join = HeartbeatRequest { rebalance_timeout_ms: Some(requested_ms), ..fixture.request(id) };
        assert_eq!(fixture.send(join).rebalance_timeout_ms, granted_ms);
    }

    apply(&mut fixture, timing(Timing { lease_ms: None, rebalance_timeout_ms: Some(20_000) }));
    assert_eq!(fixture.group().members["b"].rebalance_timeout_ms, 20_000);
    let join = HeartbeatRequest { rebalance_timeout_ms: Some(360_000), ..fixture.request("d") };
    assert_eq!(fixture.send(join).rebalance_timeout_ms, 20_000);

    apply(&mut fixture, timing(Timing { lease_ms: None, rebalance_timeout_ms: None }));
    assert_eq!(fixture.group().members["d"].rebalance_timeout_ms, 360_000);
}
