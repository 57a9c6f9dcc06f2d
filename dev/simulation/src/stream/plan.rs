//! The inputs of a run of the stream world.

use std::time::Duration;

use rsc_consumer_core::Order;
use rsc_consumer_core::mutants::Mutant as ConsumerMutant;
use rsc_group_core::ScanLimits;
use rsc_group_core::mutants::Mutant as CoreMutant;
use rsc_protocol::mutants::Mutant as ProtocolMutant;

use crate::common::clock::millis;
use crate::common::plan::{FaultMix, RESIZE_MUTANTS, Timing};
use crate::common::rng::Rng;

/// A disabled safety rule in the simulated driver, store or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamModelMutant {
    /// A shard counts as drained although a coordinated group is missing from it.
    MissingGroupIsDone,
    /// Routing is served from the actor's cache with a full TTL.
    RoutingFromMemory,
    /// A producer measures the routing TTL from the response instead of the request.
    ProducerLeaseFromReceipt,
    /// A producer publishes after its routing has expired.
    PublishedAfterLease,
    /// A group is created while a migration is running, and does not join it.
    GroupCreatedDuringMigration,
    /// The drain check trusts `lag` instead of reading past the cursor.
    LagInsteadOfRange,
    /// Pending entries of deleted messages block the drain.
    DanglingEntriesCounted,
    /// Shards are deleted without an atomic drain check.
    DeletedWithoutCheck,
    /// A delayed deletion runs even after the stream mutex may have expired.
    LateDeletion,
    /// The publish margin is zero.
    NoPublishMargin,
    /// A drain check result is reused after other actions.
    StaleDrainCheckUsed,
    /// The driver ignores a group whose metadata is missing.
    MissingMetadataIgnored,
    /// The publish script appends although the shard fence is newer.
    OlderLayoutAppended,
    /// A producer does not raise the fence of a key's previous shard.
    PreviousFenceNotRaised,
    /// A producer resends rejected messages behind newer ones.
    RejectedSentLast,
    /// A consumer adopts the epoch of a key watermark one response before its held keys.
    EpochAdoptedFirst,
    /// The scan holds fewer keys than fail in a large run.
    FewKeysHeld,
}

impl StreamModelMutant {
    /// All variants.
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
        StreamModelMutant::OlderLayoutAppended,
        StreamModelMutant::PreviousFenceNotRaised,
        StreamModelMutant::RejectedSentLast,
        StreamModelMutant::EpochAdoptedFirst,
        StreamModelMutant::FewKeysHeld,
    ];
}

/// The mutants of the consumer's core that this world detects. The others concern its scheduler, which has
/// a simulation of its own.
const CONSUMER_MUTANTS: &[ConsumerMutant] = &[
    ConsumerMutant::WatermarkIgnored,
    ConsumerMutant::WaitingMessagesBuffered,
    ConsumerMutant::AbsentHeldKeysKept,
    ConsumerMutant::RecordsIgnored,
    ConsumerMutant::RecordLeaseFromReply,
    ConsumerMutant::KeyFreedBeforeClaim,
    ConsumerMutant::ReleasedBeforeStore,
    ConsumerMutant::LateReadIgnored,
    ConsumerMutant::LostWritesIgnored,
    ConsumerMutant::UnansweredAckForgotten,
    ConsumerMutant::CrashCountsAsFailure,
    ConsumerMutant::NoDrainDeadline,
    ConsumerMutant::OverdueKeyFreed,
    ConsumerMutant::OverdueKeyNotRetained,
    ConsumerMutant::SkipsLaterMessages,
    ConsumerMutant::SkipsRunningMessage,
    ConsumerMutant::SkipEndsBeforeBuffering,
    ConsumerMutant::ReleasedKeyIgnoresSkip,
    ConsumerMutant::CancelsOtherKeys,
    ConsumerMutant::CancelledSuccessCounts,
    ConsumerMutant::CancelIgnored,
    ConsumerMutant::UnlistedKeysNotReported,
];

/// A deliberately disabled safety rule that the stream world must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamMutant {
    /// A rule in `rsc-group-core`.
    Core(CoreMutant),
    /// A rule in the consumer's core.
    Consumer(ConsumerMutant),
    /// A rule in `rsc-protocol`.
    Protocol(ProtocolMutant),
    /// A rule in a simulated component.
    Model(StreamModelMutant),
}

impl StreamMutant {
    /// Returns all mutants of the stream world.
    #[must_use]
    pub fn all() -> Vec<StreamMutant> {
        let core = RESIZE_MUTANTS.iter().copied().map(StreamMutant::Core);
        let consumer = CONSUMER_MUTANTS.iter().copied().map(StreamMutant::Consumer);
        let protocol = [ProtocolMutant::ExpiryIgnoresStamp, ProtocolMutant::WillFreesAnyRecord]
            .map(StreamMutant::Protocol);
        let model = StreamModelMutant::ALL.iter().copied().map(StreamMutant::Model);
        core.chain(consumer).chain(protocol).chain(model).collect()
    }

    /// Switches this mutant of the production code on for the current thread, and all others off.
    pub(crate) fn activate(mutant: Option<StreamMutant>) {
        rsc_group_core::mutants::activate(None);
        rsc_consumer_core::mutants::activate(None);
        rsc_protocol::mutants::activate(None);
        match mutant {
            Some(StreamMutant::Core(mutant)) => rsc_group_core::mutants::activate(Some(mutant)),
            Some(StreamMutant::Consumer(mutant)) => rsc_consumer_core::mutants::activate(Some(mutant)),
            Some(StreamMutant::Protocol(mutant)) => rsc_protocol::mutants::activate(Some(mutant)),
            Some(StreamMutant::Model(_)) | None => {}
        }
    }

    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            StreamMutant::Core(mutant) => format!("{mutant:?}"),
            StreamMutant::Consumer(mutant) => format!("{mutant:?}"),
            StreamMutant::Protocol(mutant) => format!("{mutant:?}"),
            StreamMutant::Model(mutant) => format!("{mutant:?}"),
        }
    }

    /// Looks up a mutant by name.
    #[must_use]
    pub fn named(name: &str) -> Option<StreamMutant> {
        Self::all().into_iter().find(|mutant| mutant.name() == name)
    }
}

/// The inputs that fully determine a run.
#[derive(Clone, Copy, Debug)]
pub struct StreamPlan {
    /// The random seed.
    pub seed: u64,
    /// The kinds of fault.
    pub faults: FaultMix,
    /// Whether the consumers have a tenant separator.
    pub has_tenants: bool,
    /// Whether the handlers take batches per key.
    pub has_batches_per_key: bool,
    /// The enabled mutant, if any.
    pub mutant: Option<StreamMutant>,
}

impl StreamPlan {
    /// Returns a plan without a mutant. Every eighth seed has tenants, and every seventh has batches per key.
    #[must_use]
    pub fn new(seed: u64, faults: FaultMix) -> Self {
        StreamPlan {
            seed,
            faults,
            has_tenants: seed % 8 == 6,
            has_batches_per_key: seed % 7 == 6,
            mutant: None,
        }
    }

    /// Returns whether no producer uses shard fences, so that only routing leases stop stale ones.
    #[must_use]
    pub fn has_only_plain_producers(&self) -> bool {
        Parameters::random(&mut self.rng(), self).has_only_plain_producers
    }

    /// Returns whether one message fails until the messages of all other keys have finished.
    #[must_use]
    pub fn has_blocked_key(&self) -> bool {
        Parameters::random(&mut self.rng(), self).blocked_from.is_some()
    }

    /// Returns whether the run has long jobs, hung handlers, limits on retries and `handoff_wait`, as every
    /// second thousand seeds do.
    #[must_use]
    pub fn has_long_jobs(&self) -> bool {
        self.seed / 1_000 % 2 == 1
    }

    /// Returns whether backlogs are skipped often and epochs are read slowly, as in seeds 900 to 989 of every
    /// thousand.
    #[must_use]
    pub fn has_many_skips(&self) -> bool {
        (900..990).contains(&(self.seed % 1_000))
    }

    /// Returns whether the first group has 100 members and 300 more keys fail, as in seeds 990 to 999 of
    /// every thousand without long jobs.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.seed % 2_000 / 10 == 99
    }

    pub(crate) fn rng(&self) -> Rng {
        Rng::new(self.seed ^ 0x5eed_57e4)
    }

    #[must_use]
    pub(crate) fn has_mutant(&self, mutant: StreamModelMutant) -> bool {
        self.mutant == Some(StreamMutant::Model(mutant))
    }
}

/// Parameters derived from the seed. Durations are in milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct Parameters {
    pub(crate) timing: Timing,
    /// The initial number of groups.
    pub(crate) groups: usize,
    pub(crate) routing_ttl: i64,
    /// Maximum network delay of an `XADD`.
    pub(crate) max_publish_delay: i64,
    /// Timeout of a routing request.
    pub(crate) producer_timeout: i64,
    /// Maximum one-way delay to Redis without faults.
    pub(crate) latency: i64,
    /// Whether all heartbeats go to the first running coordinator, as the fast path requires.
    pub(crate) is_sticky: bool,
    /// Interval between driver passes.
    pub(crate) tick: i64,
    /// Whether consumers drop the pending entries of deleted messages. The Rust client always does, so
    /// otherwise Redis ignores that, as if it served another client.
    pub(crate) drops_dangling: bool,
    /// Off in some runs with all faults, because lost writes disable several checks.
    pub(crate) loses_writes: bool,
    /// One producer uses a fixed shard count instead of routing. Scale-ins then delete their
    /// shards.
    pub(crate) has_static_producer: bool,
    /// Whether every producer uses plain `XADD`, as third-party clients do.
    pub(crate) has_only_plain_producers: bool,
    /// Whether the groups start as after a resize by another implementation, at watermark 0.
    pub(crate) is_adopted: bool,
    /// One more producer follows the routing but knows no epochs.
    pub(crate) has_plain_producer: bool,
    /// The group whose consumers know no epochs, if any.
    pub(crate) plain_group: Option<usize>,
    /// The longest time between two rounds of an actor's tasks. A measurement raises the fences, so
    /// frequent ones would hide the time in which only some shard fences are raised.
    pub(crate) task_interval: i64,
    /// The first message of the blocked key after this time keeps failing.
    pub(crate) blocked_from: Option<i64>,
    pub(crate) scan_limits: ScanLimits,
    /// Whether shards lose their consumers' latest writes.
    pub(crate) has_shard_failovers: bool,
    /// The first message after this time crashes the process of its handler.
    pub(crate) poison_from: Option<i64>,
    /// This option and the next two are the same for all consumers.
    pub(crate) order: Order,
    pub(crate) max_deliveries: Option<u64>,
    pub(crate) retry_for: Option<Duration>,
}

impl Parameters {
    /// Returns the probability of a fault that tests leases and deadlines.
    ///
    /// It is `raised` if no shard fence can hide the effect, and no test of key order needs the time.
    pub(crate) fn lease_fault(&self, normal: f64, raised: f64) -> f64 {
        if self.has_only_plain_producers { raised } else { normal }
    }

    pub(crate) fn has_retry_limit(&self) -> bool {
        self.max_deliveries.is_some() || self.retry_for.is_some()
    }

    pub(crate) fn random(rng: &mut Rng, plan: &StreamPlan) -> Self {
        let mut timing = Timing::random(rng);
        timing.configure_partial_writes(plan.seed);
        let unsigned = |millis: i64| u64::try_from(millis).unwrap_or(0);
        let cache = rng.between(timing.lease / 2, timing.lease * 2);
        let flight = timing.mutex_ttl / 2;
        // A change may be committed up to one mutex TTL after its timestamp.
        let loses_writes = plan.faults.rollback() && (plan.faults != FaultMix::All || rng.chance(0.6));
        let margin =
            if plan.has_mutant(StreamModelMutant::NoPublishMargin) { 0 } else { timing.mutex_ttl + flight };
        timing.core.routing_cache_ttl_ms = unsigned(cache);
        timing.core.publish_margin_ms = unsigned(margin);
        timing.fault_period = timing.lease * rng.between(4, 12);
        let mut params = Parameters {
            groups: if rng.chance(0.15) { 1 } else { 2 },
            routing_ttl: cache,
            max_publish_delay: flight,
            producer_timeout: if rng.chance(0.5) { timing.request_timeout } else { cache },
            latency: if rng.chance(0.7) { 4 } else { timing.redis_timeout / 4 },
            is_sticky: rng.chance(0.3),
            tick: timing.heartbeat * 2 / 3,
            drops_dangling: rng.chance(0.5),
            has_static_producer: !loses_writes && rng.chance(0.3),
            has_only_plain_producers: !rng.chance(0.75),
            is_adopted: rng.chance(0.3),
            has_plain_producer: rng.chance(0.3),
            plain_group: rng.chance(0.15).then_some(1),
            task_interval: if rng.chance(0.5) { timing.heartbeat / 2 } else { timing.lease * 2 },
            blocked_from: None,
            scan_limits: ScanLimits::default(),
            has_shard_failovers: plan.faults != FaultMix::None && rng.chance(0.4),
            poison_from: None,
            order: Order::Key,
            max_deliveries: None,
            retry_for: None,
            loses_writes,
            timing,
        };
        if !params.has_only_plain_producers {
            params.blocked_from = rng.chance(0.35).then(|| rng.between(0, params.timing.fault_period / 3));
            // Otherwise a deleted message would hold its key for as long as the blocked key fails.
            params.drops_dangling |= params.blocked_from.is_some();
            params.scan_limits.keys = if rng.chance(0.3) { 2 } else { params.scan_limits.keys };
            params.scan_limits.page = 2 + rng.below(8);
        }
        if plan.is_large() {
            params.choose_many_blocked_keys(plan);
        }
        // The blocked key has to keep failing, while the other keys of its shard go on.
        if plan.has_long_jobs() && params.blocked_from.is_none() {
            params.choose_failure_handling(rng, plan.faults);
        }
        params
    }

    fn choose_many_blocked_keys(&mut self, plan: &StreamPlan) {
        self.has_only_plain_producers = false;
        self.blocked_from = Some(0);
        self.drops_dangling = true;
        self.scan_limits = ScanLimits { page: 50, ..ScanLimits::default() };
        if plan.has_mutant(StreamModelMutant::FewKeysHeld) {
            self.scan_limits.keys = 256;
        }
    }

    fn choose_failure_handling(&mut self, rng: &mut Rng, faults: FaultMix) {
        let timing = &self.timing;
        self.order = if rng.chance(0.1) { Order::Shard } else { Order::Key };
        self.max_deliveries = rng.chance(0.4).then(|| rng.between(1, 5).unsigned_abs());
        self.retry_for = rng.chance(0.3).then(|| millis(rng.between(1, timing.lease)));
        self.poison_from =
            (faults.crash() && rng.chance(0.4)).then(|| rng.between(0, timing.fault_period / 2));
    }
}
