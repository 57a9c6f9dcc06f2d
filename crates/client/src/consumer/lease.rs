//! Leases as seen by readers and handlers.
//!
//! Each check reads the clock, so a lease expires on time even if the heartbeat loop is delayed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::monitoring::EntryId;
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
    /// Nothing is in flight but retained messages. The shard is released once its last callback returns.
    Revoked,
    /// The lease has ended. No further command may be sent for this shard.
    Lost,
}

struct State {
    phase: Phase,
    fencing_token: Option<FencingToken>,
    drain_timed_out: bool,
    /// The messages whose handlers go on after the shard is released (protocol: "Retained keys").
    retained: BTreeMap<EntryId, RetainedLease>,
}

/// The lease of a retained message, which replaces the member's once the shard is [revoked](Phase::Revoked).
#[derive(Clone, Copy, Debug, Default)]
struct RetainedLease {
    /// `None` until its record is stored, and after the record is removed or lost.
    expires_at: Option<Duration>,
    /// Whether the handler has run out of time. Its result can still be stored.
    is_cancelled: bool,
}

/// The permission to process one message: that of its shard, or its own while it is retained.
#[derive(Clone, Copy)]
pub(crate) struct MessageLease<'a> {
    shard: &'a ShardLease,
    id: EntryId,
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
        let state = State::reading(shard.fencing_token);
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

    /// Stays zero once the shard is lost, even if the member rejoins and gets a new lease. The same holds
    /// once it has been released with retained messages, whose attempts outlive the session.
    pub(crate) fn remaining(&self) -> Duration {
        let state = self.state.borrow();
        if state.phase == Phase::Lost || state.has_released_retained() {
            return Duration::ZERO;
        }
        self.member.remaining()
    }

    pub(crate) fn of_message(&self, id: EntryId) -> MessageLease<'_> {
        MessageLease { shard: self, id }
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

    /// Resumes reading under a new grant. Returns `false` if the shard is not draining, or has begun to
    /// retain messages.
    pub(crate) fn resume(&self, AssignedShard { fencing_token, .. }: AssignedShard) -> bool {
        self.state.send_if_modified(|state| {
            let may_resume = state.phase == Phase::Draining && state.retained.is_empty();
            if may_resume {
                *state = State::reading(fencing_token);
            }
            may_resume
        })
    }

    /// Ends the time for draining, which cancels the running handlers, including retained ones. Returns
    /// `false` if the shard has neither, or its time has already ended.
    pub(crate) fn cancel(&self) -> bool {
        self.state.send_if_modified(|state| {
            let may_cancel = state.phase == Phase::Draining || state.has_released_retained();
            may_cancel && !std::mem::replace(&mut state.drain_timed_out, true)
        })
    }

    /// Chooses the messages to retain. They stay under the member's lease until [`Self::release_retained`].
    pub(crate) fn retain(&self, ids: impl Iterator<Item = EntryId>) {
        self.state.send_modify(|state| state.retained.extend(ids.map(|id| (id, RetainedLease::default()))));
    }

    /// Ends a drain, and gives each retained message a lease of its own. Returns `false` if the shard is lost.
    pub(crate) fn release_retained(&self, expires_at: Duration) -> bool {
        self.update_if(&[Phase::Draining], |state| {
            state.phase = Phase::Revoked;
            state.retained.values_mut().for_each(|lease| lease.expires_at = Some(expires_at));
        })
    }

    /// Extends the leases of retained messages, unless they have expired: a handler may have seen that.
    pub(crate) fn renew_retained(&self, ids: &[EntryId], expires_at: Duration) {
        let now = self.member.clock.now();
        self.update_retained(ids, |lease| {
            if lease.expires_at.is_some_and(|previous| now < previous) {
                lease.expires_at = Some(expires_at);
            }
        });
    }

    /// Cancels the handler of retained messages.
    pub(crate) fn cancel_retained(&self, ids: &[EntryId]) {
        self.update_retained(ids, |lease| lease.is_cancelled = true);
    }

    /// Ends the leases of retained messages, which also cancels their handler.
    pub(crate) fn end_retained(&self, ids: &[EntryId]) {
        self.update_retained(ids, |lease| lease.expires_at = None);
    }

    pub(crate) fn end_all_retained(&self) {
        self.state.send_modify(|state| state.retained.values_mut().for_each(|lease| lease.expires_at = None));
    }

    fn update_retained(&self, ids: &[EntryId], update: impl Fn(&mut RetainedLease)) {
        self.state.send_modify(|state| {
            for id in ids {
                state.retained.entry(*id).and_modify(&update);
            }
        });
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

impl MessageLease<'_> {
    pub(crate) fn remaining(self) -> Duration {
        let member = &self.shard.member;
        let state = self.shard.state.borrow();
        match state.phase {
            Phase::Reading | Phase::Draining => member.remaining(),
            Phase::Revoked => {
                state.retained_expiry(self.id).unwrap_or_default().saturating_sub(member.clock.now())
            }
            Phase::Lost => Duration::ZERO,
        }
    }

    /// Returns whether the message's result may be stored.
    pub(crate) fn is_valid(self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns whether the application may still process the message.
    pub(crate) fn is_current(self) -> bool {
        let may_process = self.shard.state.borrow().may_process(self.id);
        may_process && self.is_valid()
    }

    /// Returns whether the message is retained by a stored record that is neither removed nor known to be lost.
    pub(crate) fn has_record(self) -> bool {
        self.shard.state.borrow().retained_expiry(self.id).is_some()
    }

    /// Waits until the application may no longer process the message.
    pub(crate) async fn cancelled(self) {
        self.shard.wait_for(|state| !state.may_process(self.id)).await;
    }
}

impl State {
    fn reading(fencing_token: Option<FencingToken>) -> Self {
        State { phase: Phase::Reading, fencing_token, drain_timed_out: false, retained: BTreeMap::new() }
    }

    fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Reading | Phase::Draining) && !self.drain_timed_out
    }

    fn has_released_retained(&self) -> bool {
        self.phase == Phase::Revoked && !self.retained.is_empty()
    }

    fn retained_expiry(&self, id: EntryId) -> Option<Duration> {
        self.retained.get(&id)?.expires_at
    }

    fn may_process(&self, id: EntryId) -> bool {
        let is_running = |lease: &RetainedLease| lease.expires_at.is_some() && !lease.is_cancelled;
        self.is_active() || (!self.drain_timed_out && self.retained.get(&id).is_some_and(is_running))
    }
}
