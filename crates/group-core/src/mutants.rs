//! Deliberately broken protocol rules, which the simulation must detect.
//!
//! Each mutant is switched by `mutant!(Name)` at the rule it breaks, in this crate or in
//! `rsc-actors`. None is active until [`activate`] is called.

use std::cell::Cell;

macro_rules! define_mutants {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A broken protocol rule.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Mutant {
            $($(#[$doc])* $name,)*
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &[Mutant] = &[$(Mutant::$name,)*];
        }
    };
}

define_mutants! {
    /// Members receive the full lease, without the margin for clock error.
    FullLeaseAdvertised,
    /// A member without a lease field has the outdated lease in the snapshot.
    MissingLeaseExpires,
    /// An instance assumes that no lease is longer than its own.
    LongestLeaseIgnored,
    /// A granted but unreported shard counts as free.
    GrantIgnoresGranted,
    /// Shards on hold are granted.
    HoldsSkipped,
    /// The rebalance timeout puts only the revoked shards on hold.
    HoldOnlyRevokedShards,
    /// A superseded incarnation's shards are not put on hold.
    SupersededNotHeld,
    /// An ownership violation sets no holds.
    ViolatorNotHeld,
    /// An eviction sets no holds.
    EvictedNotHeld,
    /// A former incarnation's will ends its successor's membership.
    AnyIncarnationsWill,
    /// A will lifts the holds of the member's other incarnations.
    WillLiftsOthersHolds,
    /// Revoking a grant removes it without waiting for the release.
    ResponseOverwritesGranted,
    /// A report releases grants newer than its version.
    OldReportReleasesNewGrant,
    /// A revoked grant is reissued with its old version.
    RevokedGrantKeepsVersion,
    /// Only the last issued epoch is accepted.
    OnlyTheNewestEpoch,
    /// Epochs below the confirmed one are accepted.
    AnyLowerEpoch,
    /// A leave from another incarnation is applied.
    AnyIncarnationLeaves,
    /// A leave can report shards that the member does not own.
    LeaveReportUnfiltered,
    /// Requests lift holds regardless of their sequence.
    OldJoinLiftsHold,
    /// A superseded incarnation can replace its successor.
    SupersededJoinWins,
    /// A superseded join is rejected permanently before the successor's first heartbeat.
    RejectedBeforeSuccessorHeartbeat,
    /// Corrections skip the incarnation check.
    ZombieSynchronised,
    /// Without `instanceId`, every join counts as a duplicate.
    AnyJoinIsDuplicate,
    /// A duplicate join does not renew the lease.
    DuplicateJoinSkipsRenewal,
    /// Out-of-order requests are applied.
    LateMessageApplied,
    /// A shard with in-flight work counts as released.
    DrainingCountsAsReleased,
    /// A new target resets the rebalance deadline.
    TargetResetsRebalanceDeadline,
    /// Members expire during a correction's grace period.
    ExpiryDuringGracePeriod,
    /// A correction can end before its grace period.
    NoGracePeriod,
    /// A correction ends before all members have synchronised.
    CorrectionEndsUnsynchronised,
    /// Version changes invalidate a member's acknowledgement.
    AcknowledgementsVoid,
    /// An incarnation can start corrections repeatedly.
    InitiatorsForgotten,
    /// New evidence does not restart an active correction.
    SecondLossIgnored,
    /// A member becomes the owner of held shards that it reports.
    HeldShardsAccepted,
    /// Correction holds are not extended with the member's lease.
    HoldsDoNotFollowLease,
    /// A mismatched metadata token is not evidence of lost writes.
    TokenIgnored,
    /// A higher metadata version is not evidence of lost writes.
    HigherVersionIgnored,
    /// Another instance's lease renewal is treated as a loss.
    PeerWriteTakenForLoss,
    /// A reported free target shard is held instead of adopted.
    OwnTargetHeld,
    /// Loading ignores the delta for members that are in the snapshot.
    DeltaIgnored,
    /// Activation drops removed shards without draining them.
    RemovedShardsNotDrained,
    /// A group activates before its new shards are provisioned.
    ActivatedUnprovisioned,
    /// Shards are retired before routing leases expire.
    CacheLeaseIgnored,
    /// Shard counts are not compared once a migration has finished.
    CountsNotCompared,
    /// A layout is stored as `fenced` without raising the fences.
    FencesNotRaised,
    /// The watermark ignores removed shards.
    RemovedShardsNotMeasured,
    /// The watermark stays up after a seek.
    SeekKeepsWatermark,
    /// A shard counts as free although it has retained keys.
    SeekIgnoresRecords,
    /// The scan for held keys walks only pending messages.
    UndeliveredNotWalked,
    /// The scan reads the last delivered ID again between its two walks.
    CursorReadAgain,
    /// The scan takes a fence that was read after a shard's walk as its bound.
    FenceReadAfterWalk,
    /// The scan passes every epoch although it stopped at a limit.
    ScanLimitIgnored,
    /// A key is held at its newest epoch instead of its oldest.
    NewestEpochHeld,
    /// A member's held keys count as current unless its metadata version is older than the group's.
    HeldKeysKnownByVersion,
    /// The actor sends responses before the commit is confirmed.
    RespondsBeforeCommit,
    /// The actor assumes that a timed-out commit succeeded.
    TimeoutTreatedAsCommitted,
    /// The actor confirms a lease renewal that the store declined.
    DeclinedRenewalConfirmed,
    /// The actor keeps expiring members after it detects lost writes.
    NoGracePeriodAfterLoss,
    /// A standby actor ignores that another instance is serving the group.
    OnlyOwnCommitsSeen,
    /// The actor does not detect Redis clock jumps.
    TimeJumpUnnoticed,
    /// The actor compares clock jumps only with its own lease.
    ShorterLeaseIgnored,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Sets or clears the active mutant of the current thread.
pub fn activate(mutant: Option<Mutant>) {
    ACTIVE.set(mutant);
}

/// Returns whether `mutant` is active on the current thread.
#[must_use]
pub fn is_active(mutant: Mutant) -> bool {
    ACTIVE.get() == Some(mutant)
}
