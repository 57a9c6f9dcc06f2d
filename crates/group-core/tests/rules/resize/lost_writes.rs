//! One group of a stream loses writes. Shard counts must converge and no message may be lost.

use std::collections::BTreeMap;

use crate::support::LEASE;
use crate::support::drivers::{Driver, run_with_traffic};
use crate::support::streams::*;
use rsc_group_core::resize::Action;
use rsc_group_core::{Command, MigrationStep};
use rsc_protocol::ErrorCode;
use rsc_protocol::resize::{MigrationState, Retire};

const THREE_GROUPS: [&str; 3] = ["billing", "mail", "search"];
const SEARCH: usize = 2;

/// More writes than a group makes in a resize.
const ALL_WRITES: usize = 100;

/// Runs `actions` actions, loses `writes` writes of one group, then completes the migration.
fn lose_at(from: u32, to: u32, retire: Retire, actions: usize, victim: usize, writes: usize) -> bool {
    let (mut stream, id) = prepared_with_groups(&THREE_GROUPS, Resize { from, to, retire });
    let in_progress = run_with_traffic(&mut stream, &mut Driver::default(), actions);
    stream.lose_writes(victim, writes);
    stream.traffic();
    run_with_traffic(&mut stream, &mut Driver::twice(), UNTIL_SETTLED);
    let expected = [Some(MigrationState::Deprecated); 3];
    // A group that lost the finished migration but has the right count needs no repair.
    if stream.states(&id) != expected {
        assert_eq!(stream.counts(), vec![to; 3], "{from} to {to}, {actions}, {victim}, {writes}");
    }
    stream.assert_settled(to);
    in_progress
}

#[test]
fn reads_union_until_counts_agree() {
    let (mut stream, _) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 4, to: 2, retire: Retire::Delete });
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    stream.assert_settled(2);
    assert!(!stream.shards.contains_key(&2) && !stream.shards.contains_key(&3));
    // The group mail loses the whole migration and routes to 4 shards again.
    stream.lose_writes(MAIL, ALL_WRITES);
    assert_eq!(stream.counts(), [2, 4, 2]);
    let mut driver = Driver::default();
    let first = stream.plan(&BTreeMap::new()).actions;
    assert!(
        first.iter().all(|action| matches!(
            action,
            Action::Provision { .. } | Action::Step { step: MigrationStep::Reopen(_), .. }
        )),
        "widening must come first: {first:?}"
    );
    first.iter().for_each(|_| assert!(driver.step(&mut stream).unwrap().is_none()));
    assert_eq!(stream.read_sets(), vec![vec![0, 1, 2, 3]; 3]);
    stream.traffic();
    assert!(stream.shards.contains_key(&2), "its keys are provisioned again");
    run_with_traffic(&mut stream, &mut driver, UNTIL_SETTLED);
    stream.assert_settled(2);
}

#[test]
fn correction_in_one_group_pauses_migration() {
    for lead in 0..16 {
        let (mut stream, id) =
            prepared_with_groups(&THREE_GROUPS, Resize { from: 4, to: 2, retire: Retire::Keep });
        run_with_traffic(&mut stream, &mut Driver::default(), lead);
        stream.lose_writes(MAIL, 1);
        let observed_metadata_version = stream.groups[MAIL].group().metadata_version + 1;
        stream.groups[MAIL].run(&[Command::LostWrites { observed_metadata_version, longest_lease_ms: 0 }]);
        let mut rejections = 0;
        let ends_at = stream.now.plus(LEASE - 1);
        while stream.now < ends_at {
            stream.traffic();
            if let Err((code, message)) = Driver::default().run(&mut stream) {
                assert_eq!(code, ErrorCode::MetadataSyncInProgress);
                assert!(message.contains("mail") && message.contains(&id), "{message}");
                rejections += 1;
            }
            stream.consume();
            stream.advance(2_500);
        }
        assert!(!stream.states(&id)[MAIL].is_some_and(MigrationState::is_terminal), "{lead}");
        assert!(rejections > 0, "{lead}");
        stream.advance(LEASE);
        stream.groups[MAIL].tick();
        run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
        assert_eq!(stream.states(&id), [Some(MigrationState::Deprecated); 3]);
        stream.assert_settled(2);
    }
}

#[test]
fn prepares_group_that_lost_migration() {
    let (mut stream, id) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 2, to: 3, retire: Retire::Keep });
    stream.lose_writes(SEARCH, 1);
    assert_eq!(stream.states(&id)[SEARCH], None);
    stream.drive();
    assert_eq!((stream.states(&id), stream.counts()), (vec![Some(MigrationState::Active); 3], vec![3; 3]));
    let spec = |group: usize| stream.groups[group].group().migration(&id).unwrap().spec();
    assert_eq!(spec(SEARCH), spec(BILLING), "same parameters");
}

#[test]
fn inherits_draining_shards_of_older_migration() {
    let (mut stream, older) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 5, to: 3, retire: Retire::Keep });
    stream.drive();
    stream.advance(ROUTING_WAIT);
    stream.consume();
    stream.traffic();
    let mut driver = Driver::default();
    // Stop when only the group search still reads the removed shards.
    while stream.read_sets()[MAIL].len() > 3 {
        driver.step(&mut stream).unwrap();
        stream.consume();
    }
    assert_eq!(stream.read_sets()[SEARCH], [0, 1, 2, 3, 4]);
    let before = stream.groups[SEARCH].fields.clone();
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    let newer = stream.scale(4);
    stream.groups[SEARCH].fields = before;
    assert_eq!(
        (stream.counts(), stream.states(&older)[SEARCH]),
        (vec![4, 4, 3], Some(MigrationState::Draining))
    );
    let mut driver = Driver::default();
    driver.step(&mut stream).unwrap();
    let search = stream.groups[SEARCH].group();
    assert_eq!(search.active_resharding_id.as_ref(), Some(&newer), "the newest wins");
    assert_eq!(stream.states(&older)[SEARCH], Some(MigrationState::Deprecated));
    assert_eq!(stream.read_sets()[SEARCH], [0, 1, 2, 3, 4], "the read set is kept");
    run_with_traffic(&mut stream, &mut driver, UNTIL_SETTLED);
    stream.assert_settled(4);
    assert_eq!(stream.states(&newer), [Some(MigrationState::Deprecated); 3]);
}

/// A stream that went from 2 to 5 shards and back, and whose shards 2 to 4 still have messages.
struct DrainingRollback {
    stream: Stream,
    /// The checkpoint of the group mail from before the resize.
    mail_before_resize: usize,
    /// The checkpoint of the group billing from when it had 5 shards.
    billing_before_rollback: usize,
}

impl DrainingRollback {
    fn new() -> Self {
        let mut stream = Stream::new(2, &GROUPS);
        let mail_before_resize = stream.groups[MAIL].checkpoint();
        let older = stream.scale(5);
        stream.traffic();
        let billing_before_rollback = stream.groups[BILLING].checkpoint();
        stream.roll_back(&older).unwrap();
        stream.drive();
        stream.advance(ROUTING_WAIT);
        stream.drive();
        assert_eq!((stream.counts(), stream.read_sets()), (vec![2; 2], vec![vec![0, 1, 2, 3, 4]; 2]));
        DrainingRollback { stream, mail_before_resize, billing_before_rollback }
    }

    fn lose_resize_in_mail(&mut self) {
        self.stream.groups[MAIL].lose_writes_since(self.mail_before_resize);
        assert_eq!(self.stream.read_sets()[MAIL], [0, 1]);
    }

    /// Asserts that mail reads all five shards when it publishes its next layout. Otherwise its watermark
    /// would pass their messages.
    fn assert_mail_catches_up(mut self, count: u32) {
        let layout = |stream: &Stream| stream.groups[MAIL].group().ordering.layout;
        let lost_layout = layout(&self.stream);
        let mut driver = Driver::default();
        let has_published = (0..100).any(|_| {
            driver.step(&mut self.stream).unwrap();
            layout(&self.stream) != lost_layout
        });
        assert!(has_published);
        assert_eq!(self.stream.read_sets()[MAIL], [0, 1, 2, 3, 4]);
        run_with_traffic(&mut self.stream, &mut driver, UNTIL_SETTLED);
        self.stream.assert_settled(count);
    }
}

#[test]
fn group_that_lost_a_whole_drain_reads_its_shards_in_the_next_resize() {
    let mut case = DrainingRollback::new();
    case.stream.scale(3);
    case.lose_resize_in_mail();
    case.assert_mail_catches_up(3);
}

#[test]
fn group_that_lost_a_whole_drain_reads_its_shards_in_the_next_rollback() {
    let mut case = DrainingRollback::new();
    let newer = case.stream.scale(3);
    case.stream.roll_back(&newer).unwrap();
    case.lose_resize_in_mail();
    case.assert_mail_catches_up(2);
}

#[test]
fn group_that_lost_a_whole_drain_reads_the_shards_of_another_groups_stale_count() {
    let mut case = DrainingRollback::new();
    let newer = case.stream.scale(3);
    case.stream.groups[BILLING].lose_writes_since(case.billing_before_rollback);
    let mut driver = Driver::default();
    let is_prepared = (0..100).any(|_| {
        driver.step(&mut case.stream).unwrap();
        case.stream.states(&newer)[BILLING].is_some()
    });
    assert!(is_prepared);
    assert_eq!(case.stream.counts(), [5, 3]);
    case.lose_resize_in_mail();
    case.assert_mail_catches_up(3);
}

#[test]
fn rollback_keeps_inherited_shards() {
    let (mut stream, _) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 5, to: 3, retire: Retire::Keep });
    stream.drive();
    stream.advance(ROUTING_WAIT);
    stream.consume();
    let mut driver = Driver::default();
    let drains =
        |stream: &Stream| stream.loaded()[SEARCH].active_migration().unwrap().draining_since.is_some();
    while !drains(&stream) {
        driver.step(&mut stream).unwrap();
    }
    let before = stream.groups[SEARCH].fields.clone();
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    let newer = stream.spec(4);
    stream.prepare(&newer).unwrap();
    // The group search reverts to the old drain, is prepared again, and is then rolled back.
    stream.groups[SEARCH].fields = before;
    Driver::default().step(&mut stream).unwrap();
    assert_eq!(stream.states(&newer.resharding_id), [Some(MigrationState::Preparing); 3]);
    assert_eq!(stream.read_sets()[SEARCH], [0, 1, 2, 3, 4]);
    stream.publish(4);
    let step =
        MigrationStep::Rollback { note: Box::new(stream.rollback_note()), published: false, catch_up: false };
    for group in 0..3 {
        stream.step_in(group, &newer.resharding_id, step.clone()).unwrap();
    }
    assert_eq!(stream.read_sets()[SEARCH], [0, 1, 2, 3, 4], "the shards are not drained yet");
    run_with_traffic(&mut stream, &mut Driver::twice(), UNTIL_SETTLED);
    stream.assert_settled(3);
}

#[test]
fn repairs_to_count_of_oldest_group() {
    for (oldest, other) in [(2, 4), (4, 2)] {
        let mut stream = Stream::new(oldest, &["billing"]);
        stream.create("archive", other);
        assert_eq!(stream.counts(), [oldest, other]);
        stream.traffic();
        run_with_traffic(&mut stream, &mut Driver::twice(), UNTIL_SETTLED);
        stream.assert_settled(oldest);
        let archive = stream.groups.last().unwrap().group();
        let repair = archive.migrations_by_age()[0].clone();
        assert!(repair.repairs && repair.resharding_id.starts_with("reshard-repair-"));
        let id = repair.resharding_id.as_str();
        assert_eq!(stream.states(id), [Some(MigrationState::Deprecated); 2], "all groups use the same id");
        let too_late = stream.roll_back(id);
        assert_eq!(too_late, Err(ErrorCode::RollbackNotAllowed), "a repair cannot be rolled back");
    }
}

#[test]
fn concurrent_repairs_converge() {
    let mut stream = Stream::new(2, &["billing"]);
    stream.create("archive", 4);
    let (mut one, mut other) = (Driver::default(), Driver::default());
    one.step(&mut stream).unwrap();
    // The other instance misses the first repair and uses its own id.
    stream.lose_writes(BILLING, 1);
    stream.spec(1);
    other.step(&mut stream).unwrap();
    for _ in 0..40 {
        for driver in [&mut one, &mut other] {
            driver.step(&mut stream).ok();
        }
        stream.consume();
        stream.advance(3_000);
    }
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    stream.assert_settled(2);
}

#[test]
fn ignores_migration_cancelled_before_publishing() {
    let (mut stream, first) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 4, to: 2, retire: Retire::Keep });
    stream.drive();
    // The group mail loses the migration, so it accepts a new one that the others reject.
    stream.lose_writes(MAIL, ALL_WRITES);
    let mut spec = stream.spec(8);
    spec.from_shard_count = 4;
    let prepare = MigrationStep::prepare(&spec, &[], false);
    stream.step_in(MAIL, &spec.resharding_id, prepare.clone()).unwrap();
    let rejected = stream.step_in(BILLING, &spec.resharding_id, prepare);
    assert_eq!(rejected, Err(ErrorCode::ActiveMigrationExists));
    let step =
        MigrationStep::Rollback { note: Box::new(stream.rollback_note()), published: false, catch_up: false };
    stream.step_in(MAIL, &spec.resharding_id, step).unwrap();
    assert_eq!(stream.states(&spec.resharding_id)[MAIL], Some(MigrationState::RolledBack));
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    assert_eq!(stream.states(&first), [Some(MigrationState::Deprecated); 3]);
    stream.assert_settled(2);
}

#[test]
fn continues_after_group_deletion() {
    let (mut stream, _) =
        prepared_with_groups(&THREE_GROUPS, Resize { from: 4, to: 2, retire: Retire::Keep });
    stream.drive();
    stream.groups.remove(MAIL);
    stream.advance(ROUTING_WAIT);
    stream.consume();
    let next = stream.drive();
    assert!(!next.is_settled(), "its Redis consumer group still blocks the drain: {next:?}");
    (2..4).for_each(|shard| stream.destroy_redis_group(shard, "mail"));
    run_with_traffic(&mut stream, &mut Driver::default(), UNTIL_SETTLED);
    stream.assert_settled(2);
}

mod exhaustive {
    use super::*;

    #[test]
    fn survives_loss_at_any_step() {
        for (from, to, retire) in
            [(2, 4, Retire::Keep), (4, 1, Retire::Keep), (3, 0, Retire::Delete), (3, 2, Retire::Delete)]
        {
            for victim in [BILLING, SEARCH] {
                for writes in [1, 3, ALL_WRITES] {
                    let mut actions = 0;
                    while lose_at(from, to, retire, actions, victim, writes) {
                        actions += 1;
                    }
                    assert!(actions > 10);
                }
            }
        }
    }
}

mod long {
    use super::*;

    /// Loses writes of billing, makes `steps` steps, and loses writes of mail. No group may then have a layout
    /// after that of the 5 shards unless it reads them.
    fn lose_twice_during_drain(billing_writes: usize, steps: usize, mail_writes: usize) {
        let mut stream = DrainingRollback::new().stream;
        let five_shards = stream.groups[BILLING].group().active_migration().unwrap().layouts.forward;
        stream.scale(3);
        stream.lose_writes(BILLING, billing_writes);
        let mut driver = Driver::default();
        for step in 0..steps + 20 {
            if step == steps {
                stream.lose_writes(MAIL, mail_writes);
            }
            // A step that was planned before the loss can be rejected.
            driver.step(&mut stream).ok();
            for group in stream.loaded() {
                let is_past = group.ordering.layout.epoch > five_shards.epoch;
                assert!(!is_past || group.read_set().len() == 5, "{billing_writes}, {steps}, {mail_writes}");
            }
        }
    }

    #[test]
    fn no_layout_passes_unread_shards_after_two_losses() {
        for billing_writes in 0..14 {
            for steps in 0..6 {
                for mail_writes in 0..14 {
                    lose_twice_during_drain(billing_writes, steps, mail_writes);
                }
            }
        }
    }

    #[test]
    fn survives_loss_at_any_rollback_step() {
        for (from, to) in [(2, 4), (4, 1), (0, 2)] {
            for victim in [BILLING, SEARCH] {
                for writes in [1, 3, ALL_WRITES] {
                    for actions in 0..24 {
                        let (mut stream, id) =
                            prepared_with_groups(&THREE_GROUPS, Resize { from, to, retire: Retire::Keep });
                        stream.drive();
                        stream.traffic();
                        stream.roll_back(&id).unwrap();
                        run_with_traffic(&mut stream, &mut Driver::default(), actions);
                        stream.lose_writes(victim, writes);
                        // If the only copy of the rollback request was lost, the migration continues.
                        let is_back =
                            |state: &Option<MigrationState>| state.is_some_and(MigrationState::is_rollback);
                        let goes_back = stream.states(&id).iter().any(is_back);
                        assert!(goes_back || victim == BILLING);
                        run_with_traffic(&mut stream, &mut Driver::twice(), UNTIL_SETTLED);
                        stream.assert_settled(if goes_back { from } else { to });
                    }
                }
            }
        }
    }
}
