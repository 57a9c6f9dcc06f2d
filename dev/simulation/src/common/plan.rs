//! Run inputs shared by both simulations: fault mixes and timing.

use clap::ValueEnum;
use rsc_group_core::mutants::Mutant as CoreMutant;
use rsc_group_core::{PartialWrites, Settings};

use super::rng::Rng;

/// The mutants (deliberately disabled rules of `rsc-group-core`) that only a resize exposes.
pub(crate) const RESIZE_MUTANTS: &[CoreMutant] = &[
    CoreMutant::RemovedShardsNotDrained,
    CoreMutant::ActivatedUnprovisioned,
    CoreMutant::CacheLeaseIgnored,
    CoreMutant::CountsNotCompared,
    CoreMutant::FencesNotRaised,
    CoreMutant::RemovedShardsNotMeasured,
    CoreMutant::SeekKeepsWatermark,
    CoreMutant::SeekIgnoresRecords,
    CoreMutant::UndeliveredNotWalked,
    CoreMutant::CursorReadAgain,
    CoreMutant::FenceReadAfterWalk,
    CoreMutant::ScanLimitIgnored,
    CoreMutant::NewestEpochHeld,
    CoreMutant::HeldKeysKnownByVersion,
];

/// A disabled check in the simulated Lua scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScriptMutant {
    /// No script compares `writeId`.
    WriteIdNotCompared,
    /// The commit checks neither the mutex nor the store version.
    CommitUnchecked,
    /// The fast path does not compare the store version.
    RenewalIgnoresVersion,
    /// The fast path does not check the actor's estimate of Redis time.
    RenewalIgnoresTime,
    /// The fast path writes while the mutex is held.
    RenewalIgnoresMutex,
}

impl ScriptMutant {
    /// All variants.
    pub const ALL: &[ScriptMutant] = &[
        ScriptMutant::WriteIdNotCompared,
        ScriptMutant::CommitUnchecked,
        ScriptMutant::RenewalIgnoresVersion,
        ScriptMutant::RenewalIgnoresTime,
        ScriptMutant::RenewalIgnoresMutex,
    ];
}

/// The kinds of fault in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum FaultMix {
    /// Members only join and leave.
    None,
    /// Messages are lost, duplicated or delayed, and Redis connections fail.
    Network,
    /// Processes crash, pause or start twice.
    Crash,
    /// Redis loses writes, keys or fields, its clock jumps, and lease settings differ.
    Rollback,
    /// Network, crash and rollback faults.
    All,
    /// All faults, plus evictions by an operator.
    Evictions,
}

impl FaultMix {
    /// Whether network faults are injected.
    #[must_use]
    pub fn network(self) -> bool {
        matches!(self, FaultMix::Network | FaultMix::All | FaultMix::Evictions)
    }

    /// Whether processes crash and pause.
    #[must_use]
    pub fn crash(self) -> bool {
        matches!(self, FaultMix::Crash | FaultMix::All | FaultMix::Evictions)
    }

    /// Whether Redis loses writes.
    #[must_use]
    pub fn rollback(self) -> bool {
        matches!(self, FaultMix::Rollback | FaultMix::All | FaultMix::Evictions)
    }

    /// Whether members are evicted.
    #[must_use]
    pub fn evictions(self) -> bool {
        self == FaultMix::Evictions
    }
}

/// The timing of a run, in milliseconds.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Settings passed to `rsc-group-core`.
    pub core: Settings,
    /// Heartbeat interval.
    pub heartbeat: i64,
    /// Member lease. Clients are configured with this value.
    pub lease: i64,
    /// The lease of some coordinators. Equal to `lease` unless the run mixes lease settings.
    pub longest_lease: i64,
    /// Rebalance timeout.
    pub rebalance: i64,
    /// Mutex TTL.
    pub mutex_ttl: i64,
    /// Timeout for acquiring the mutex.
    pub acquire_timeout: i64,
    /// Timeout of a Redis call.
    pub redis_timeout: i64,
    /// Timeout of a client request.
    pub request_timeout: i64,
    /// Duration of the fault injection phase.
    pub fault_period: i64,
}

impl Timing {
    /// Picks the production defaults or, more often, a faster timing.
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let (heartbeat, lease, rebalance) =
            if rng.chance(0.15) { (3_000, 15_000, 60_000) } else { (1_000, 5_000, 8_000) };
        let unsigned = |millis: i64| u64::try_from(millis).unwrap_or(0);
        let core = Settings {
            heartbeat_interval_ms: unsigned(heartbeat),
            member_lease_ttl_ms: unsigned(lease),
            rebalance_timeout_ms: unsigned(rebalance),
            // Short enough for members to be pruned while the run lasts.
            stale_member_retention_ms: unsigned(lease * if rng.chance(0.5) { 3 } else { 40 }),
            ..Settings::default()
        };
        Timing {
            core,
            heartbeat,
            lease,
            longest_lease: lease,
            rebalance,
            mutex_ttl: lease / 3,
            acquire_timeout: lease / 8,
            redis_timeout: lease / 30,
            request_timeout: heartbeat * 2 / 3,
            fault_period: lease * rng.between(3, 9),
        }
    }

    /// Enables partial writes for three seeds out of four, starting at one to three members.
    ///
    /// Does not use the RNG, so the setting does not affect the schedule.
    pub(crate) fn configure_partial_writes(&mut self, seed: u64) {
        let from_members = usize::try_from(seed % 4).unwrap_or(0);
        self.core.partial_writes = PartialWrites { from_members, one_in: 1 };
    }

    /// Lets some coordinators use a lease that is `factor` times as long.
    pub(crate) fn mix_leases(&mut self, factor: i64) {
        self.longest_lease = self.lease * factor;
        self.core.stale_member_retention_ms *= factor.unsigned_abs();
        self.fault_period *= factor;
    }

    /// The time after the last fault within which a group must converge.
    ///
    /// A member that never finishes draining is fenced within two rebalance timeouts. The rest
    /// covers outstanding leases, holds and the final handoff.
    #[must_use]
    pub fn convergence_bound(&self) -> i64 {
        2 * self.rebalance.max(self.longest_lease) + 6 * self.longest_lease
    }
}
