//! Runs fixed seeds of the group world, and checks that each mutant causes a violation in a run
//! that passes without it.
#![expect(clippy::panic, reason = "test helpers may panic")]

use rsc_core::mutants::Mutant as CoreMutant;
use rsc_simulation::common::actor::TxnCounts;
use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::group::plan::Mutant::{Core, Model};
use rsc_simulation::group::plan::{ClientMix, ModelMutant, Mutant, Plan};
use rsc_simulation::group::run::run;

const MIXES: [ClientMix; 3] = [ClientMix::Modern, ClientMix::Old, ClientMix::Mixed];
const FAULTS: [FaultMix; 6] = [
    FaultMix::None,
    FaultMix::Network,
    FaultMix::Crash,
    FaultMix::Rollback,
    FaultMix::All,
    FaultMix::Evictions,
];

/// Seeds per combination of client mix and fault mix.
const SEEDS: u64 = 20;
/// Seeds to try per mutant and combination.
const MAX_SEEDS: u64 = 100;

fn replay_hint(plan: Plan) -> String {
    format!("{plan:?}; see docs/internals/simulation.md to replay it")
}

fn assert_no_violations(faults: FaultMix) {
    for mix in MIXES {
        let mut txns = TxnCounts::default();
        for seed in 0..SEEDS {
            let plan = Plan { seed, mix, faults, mutant: None };
            let outcome = run(plan, false);
            assert_eq!(outcome.violation, None, "{}", replay_hint(plan));
            txns.add(outcome.txns);
        }
        assert!(txns.fast_path * 50 > txns.total, "{mix:?} rarely takes the fast path: {txns:?}");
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
fn no_violation_with_evictions() {
    assert_no_violations(FaultMix::Evictions);
}

#[test]
fn runs_exercise_long_polling() {
    let plan = Plan { seed: 1, mix: ClientMix::Modern, faults: FaultMix::None, mutant: None };
    let trace = run(plan, true).trace;
    let long_polls = trace.iter().filter(|line| line.ends_with("(long poll)")).count();
    assert!(long_polls > 20, "{}", trace.join("\n"));
}

#[test]
fn same_seed_gives_same_trace() {
    let plan = Plan { seed: 5, mix: ClientMix::Mixed, faults: FaultMix::All, mutant: None };
    let (one, other) = (run(plan, true), run(plan, true));
    assert!(one.trace.len() > 50);
    assert_eq!(one.trace, other.trace);
}

/// Returns the mixes that are most likely to expose a mutant.
fn fault_mix_for(mutant: Mutant) -> Vec<(ClientMix, FaultMix)> {
    match mutant {
        Core(
            CoreMutant::FullLeaseAdvertised
            | CoreMutant::LongestLeaseIgnored
            | CoreMutant::ShorterLeaseIgnored,
        ) => {
            vec![(ClientMix::Modern, FaultMix::Rollback)]
        }
        Core(CoreMutant::EvictedNotHeld) => MIXES.map(|mix| (mix, FaultMix::Evictions)).to_vec(),
        Model(ModelMutant::LeaseFromReceipt) => vec![(ClientMix::Old, FaultMix::Network)],
        Core(CoreMutant::OldReportReleasesNewGrant) => {
            vec![(ClientMix::Mixed, FaultMix::All), (ClientMix::Mixed, FaultMix::Network)]
        }
        _ => FAULTS.iter().flat_map(|faults| MIXES.map(|mix| (mix, *faults))).collect(),
    }
}

/// Returns a run known to catch a rare mutant. It is tried first to save time.
fn known_seed(mutant: Mutant) -> Option<(ClientMix, FaultMix, u64)> {
    Some(match mutant {
        Core(CoreMutant::FullLeaseAdvertised) => (ClientMix::Modern, FaultMix::Rollback, 264),
        Core(CoreMutant::DuplicateJoinSkipsRenewal) => (ClientMix::Modern, FaultMix::Network, 145),
        Core(CoreMutant::OldReportReleasesNewGrant) => (ClientMix::Mixed, FaultMix::Network, 137),
        Core(CoreMutant::ShorterLeaseIgnored) => (ClientMix::Old, FaultMix::Rollback, 877),
        Core(CoreMutant::LeaveReportUnfiltered) => (ClientMix::Old, FaultMix::Network, 111),
        Model(ModelMutant::LeaseFromReceipt) => (ClientMix::Mixed, FaultMix::Network, 185),
        _ => return None,
    })
}

/// Mutants that these tests do not catch; see `docs/internals/simulation.md`.
const SURVIVING_MUTANTS: [Mutant; 2] =
    [Core(CoreMutant::RevokedGrantKeepsVersion), Core(CoreMutant::OnlyOwnCommitsSeen)];

fn find(part: usize, parts: usize) {
    let all = Mutant::all();
    let wanted = all.iter().filter(|mutant| !SURVIVING_MUTANTS.contains(mutant));
    for mutant in wanted.skip(part).step_by(parts) {
        let kinds = fault_mix_for(*mutant);
        let seeds = 0..MAX_SEEDS * 18 / u64::try_from(kinds.len()).unwrap_or(1);
        let all = seeds.flat_map(|seed| kinds.iter().map(move |(mix, faults)| (*mix, *faults, seed)));
        let found = known_seed(*mutant).into_iter().chain(all).find_map(|(mix, faults, seed)| {
            let plan = Plan { seed, mix, faults, mutant: Some(*mutant) };
            run(plan, false).violation.map(|_| plan)
        });
        let Some(plan) = found else { panic!("mutant {} survived", mutant.name()) };
        let without = Plan { mutant: None, ..plan };
        assert_eq!(run(without, false).violation, None, "{}", replay_hint(without));
    }
}

#[test]
fn catches_mutants_part_1() {
    find(0, 4);
}

#[test]
fn catches_mutants_part_2() {
    find(1, 4);
}

#[test]
fn catches_mutants_part_3() {
    find(2, 4);
}

#[test]
fn catches_mutants_part_4() {
    find(3, 4);
}
