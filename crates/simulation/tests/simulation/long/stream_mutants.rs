//! Checks that each mutant of the stream world causes a violation in a run that passes without it.

use rsc_core::mutants::Mutant as CoreMutant;
use rsc_simulation::common::plan::FaultMix;
use rsc_simulation::stream::plan::StreamMutant::{Core, Model};
use rsc_simulation::stream::plan::{StreamModelMutant, StreamMutant, StreamPlan};
use rsc_simulation::stream::run::run_stream;

use crate::replay_hint;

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

/// The mutants of the rules for retained keys, and the invariant that must catch each.
const RETAINED_KEY_MUTANTS: [(StreamMutant, &str); 6] = [
    (Model(StreamModelMutant::RecordsIgnored), "one-handler"),
    (Model(StreamModelMutant::ExpiryIgnoresStamp), "one-handler"),
    (Model(StreamModelMutant::RecordLeaseFromReply), "one-handler"),
    (Model(StreamModelMutant::KeyFreedBeforeClaim), "key-order"),
    (Model(StreamModelMutant::ReleasedBeforeStore), "one-handler"),
    (Model(StreamModelMutant::SeekIgnoresRecords), "seek-when-free"),
];

fn is_of_retained_keys(mutant: StreamMutant) -> bool {
    RETAINED_KEY_MUTANTS.iter().any(|(listed, _)| *listed == mutant)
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

/// Returns a seed known to catch a mutant. If it no longer does, the test searches for another.
fn known_seed(mutant: StreamMutant) -> u64 {
    match mutant {
        Core(CoreMutant::ActivatedUnprovisioned) => 1,
        Core(CoreMutant::CountsNotCompared) => 16,
        Core(CoreMutant::FencesNotRaised) => 12,
        Core(CoreMutant::RemovedShardsNotMeasured) => 3,
        Core(CoreMutant::SeekKeepsWatermark) => 2,
        Core(CoreMutant::UndeliveredNotWalked) => 7,
        Core(CoreMutant::CursorReadAgain) => 98,
        Core(CoreMutant::FenceReadAfterWalk) => 14,
        Core(CoreMutant::ScanLimitIgnored) => 14,
        Core(CoreMutant::NewestEpochHeld) => 16,
        Model(StreamModelMutant::MissingGroupIsDone) => 8,
        Model(StreamModelMutant::RoutingFromMemory) => 10,
        Model(StreamModelMutant::ProducerLeaseFromReceipt) => 190,
        Model(StreamModelMutant::PublishedAfterLease) => 509,
        Model(StreamModelMutant::GroupCreatedDuringMigration) => 35,
        Model(StreamModelMutant::DanglingEntriesCounted) => 11,
        Model(StreamModelMutant::DeletedWithoutCheck) => 234,
        Model(StreamModelMutant::LateDeletion) => 215,
        Model(StreamModelMutant::NoPublishMargin) => 605,
        Model(StreamModelMutant::StaleDrainCheckUsed) => 8,
        Model(StreamModelMutant::MissingMetadataIgnored) => 9,
        Model(StreamModelMutant::OlderLayoutAppended) => 3,
        Model(StreamModelMutant::PreviousFenceNotRaised) => 2,
        Model(StreamModelMutant::RejectedSentLast) => 2,
        Model(StreamModelMutant::WatermarkIgnored) => 2,
        Model(StreamModelMutant::WaitingMessagesBuffered) => 2,
        Model(StreamModelMutant::EpochAdoptedFirst) => 6,
        Model(StreamModelMutant::RecordsIgnored | StreamModelMutant::KeyFreedBeforeClaim) => 1_000,
        Model(StreamModelMutant::ExpiryIgnoresStamp) => 1_052,
        Model(StreamModelMutant::RecordLeaseFromReply) => 1_029,
        Model(StreamModelMutant::ReleasedBeforeStore) => 1_002,
        Model(StreamModelMutant::SeekIgnoresRecords) => 1_010,
        _ => 0,
    }
}

/// Asserts that one of `seeds` seeds violates an invariant whose name starts with `invariant`.
fn assert_caught(mutant: StreamMutant, faults: FaultMix, seeds: usize, invariant: &str) {
    let plan = |seed| StreamPlan { seed, faults, mutant: Some(mutant) };
    let is_caught =
        |seed: &u64| run_stream(plan(*seed), false).violation.is_some_and(|it| it.starts_with(invariant));
    // Fences hide most faults of routing leases and deadlines, which are those that need a bad network.
    let is_suitable = |seed: &u64| match faults {
        _ if is_of_retained_keys(mutant) => plan(*seed).retains_keys(),
        _ if HELD_KEY_MUTANTS.contains(&mutant) => plan(*seed).has_blocked_key(),
        FaultMix::Network => plan(*seed).has_only_plain_producers(),
        _ => true,
    };
    let candidates = std::iter::once(known_seed(mutant)).chain(0..);
    let found = candidates.filter(is_suitable).take(seeds).find(is_caught);
    assert!(found.is_some(), "mutant {} survived", mutant.name());
    let seed = found.unwrap_or(0);
    if seed != known_seed(mutant) {
        eprintln!("add to known_seed: {:?}", plan(seed));
    }
    let without = StreamPlan { mutant: None, ..plan(seed) };
    assert_eq!(run_stream(without, false).violation, None, "{}", replay_hint(without));
}

#[test]
fn catches_other_mutants() {
    let others =
        StreamMutant::all().into_iter().filter(|it| ORDER_MUTANTS.iter().all(|(mutant, _)| mutant != it));
    let others = others.filter(|mutant| !HELD_KEY_MUTANTS.contains(mutant) && !is_of_retained_keys(*mutant));
    for mutant in others {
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
fn catches_retained_key_mutants() {
    for (mutant, invariant) in RETAINED_KEY_MUTANTS {
        assert_caught(mutant, FaultMix::Network, MAX_SEEDS, invariant);
    }
}
