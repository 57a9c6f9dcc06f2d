//! Runs fixed seeds of the stream world, and checks that each mutant causes a violation in a run
//! that passes without it.

use rsc_core::mutants::Mutant as CoreMutant;
use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::stream::plan::StreamMutant::{Core, Model};
use rsc_simulation::stream::plan::{StreamModelMutant, StreamMutant, StreamPlan};
use rsc_simulation::stream::run::run_stream;

/// Seeds per fault mix.
const SEEDS: u64 = 40;
/// Seeds to try per mutant.
const MAX_SEEDS: u64 = 800;

fn replay_hint(plan: StreamPlan) -> String {
    format!("{plan:?}; see docs/internals/simulation.md to replay it")
}

fn assert_no_violations(faults: FaultMix) {
    for seed in 0..SEEDS {
        let plan = StreamPlan { seed, faults, mutant: None };
        assert_eq!(run_stream(plan, false).violation, None, "{}", replay_hint(plan));
    }
}

#[test]
fn no_violation_without_faults() {
    assert_no_violations(FaultMix::None);
}

#[test]
fn no_violation_with_a_bad_network() {
    assert_no_violations(FaultMix::Network);
}

#[test]
fn no_violation_with_crashes() {
    assert_no_violations(FaultMix::Crash);
}

#[test]
fn no_violation_with_rollbacks() {
    assert_no_violations(FaultMix::Rollback);
}

#[test]
fn no_violation_with_all_faults() {
    assert_no_violations(FaultMix::All);
}

#[test]
fn runs_exercise_resharding() {
    let mut sum = rsc_simulation::stream::run::Counters::default();
    for seed in 0..SEEDS {
        for faults in [FaultMix::None, FaultMix::Rollback] {
            sum.add(&run_stream(StreamPlan { seed, faults, mutant: None }, false).counts);
        }
    }
    for (label, count) in [
        ("migrations started", sum.scales),
        ("requests rejected", sum.rejected),
        ("migrations finished", sum.finished),
        ("rollbacks", sum.rolled_back),
        ("keys deleted", sum.deletions),
        ("messages", sum.published),
        ("fast path transactions", sum.txns.fast_path),
        ("losses", sum.losses),
    ] {
        assert!(count >= SEEDS / 4, "{label}: {count} in {sum:?}");
    }
    // Few seeds lose an activation, so any count will do.
    assert!(sum.stranded > 0, "no lost activation in {sum:?}");
}

#[test]
fn same_seed_gives_same_trace() {
    let plan = StreamPlan { seed: 5, faults: FaultMix::All, mutant: None };
    let (one, other) = (run_stream(plan, true), run_stream(plan, true));
    assert!(one.trace.len() > 50);
    assert_eq!(one.trace, other.trace);
}

/// Returns the mix that is most likely to expose a mutant.
fn fault_mix_for(mutant: StreamMutant) -> FaultMix {
    match mutant {
        Core(CoreMutant::CountsNotCompared) | Model(StreamModelMutant::MissingMetadataIgnored) => {
            FaultMix::Rollback
        }
        Model(StreamModelMutant::ProducerLeaseFromReceipt)
        | Model(StreamModelMutant::RoutingFromMemory)
        | Model(StreamModelMutant::PublishedAfterLease)
        | Model(StreamModelMutant::NoPublishMargin)
        | Model(StreamModelMutant::LateDeletion) => FaultMix::Network,
        Model(StreamModelMutant::DanglingEntriesCounted) => FaultMix::Crash,
        _ => FaultMix::None,
    }
}

fn find(part: usize, parts: usize) {
    for mutant in StreamMutant::all().into_iter().skip(part).step_by(parts) {
        let faults = fault_mix_for(mutant);
        let plan = |seed| StreamPlan { seed, faults, mutant: Some(mutant) };
        let found = (0..MAX_SEEDS).find(|seed| run_stream(plan(*seed), false).violation.is_some());
        assert!(found.is_some(), "mutant {} survived", mutant.name());
        let without = StreamPlan { mutant: None, ..plan(found.unwrap_or(0)) };
        assert_eq!(run_stream(without, false).violation, None, "{}", replay_hint(without));
    }
}

#[test]
fn catches_mutants_part_1() {
    find(0, 2);
}

#[test]
fn catches_mutants_part_2() {
    find(1, 2);
}
