//! The permission to process a shard's messages (protocol: "Consumer rules" and "Retained keys").
//!
//! A [lease](https://doi.org/10.1145/74850.74870) (Gray and Cheriton, 1989) expires unless it is
//! renewed, so the coordinator can reassign the shards of a member that it cannot reach. One lease
//! covers all of a member's shards, and only a retained key can outlive it.
//!
//! The driver gets a copy of each [`Lease`] whenever it changes. A handler or a request checks that
//! copy against the clock, so a lease ends on time even if the core has not heard of the time yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::FencingToken;
use rsc_protocol::monitoring::EntryId;

/// The length of a lease until a heartbeat response names one. It follows from the coordinator's defaults.
pub const ASSUMED_LEASE: Duration = Duration::from_millis(13_500);
/// A fifth of the rebalance timeout, up to this, is reserved for `on_revoked` and reporting the release.
const MAX_RELEASE_TIME: Duration = Duration::from_secs(30);

/// The member's lease, which covers all of its shards, and the timing that came with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Zero without a lease.
    pub expires_at: Duration,
    /// The length of a fresh lease.
    pub lease: Duration,
    pub rebalance_timeout: Duration,
    /// The time since the Unix epoch at which the consumer's clock read zero. It dates entry IDs.
    pub clock_origin: Duration,
}

impl Default for Membership {
    fn default() -> Self {
        Membership {
            expires_at: Duration::ZERO,
            lease: ASSUMED_LEASE,
            rebalance_timeout: Duration::MAX,
            clock_origin: Duration::ZERO,
        }
    }
}

impl Membership {
    /// Adopts the timing of a response that renews the lease. Zero means that it has no value.
    pub fn adopt_timing(&mut self, response: &rsc_protocol::HeartbeatResponse) {
        if response.assignment_lease_ms > 0 {
            self.lease = Duration::from_millis(response.assignment_lease_ms);
        }
        if response.rebalance_timeout_ms > 0 {
            self.rebalance_timeout = Duration::from_millis(response.rebalance_timeout_ms);
        }
    }

    /// Returns the longest drain that leaves time to report the release before the coordinator fences
    /// the member.
    #[must_use]
    pub fn max_drain_time(&self) -> Duration {
        self.rebalance_timeout - MAX_RELEASE_TIME.min(self.rebalance_timeout / 5)
    }
}

/// The phase of a shard. It can alternate between `Reading` and `Draining`; the others are final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Reading,
    /// No new messages are read while the running handlers finish.
    Draining,
    /// Nothing is in flight but retained messages. The shard is released once its last callback returns.
    Revoked,
    /// The lease has ended. No further command may be sent for this shard.
    Lost,
}

/// The way a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// All in-flight work finished, or was retained.
    Drained,
    /// The shard was lost or its drain timed out.
    Abandoned,
}

/// A session's permission to process its shard.
#[derive(Clone, Debug)]
pub struct Lease {
    pub phase: Phase,
    pub fencing_token: Option<FencingToken>,
    /// When the time for draining ended, which cancels all handlers, including retained ones.
    pub(crate) cancelled_at: Option<Duration>,
    /// Whether the shard's overdue calls can no longer keep their keys from other consumers.
    pub(crate) has_given_up_overdue: bool,
    /// The messages whose handlers go on after the shard is released.
    /// Each has the position of its key. Copies share the map, because every result causes a copy.
    pub(crate) retained: Arc<BTreeMap<EntryId, usize>>,
    /// The states of the retained keys, by their positions.
    pub(crate) retained_keys: Vec<Retained>,
    /// The end of their record's lease, which replaces the member's once the shard is
    /// [revoked](Phase::Revoked). `None` until the record is stored.
    pub(crate) record_expires_at: Option<Duration>,
}

/// The state of a retained key. The states follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retained {
    Running,
    /// The handler has run out of time. Its result can still be stored.
    Cancelled,
    /// Its result is stored, or its record is lost.
    Ended,
}

impl Lease {
    /// Creates the lease of a shard that has just been assigned.
    #[must_use]
    pub fn new(fencing_token: Option<FencingToken>) -> Self {
        Lease {
            phase: Phase::Reading,
            fencing_token,
            cancelled_at: None,
            has_given_up_overdue: false,
            retained: Arc::default(),
            retained_keys: Vec::new(),
            record_expires_at: None,
        }
    }

    /// Returns until when the shard's messages may be read, claimed and acknowledged.
    ///
    /// It stays zero once the shard is lost, even if the member rejoins and gets a new lease. The same holds
    /// once it has been released with retained messages, whose attempts outlive the session.
    #[must_use]
    pub fn shard_expiry(&self, member_expiry: Duration) -> Duration {
        if self.phase == Phase::Lost || self.has_released_retained() { Duration::ZERO } else { member_expiry }
    }

    /// Returns until when the result of a message may be stored.
    #[must_use]
    pub fn message_expiry(&self, id: EntryId, member_expiry: Duration) -> Duration {
        match self.phase {
            Phase::Reading | Phase::Draining => member_expiry,
            Phase::Revoked => self.record_expiry(id).unwrap_or_default(),
            Phase::Lost => Duration::ZERO,
        }
    }

    /// Returns whether the application may go on with a message until its [expiry](Self::message_expiry).
    #[must_use]
    pub fn may_process(&self, id: EntryId) -> bool {
        let is_retained =
            || self.record_expires_at.is_some() && self.retained_state(id) == Some(Retained::Running);
        self.cancelled_at.is_none() && (self.is_owned() || is_retained())
    }

    /// Returns whether the consumer keeps an overdue message's key from other consumers, by owning its shard
    /// or by retaining it.
    #[must_use]
    pub fn protects_overdue(&self, id: EntryId) -> bool {
        !self.has_given_up_overdue && (self.is_owned() || self.record_expiry(id).is_some())
    }

    /// Returns whether the shard is being read or drained.
    #[must_use]
    pub fn is_owned(&self) -> bool {
        matches!(self.phase, Phase::Reading | Phase::Draining)
    }

    pub(crate) fn has_released_retained(&self) -> bool {
        self.phase == Phase::Revoked && !self.retained.is_empty()
    }

    /// Returns the expiry of a retained message, unless its result is stored or its record is lost.
    pub(crate) fn record_expiry(&self, id: EntryId) -> Option<Duration> {
        let state = self.retained_state(id)?;
        self.record_expires_at.filter(|_| state != Retained::Ended)
    }

    fn retained_state(&self, id: EntryId) -> Option<Retained> {
        self.retained_keys.get(*self.retained.get(&id)?).copied()
    }
}
