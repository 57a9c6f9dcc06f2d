//! Runs fixed seeds of the group world.

use rsc_simulation::common::actor::TxnCounts;
use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::group::plan::{ClientMix, Plan};
use rsc_simulation::group::run::run;

use crate::replay_hint;

pub(crate) const MIXES: [ClientMix; 3] = [ClientMix::Modern, ClientMix::Old, ClientMix::Mixed];

/// Seeds per combination of client mix and fault mix.
const SEEDS: u64 = 10;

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
