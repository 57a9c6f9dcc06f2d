//! Checks that each mutant of the stream world causes a violation in a run that passes without it.

use rsc_simulation::common::plan::FaultMix::{self, Crash, Network, None as NoFaults, Rollback};
use rsc_simulation::stream::plan::{StreamMutant, StreamPlan};
use rsc_simulation::stream::run::run_stream;

use crate::replay_hint;

/// Seeds to try per mutant.
const MAX_SEEDS: usize = 800;

/// A mutant's name, the invariant that must catch it, and the faults and seed of a run in which it does.
///
/// If that run no longer catches it, the test searches for another seed. An empty invariant stands for any.
type Case = (&'static str, &'static str, FaultMix, u64);

const RESIZE_CASES: &[Case] = &[
    ("RemovedShardsNotDrained", "", NoFaults, 1),
    ("ActivatedUnprovisioned", "", NoFaults, 1),
    ("CacheLeaseIgnored", "", NoFaults, 1),
    ("CountsNotCompared", "", Rollback, 66),
    ("MissingGroupIsDone", "", NoFaults, 4),
    ("GroupCreatedDuringMigration", "", NoFaults, 3),
    ("LagInsteadOfRange", "", NoFaults, 1),
    ("DanglingEntriesCounted", "", Crash, 11),
    ("DeletedWithoutCheck", "", NoFaults, 247),
    ("StaleDrainCheckUsed", "", NoFaults, 3),
    ("MissingMetadataIgnored", "", Rollback, 31),
];

const ROUTING_LEASE_CASES: &[Case] = &[
    ("RoutingFromMemory", "", Network, 42),
    ("ProducerLeaseFromReceipt", "", Network, 215),
    ("PublishedAfterLease", "", Network, 20),
    ("LateDeletion", "", Network, 343),
    ("NoPublishMargin", "", Network, 58),
];

const KEY_ORDER_CASES: &[Case] = &[
    ("OlderLayoutAppended", "key-order", NoFaults, 2),
    ("FencesNotRaised", "key-order", NoFaults, 21),
    ("PreviousFenceNotRaised", "key-order", Crash, 7),
    ("RejectedSentLast", "key-order", NoFaults, 2),
    ("RemovedShardsNotMeasured", "key-order", NoFaults, 7),
    ("SeekKeepsWatermark", "key-order", NoFaults, 8),
    ("WatermarkIgnored", "key-order", NoFaults, 3),
    ("WaitingMessagesBuffered", "watermark-rises", NoFaults, 119),
];

const HELD_KEY_CASES: &[Case] = &[
    ("UndeliveredNotWalked", "key-order", NoFaults, 3),
    ("CursorReadAgain", "key-order", NoFaults, 3),
    ("FenceReadAfterWalk", "key-order", NoFaults, 3),
    ("ScanLimitIgnored", "key-order", NoFaults, 14),
    ("NewestEpochHeld", "key-order", NoFaults, 3),
    ("EpochAdoptedFirst", "watermarks-match", NoFaults, 3),
    ("AbsentHeldKeysKept", "watermarks-match", NoFaults, 3),
    ("HeldKeysKnownByVersion", "watermarks-match", Rollback, 3),
];

const LARGE_RUN_CASES: &[Case] = &[("FewKeysHeld", "other-keys-finish", NoFaults, 992)];

const RETAINED_KEY_CASES: &[Case] = &[
    ("RecordsIgnored", "one-handler", Network, 1_001),
    ("ExpiryIgnoresStamp", "one-handler", NoFaults, 1_010),
    ("WillFreesAnyRecord", "one-handler", NoFaults, 1_004),
    ("RecordLeaseFromReply", "one-handler", Network, 1_046),
    ("KeyFreedBeforeClaim", "key-order", Network, 1_005),
    ("ReleasedBeforeStore", "one-handler", Network, 1_005),
    ("SeekIgnoresRecords", "seek-when-free", NoFaults, 1_019),
];

const CONSUMER_CASES: &[Case] = &[
    ("LateReadIgnored", "key-order", Network, 1_003),
    ("LostWritesIgnored", "newest-last", Crash, 1_039),
    ("UnansweredAckForgotten", "handled-once", Network, 1_003),
    ("CrashCountsAsFailure", "crash-loop-ends", Crash, 1_008),
    ("NoDrainDeadline", "drain-ends", NoFaults, 1_085),
    ("OverdueKeyFreed", "overdue-key-waits", NoFaults, 1_012),
    ("OverdueKeyNotRetained", "overdue-key-is-retained", NoFaults, 1_012),
    ("SkipsLaterMessages", "handled-before-acknowledged", NoFaults, 1_003),
    ("SkipsRunningMessage", "skip-waits", NoFaults, 1_023),
    ("CancelsOtherKeys", "cancel-has-cause", NoFaults, 1_005),
    ("CancelledSuccessCounts", "handled-before-acknowledged", NoFaults, 1_012),
    ("CancelIgnored", "cancel-is-followed", NoFaults, 1_005),
    ("UnlistedKeysNotReported", "waiting-key-is-not-ok", NoFaults, 1_013),
];

const SKIP_CASES: &[Case] = &[
    ("SkipEndsBeforeBuffering", "skip-is-kept", NoFaults, 901),
    ("ReleasedKeyIgnoresSkip", "skip-is-kept", NoFaults, 902),
];

/// Asserts that each mutant violates its invariant in one of the runs that are `is_suitable`.
fn assert_caught(cases: &[Case], is_suitable: fn(&StreamPlan) -> bool) {
    for &(name, invariant, faults, known_seed) in cases {
        let mutant = StreamMutant::named(name);
        assert!(mutant.is_some(), "there is no mutant {name}");
        // No mutant of this world concerns tenants or batches per key.
        let plan_for = |seed| StreamPlan {
            has_tenants: false,
            has_batches_per_key: false,
            mutant,
            ..StreamPlan::new(seed, faults)
        };
        let plans = std::iter::once(known_seed).chain(0..).map(plan_for);
        let is_caught = |plan: &StreamPlan| {
            run_stream(*plan, false).violation.is_some_and(|violation| violation.starts_with(invariant))
        };
        let found = plans.filter(is_suitable).take(MAX_SEEDS).find(is_caught);
        assert!(found.is_some(), "mutant {name} survived");
        let Some(plan) = found else { continue };
        if plan.seed != known_seed {
            eprintln!("record the seed {} for {name}", plan.seed);
        }
        let without = StreamPlan { mutant: None, ..plan };
        assert_eq!(run_stream(without, false).violation, None, "{}", replay_hint(without));
    }
}

#[test]
fn every_mutant_has_a_case() {
    let cases = [
        RESIZE_CASES,
        ROUTING_LEASE_CASES,
        KEY_ORDER_CASES,
        HELD_KEY_CASES,
        LARGE_RUN_CASES,
        RETAINED_KEY_CASES,
        CONSUMER_CASES,
        SKIP_CASES,
    ];
    for mutant in StreamMutant::all() {
        assert!(cases.concat().iter().any(|(name, ..)| *name == mutant.name()), "{mutant:?}");
    }
}

#[test]
fn catches_resize_mutants() {
    assert_caught(RESIZE_CASES, |_| true);
}

/// Shard fences hide most faults of routing leases and deadlines.
#[test]
fn catches_routing_lease_mutants() {
    assert_caught(ROUTING_LEASE_CASES, StreamPlan::has_only_plain_producers);
}

#[test]
fn catches_key_order_mutants() {
    assert_caught(KEY_ORDER_CASES, |_| true);
}

#[test]
fn catches_held_key_mutants() {
    assert_caught(HELD_KEY_CASES, StreamPlan::has_blocked_key);
}

#[test]
fn catches_mutants_of_large_runs() {
    assert_caught(LARGE_RUN_CASES, StreamPlan::is_large);
}

#[test]
fn catches_retained_key_mutants() {
    assert_caught(RETAINED_KEY_CASES, StreamPlan::has_long_jobs);
}

#[test]
fn catches_consumer_mutants() {
    assert_caught(CONSUMER_CASES, StreamPlan::has_long_jobs);
}

#[test]
fn catches_skip_mutants() {
    assert_caught(SKIP_CASES, StreamPlan::has_many_skips);
}
