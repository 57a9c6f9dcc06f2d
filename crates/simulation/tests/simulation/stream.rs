//! Runs fixed seeds of the stream world.

use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::stream::plan::StreamPlan;
use rsc_simulation::stream::run::run_stream;

use crate::replay_hint;

/// Seeds per fault mix.
const SEEDS: u64 = 12;
/// Seeds per fault mix in the test that must also reach every rare event.
const COVERAGE_SEEDS: u64 = 40;

fn assert_no_violations(faults: FaultMix) {
    for seed in 0..SEEDS {
        let plan = StreamPlan { seed, faults, mutant: None };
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

/// Redis loses the metadata of a resize, and its fences several seconds later.
#[test]
fn allows_unread_messages_for_one_ttl_after_the_fences_are_lost() {
    let plan = StreamPlan { seed: 91_000_427, faults: FaultMix::Rollback, mutant: None };
    assert_eq!(run_stream(plan, false).violation, None);
}

/// A pending message is deleted during a resize, while another key of its shard keeps failing.
#[test]
fn deleted_pending_message_does_not_hold_its_key() {
    let plan = StreamPlan { seed: 95_000_880, faults: FaultMix::None, mutant: None };
    assert_eq!(run_stream(plan, false).violation, None);
}

#[test]
fn no_violation_with_all_faults() {
    assert_no_violations(FaultMix::All);
}

#[test]
fn runs_exercise_resizing_without_violation() {
    let mut sum = rsc_simulation::stream::run::Counters::default();
    for seed in 0..COVERAGE_SEEDS {
        for faults in [FaultMix::None, FaultMix::Rollback] {
            let plan = StreamPlan { seed, faults, mutant: None };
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
    ] {
        assert!(count >= COVERAGE_SEEDS / 8, "{label}: {count} in {sum:?}");
    }
    // Few seeds strand messages, because the fences reveal a lost activation.
    let plans = (0..1_000).map(|seed| StreamPlan { seed, faults: FaultMix::Rollback, mutant: None });
    assert!(
        plans
            .filter(StreamPlan::has_only_plain_producers)
            .any(|plan| run_stream(plan, false).counts.stranded > 0)
    );
}

#[test]
fn runs_retain_keys_without_violation() {
    let mut sum = rsc_simulation::stream::run::Counters::default();
    for seed in 1_000..1_000 + SEEDS {
        for faults in [FaultMix::Network, FaultMix::Crash, FaultMix::All] {
            let plan = StreamPlan { seed, faults, mutant: None };
            let outcome = run_stream(plan, false);
            assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
            sum.add(&outcome.counts);
        }
    }
    for count in [sum.retained_jobs, sum.retained_acks, sum.expired_records, sum.seeks_delayed] {
        assert!(count > 0, "{sum:?}");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let plan = StreamPlan { seed: 5, faults: FaultMix::All, mutant: None };
    let (one, other) = (run_stream(plan, true), run_stream(plan, true));
    assert!(one.trace.len() > 50);
    assert_eq!(one.trace, other.trace);
}
