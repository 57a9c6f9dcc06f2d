//! Decides when an actor may expire members and grant shards (protocol: "Heartbeat processing").
//!
//! Mirrors the grace period and clock jump rules of `rsc-actors` in simulated milliseconds.

use rsc_core::{StoreVersion, is_successor};

#[derive(Clone, Debug)]
pub(crate) struct GraceTracker {
    lease: i64,
    expires_from: i64,
    grants_from: i64,
    trying_since: Option<i64>,
    own_commit: Option<(StoreVersion, i64)>,
    seen: Option<StoreVersion>,
    key_was_missing: bool,
    /// Enables the `OnlyOwnCommitsSeen` mutant.
    pub(crate) ignores_other_commits: bool,
    /// Pairs of sample time and upper bound of the Redis clock offset.
    samples: Vec<(i64, i64)>,
    /// When the first sample was taken.
    pub(crate) first_sample: Option<i64>,
}

impl GraceTracker {
    #[must_use]
    pub(crate) fn new(lease: i64, now: i64) -> Self {
        GraceTracker {
            lease,
            expires_from: now + lease,
            grants_from: now,
            trying_since: None,
            own_commit: None,
            seen: None,
            key_was_missing: false,
            ignores_other_commits: false,
            samples: Vec::new(),
            first_sample: None,
        }
    }

    fn start_grace_period(&mut self, now: i64) {
        self.expires_from = self.expires_from.max(now + self.lease);
    }

    pub(crate) fn txn_started(&mut self, now: i64) {
        self.trying_since.get_or_insert(now);
    }

    pub(crate) fn txn_finished(&mut self) {
        self.trying_since = None;
    }

    /// Samples Redis time from a call sent at `before` whose reply arrived at `now`.
    pub(crate) fn observe_clock(&mut self, before: i64, now: i64, redis: i64, detects_jumps: bool) {
        if self.trying_since.is_some_and(|since| now - since >= self.lease / 2) {
            self.trying_since = Some(now);
            self.start_grace_period(now);
        }
        let (lower, upper) = (redis - now, redis - before);
        let jumped = self.samples.iter().any(|(first, ahead)| {
            let drift = (now - first - 2 * self.lease).max(0) / 1_000;
            lower - ahead > self.lease / 10 + drift
        });
        if jumped && detects_jumps {
            self.samples.clear();
            self.grants_from = self.grants_from.max(now + self.lease);
            self.start_grace_period(now);
        }
        self.first_sample.get_or_insert(now);
        match self.samples.last_mut() {
            Some((first, ahead)) if now - *first < self.lease / 16 => *ahead = (*ahead).min(upper),
            _ => self.samples.push((now, upper)),
        }
        while self.samples.get(1).is_some_and(|(first, _)| now - first >= self.lease) {
            self.samples.remove(0);
        }
    }

    /// Reports a process pause of `length` that ends at `now`.
    pub(crate) fn stalled(&mut self, length: i64, now: i64) {
        if length > self.lease / 4 {
            self.start_grace_period(now);
        }
    }

    /// Observes a loaded version. Returns `true` if it shows that Redis lost writes.
    pub(crate) fn observe_loaded(
        &mut self,
        now: i64,
        version: &StoreVersion,
        grace_after_loss: bool,
    ) -> bool {
        let came_back = std::mem::take(&mut self.key_was_missing);
        let own = self.own_commit.as_ref().map(|(own, _)| own);
        let previous = if self.ignores_other_commits { own } else { self.seen.as_ref() };
        let lost = previous.is_some_and(|previous| !is_successor(version, previous));
        if lost {
            self.own_commit = None;
            self.seen = Some(version.clone());
        } else {
            self.observe(now, version);
        }
        if (lost || came_back) && grace_after_loss {
            self.start_grace_period(now);
        }
        lost
    }

    /// Observes a version polled by the supervisor.
    pub(crate) fn observe_polled(&mut self, at: i64, version: &StoreVersion) {
        if self.seen.as_ref().is_some_and(|seen| is_successor(version, seen)) {
            self.observe(at, version);
        }
    }

    fn observe(&mut self, at: i64, version: &StoreVersion) {
        let changed = self.seen.as_ref().is_some_and(|seen| seen != version);
        let own = self.own_commit.as_ref();
        let is_own = own.is_some_and(|(own, _)| own == version);
        let is_idle = own.is_none_or(|(_, made)| at - made > self.lease);
        if changed && !is_own && is_idle && !self.ignores_other_commits {
            self.expires_from = self.expires_from.max(at + self.lease + self.lease / 3);
        }
        self.seen = Some(version.clone());
    }

    pub(crate) fn key_missing(&mut self) {
        self.key_was_missing = true;
    }

    /// Observes this actor's own commit.
    pub(crate) fn committed(&mut self, now: i64, version: &StoreVersion) {
        self.own_commit = Some((version.clone(), now));
        self.seen = Some(version.clone());
    }

    /// Whether the actor may expire, fence or prune members.
    #[must_use]
    pub(crate) fn may_expire(&self, now: i64) -> bool {
        now >= self.expires_from
    }

    #[must_use]
    pub(crate) fn may_grant(&self, now: i64) -> bool {
        now >= self.grants_from
    }

    #[must_use]
    pub(crate) fn grace_period_end(&self) -> i64 {
        self.expires_from
    }
}
