//! Leases as seen by readers and handlers.
//!
//! Each check reads the clock, so a lease expires on time even if the heartbeat loop is delayed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::{AssignedShard, FencingToken, HeartbeatResponse};
use tokio::sync::watch;

use crate::clock::{Clock, MAX_DURATION};

/// The lease duration assumed until the coordinator provides one.
const DEFAULT_DURATION_MS: u64 = 13_500;
/// A fifth of the rebalance timeout, up to this, is reserved for `on_revoked` and reporting the release.
const MAX_RELEASE_TIME: Duration = Duration::from_secs(30);

/// The member's lease, which covers all of its shards.
pub(crate) struct MemberLease {
    pub(crate) member_id: String,
    /// The `instanceId` that the heartbeats have. `None` until the heartbeat loop starts.
    pub(crate) instance_id: Mutex<Option<String>>,
    pub(crate) clock: Clock,
    expires_at_micros: AtomicU64,
    duration_ms: AtomicU64,
    rebalance_timeout_ms: AtomicU64,
    /// When the consumer began to stop.
    pub(crate) stopping_since: OnceLock<Duration>,
    /// The epoch of the last message that was above the watermark.
    pub(crate) awaited_epoch: watch::Sender<u64>,
}

impl MemberLease {
    pub(crate) fn new(member_id: String, clock: Clock) -> Self {
        MemberLease {
            member_id,
            instance_id: Mutex::default(),
            clock,
            expires_at_micros: 0.into(),
            duration_ms: DEFAULT_DURATION_MS.into(),
            rebalance_timeout_ms: u64::MAX.into(),
            stopping_since: OnceLock::new(),
            awaited_epoch: watch::Sender::new(0),
        }
    }

    /// Creates a lease that needs no heartbeats, for a message that a test builds.
    pub(crate) fn unexpiring(member_id: String) -> Self {
        let lease = MemberLease::new(member_id, Clock::new());
        lease.duration_ms.store(MAX_DURATION.as_secs() * 1_000, Ordering::Relaxed);
        lease.set_expiry(Some(MAX_DURATION));
        lease
    }

    /// Records the timing from a response that renews the lease. Zero means that it has no value.
    pub(crate) fn set_timing(&self, response: &HeartbeatResponse) {
        for (stored, millis) in [
            (&self.duration_ms, response.assignment_lease_ms),
            (&self.rebalance_timeout_ms, response.rebalance_timeout_ms),
        ] {
            if millis > 0 {
                stored.store(millis, Ordering::Relaxed);
            }
        }
    }

    /// Returns the longest drain that leaves time to report the release before the coordinator fences
    /// the member.
    pub(crate) fn max_drain_time(&self) -> Duration {
        let timeout = self.rebalance_timeout();
        timeout - MAX_RELEASE_TIME.min(timeout / 5)
    }

    pub(crate) fn rebalance_timeout(&self) -> Duration {
        Duration::from_millis(self.rebalance_timeout_ms.load(Ordering::Relaxed))
    }

    /// Returns the length of a fresh lease.
    pub(crate) fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms.load(Ordering::Relaxed))
    }

    /// Sets the expiry time. `None` ends the lease.
    pub(crate) fn set_expiry(&self, expiry: Option<Duration>) {
        let micros = u64::try_from(expiry.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        self.expires_at_micros.store(micros, Ordering::Release);
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.expiry().saturating_sub(self.clock.now())
    }

    pub(crate) fn is_valid_at(&self, now: Duration) -> bool {
        now < self.expiry()
    }

    fn expiry(&self) -> Duration {
        Duration::from_micros(self.expires_at_micros.load(Ordering::Acquire))
    }
}

/// The phase of a shard. It can alternate between `Reading` and `Draining`; the others are final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Reading,
    /// No new messages are read while the running handlers finish.
    Draining,
    /// Nothing is in flight. The shard is released once its last callback returns.
    Revoked,
    /// The lease has ended. No further command may be sent for this shard.
    Lost,
}

struct State {
    phase: Phase,
    fencing_token: Option<FencingToken>,
    drain_timed_out: bool,
}

/// A member's permission to process one shard.
pub(crate) struct ShardLease {
    pub(crate) member: Arc<MemberLease>,
    pub(crate) index: u32,
    pub(crate) stream_key: String,
    state: watch::Sender<State>,
}

impl ShardLease {
    pub(crate) fn new(member: Arc<MemberLease>, stream_key: String, shard: AssignedShard) -> Self {
        let state =
            State { phase: Phase::Reading, fencing_token: shard.fencing_token, drain_timed_out: false };
        ShardLease { member, index: shard.shard_index, stream_key, state: watch::Sender::new(state) }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.state.borrow().phase
    }

    pub(crate) fn fencing_token(&self) -> Option<FencingToken> {
        self.state.borrow().fencing_token
    }

    /// Adopts a higher token while the shard is being read. A lower one comes from lost Redis writes.
    pub(crate) fn raise_fencing_token(&self, token: Option<FencingToken>) {
        if token > self.fencing_token() {
            self.update_if(&[Phase::Reading], |state| state.fencing_token = token);
        }
    }

    /// Stays zero once the shard is lost, even if the member rejoins and gets a new lease.
    pub(crate) fn remaining(&self) -> Duration {
        if self.phase() == Phase::Lost { Duration::ZERO } else { self.member.remaining() }
    }

    /// Returns whether messages may be claimed and acknowledged.
    pub(crate) fn is_valid(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns whether the application may still process the shard's messages.
    pub(crate) fn is_current(&self) -> bool {
        let is_active = self.state.borrow().is_active();
        is_active && self.is_valid()
    }

    /// Moves to `next` if the current phase is in `from`, and returns whether it did.
    pub(crate) fn transition(&self, from: &[Phase], next: Phase) -> bool {
        self.update_if(from, |state| state.phase = next)
    }

    /// Resumes reading under a new grant. Returns `false` if the shard is not draining.
    pub(crate) fn resume(&self, AssignedShard { fencing_token, .. }: AssignedShard) -> bool {
        self.update_if(&[Phase::Draining], |state| {
            *state = State { phase: Phase::Reading, fencing_token, drain_timed_out: false };
        })
    }

    /// Ends the time for draining, which cancels the running handlers. Returns `false` if the shard
    /// is not draining or its time has already ended.
    pub(crate) fn cancel(&self) -> bool {
        self.state.send_if_modified(|state| {
            state.phase == Phase::Draining && !std::mem::replace(&mut state.drain_timed_out, true)
        })
    }

    pub(crate) fn has_drain_timed_out(&self) -> bool {
        self.state.borrow().drain_timed_out
    }

    pub(crate) async fn drain_timed_out(&self) {
        self.wait_for(|state| state.drain_timed_out).await;
    }

    /// Waits until the phase is no longer `phase`.
    pub(crate) async fn left_phase(&self, phase: Phase) {
        self.wait_for(|state| state.phase != phase).await;
    }

    /// Awaits `future`, or returns `None` as soon as the shard is revoked or lost.
    pub(crate) async fn while_reading<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let result = tokio::select! {
            biased;
            output = future => Some(output),
            () = self.left_phase(Phase::Reading) => None,
        };
        result.filter(|_| self.phase() == Phase::Reading)
    }

    pub(crate) async fn lost(&self) {
        self.wait_for(|state| state.phase == Phase::Lost).await;
    }

    /// Waits until the shard is lost or its drain times out.
    pub(crate) async fn cancelled(&self) {
        self.wait_for(|state| state.phase == Phase::Lost || state.drain_timed_out).await;
    }

    /// Waits until the shard is released or lost, or its drain times out.
    pub(crate) async fn invalidated(&self) {
        self.wait_for(|state| !state.is_active()).await;
    }

    fn update_if(&self, phases: &[Phase], update: impl FnOnce(&mut State)) -> bool {
        self.state.send_if_modified(|state| {
            let allowed = phases.contains(&state.phase);
            if allowed {
                update(state);
            }
            allowed
        })
    }

    async fn wait_for(&self, condition: impl FnMut(&State) -> bool) {
        let _ = self.state.subscribe().wait_for(condition).await;
    }
}

impl State {
    fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Reading | Phase::Draining) && !self.drain_timed_out
    }
}
