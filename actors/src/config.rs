//! Coordinator settings and fixed limits.

use std::ops::RangeInclusive;
use std::time::Duration;

use rsc_protocol::deployment::DeploymentIdentity;

/// The maximum number of requests in one transaction.
pub(crate) const MAX_BATCH_SIZE: usize = 1_000;
pub(crate) const MAX_CONFLICT_RETRIES: u64 = 5;
/// How often a write that got no reply is verified and attempted again.
pub const MAX_UNKNOWN_OUTCOME_RETRIES: u64 = 3;

/// 100 years: effectively unlimited, but safe to add to an `Instant`.
const MAX_DURATION: Duration = Duration::from_hours(100 * 365 * 24);

/// Settings of one coordinator process; the same for every group.
#[derive(Clone, Debug)]
pub struct CoordinatorSettings {
    /// Identifies this process in mutex tokens and in [`crate::ActorStatus`].
    pub instance_id: String,
    /// Heartbeat interval, lease, rebalance timeout, retention, member limit, routing cache lease.
    pub timing: rsc_group_core::Settings,
    /// The leases that a group may set for itself, in milliseconds.
    pub group_lease_ms: RangeInclusive<u64>,
    /// Minimum time between maintenance ticks of a group.
    pub tick_interval: Duration,
    /// Mutex TTL, used to schedule renewals. Must match the store's setting.
    pub mutex_ttl: Duration,
    /// How long to wait for a mutex held by another instance.
    pub mutex_acquire_timeout: Duration,
    /// How often the index of groups is read.
    pub index_refresh_interval: Duration,
    /// Maximum queued requests per group. Further requests fail with `COORDINATOR_OVERLOADED`.
    pub inbox_capacity: usize,
    /// Arbiters (threads) that group actors are spread over; at least one.
    pub workers: usize,
    /// The shard count of a stream that was created without one; at least 1.
    pub default_shard_count: u32,
    /// The largest shard count that a stream may be created with.
    pub max_shard_count: u32,
    /// Whether streams may be created on a Redis that would lose their messages.
    pub allow_data_loss: bool,
    /// The least number of replicas that clients must wait for: `redis.wait-replicas`, or 0 if it is unset.
    pub wait_replicas: u32,
    /// The Redis database that clients must use. `None` for the memory store.
    pub deployment: Option<DeploymentIdentity>,
    /// Settings of the lag sampler.
    pub lag: LagSettings,
}

/// Settings of the lag sampler.
#[derive(Clone, Copy, Debug)]
pub struct LagSettings {
    /// Minimum time between two samples of a shard. Zero disables sampling.
    pub sample_interval: Duration,
    /// How long a backlog may go without progress before its group is degraded.
    pub stall_timeout: Duration,
    /// The Redis budget. One read is about the work of sampling one idle shard for one group.
    pub max_reads_per_second: u32,
}

impl Default for LagSettings {
    fn default() -> Self {
        LagSettings {
            sample_interval: Duration::from_secs(5),
            stall_timeout: Duration::from_secs(30),
            max_reads_per_second: 5_000,
        }
    }
}

impl CoordinatorSettings {
    /// Returns the default settings (protocol: "Timing").
    #[must_use]
    pub fn new(instance_id: impl Into<String>) -> Self {
        CoordinatorSettings {
            instance_id: instance_id.into(),
            timing: rsc_group_core::Settings::default(),
            group_lease_ms: 2_000..=300_000,
            tick_interval: Duration::from_secs(1),
            mutex_ttl: Duration::from_secs(5),
            mutex_acquire_timeout: Duration::from_secs(2),
            index_refresh_interval: Duration::from_secs(10),
            inbox_capacity: 10_000,
            workers: 2,
            allow_data_loss: false,
            default_shard_count: 12,
            max_shard_count: 10_000,
            wait_replicas: 0,
            deployment: None,
            lag: LagSettings::default(),
        }
    }

    /// Clamps durations so that adding them to an `Instant` cannot overflow.
    pub(crate) fn clamped(mut self) -> Self {
        for duration in [
            &mut self.tick_interval,
            &mut self.mutex_ttl,
            &mut self.mutex_acquire_timeout,
            &mut self.index_refresh_interval,
            &mut self.lag.sample_interval,
            &mut self.lag.stall_timeout,
        ] {
            *duration = (*duration).min(MAX_DURATION);
        }
        let max_ms = u64::try_from(MAX_DURATION.as_millis()).unwrap_or(u64::MAX);
        let lease_ms = &mut self.timing.member_lease_ttl_ms;
        *lease_ms = (*lease_ms).min(max_ms);
        self.workers = self.workers.max(1);
        self
    }

    /// Returns how long an admin request waits without progress. A quarter of a lease leaves time
    /// for the response to arrive within a third.
    pub fn admin_idle_timeout(&self) -> Duration {
        (self.lease() / 4).max(Duration::from_secs(2))
    }

    /// Returns the shortest lease that a group can be given through this instance.
    pub(crate) fn shortest_lease(&self) -> Duration {
        self.lease().min(Duration::from_millis(*self.group_lease_ms.start()))
    }

    /// Returns the lease of `group`, or the default if the group is not known.
    pub fn lease_of(&self, group: Option<&rsc_group_core::Group>) -> Duration {
        let own = group.and_then(|group| group.controls.member_lease_ttl_ms);
        own.map_or(self.lease(), Duration::from_millis)
    }

    /// Returns the default lease.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.timing.member_lease_ttl_ms)
    }
}
