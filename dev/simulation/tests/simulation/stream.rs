//! Runs fixed seeds of the stream world.

use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::stream::plan::StreamPlan;
use rsc_simulation::stream::run::{Counters, run_stream};

use crate::replay_hint;

/// Seeds per fault mix.
const SEEDS: u64 = 8;
/// Seeds per fault mix in the test that must also reach every rare event.
const COVERAGE_SEEDS: u64 = 24;

fn assert_no_violations(faults: FaultMix) {
    for seed in 0..SEEDS {
        let plan = StreamPlan::new(seed, faults);
        assert_eq!(run_stream(plan, false).violation, None, "{}", replay_hint(plan));
    }
}

#[test]
fn no_violation_with_a_bad_network() {
    assert_no_violations(FaultMix::Network);
}

#[test]
fn no_violation_with_crashes() {
    assert_no_violations(FaultMix::Crash);
}

/// Only a run without faults checks that an overdue call keeps its key from other processes.
#[test]
fn no_violation_with_overdue_calls() {
    let mut overdue_calls = 0;
    for seed in 1_000..1_000 + SEEDS {
        let plan = StreamPlan::new(seed, FaultMix::None);
        let outcome = run_stream(plan, false);
        assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
        overdue_calls += outcome.counts.overdue_calls;
    }
    assert!(overdue_calls > 0);
}

/// Redis loses a resize in every group, and no producer has left its layout in a shard fence.
#[test]
fn allows_unread_messages_after_a_lost_activation() {
    let outcome = run_stream(StreamPlan::new(301_012_747, FaultMix::Rollback), false);
    assert_eq!(outcome.violation, None);
    assert!(outcome.counts.stranded > 0, "choose a seed that still strands messages");
}

#[test]
fn replayed_key_is_not_ok_in_a_stream_without_shards() {
    let plan = StreamPlan::new(280_000_056, FaultMix::None);
    assert_eq!(run_stream(plan, false).violation, None, "{}", replay_hint(plan));
}

#[test]
fn no_violation_with_all_faults() {
    assert_no_violations(FaultMix::All);
}

/// A large run takes seconds, so this ends with the first one in which keys are held and writes are lost.
#[test]
fn no_violation_with_many_members_and_failing_keys() {
    let is_exercised = (992..1_000).any(|seed| {
        let plan = StreamPlan::new(seed, FaultMix::All);
        let outcome = run_stream(plan, false);
        assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
        outcome.counts.held_key_changes > 0 && outcome.counts.losses > 0
    });
    assert!(is_exercised);
}

#[test]
fn runs_exercise_resizing_without_violation() {
    let mut sum = Counters::default();
    for seed in 0..COVERAGE_SEEDS {
        for faults in [FaultMix::None, FaultMix::Rollback] {
            let plan = StreamPlan::new(seed, faults);
            let outcome = run_stream(plan, false);
            assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
            sum.add(&outcome.counts);
        }
    }
    for (label, count) in [
        ("migrations started", sum.scales),
        ("migrations replaced", sum.replaced),
        ("changes of held keys", sum.held_key_changes),
        ("requests rejected", sum.rejected),
        ("migrations finished", sum.finished),
        ("rollbacks", sum.rolled_back),
        ("keys deleted", sum.deletions),
        ("messages", sum.published),
        ("fast path transactions", sum.txns.fast_path),
        ("losses", sum.losses),
        ("seeks", sum.seeks),
        ("seeks during a resize", sum.seeks_during_resize),
        ("lost fences", sum.lost_fences),
        ("appends rejected by a fence", sum.rejected_publishes),
        ("messages checked for key order", sum.order_checked),
        ("keys whose status was checked", sum.statuses_checked),
    ] {
        assert!(count >= COVERAGE_SEEDS / 8, "{label}: {count} in {sum:?}");
    }
}

/// Every change to the consumer changes what a seed does, so this goes on until it has seen each event.
#[test]
fn runs_exercise_consumers_without_violation() {
    let mut sum = Counters::default();
    for (tried, seed) in (1_000..1_100).enumerate() {
        if tried >= SEEDS as usize && unseen_consumer_events(&sum).is_empty() {
            break;
        }
        for faults in [FaultMix::Network, FaultMix::Crash, FaultMix::All] {
            let plan = StreamPlan::new(seed, faults);
            let outcome = run_stream(plan, false);
            assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
            sum.add(&outcome.counts);
        }
    }
    let unseen = unseen_consumer_events(&sum);
    assert!(unseen.is_empty(), "no {unseen:?} in {sum:?}");
}

fn unseen_consumer_events(sum: &Counters) -> Vec<&'static str> {
    let counts = [
        ("retained jobs", sum.retained_jobs),
        ("acknowledgements by a former owner", sum.retained_acks),
        ("expired records", sum.expired_records),
        ("seeks that waited for a job", sum.seeks_delayed),
        ("sessions that started over", sum.restarted_sessions),
        ("late reads", sum.late_reads),
        ("drains that timed out", sum.drain_timeouts),
        ("overdue calls", sum.overdue_calls),
        ("consumers at their limit on overdue calls", sum.overdue_limits),
        ("crashes caused by a message", sum.poison_crashes),
        ("dead letters", sum.dead_letters),
        ("skipped messages", sum.skipped_singly),
        ("cancelled calls", sum.cancelled_calls),
        ("skipped backlogs", sum.skipped),
        ("discarded backlogs", sum.discarded),
    ];
    counts.into_iter().filter(|(_, count)| *count == 0).map(|(label, _)| label).collect()
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in [5, 1_005] {
        let plan = StreamPlan::new(seed, FaultMix::All);
        let one = run_stream(plan, true);
        assert!(one.trace.len() > 50);
        assert_eq!(one.trace, run_stream(plan, true).trace);
    }
}
