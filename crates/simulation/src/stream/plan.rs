//! What a run of this world is made of.

use rsc_core::fault::Mutant as CoreFault;

use crate::dice::Rng;
use crate::plan::{FaultMix, Timing};

/// A rule outside of the core that is left out: the driver, the store's proof, creation, routing, a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamModelMutant {
    /// 6 (empty-because-nobody-asked): a coordinated group that does not exist on a shard counts as done.
    MissingGroupIsDone,
    /// 7 (old-count-fresh-lease): routing is answered from memory, with a full lease.
    RoutingFromMemory,
    /// 11 (lease-from-receipt): a producer counts its lease from the answer.
    ProducerLeaseFromReceipt,
    /// 11: a producer hands records to Redis after its lease.
    PublishedAfterLease,
    /// 6 (group-born-during-migration): a group is created while a migration runs.
    GroupCreatedDuringMigration,
    /// 6: `lag` is believed instead of looking behind the cursor.
    LagInsteadOfRange,
    /// 6: pending entries without a record are waited for.
    DanglingEntriesCounted,
    /// 6: keys are deleted without the proof in the same breath.
    DeletedWithoutCheck,
    /// A deletion counts however late it reaches Redis, also when others have gone on meanwhile.
    LateDeletion,
    /// 6: no publish margin.
    NoPublishMargin,
    /// A proof is believed after other steps were taken.
    StaleDrainCheckUsed,
    /// A group whose record is missing is left out of what is decided.
    MissingMetadataIgnored,
}

impl StreamModelMutant {
    /// Every one of them.
    pub const ALL: &[StreamModelMutant] = &[
        StreamModelMutant::MissingGroupIsDone,
        StreamModelMutant::RoutingFromMemory,
        StreamModelMutant::ProducerLeaseFromReceipt,
        StreamModelMutant::PublishedAfterLease,
        StreamModelMutant::GroupCreatedDuringMigration,
        StreamModelMutant::LagInsteadOfRange,
        StreamModelMutant::DanglingEntriesCounted,
        StreamModelMutant::DeletedWithoutCheck,
        StreamModelMutant::LateDeletion,
        StreamModelMutant::NoPublishMargin,
        StreamModelMutant::StaleDrainCheckUsed,
        StreamModelMutant::MissingMetadataIgnored,
    ];

    /// Faults of the core that show when a stream is resharded.
    pub const CORE_MUTANTS: &[CoreFault] = &[
        CoreFault::RemovedShardsNotDrained,
        CoreFault::ActivatedUnprovisioned,
        CoreFault::CacheLeaseIgnored,
        CoreFault::CountsNotCompared,
    ];
}

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamMutant {
    /// In the core.
    Core(CoreFault),
    /// In what this world models.
    Model(StreamModelMutant),
}

impl StreamMutant {
    /// Every fault that can be planted here.
    #[must_use]
    pub fn all() -> Vec<StreamMutant> {
        let core = StreamModelMutant::CORE_MUTANTS.iter().copied().map(StreamMutant::Core);
        core.chain(StreamModelMutant::ALL.iter().copied().map(StreamMutant::Model)).collect()
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            StreamMutant::Core(mutant) => format!("{mutant:?}"),
            StreamMutant::Model(mutant) => format!("{mutant:?}"),
        }
    }

    /// The fault of that name.
    #[must_use]
    pub fn named(name: &str) -> Option<StreamMutant> {
        Self::all().into_iter().find(|mutant| mutant.name() == name)
    }
}

/// One run, decided completely.
#[derive(Clone, Copy, Debug)]
pub struct StreamPlan {
    /// Decides everything that chance decides.
    pub seed: u64,
    /// Which faults.
    pub faults: FaultMix,
    /// Which rule is missing.
    pub mutant: Option<StreamMutant>,
}

impl StreamPlan {
    /// Whether that rule is missing.
    #[must_use]
    pub(crate) fn has_mutant(&self, mutant: StreamModelMutant) -> bool {
        self.mutant == Some(StreamMutant::Model(mutant))
    }
}

/// Times of a run, in milliseconds, and what the run is like.
#[derive(Clone, Debug)]
pub(crate) struct Parameters {
    /// Members and coordinators.
    pub(crate) timing: Timing,
    /// Groups that the stream begins with.
    pub(crate) groups: usize,
    /// How long producers may use what they are told.
    pub(crate) routing_ttl: i64,
    /// The longest way of an `XADD`.
    pub(crate) max_publish_delay: i64,
    /// How long producers wait for routing.
    pub(crate) producer_timeout: i64,
    /// The longest way to Redis when nothing is wrong with it.
    pub(crate) latency: i64,
    /// Between a driver's looks at the stream.
    pub(crate) tick: i64,
    /// The server drops pending entries whose record is gone when they are claimed (7.0).
    pub(crate) drops_dangling: bool,
    /// Redis loses writes. (Of the runs with every fault some are without, because a loss excuses much.)
    pub(crate) loses_writes: bool,
    /// One producer never asks again (a program without this protocol). Scale-ins delete then.
    pub(crate) has_static_producer: bool,
}

impl Parameters {
    /// The shape of a run.
    pub(crate) fn random(rng: &mut Rng, plan: &StreamPlan) -> Self {
        let mut timing = Timing::random(rng);
        timing.configure_partial_writes(plan.seed);
        let unsigned = |millis: i64| u64::try_from(millis).unwrap_or(0);
        let cache = rng.between(timing.lease / 2, timing.lease * 2);
        let flight = timing.mutex_ttl / 2;
        // A change may be recorded a mutex' life after the instant that it carries.
        let loses_writes = plan.faults.rollback() && (plan.faults != FaultMix::All || rng.chance(0.6));
        let margin =
            if plan.has_mutant(StreamModelMutant::NoPublishMargin) { 0 } else { timing.mutex_ttl + flight };
        timing.core.routing_cache_ttl_ms = unsigned(cache);
        timing.core.publish_margin_ms = unsigned(margin);
        timing.fault_period = timing.lease * rng.between(4, 12);
        Parameters {
            groups: if rng.chance(0.15) { 1 } else { 2 },
            routing_ttl: cache,
            max_publish_delay: flight,
            producer_timeout: if rng.chance(0.5) { timing.request_timeout } else { cache },
            latency: if rng.chance(0.7) { 4 } else { timing.redis_timeout / 4 },
            tick: timing.heartbeat * 2 / 3,
            drops_dangling: rng.chance(0.5),
            has_static_producer: !loses_writes && rng.chance(0.3),
            loses_writes,
            timing,
        }
    }
}
