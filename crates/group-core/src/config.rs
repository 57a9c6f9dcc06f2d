//! Timeouts and limits (protocol: "Timing").

use rsc_protocol::controls::Controls;

/// Settings shared by all groups of a coordinator. Durations are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The heartbeat interval sent to members.
    pub heartbeat_interval_ms: u64,
    /// How long a member stays live after its last accepted heartbeat.
    pub member_lease_ttl_ms: u64,
    /// How long a member has to release revoked shards. Raised to the lease if shorter.
    pub rebalance_timeout_ms: u64,
    /// The longest rebalance timeout that a group may set or a member may request.
    pub max_rebalance_timeout_ms: u64,
    /// How long terminated members are retained.
    pub stale_member_retention_ms: u64,
    /// The maximum number of live members.
    pub max_members_per_group: usize,
    /// How long producers may cache routing.
    pub routing_cache_ttl_ms: u64,
    /// The extra wait for in-flight publishes after routing leases expire.
    pub publish_margin_ms: u64,
    /// When to write a delta instead of a snapshot.
    pub partial_writes: PartialWrites,
}

/// Thresholds for partial writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartialWrites {
    /// The minimum group size in members, including terminated ones. Shards count in proportion to the
    /// space that they take. Zero disables partial writes.
    pub from_members: usize,
    /// Write a snapshot once the changes exceed `1 / one_in` of the group's size or of its fencing tokens.
    pub one_in: usize,
}

impl PartialWrites {
    /// Enables partial writes from this group size, until a quarter of the group has changed.
    #[must_use]
    pub fn new(from_members: usize) -> Self {
        PartialWrites { from_members, one_in: 4 }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            heartbeat_interval_ms: 3_000,
            member_lease_ttl_ms: 15_000,
            rebalance_timeout_ms: 60_000,
            max_rebalance_timeout_ms: 3_600_000,
            stale_member_retention_ms: 600_000,
            max_members_per_group: 10_000,
            routing_cache_ttl_ms: 30_000,
            publish_margin_ms: 5_000,
            partial_writes: PartialWrites::new(128),
        }
    }
}

/// Returns the lease sent to members as `assignmentLeaseMs`: 90% of the stored lease.
///
/// The margin covers clock drift and Redis clock jumps too small to detect, so that a member stops
/// reading before the coordinator expires it.
#[must_use]
pub fn advertised_lease_ms(lease_ttl_ms: u64) -> u64 {
    if mutant!(FullLeaseAdvertised) { lease_ttl_ms } else { lease_ttl_ms - lease_ttl_ms.div_ceil(10) }
}

/// Converts a duration for [`rsc_protocol::Timestamp`] arithmetic, saturating.
pub(crate) fn millis(duration_ms: u64) -> i64 {
    i64::try_from(duration_ms).unwrap_or(i64::MAX)
}

impl Settings {
    /// Returns these settings with a group's own timing (protocol: "Group timing").
    #[must_use]
    pub fn with_controls(&self, controls: &Controls) -> Settings {
        let mut settings = self.clone();
        settings.rebalance_timeout_ms = controls.rebalance_timeout_ms.unwrap_or(self.rebalance_timeout_ms);
        let Some(lease_ms) = controls.member_lease_ttl_ms else { return settings };
        Settings {
            rebalance_timeout_ms: settings.rebalance_timeout_ms.max(lease_ms),
            stale_member_retention_ms: self.stale_member_retention_ms.max(lease_ms.saturating_mul(2)),
            ..settings.with_lease(lease_ms)
        }
    }

    /// Returns the rebalance timeout of a member that has requested `requested_ms`.
    ///
    /// A request can only raise the default, and has no effect if the group has its own timeout.
    pub(crate) fn member_rebalance_timeout_ms(&self, controls: &Controls, requested_ms: Option<u64>) -> u64 {
        match requested_ms {
            Some(requested_ms) if controls.rebalance_timeout_ms.is_none() => {
                requested_ms.min(self.max_rebalance_timeout_ms).max(self.rebalance_timeout_ms)
            }
            _ => self.rebalance_timeout_ms,
        }
    }

    /// Replaces the lease. A shorter one reduces the heartbeat interval in proportion.
    #[must_use]
    pub fn with_lease(&self, lease_ms: u64) -> Settings {
        let mut settings = Settings { member_lease_ttl_ms: lease_ms, ..self.clone() };
        if lease_ms < self.member_lease_ttl_ms {
            let scaled = self.heartbeat_interval_ms.saturating_mul(lease_ms) / self.member_lease_ttl_ms;
            settings.heartbeat_interval_ms = scaled.max(1);
        }
        settings
    }

    /// Returns the upper limit on a long poll's `waitMs`.
    #[must_use]
    pub fn max_wait_ms(&self) -> u64 {
        self.heartbeat_interval_ms.min(self.member_lease_ttl_ms / 3)
    }
}
