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
const MAX_SEEDS: usize = 800;
/// Seeds to try per mutant of the rules for key order.
const MAX_ORDER_SEEDS: usize = 60;

/// The mutants of the rules for key order, and the invariant that must catch each.
const ORDER_MUTANTS: [(StreamMutant, &str); 8] = [
    (Model(StreamModelMutant::OlderLayoutAppended), "key-order"),
    (Core(CoreMutant::FencesNotRaised), "key-order"),
    (Model(StreamModelMutant::PreviousFenceNotRaised), "key-order"),
    (Model(StreamModelMutant::RejectedSentLast), "key-order"),
    (Core(CoreMutant::RemovedShardsNotMeasured), "key-order"),
    (Core(CoreMutant::SeekKeepsWatermark), "key-order"),
    (Model(StreamModelMutant::WatermarkIgnored), "key-order"),
    (Model(StreamModelMutant::WaitingMessagesBuffered), "watermark-rises"),
];

/// The mutants of the rules for held keys. `key-order` must catch each in a run with a blocked key.
const HELD_KEY_MUTANTS: [StreamMutant; 6] = [
    Core(CoreMutant::UndeliveredNotWalked),
    Core(CoreMutant::CursorReadAgain),
    Core(CoreMutant::FenceReadAfterWalk),
    Core(CoreMutant::ScanLimitIgnored),
    Core(CoreMutant::NewestEpochHeld),
    Model(StreamModelMutant::EpochAdoptedFirst),
];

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

/// Redis loses the metadata of a resize, and its fences several seconds later.
#[test]
fn allows_unread_messages_for_one_ttl_after_the_fences_are_lost() {
    let plan = StreamPlan { seed: 91_000_427, faults: FaultMix::Rollback, mutant: None };
    assert_eq!(run_stream(plan, false).violation, None);
}

#[test]
fn no_violation_with_all_faults() {
    assert_no_violations(FaultMix::All);
}

#[test]
fn runs_exercise_resizing() {
    let mut sum = rsc_simulation::stream::run::Counters::default();
    for seed in 0..SEEDS {
        for faults in [FaultMix::None, FaultMix::Rollback] {
            sum.add(&run_stream(StreamPlan { seed, faults, mutant: None }, false).counts);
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
        ("switches of ordering", sum.switches),
        ("lost fences", sum.lost_fences),
        ("appends rejected by a fence", sum.rejected_publishes),
        ("messages checked for key order", sum.order_checked),
    ] {
        assert!(count >= SEEDS / 8, "{label}: {count} in {sum:?}");
    }
    // Few seeds strand messages, because the fences of an ordered stream reveal a lost activation.
    let plans = (0..1_000).map(|seed| StreamPlan { seed, faults: FaultMix::Rollback, mutant: None });
    assert!(
        plans.filter(StreamPlan::stays_unordered).any(|plan| run_stream(plan, false).counts.stranded > 0)
    );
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
        Model(StreamModelMutant::PreviousFenceNotRaised | StreamModelMutant::DanglingEntriesCounted) => {
            FaultMix::Crash
        }
        _ => FaultMix::None,
    }
}

/// Asserts that one of the first `seeds` violates an invariant whose name starts with `invariant`.
fn assert_caught(mutant: StreamMutant, faults: FaultMix, seeds: usize, invariant: &str) {
    let plan = |seed| StreamPlan { seed, faults, mutant: Some(mutant) };
    let is_caught =
        |seed: &u64| run_stream(plan(*seed), false).violation.is_some_and(|it| it.starts_with(invariant));
    // Fences hide most faults of routing leases and deadlines, which are those that need a bad network.
    let is_suitable = |seed: &u64| match faults {
        _ if HELD_KEY_MUTANTS.contains(&mutant) => plan(*seed).has_blocked_key(),
        FaultMix::Network => plan(*seed).stays_unordered(),
        _ => true,
    };
    let found = (0..).filter(is_suitable).take(seeds).find(is_caught);
    assert!(found.is_some(), "mutant {} survived", mutant.name());
    let without = StreamPlan { mutant: None, ..plan(found.unwrap_or(0)) };
    assert_eq!(run_stream(without, false).violation, None, "{}", replay_hint(without));
}

fn find(part: usize, parts: usize) {
    let others =
        StreamMutant::all().into_iter().filter(|it| ORDER_MUTANTS.iter().all(|(mutant, _)| mutant != it));
    let others = others.filter(|mutant| !HELD_KEY_MUTANTS.contains(mutant));
    for mutant in others.skip(part).step_by(parts) {
        assert_caught(mutant, fault_mix_for(mutant), MAX_SEEDS, "");
    }
}

#[test]
fn catches_key_order_mutants() {
    for (mutant, invariant) in ORDER_MUTANTS {
        assert_caught(mutant, fault_mix_for(mutant), MAX_ORDER_SEEDS, invariant);
    }
}

#[test]
fn catches_held_key_mutants() {
    for mutant in HELD_KEY_MUTANTS {
        assert_caught(mutant, FaultMix::None, MAX_ORDER_SEEDS, "key-order");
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
