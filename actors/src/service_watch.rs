//! Whether this instance may judge the members of a group: *out of service*, protocol 4.1 rule 1.
//!
//! A stall of the process, an outage of Redis or a rollback of its data must not cost every member its place.
//! While one lasts and for one lease after it nobody is expired, fenced for slowness or pruned; after a jump of
//! Redis time nothing new is granted for that lease either.

use std::time::{Duration, Instant};

use rsc_core::StoreVersion;
use rsc_core::succession::is_successor;
use rsc_protocol::Timestamp;

use crate::redis_clock::ClockJumpDetector;

/// Why an instance went out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GraceCause {
    /// The process, or the thread of this actor, did not run for more than a quarter of a lease.
    ProcessPaused,
    /// For half a lease no turn could be finished.
    NoProgress,
    /// Redis time jumped forward.
    ClockJumped,
    /// The record is older than what this actor has committed or seen.
    VersionRegressed,
    /// The key was gone and came back.
    KeyRestored,
    /// A correction round began, or one is on that is younger than a lease.
    MetadataCorrection,
}

impl GraceCause {
    pub(crate) fn label(self) -> &'static str {
        match self {
            GraceCause::ProcessPaused => "stalled",
            GraceCause::NoProgress => "no_turn",
            GraceCause::ClockJumped => "time_jumped",
            GraceCause::VersionRegressed => "older_record",
            GraceCause::KeyRestored => "key_came_back",
            GraceCause::MetadataCorrection => "correction_round",
        }
    }
}

/// What one actor knows about its own right to judge. Pure: every instant is given to it.
#[derive(Clone, Debug)]
pub(crate) struct ExpiryGrace {
    lease: Duration,
    /// From here on members may be expired.
    expiry_resumes_at: Instant,
    /// From here on shards may be granted.
    grants_resume_at: Instant,
    /// The first of the turns since which none has finished.
    trying_since: Option<Instant>,
    /// The latest stall that has been taken into account.
    last_pause: Option<Instant>,
    /// This actor's last commit, and when it was made.
    own_commit: Option<(StoreVersion, Instant)>,
    /// The latest state that this actor, or the supervisor for it, has seen stored.
    last_seen: Option<StoreVersion>,
    key_was_missing: bool,
    clock: ClockJumpDetector,
}

impl ExpiryGrace {
    /// An actor that has just started: out of service for one lease.
    pub(crate) fn new(lease: Duration, now: Instant) -> Self {
        ExpiryGrace {
            lease,
            expiry_resumes_at: now + lease,
            grants_resume_at: now,
            trying_since: None,
            last_pause: None,
            own_commit: None,
            last_seen: None,
            key_was_missing: false,
            clock: ClockJumpDetector::new(lease, now),
        }
    }

    fn suspend_expiry(&mut self, from: Instant, cause: GraceCause) -> GraceCause {
        self.expiry_resumes_at = self.expiry_resumes_at.max(from + self.lease);
        cause
    }

    /// A turn begins: from now on this actor tries to finish one.
    pub(crate) fn on_txn_started(&mut self, now: Instant) {
        self.trying_since.get_or_insert(now);
    }

    /// The turn reached the store and came to an end there.
    pub(crate) fn on_txn_finished(&mut self) {
        self.trying_since = None;
    }

    /// The store has answered at last: did that take half a lease or more?
    pub(crate) fn on_store_reply(&mut self, now: Instant) -> Option<GraceCause> {
        let tried = now.saturating_duration_since(self.trying_since?);
        if tried < self.lease / 2 {
            return None;
        }
        // The time spent is accounted for; the rest of this turn counts anew.
        self.trying_since = Some(now);
        Some(self.suspend_expiry(now, GraceCause::NoProgress))
    }

    /// The process stalled last until `ended`.
    pub(crate) fn on_process_pause(&mut self, ended: Option<Instant>) -> Option<GraceCause> {
        let ended = ended.filter(|ended| self.last_pause.is_none_or(|known| known < *ended))?;
        self.last_pause = Some(ended);
        Some(self.suspend_expiry(ended, GraceCause::ProcessPaused))
    }

    /// Redis said that it is `redis`, in a round trip from `before` to `after`.
    pub(crate) fn on_redis_time(
        &mut self,
        before: Instant,
        after: Instant,
        redis: Timestamp,
    ) -> Option<GraceCause> {
        if !self.clock.observe(before, after, redis) {
            return None;
        }
        self.grants_resume_at = self.grants_resume_at.max(after + self.lease);
        Some(self.suspend_expiry(after, GraceCause::ClockJumped))
    }

    /// The record was found with this stamp. No successor of what this actor has committed or seen before: Redis lost
    /// writes.
    pub(crate) fn on_loaded(&mut self, now: Instant, version: &StoreVersion) -> Option<GraceCause> {
        let was_restored = std::mem::take(&mut self.key_was_missing);
        if self.last_seen.as_ref().is_some_and(|last_seen| !is_successor(version, last_seen)) {
            self.own_commit = None;
            self.last_seen = Some(version.clone());
            return Some(self.suspend_expiry(now, GraceCause::VersionRegressed));
        }
        self.observe_version(now, version);
        was_restored.then(|| self.suspend_expiry(now, GraceCause::KeyRestored))
    }

    /// The supervisor saw this state stored, at `at`. Nothing, if it is older than what is known by now.
    pub(crate) fn on_polled(&mut self, at: Instant, version: &StoreVersion) {
        if self.last_seen.as_ref().is_some_and(|last_seen| is_successor(version, last_seen)) {
            self.observe_version(at, version);
        }
    }

    /// Whether nothing else than this state has been seen stored since.
    pub(crate) fn is_last_seen(&self, version: &StoreVersion) -> bool {
        self.last_seen.as_ref() == Some(version)
    }

    /// While another instance serves the group and this one commits nothing, Redis can lose many of the other's
    /// lease renewals, and what is left looks to this one like what it has always known. So it judges nobody before
    /// a lease has passed since the other was last seen at work, and the time in which it may have gone on unseen.
    fn observe_version(&mut self, at: Instant, version: &StoreVersion) {
        let changed = self.last_seen.as_ref().is_some_and(|last_seen| last_seen != version);
        let own = self.own_commit.as_ref();
        let is_own = own.is_some_and(|(own, _)| own == version);
        let is_idle = own.is_none_or(|(_, made)| at.saturating_duration_since(*made) > self.lease);
        if changed && !is_own && is_idle {
            self.expiry_resumes_at =
                self.expiry_resumes_at.max(at + self.lease + version_poll_interval(self.lease));
        }
        self.last_seen = Some(version.clone());
    }

    /// A correction round is on that is younger than one lease. `Some` when that is news.
    pub(crate) fn on_recent_correction(&mut self, now: Instant) -> Option<GraceCause> {
        let changed = self.may_expire(now);
        let cause = self.suspend_expiry(now, GraceCause::MetadataCorrection);
        changed.then_some(cause)
    }

    /// The key is gone.
    pub(crate) fn on_key_missing(&mut self) {
        self.key_was_missing = true;
    }

    /// The group does not exist: what comes under its name succeeds nothing.
    pub(crate) fn on_group_absent(&mut self) {
        self.own_commit = None;
        self.last_seen = None;
        self.key_was_missing = false;
    }

    /// This actor's own write was applied.
    pub(crate) fn on_committed(&mut self, now: Instant, version: &StoreVersion) {
        self.own_commit = Some((version.clone(), now));
        self.last_seen = Some(version.clone());
    }

    /// Whether members may be expired, fenced for slowness and pruned.
    pub(crate) fn may_expire(&self, now: Instant) -> bool {
        now >= self.expiry_resumes_at
    }

    /// Whether something new may be granted.
    pub(crate) fn may_grant(&self, now: Instant) -> bool {
        now >= self.grants_resume_at
    }

    /// From when on members may be expired, as things stand.
    pub(crate) fn expiry_resumes_at(&self) -> Instant {
        self.expiry_resumes_at
    }
}

/// How often an instance looks at what others record in a group that it does not serve itself: a third of a lease, so
/// that no loss of more than that goes unnoticed.
pub(crate) fn version_poll_interval(lease: Duration) -> Duration {
    lease / 3
}

#[cfg(test)]
#[path = "service_watch_tests.rs"]
mod tests;
