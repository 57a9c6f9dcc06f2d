//! The watermark and the replayed shards of a group.

use rsc_group_core::{
    Command, ControlChange, KeyOrder, Layouts, LongPolls, MigrationSpec, MigrationStep, ParkedHeartbeat,
    ShardSet, WatermarkRaise, decide_with_long_polls, load,
};
use rsc_protocol::HeartbeatRequest;
use rsc_protocol::controls::{Position, Seek};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{HeldKey, KeyWatermark};
use rsc_protocol::resize::Retire;

use crate::support::*;

/// Completes a migration that removes no shard.
fn resize(fixture: &mut Fixture, to_shard_count: u32, epoch: u64) {
    let (group, id) = (fixture.group(), format!("r{epoch}"));
    let spec = MigrationSpec {
        resharding_id: id.clone(),
        from_shard_count: group.shard_count,
        to_shard_count,
        layouts: Layouts::new(group.shard_count, to_shard_count, epoch),
        created_at: fixture.now,
        requested_by: "ops".into(),
        reason: "test".into(),
        deprecated_after: None,
        retire: Retire::Keep,
        repairs: false,
    };
    let migrate = |step| Command::Migrate { resharding_id: id.clone(), step };
    fixture.run(&[migrate(MigrationStep::prepare(&spec, &[], false))]);
    fixture.run(
        &[MigrationStep::Provisioned, MigrationStep::Activate, MigrationStep::Fenced(epoch)].map(migrate),
    );
    fixture.advance(RETENTION);
    fixture.run(&[migrate(MigrationStep::Finish)]);
}

/// Returns a group of two shards at epoch 20, whose watermark is 10.
fn waiting() -> Fixture {
    let mut fixture = Fixture::new(1);
    resize(&mut fixture, 1, 10);
    let finished = ordering(&fixture).raise_to(10);
    raise(&mut fixture, &finished);
    resize(&mut fixture, 2, 20);
    assert_eq!(ordering(&fixture).watermark, 10);
    fixture
}

fn ordering(fixture: &Fixture) -> KeyOrder {
    fixture.group().ordering
}

fn raise(fixture: &mut Fixture, raise: &WatermarkRaise) -> u64 {
    fixture.run(&[Command::RaiseWatermark(raise.clone().into())]);
    ordering(fixture).watermark
}

fn key_watermark(epoch: u64, held: &[(u32, u64)]) -> Option<KeyWatermark> {
    let held_keys = held.iter().map(|&(key_hash, epoch)| HeldKey { key_hash, epoch });
    Some(KeyWatermark::new(epoch, held_keys.collect()))
}

/// Commits the result of a scan, and returns the stored value.
fn hold(fixture: &mut Fixture, epoch: u64, held: &[(u32, u64)]) -> Option<KeyWatermark> {
    let scanned =
        WatermarkRaise { key_watermark: key_watermark(epoch, held), ..ordering(fixture).raise_to(0) };
    raise(fixture, &scanned);
    ordering(fixture).key_watermark
}

fn start_seek(fixture: &mut Fixture, shard: u32) {
    let (cursors, to) = ([(shard, EntryId::MIN)].into(), Position::Earliest);
    let seek = Seek { seek_id: "s".into(), to, cursors, moved_at: None, cancelled: false };
    fixture.run(&[Command::Control(ControlChange::StartSeek(seek).into())]);
}

fn finish_seek(fixture: &mut Fixture) {
    fixture.run(&[Command::Control(ControlChange::CursorsMoved("s".into()).into())]);
    let seek = fixture.group().controls.seek.unwrap();
    fixture.run(&[Command::Control(ControlChange::FinishSeek(seek).into())]);
}

#[test]
fn rises_only_from_current_measurements_and_only_up_to_the_layout() {
    let mut fixture = waiting();
    let before_resize = ordering(&fixture).raise_to(20);
    resize(&mut fixture, 3, 30);
    assert_eq!(raise(&mut fixture, &before_resize), 10);
    let before_seek = ordering(&fixture);
    assert_eq!(raise(&mut fixture, &before_seek.raise_to(99)), 30);
    assert_eq!(raise(&mut fixture, &before_seek.raise_to(20)), 30);
    start_seek(&mut fixture, 0);
    finish_seek(&mut fixture);
    assert_eq!(raise(&mut fixture, &before_seek.raise_to(30)), before_seek.first_epoch);
}

#[test]
fn replayed_shard_is_read_until_it_is_finished_after_the_seek() {
    let mut fixture = waiting();
    let finish = |fixture: &mut Fixture| {
        raise(fixture, &WatermarkRaise { replayed: [5].into(), ..ordering(fixture).raise_to(0) });
        fixture.group().read_set().to_set()
    };
    start_seek(&mut fixture, 5);
    assert_eq!(finish(&mut fixture), [0, 1, 5].into());
    finish_seek(&mut fixture);
    resize(&mut fixture, 3, 30);
    let group = fixture.group();
    assert_eq!((group.read_set().to_set(), group.active_resharding_id), ([0, 1, 2, 5].into(), None));
    assert_eq!(finish(&mut fixture), ShardSet::from(0..3));
}

/// The clock does not advance, so it cannot be the cause of higher tokens.
#[test]
fn every_change_raises_all_fencing_tokens_above_all_earlier_ones() {
    let mut fixture = waiting();
    let mut member = Client::new("p", "p1");
    let mut highest = None;
    let mut expect_higher_tokens = |fixture: &mut Fixture| {
        let shards = member.heartbeat(fixture).assignment.assigned_shards;
        assert!(!shards.is_empty() && shards.iter().all(|shard| shard.fencing_token > highest), "{shards:?}");
        highest = shards.iter().filter_map(|shard| shard.fencing_token).max();
    };
    expect_higher_tokens(&mut fixture);
    hold(&mut fixture, 20, &[(1, 10), (2, 10)]);
    expect_higher_tokens(&mut fixture);
    hold(&mut fixture, 20, &[(1, 10)]);
    expect_higher_tokens(&mut fixture);
    let finished = ordering(&fixture).raise_to(20);
    raise(&mut fixture, &finished);
    expect_higher_tokens(&mut fixture);
    start_seek(&mut fixture, 5);
    finish_seek(&mut fixture);
    expect_higher_tokens(&mut fixture);
}

#[test]
fn ends_only_the_long_polls_of_members_that_use_it() {
    for (reported, is_ended) in [(Some(10), true), (None, false)] {
        let mut fixture = waiting();
        let mut p = Client::new("p", "p1");
        (0..3).for_each(|_| drop(p.heartbeat(&mut fixture)));
        let request =
            HeartbeatRequest { wait_ms: Some(600), watermark: reported, ..p.request(&mut fixture, true) };
        let response = fixture.send(request.clone());
        let outdated = HeartbeatRequest { watermark: Some(0), ..request.clone() };
        assert!(ParkedHeartbeat::try_park(&fixture.group(), &outdated, &response).is_none());
        let mut polls = LongPolls::default();
        polls.insert(ParkedHeartbeat::try_park(&fixture.group(), &request, &response).unwrap());
        let loaded = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap();
        let commands = [Command::RaiseWatermark(ordering(&fixture).raise_to(20).into())];
        let decision =
            decide_with_long_polls(&loaded, loaded.group.clone(), &commands, &polls, &fixture.context());
        let sent = decision.long_poll_responses.first().map(|response| response.watermark);
        assert_eq!(sent, is_ended.then_some(Some(20)));
    }
}

#[test]
fn no_key_watermark_falls_until_a_seek() {
    let mut fixture = waiting();
    assert_eq!(hold(&mut fixture, 20, &[(1, 10), (2, 3)]), key_watermark(20, &[(1, 10), (2, 10)]));
    resize(&mut fixture, 3, 30);
    // Another coordinator's scan still has key 3, and no longer has key 2.
    assert_eq!(hold(&mut fixture, 30, &[(1, 10), (3, 10)]), key_watermark(30, &[(1, 10), (3, 20)]));
    let version = fixture.group().metadata_version;
    hold(&mut fixture, 20, &[(1, 10), (2, 10)]);
    assert_eq!(fixture.group().metadata_version, version, "an outdated scan changes nothing");
    assert_eq!(hold(&mut fixture, 30, &[(1, 10)]), key_watermark(30, &[(1, 10)]));
    assert_eq!(fixture.last_write().unwrap().history, None);
    let finished = ordering(&fixture).raise_to(20);
    raise(&mut fixture, &finished);
    assert_eq!(ordering(&fixture).key_watermark, key_watermark(30, &[(1, 20)]));

    let before_seek = WatermarkRaise { key_watermark: key_watermark(30, &[]), ..finished };
    start_seek(&mut fixture, 0);
    finish_seek(&mut fixture);
    raise(&mut fixture, &before_seek);
    assert_eq!(ordering(&fixture).key_watermark, None);
}

#[test]
fn held_keys_go_only_to_a_member_that_uses_and_lacks_them() {
    let mut fixture = waiting();
    let mut members = ["p", "q", "standby"].map(|id| Client::new(id, id));
    for member in [0, 0, 0, 1, 0, 0, 1, 1, 2, 2, 0, 1] {
        members[member].heartbeat(&mut fixture);
    }
    let former = hold(&mut fixture, 20, &[(1, 10), (2, 10)]).unwrap();
    let current = hold(&mut fixture, 20, &[(1, 10)]).unwrap();
    // The member and its hash; whether the response has the hash and the list, and whether it is parked.
    for (member, hash, expected) in [
        (0, None, (false, false, true)),
        (0, Some(""), (true, true, false)),
        (0, Some(former.hash()), (true, true, false)),
        (0, Some(current.hash()), (true, false, true)),
        (2, Some(""), (false, false, true)),
        (2, Some(current.hash()), (false, false, false)),
    ] {
        let request = HeartbeatRequest {
            wait_ms: Some(600),
            watermark: Some(10),
            key_watermark_hash: hash.map(str::to_owned),
            ..members[member].request(&mut fixture, true)
        };
        let response = fixture.send(request.clone());
        let has_hash = response.key_watermark_hash.as_deref() == Some(current.hash());
        let has_list = response.key_watermark.as_ref() == Some(&current);
        let is_parked = ParkedHeartbeat::try_park(&fixture.group(), &request, &response).is_some();
        assert_eq!((has_hash, has_list, is_parked), expected, "member {member} with {hash:?}");
    }
}
