//! A fixed number of schedules without a violation, and the proof that the simulation would notice: each planted
//! fault is found within a bounded number of seeds, which are clean without it.
#![expect(clippy::panic, reason = "a test's helpers may fail the test")]

use rsc_simulation::plan::{ClientMix, FaultMix, Mutant, Plan};
use rsc_simulation::run::run;

const MIXES: [ClientMix; 3] = [ClientMix::Modern, ClientMix::Old, ClientMix::Mixed];
const FAULTS: [FaultMix; 6] = [
    FaultMix::None,
    FaultMix::Network,
    FaultMix::Crash,
    FaultMix::Rollback,
    FaultMix::All,
    FaultMix::Evictions,
];

/// Seeds of each kind that CI runs.
const SEEDS: u64 = 20;
/// Seeds tried at most for a planted fault, per kind.
const MAX_SEEDS: u64 = 100;

fn replay_hint(plan: Plan) -> String {
    format!("{plan:?}; docs/simulation.md says how to replay it")
}

fn assert_no_violations(faults: FaultMix) {
    for mix in MIXES {
        for seed in 0..SEEDS {
            let plan = Plan { seed, mix, faults, mutant: None };
            assert_eq!(run(plan, false).violation, None, "{}", replay_hint(plan));
        }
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
fn no_violation_with_everything() {
    assert_no_violations(FaultMix::All);
}

#[test]
fn no_violation_with_evictions_besides() {
    assert_no_violations(FaultMix::Evictions);
}

/// What is checked is checked of members that wait, too (protocol 4.5): some to the end, some until there is news.
#[test]
fn heartbeats_wait() {
    let plan = Plan { seed: 1, mix: ClientMix::Modern, faults: FaultMix::None, mutant: None };
    let trace = run(plan, true).trace;
    let count = |label: &str| trace.iter().filter(|line| line.ends_with(label)).count();
    assert!(count(" waits") > 20 && count(" waits no longer") > 20, "{}", trace.join("\n"));
}

/// One seed decides everything: the same plan gives the same trace.
#[test]
fn a_seed_replays() {
    let plan = Plan { seed: 5, mix: ClientMix::Mixed, faults: FaultMix::All, mutant: None };
    let (one, other) = (run(plan, true), run(plan, true));
    assert!(one.trace.len() > 50);
    assert_eq!(one.trace, other.trace);
}

/// Where a fault shows: the kind of run that has what it takes, so that few seeds do.
fn fault_mix_for(mutant: Mutant) -> Vec<(ClientMix, FaultMix)> {
    match mutant.name().as_str() {
        "LeaseToldWhole" => vec![(ClientMix::Mixed, FaultMix::All)],
        "EvictedNotHeld" => MIXES.map(|mix| (mix, FaultMix::Evictions)).to_vec(),
        "LeaseFromReceipt" => vec![(ClientMix::Old, FaultMix::Network)],
        "OldReportReleasesNewGrant" => {
            vec![(ClientMix::Mixed, FaultMix::All), (ClientMix::Mixed, FaultMix::Network)]
        }
        _ => FAULTS.iter().flat_map(|faults| MIXES.map(|mix| (mix, *faults))).collect(),
    }
}

/// Where the rarest were found the last time: looked at first, so that nearly always one run does.
fn known_seed(mutant: Mutant) -> Option<(ClientMix, FaultMix, u64)> {
    Some(match mutant.name().as_str() {
        "LeaseToldWhole" => (ClientMix::Mixed, FaultMix::All, 386),
        "SameJoinRenewsNothing" => (ClientMix::Mixed, FaultMix::Evictions, 13),
        "LeaveNotCut" => (ClientMix::Modern, FaultMix::Network, 13),
        "StaysInServiceAfterLoss" => (ClientMix::Old, FaultMix::All, 12),
        "HoldOnlyWhatWasToBeDrained" => (ClientMix::Modern, FaultMix::Crash, 9),
        "OldReportReleasesNewGrant" => (ClientMix::Mixed, FaultMix::Network, 56),
        "TimeJumpUnnoticed" => (ClientMix::Modern, FaultMix::Evictions, 6),
        "StartersForgotten" => (ClientMix::Mixed, FaultMix::Network, 4),
        "LeaseFromReceipt" => (ClientMix::Old, FaultMix::Network, 52),
        _ => return None,
    })
}

/// Faults that have not been found yet, and why (docs/simulation.md).
const SURVIVING_MUTANTS: [&str; 2] = ["LeftOutGrantKeepsItsStamp", "OnlyOwnCommitsSeen"];

fn find(part: usize, parts: usize) {
    let all = Mutant::all();
    let wanted = all.iter().filter(|mutant| !SURVIVING_MUTANTS.contains(&mutant.name().as_str()));
    for mutant in wanted.skip(part).step_by(parts) {
        let kinds = fault_mix_for(*mutant);
        let seeds = 0..MAX_SEEDS * 18 / u64::try_from(kinds.len()).unwrap_or(1);
        let all = seeds.flat_map(|seed| kinds.iter().map(move |(mix, faults)| (*mix, *faults, seed)));
        let found = known_seed(*mutant).into_iter().chain(all).find_map(|(mix, faults, seed)| {
            let plan = Plan { seed, mix, faults, mutant: Some(*mutant) };
            run(plan, false).violation.map(|_| plan)
        });
        let Some(plan) = found else { panic!("{} is not found", mutant.name()) };
        let without = Plan { mutant: None, ..plan };
        assert_eq!(run(without, false).violation, None, "{}", replay_hint(without));
    }
}

#[test]
fn planted_faults_are_found_one() {
    find(0, 4);
}

#[test]
fn planted_faults_are_found_two() {
    find(1, 4);
}

#[test]
fn planted_faults_are_found_three() {
    find(2, 4);
}

#[test]
fn planted_faults_are_found_four() {
    find(3, 4);
}
