//! The world of one stream with several groups: a fixed number of schedules without a violation, and the proof that it
//! would notice.

use rsc_simulation::plan::FaultMix;
use rsc_simulation::stream::plan::{StreamMutant, StreamPlan};
use rsc_simulation::stream::run::run_stream;

/// Seeds of each kind that CI runs.
const SEEDS: u64 = 40;
/// Seeds tried at most for a planted fault.
const MAX_SEEDS: u64 = 800;

fn replay_hint(plan: StreamPlan) -> String {
    format!("{plan:?}; docs/simulation.md says how to replay it")
}

fn assert_no_violations(faults: FaultMix) {
    for seed in 0..SEEDS {
        let plan = StreamPlan { seed, faults, mutant: None };
        assert_eq!(run_stream(plan, false).violation, None, "{}", replay_hint(plan));
    }
}

#[test]
fn no_record_is_lost_without_faults() {
    assert_no_violations(FaultMix::None);
}

#[test]
fn no_record_is_lost_with_a_bad_network() {
    assert_no_violations(FaultMix::Network);
}

#[test]
fn no_record_is_lost_with_crashes() {
    assert_no_violations(FaultMix::Crash);
}

#[test]
fn no_record_is_lost_with_rollbacks() {
    assert_no_violations(FaultMix::Rollback);
}

#[test]
fn no_record_is_lost_with_everything() {
    assert_no_violations(FaultMix::All);
}

/// The schedules do what they are for: counts change, migrations end and are taken back, keys are deleted, records are
/// published through all of it, and what is documented to remain does remain.
#[test]
fn the_schedules_reshard() {
    let mut sum = rsc_simulation::stream::run::Counters::default();
    for seed in 0..SEEDS {
        for faults in [FaultMix::None, FaultMix::Rollback] {
            sum.add(&run_stream(StreamPlan { seed, faults, mutant: None }, false).counts);
        }
    }
    for (label, count) in [
        ("changes begun", sum.scales),
        ("refusals", sum.refused),
        ("migrations finished", sum.finished),
        ("taken back", sum.rolled_back),
        ("keys deleted", sum.deletions),
        ("records", sum.published),
        ("losses", sum.losses),
    ] {
        assert!(count >= SEEDS / 4, "{label}: {count} in {sum:?}");
    }
    // Few seeds leave any, and those leave many at once: how many is chance.
    assert!(sum.forgotten > 0, "no records left as documented in {sum:?}");
}

/// One seed decides everything: the same plan gives the same trace.
#[test]
fn a_seed_replays() {
    let plan = StreamPlan { seed: 5, faults: FaultMix::All, mutant: None };
    let (one, other) = (run_stream(plan, true), run_stream(plan, true));
    assert!(one.trace.len() > 50);
    assert_eq!(one.trace, other.trace);
}

/// Where a fault shows: the kind of run that has what it takes, so that few seeds do.
fn fault_mix_for(name: &str) -> FaultMix {
    match name {
        "CountsNotCompared" | "MissingRecordLeftOut" => FaultMix::Rollback,
        "ProducerLeaseFromReceipt" | "PublishedAfterLease" | "NoPublishMargin" | "LateDeletion" => {
            FaultMix::Network
        }
        "GhostsCounted" => FaultMix::Crash,
        _ => FaultMix::None,
    }
}

fn find(part: usize, parts: usize) {
    for mutant in StreamMutant::all().into_iter().skip(part).step_by(parts) {
        let faults = fault_mix_for(&mutant.name());
        let plan = |seed| StreamPlan { seed, faults, mutant: Some(mutant) };
        let found = (0..MAX_SEEDS).find(|seed| run_stream(plan(*seed), false).violation.is_some());
        assert!(found.is_some(), "{} is not found", mutant.name());
        let without = StreamPlan { mutant: None, ..plan(found.unwrap_or(0)) };
        assert_eq!(run_stream(without, false).violation, None, "{}", replay_hint(without));
    }
}

#[test]
fn planted_faults_are_found_one() {
    find(0, 2);
}

#[test]
fn planted_faults_are_found_two() {
    find(1, 2);
}
