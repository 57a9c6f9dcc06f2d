//! The state of one shard, shared by its reader, its ack task and the member's worker.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rsc_protocol::{AssignedShard, FencingToken};
use tokio::sync::{Notify, watch};

use crate::consumer::message::Fields;
use crate::consumer::runtime::callbacks::RebalanceEvent;
use crate::consumer::runtime::member::Member;

/// Where a run is. It goes from `Reading` to `Draining` and back as often as the coordinator says, and ends through
/// `Revoked` or `Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Records are read.
    Reading,
    /// No new reads; what the handler has is finished.
    Draining,
    /// Nothing is in flight, the application is being told: no way back.
    Revoked,
    /// Taken away: nothing is read, acknowledged or claimed any more.
    Lost,
}

/// A message queued for the handler.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) id: String,
    pub(crate) fields: Fields,
    /// The number of deliveries, including this one.
    pub(crate) count: u64,
    /// Whether this delivery must still be recorded in Redis before the handler starts.
    pub(crate) is_uncounted: bool,
}

/// The next step for a handled message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    Ack,
    /// Leave it pending for redelivery.
    Retry,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Delivery>,
    /// The ID of the message in the handler.
    handling: Option<String>,
    /// Messages waiting for the ack task.
    handled: Vec<(String, Disposition)>,
    acknowledging: Vec<String>,
    last_delivered: Option<String>,
    last_acknowledged: Option<String>,
    fencing_token: Option<FencingToken>,
    /// The time of the last successful read, including empty reads.
    read_at: Duration,
    handled_at: Duration,
    /// Whether the reader has no read in progress.
    reads_ended: bool,
    /// IDs of all messages that are queued, in the handler or being acknowledged.
    in_flight: HashSet<String>,
    /// The earliest redelivery time of each failed message.
    retry_at: HashMap<String, Duration>,
    draining_since: Duration,
    active_callback: Option<RebalanceEvent>,
}

/// Beyond this many failed messages, redelivery relies only on the idle time reported by Redis.
const MAX_TRACKED_FAILURES: usize = 10_000;

/// One member's ownership of one shard, from the grant until it is released or lost.
pub(crate) struct ShardSession {
    pub(crate) member: Arc<Member>,
    pub(crate) key: String,
    index: u32,
    /// Distinguishes successive sessions of the same shard.
    pub(crate) number: u64,
    phase: watch::Sender<Phase>,
    state: Mutex<State>,
    /// Signals free queue capacity, a completed acknowledgement or a phase change.
    pub(crate) wake_reader: Notify,
    pub(crate) wake_acks: Notify,
    is_finished: watch::Sender<bool>,
    /// The handler is to be given up.
    is_cancelled: watch::Sender<bool>,
}

impl ShardSession {
    pub(crate) fn new(member: Arc<Member>, key: String, shard: AssignedShard, number: u64) -> Arc<Self> {
        let now = member.core.clock.now();
        let state = State {
            read_at: now,
            handled_at: now,
            fencing_token: shard.fencing_token,
            reads_ended: true,
            ..State::default()
        };
        Arc::new(ShardSession {
            member,
            key,
            index: shard.shard_index,
            number,
            phase: watch::Sender::new(Phase::Reading),
            state: Mutex::new(state),
            wake_reader: Notify::new(),
            wake_acks: Notify::new(),
            is_finished: watch::Sender::new(false),
            is_cancelled: watch::Sender::new(false),
        })
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    pub(crate) fn fencing_token(&self) -> Option<FencingToken> {
        self.state().fencing_token
    }

    /// Resumes reading under a new grant. Returns `false` if the session is no longer draining.
    pub(crate) fn resume(&self, shard: AssignedShard) -> bool {
        let resumed = self.transition(&[Phase::Draining], Phase::Reading);
        if resumed {
            self.state().fencing_token = shard.fencing_token;
        }
        resumed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Moves to `next` if the current phase is in `from`, and returns whether it did.
    pub(crate) fn transition(&self, from: &[Phase], next: Phase) -> bool {
        let changed = self.phase.send_if_modified(|phase| {
            let allowed = from.contains(phase);
            if allowed {
                *phase = next;
            }
            allowed
        });
        if changed {
            if next == Phase::Draining {
                self.state().draining_since = self.member.core.clock.now();
            }
            if next == Phase::Reading {
                self.is_cancelled.send_replace(false);
            }
            self.wake_reader.notify_one();
            self.wake_acks.notify_one();
            self.member.work.notify_one();
        }
        changed
    }

    /// Ends when the phase is another than `phase`.
    pub(crate) async fn left_phase(&self, phase: Phase) {
        let mut receiver = self.phase.subscribe();
        let _ = receiver.wait_for(|now| *now != phase).await;
    }

    /// Whether records may be acknowledged and claimed.
    pub(crate) fn holds_lease(&self) -> bool {
        !self.lease_left().is_zero()
    }

    /// Whether the application may still work on records of it.
    pub(crate) fn is_current(&self) -> bool {
        matches!(self.phase(), Phase::Reading | Phase::Draining)
            && !*self.is_cancelled.borrow()
            && self.holds_lease()
    }

    /// Ends when the application may not work on records of it any more.
    pub(crate) async fn invalidated(&self) {
        let mut receiver = self.phase.subscribe();
        tokio::select! {
            _ = receiver.wait_for(|phase| matches!(phase, Phase::Revoked | Phase::Lost)) => {}
            () = self.cancelled() => {}
            () = self.finished() => {}
        }
    }

    /// Marks a callback as running until the guard is dropped.
    pub(crate) fn enter_callback(self: &Arc<Self>, event: RebalanceEvent) -> CallbackGuard {
        self.state().active_callback = Some(event);
        CallbackGuard(Arc::clone(self))
    }

    pub(crate) fn active_callback(&self) -> Option<RebalanceEvent> {
        self.state().active_callback
    }

    pub(crate) fn draining_since(&self) -> Duration {
        self.state().draining_since
    }

    pub(crate) fn lease_left(&self) -> Duration {
        if self.phase() == Phase::Lost { Duration::ZERO } else { self.member.lease_left() }
    }

    /// Ends when the run is lost.
    pub(crate) async fn lost(&self) {
        let mut receiver = self.phase.subscribe();
        let _ = receiver.wait_for(|now| *now == Phase::Lost).await;
    }

    /// Ends when the handler is to be given up: the shard is lost, or its drain took too long.
    pub(crate) async fn cancelled(&self) {
        let mut cancelled = self.is_cancelled.subscribe();
        tokio::select! {
            () = self.lost() => {}
            _ = cancelled.wait_for(|cancelled| *cancelled) => {}
        }
    }

    /// The drain took too long.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Everything of this run is over.
    pub(crate) fn finish(&self) {
        self.is_finished.send_replace(true);
    }

    pub(crate) async fn finished(&self) {
        let mut receiver = self.is_finished.subscribe();
        let _ = receiver.wait_for(|ended| *ended).await;
    }

    pub(crate) fn reads_ended(&self) -> bool {
        self.state().reads_ended
    }

    pub(crate) fn set_reads_ended(&self, ended: bool) {
        self.state().reads_ended = ended;
    }

    /// Returns how many messages to read. Zero until half the buffer is free, to keep reads large.
    pub(crate) fn free_capacity(&self, batch: usize) -> usize {
        let state = self.state();
        let buffered = state.queue.len() + state.handled.len() + state.acknowledging.len();
        if buffered > batch / 2 { 0 } else { batch - buffered }
    }

    /// Queues messages that are not already in flight, and returns how many were queued.
    pub(crate) fn push(&self, deliveries: Vec<Delivery>) -> usize {
        let mut state = self.state();
        state.read_at = self.member.core.clock.now();
        let before = state.queue.len();
        for delivery in deliveries {
            if state.in_flight.insert(delivery.id.clone()) {
                state.retry_at.remove(&delivery.id);
                state.queue.push_back(delivery);
            }
        }
        let pushed = state.queue.len() - before;
        drop(state);
        if pushed > 0 {
            self.member.work.notify_one();
        }
        pushed
    }

    pub(crate) fn record_empty_read(&self) {
        self.state().read_at = self.member.core.clock.now();
    }

    pub(crate) fn is_in_flight(&self, id: &str) -> bool {
        self.state().in_flight.contains(id)
    }

    /// Returns whether a failed message is still waiting for `redeliver_after`.
    pub(crate) fn is_backing_off(&self, id: &str) -> bool {
        let now = self.member.core.clock.now();
        self.state().retry_at.get(id).is_some_and(|until| now < *until)
    }

    /// Takes the next message for the handler.
    ///
    /// Checks the lease as well as the phase: after a process pause, the worker may run before the
    /// heartbeat loop notices that the lease has expired.
    pub(crate) fn take(&self) -> Option<Delivery> {
        if self.phase() != Phase::Reading || self.lease_left().is_zero() {
            return None;
        }
        let mut state = self.state();
        let delivery = state.queue.pop_front()?;
        state.handling = Some(delivery.id.clone());
        state.last_delivered = Some(delivery.id.clone());
        state.handled_at = self.member.core.clock.now();
        drop(state);
        self.wake_reader.notify_one();
        Some(delivery)
    }

    /// Removes and returns the queued messages.
    pub(crate) fn clear_queue(&self) -> Vec<Delivery> {
        let mut state = self.state();
        let unhandled: Vec<Delivery> = state.queue.drain(..).collect();
        for delivery in &unhandled {
            state.in_flight.remove(&delivery.id);
        }
        unhandled
    }

    /// Passes the message in the handler on to the ack task.
    pub(crate) fn complete(&self, disposition: Disposition) {
        let mut state = self.state();
        state.handled_at = self.member.core.clock.now();
        if let Some(id) = state.handling.take() {
            if disposition == Disposition::Retry {
                state.back_off(&id, self.member.core.options.redeliver_after);
            }
            state.handled.push((id, disposition));
        }
        drop(state);
        self.wake_acks.notify_one();
    }

    /// Takes up to `max` handled message IDs, as `(succeeded, failed)`.
    pub(crate) fn take_handled(&self, max: usize) -> (Vec<String>, Vec<String>) {
        let mut state = self.state();
        let count = state.handled.len().min(max);
        let (mut succeeded, mut failed) = (Vec::new(), Vec::new());
        for (id, disposition) in state.handled.drain(..count).collect::<Vec<_>>() {
            match disposition {
                Disposition::Ack => succeeded.push(id),
                Disposition::Retry => failed.push(id),
            }
        }
        state.acknowledging = succeeded.iter().chain(&failed).cloned().collect();
        (succeeded, failed)
    }

    /// Completes the batch from [`Self::take_handled`]. `last` is the last ID acknowledged, if any.
    pub(crate) fn acknowledged(&self, last: Option<String>) {
        let mut state = self.state();
        for id in std::mem::take(&mut state.acknowledging) {
            state.in_flight.remove(&id);
        }
        if last.is_some() {
            state.last_acknowledged = last;
        }
        drop(state);
        self.wake_reader.notify_one();
    }

    /// Returns the number of messages that are queued, in the handler or being acknowledged.
    pub(crate) fn in_flight(&self) -> u64 {
        let state = self.state();
        let handled = usize::from(state.handling.is_some()) + state.handled.len() + state.acknowledging.len();
        u64::try_from(state.queue.len() + handled).unwrap_or(u64::MAX)
    }

    pub(crate) fn progress(&self) -> Progress {
        let state = self.state();
        Progress {
            last_delivered: state.last_delivered.clone(),
            last_acknowledged: state.last_acknowledged.clone(),
            read_at: state.read_at,
            handled_at: state.handled_at,
            is_handling: state.handling.is_some(),
        }
    }
}

/// Clears the session's active callback when dropped.
pub(crate) struct CallbackGuard(Arc<ShardSession>);

impl Drop for CallbackGuard {
    fn drop(&mut self) {
        self.0.state().active_callback = None;
    }
}

impl State {
    /// Delays the redelivery of a message that just failed.
    fn back_off(&mut self, id: &str, backoff: Duration) {
        let now = self.handled_at;
        if self.retry_at.len() >= MAX_TRACKED_FAILURES {
            self.retry_at.retain(|_, until| now < *until);
        }
        if self.retry_at.len() < MAX_TRACKED_FAILURES {
            self.retry_at.insert(id.to_owned(), now.saturating_add(backoff));
        }
    }
}

/// A snapshot of a session's progress.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) last_delivered: Option<String>,
    pub(crate) last_acknowledged: Option<String>,
    pub(crate) read_at: Duration,
    pub(crate) handled_at: Duration,
    pub(crate) is_handling: bool,
}

/// A member's sessions, by shard index.
#[derive(Default)]
pub(crate) struct Sessions {
    by_shard: BTreeMap<u32, Arc<ShardSession>>,
    last_served: u32,
}

impl Sessions {
    pub(crate) fn insert(&mut self, session: &Arc<ShardSession>) -> Option<Arc<ShardSession>> {
        self.by_shard.insert(session.index(), Arc::clone(session))
    }

    pub(crate) fn get(&self, shard: u32) -> Option<&Arc<ShardSession>> {
        self.by_shard.get(&shard)
    }

    pub(crate) fn remove(&mut self, session: &ShardSession) {
        if self.by_shard.get(&session.index()).is_some_and(|current| current.number == session.number) {
            self.by_shard.remove(&session.index());
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<ShardSession>> {
        self.by_shard.values().cloned().collect()
    }

    /// Takes the next message, visiting shards round-robin so that none starves.
    pub(crate) fn take(&mut self) -> Option<(Arc<ShardSession>, Delivery)> {
        let after = self.by_shard.range(self.last_served.saturating_add(1)..);
        let before = self.by_shard.range(..=self.last_served);
        let found =
            after.chain(before).find_map(|(_, session)| Some((Arc::clone(session), session.take()?)))?;
        self.last_served = found.0.index();
        Some(found)
    }
}
