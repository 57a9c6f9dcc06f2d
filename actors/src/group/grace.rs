//! The expiry grace period (protocol: "Heartbeat processing").
//!
//! Missing heartbeats can mean that the coordinator or Redis was unavailable. Chubby's new master
//! therefore extends all leases (section 2.9). A group's actor leaves them as stored. Instead, for
//! the longest lease that any coordinator grants, it does not expire members, fence them for
//! timeouts or delete terminated ones. A Redis clock jump also suspends new grants.
//! <https://research.google.com/archive/chubby-osdi06.pdf>

use std::time::Duration;

use rsc_group_core::{Group, StoreVersion, is_successor, mutant};
use rsc_protocol::Timestamp;
use tokio::time::Instant;

use super::clock::ClockJumpDetector;
use crate::runtime::time::millis;

/// The event that started a grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GraceCause {
    /// The actor's thread or a request thread was paused for more than a quarter of a lease.
    ProcessPaused,
    /// No transaction completed for half a lease, despite attempts.
    NoProgress,
    /// Redis time jumped forward, or an instance reset the group's times after a backward jump.
    ClockJumped,
    /// The stored metadata is older than a version this actor has seen.
    VersionRegressed(Loss),
    /// The metadata key reappeared after being missing, or a backup has replaced it.
    KeyRestored,
    /// A metadata correction started less than one lease ago.
    MetadataCorrection,
}

/// The part of a group's hash that Redis has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Only lease state, whose commits never wait for replicas.
    Renewals,
    /// A change of the metadata.
    Changes,
}

impl GraceCause {
    pub(crate) fn label(self) -> &'static str {
        match self {
            GraceCause::ProcessPaused => "process_paused",
            GraceCause::NoProgress => "no_progress",
            GraceCause::ClockJumped => "clock_jumped",
            GraceCause::VersionRegressed(_) => "version_regressed",
            GraceCause::KeyRestored => "key_restored",
            GraceCause::MetadataCorrection => "metadata_correction",
        }
    }
}

/// Tracks one actor's grace period. Reads no clock; callers pass in the time.
///
/// The `on_*` methods return a cause if the event starts or extends the grace period.
#[derive(Clone, Debug)]
pub(crate) struct ExpiryGrace {
    lease: Duration,
    /// The length of a grace period, in milliseconds.
    longest_lease_ms: u64,
    expiry_suspended_at: Instant,
    grants_suspended_at: Option<Instant>,
    /// The start of the first transaction since the last successful one.
    trying_since: Option<Instant>,
    /// The end of the latest process pause already handled.
    last_pause: Option<Instant>,
    /// The version and time of this actor's last commit.
    own_commit: Option<(StoreVersion, Instant)>,
    /// The latest stored version seen by this actor or by the version poll.
    last_seen: Option<StoreVersion>,
    key_was_missing: bool,
    clock: ClockJumpDetector,
    /// The group's `clock_resets` at the last load.
    clock_resets: Option<u32>,
}

impl ExpiryGrace {
    /// Starts with a grace period, since members may have had no coordinator until now.
    pub(crate) fn new(lease: Duration, now: Instant) -> Self {
        ExpiryGrace {
            lease,
            longest_lease_ms: millis(lease).unsigned_abs(),
            expiry_suspended_at: now,
            grants_suspended_at: None,
            trying_since: None,
            last_pause: None,
            own_commit: None,
            last_seen: None,
            key_was_missing: false,
            clock: ClockJumpDetector::new(lease, now),
            clock_resets: None,
        }
    }

    /// Follows the group's lease. The length of a grace period follows [`Self::on_longest_lease`].
    pub(crate) fn set_lease(&mut self, lease: Duration) {
        self.lease = lease;
        self.clock.set_lease(lease);
    }

    fn suspend_expiry(&mut self, from: Instant, cause: GraceCause) -> GraceCause {
        use GraceCause::{KeyRestored, MetadataCorrection, VersionRegressed};
        if mutant!(NoGracePeriodAfterLoss)
            && matches!(cause, VersionRegressed(_) | KeyRestored | MetadataCorrection)
        {
            return cause;
        }
        self.expiry_suspended_at = self.expiry_suspended_at.max(from);
        cause
    }

    pub(crate) fn on_txn_started(&mut self, now: Instant) {
        self.trying_since.get_or_insert(now);
    }

    /// Called only for transactions that did not fail.
    pub(crate) fn on_txn_finished(&mut self) {
        self.trying_since = None;
    }

    /// Starts a grace period if reaching the store took half a lease or more.
    pub(crate) fn on_store_reply(&mut self, now: Instant) -> Option<GraceCause> {
        let tried = now.saturating_duration_since(self.trying_since?);
        if tried < self.lease / 2 {
            return None;
        }
        // Count this outage only once.
        self.trying_since = Some(now);
        Some(self.suspend_expiry(now, GraceCause::NoProgress))
    }

    /// Handles the end time of the latest pause reported by the watchdog.
    pub(crate) fn on_process_pause(&mut self, ended: Option<Instant>) -> Option<GraceCause> {
        let ended = ended.filter(|ended| self.last_pause.is_none_or(|known| known < *ended))?;
        self.last_pause = Some(ended);
        Some(self.suspend_expiry(ended, GraceCause::ProcessPaused))
    }

    /// Handles the Redis time returned by a round trip from `before` to `after`.
    pub(crate) fn on_redis_time(
        &mut self,
        before: Instant,
        after: Instant,
        redis: Timestamp,
        group: Option<&Group>,
    ) -> Option<GraceCause> {
        let members = group.into_iter().flat_map(|group| group.members.values());
        let leases_ms = members.map(|member| member.lease.member_lease_ttl_ms);
        let jumped = self.clock.observe(before, after, redis, leases_ms) && !mutant!(TimeJumpUnnoticed);
        jumped.then(|| self.on_clock_jump(after))
    }

    /// Handles the loaded number of clock resets.
    ///
    /// A reset lowers lease expiries. If the clock then returned before this instance read it,
    /// valid leases would appear to have ended.
    pub(crate) fn on_clock_resets(&mut self, now: Instant, resets: u32) -> Option<GraceCause> {
        let changed = self.clock_resets.replace(resets).is_some_and(|before| before != resets);
        changed.then(|| self.on_clock_jump(now))
    }

    fn on_clock_jump(&mut self, now: Instant) -> GraceCause {
        self.grants_suspended_at = Some(now);
        self.suspend_expiry(now, GraceCause::ClockJumped)
    }

    /// Handles the group's loaded longest lease.
    ///
    /// After lost writes the value is not lowered, because Redis may have lost its increase.
    pub(crate) fn on_longest_lease(&mut self, lease_ms: u64, has_lost_writes: bool) {
        if lease_ms > self.longest_lease_ms || !has_lost_writes {
            self.longest_lease_ms = lease_ms;
        }
    }

    pub(crate) fn raise_longest_lease(&mut self, lease_ms: u64) {
        self.longest_lease_ms = self.longest_lease_ms.max(lease_ms);
    }

    pub(crate) fn longest_lease_ms(&self) -> u64 {
        self.longest_lease_ms
    }

    /// Handles a loaded version. If it does not follow the last seen version, Redis lost writes.
    pub(crate) fn on_loaded(&mut self, now: Instant, version: &StoreVersion) -> Option<GraceCause> {
        let was_restored = std::mem::take(&mut self.key_was_missing);
        if let Some(last_seen) = self.last_seen.as_ref().filter(|last_seen| !is_successor(version, last_seen))
        {
            let loss = if version.revision == last_seen.revision { Loss::Renewals } else { Loss::Changes };
            self.own_commit = None;
            self.last_seen = Some(version.clone());
            return Some(self.suspend_expiry(now, GraceCause::VersionRegressed(loss)));
        }
        self.observe_version(now, version);
        was_restored.then(|| self.suspend_expiry(now, GraceCause::KeyRestored))
    }

    /// Handles a result of the version poll. Ignores it if a newer one has been seen since.
    pub(crate) fn on_polled(&mut self, at: Instant, version: &StoreVersion) {
        if self.last_seen.as_ref().is_some_and(|last_seen| is_successor(version, last_seen)) {
            self.observe_version(at, version);
        }
    }

    pub(crate) fn is_last_seen(&self, version: &StoreVersion) -> bool {
        self.last_seen.as_ref() == Some(version)
    }

    /// Extends the grace period while only another instance is writing to the group.
    ///
    /// Redis could lose that instance's lease renewals without this one noticing. Expiry therefore
    /// waits the longest lease after the last observed write, plus one poll interval for others.
    fn observe_version(&mut self, at: Instant, version: &StoreVersion) {
        if mutant!(OnlyOwnCommitsSeen) && self.last_seen.is_some() {
            return;
        }
        let changed = self.last_seen.as_ref().is_some_and(|last_seen| last_seen != version);
        let own = self.own_commit.as_ref();
        let is_own = own.is_some_and(|(own, _)| own == version);
        let is_idle = own.is_none_or(|(_, made)| at.saturating_duration_since(*made) > self.lease);
        if changed && !is_own && is_idle {
            self.expiry_suspended_at = self.expiry_suspended_at.max(at + version_poll_interval(self.lease));
        }
        self.last_seen = Some(version.clone());
    }

    /// Extends the grace period during the first lease of a metadata correction. Returns a cause
    /// only if expiry was not already suspended.
    pub(crate) fn on_recent_correction(&mut self, now: Instant) -> Option<GraceCause> {
        let changed = self.may_expire(now);
        let cause = self.suspend_expiry(now, GraceCause::MetadataCorrection);
        changed.then_some(cause)
    }

    pub(crate) fn on_key_missing(&mut self) {
        self.key_was_missing = true;
    }

    /// Forgets the versions seen, so that a recreated group does not look like a regression.
    pub(crate) fn on_group_absent(&mut self) {
        self.own_commit = None;
        self.last_seen = None;
        self.key_was_missing = false;
        self.clock_resets = None;
    }

    pub(crate) fn on_committed(&mut self, now: Instant, version: &StoreVersion) {
        self.own_commit = Some((version.clone(), now));
        self.last_seen = Some(version.clone());
    }

    /// Returns whether members may be expired, fenced for timeouts and pruned.
    pub(crate) fn may_expire(&self, now: Instant) -> bool {
        now >= self.expiry_resumes_at()
    }

    /// Returns whether new shards may be granted.
    pub(crate) fn may_grant(&self, now: Instant) -> bool {
        self.grants_suspended_at.is_none_or(|at| now >= at + Duration::from_millis(self.longest_lease_ms))
    }

    pub(crate) fn expiry_resumes_at(&self) -> Instant {
        self.expiry_suspended_at + Duration::from_millis(self.longest_lease_ms)
    }
}

/// Returns how often a coordinator polls a group's stored version. This bounds the span of writes
/// that Redis can lose unnoticed.
pub fn version_poll_interval(lease: Duration) -> Duration {
    lease / 3
}

#[cfg(test)]
mod tests;
