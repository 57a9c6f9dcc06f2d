//! The runtime's copies of the core's leases, for handlers and requests.
//!
//! Each check reads the clock, so a lease expires on time even if the heartbeat loop is delayed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rsc_consumer_core::{Lease, Membership, Request};
use rsc_protocol::FencingToken;
use rsc_protocol::monitoring::EntryId;
use tokio::sync::watch;

use crate::clock::{Clock, MAX_DURATION};

/// The member's lease, which covers all of its shards.
pub(crate) struct MemberLease {
    pub(crate) member_id: String,
    clock: Clock,
    expires_at_micros: AtomicU64,
    duration_micros: AtomicU64,
}

impl MemberLease {
    pub(crate) fn new(member_id: String, clock: Clock) -> Self {
        let lease = MemberLease { member_id, clock, expires_at_micros: 0.into(), duration_micros: 0.into() };
        lease.update(&Membership::default());
        lease
    }

    /// Creates a lease that needs no heartbeats, for a message that a test builds.
    pub(crate) fn unexpiring(member_id: String) -> Self {
        let lease = MemberLease::new(member_id, Clock::new());
        lease.update(&Membership { expires_at: MAX_DURATION, lease: MAX_DURATION, ..Membership::default() });
        lease
    }

    pub(crate) fn update(&self, membership: &Membership) {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.duration_micros.store(micros(membership.lease), Ordering::Relaxed);
        self.expires_at_micros.store(micros(membership.expires_at), Ordering::Release);
    }

    /// Returns the length of a fresh lease.
    pub(crate) fn duration(&self) -> Duration {
        Duration::from_micros(self.duration_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.time_until(self.expiry())
    }

    fn expiry(&self) -> Duration {
        Duration::from_micros(self.expires_at_micros.load(Ordering::Acquire))
    }

    fn time_until(&self, time: Duration) -> Duration {
        time.saturating_sub(self.clock.now())
    }
}

/// A member's permission to process one shard.
pub(crate) struct ShardLease {
    pub(crate) member: Arc<MemberLease>,
    pub(crate) index: u32,
    pub(crate) stream_key: String,
    lease: watch::Sender<Lease>,
}

impl ShardLease {
    pub(crate) fn new(member: Arc<MemberLease>, index: u32, stream_key: String, lease: Lease) -> Self {
        ShardLease { member, index, stream_key, lease: watch::Sender::new(lease) }
    }

    pub(crate) fn update(&self, lease: Lease) {
        self.lease.send_replace(lease);
    }

    pub(crate) fn fencing_token(&self) -> Option<FencingToken> {
        self.lease.borrow().fencing_token
    }

    /// Returns for how much longer commands may be sent as the shard's owner.
    pub(crate) fn shard_remaining(&self) -> Duration {
        self.member.time_until(self.lease.borrow().shard_expiry(self.member.expiry()))
    }

    /// Returns for how much longer a request may be sent, or `None` if it needs no lease.
    pub(crate) fn time_to_send(&self, request: &Request) -> Option<Duration> {
        let deadline = request.send_deadline(&self.lease.borrow(), self.member.expiry())?;
        Some(self.member.time_until(deadline))
    }

    /// Returns for how much longer the result of a message may be stored.
    pub(crate) fn remaining(&self, id: EntryId) -> Duration {
        self.member.time_until(self.lease.borrow().message_expiry(id, self.member.expiry()))
    }

    /// Returns whether the application may still process a message.
    pub(crate) fn is_current(&self, id: EntryId) -> bool {
        let may_process = self.lease.borrow().may_process(id);
        may_process && !self.remaining(id).is_zero()
    }

    /// Waits until the application may no longer process a message.
    pub(crate) async fn cancelled(&self, id: EntryId) {
        let _ = self.lease.subscribe().wait_for(|lease| !lease.may_process(id)).await;
    }
}
