//! One shard in the hands of one member, from its start to its end: what the reader, the worker, the acknowledging task and
//! the control loop share about it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rsc_protocol::AssignedShard;
use tokio::sync::{Notify, watch};

use super::callbacks::RebalanceEvent;
use super::member::Member;
use super::message::Fields;

/// Where a run is. It goes from `Reading` to `Draining` and back as often as the coordinator says, and ends through
/// `Revoked` or `Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Records are read.
    Reading,
    /// No new reads; what the handler has is finished.
    Draining,
    /// Nothing is in flight, the application is being told: no way back.
    Revoked,
    /// Taken away: nothing is read, acknowledged or claimed any more.
    Lost,
}

/// A record that waits for the handler.
#[derive(Clone, Debug)]
pub(super) struct Delivery {
    pub(super) id: String,
    pub(super) fields: Fields,
    /// This time included.
    pub(super) count: u64,
    /// Redis does not count this time yet: it is counted when the handler gets the record.
    pub(super) is_uncounted: bool,
}

/// What becomes of a record that the handler has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// It is acknowledged.
    Ack,
    /// It stays pending and comes again.
    Retry,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Delivery>,
    /// What the handler has now.
    handling: Option<String>,
    /// Handled, not handed to the acknowledging task yet.
    handled: Vec<(String, Disposition)>,
    /// Being acknowledged.
    acknowledging: Vec<String>,
    last_delivered: Option<String>,
    last_acknowledged: Option<String>,
    fencing_token: Option<u64>,
    /// When something was read last, or that there was nothing to read was learnt; by the clock of the leases.
    read_at: Duration,
    handled_at: Duration,
    /// The reader sends nothing (any more).
    reads_ended: bool,
    /// The ids of all that is queued, handled or being acknowledged.
    in_flight: HashSet<String>,
    /// Records that failed, and when they may come again.
    retry_at: HashMap<String, Duration>,
    /// When the drain began.
    draining_since: Duration,
    /// The callback that runs.
    active_callback: Option<RebalanceEvent>,
}

/// More failed records than these are not remembered; they come again when Redis says that they have been pending long enough.
const MAX_TRACKED_FAILURES: usize = 10_000;

/// One shard in the hands of one member.
pub(crate) struct ShardSession {
    pub(super) member: Arc<Member>,
    pub(super) key: String,
    index: u32,
    /// Tells the runs of one shard apart.
    pub(super) number: u64,
    phase: watch::Sender<Phase>,
    state: Mutex<State>,
    /// Something for the reader: room, an ack that is done, a change of phase.
    pub(super) wake_reader: Notify,
    /// Something for the acknowledging task.
    pub(super) wake_acks: Notify,
    is_finished: watch::Sender<bool>,
    /// The handler is to be given up.
    is_cancelled: watch::Sender<bool>,
}

impl ShardSession {
    pub(super) fn new(member: Arc<Member>, key: String, shard: AssignedShard, number: u64) -> Arc<Self> {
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

    pub(super) fn index(&self) -> u32 {
        self.index
    }

    pub(super) fn fencing_token(&self) -> Option<u64> {
        self.state().fencing_token
    }

    /// The shard comes back under a new grant while it is being drained; `false` if it is too late for that.
    pub(super) fn resume(&self, shard: AssignedShard) -> bool {
        let resumed = self.transition(&[Phase::Draining], Phase::Reading);
        if resumed {
            self.state().fencing_token = shard.fencing_token;
        }
        resumed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // Phases.

    pub(super) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Goes to `next` if the run is in one of `from`; `false` if it is elsewhere by now.
    pub(super) fn transition(&self, from: &[Phase], next: Phase) -> bool {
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
    pub(super) async fn left_phase(&self, phase: Phase) {
        let mut receiver = self.phase.subscribe();
        let _ = receiver.wait_for(|now| *now != phase).await;
    }

    /// Whether records may be acknowledged and claimed.
    pub(super) fn holds_lease(&self) -> bool {
        !self.lease_left().is_zero()
    }

    /// Whether the application may still work on records of it.
    pub(super) fn is_current(&self) -> bool {
        matches!(self.phase(), Phase::Reading | Phase::Draining)
            && !*self.is_cancelled.borrow()
            && self.holds_lease()
    }

    /// Ends when the application may not work on records of it any more.
    pub(super) async fn invalidated(&self) {
        let mut receiver = self.phase.subscribe();
        tokio::select! {
            _ = receiver.wait_for(|phase| matches!(phase, Phase::Revoked | Phase::Lost)) => {}
            () = self.cancelled() => {}
            () = self.finished() => {}
        }
    }

    /// A callback runs until what comes back is dropped.
    pub(super) fn enter_callback(self: &Arc<Self>, event: RebalanceEvent) -> CallbackGuard {
        self.state().active_callback = Some(event);
        CallbackGuard(Arc::clone(self))
    }

    /// The callback that runs.
    pub(super) fn active_callback(&self) -> Option<RebalanceEvent> {
        self.state().active_callback
    }

    pub(super) fn draining_since(&self) -> Duration {
        self.state().draining_since
    }

    pub(super) fn lease_left(&self) -> Duration {
        if self.phase() == Phase::Lost { Duration::ZERO } else { self.member.lease_left() }
    }

    /// Ends when the run is lost.
    pub(super) async fn lost(&self) {
        let mut receiver = self.phase.subscribe();
        let _ = receiver.wait_for(|now| *now == Phase::Lost).await;
    }

    /// Ends when the handler is to be given up: the shard is lost, or its drain took too long.
    pub(super) async fn cancelled(&self) {
        let mut cancelled = self.is_cancelled.subscribe();
        tokio::select! {
            () = self.lost() => {}
            _ = cancelled.wait_for(|cancelled| *cancelled) => {}
        }
    }

    /// The drain took too long.
    pub(super) fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Everything of this run is over.
    pub(super) fn finish(&self) {
        self.is_finished.send_replace(true);
    }

    pub(super) async fn finished(&self) {
        let mut receiver = self.is_finished.subscribe();
        let _ = receiver.wait_for(|ended| *ended).await;
    }

    pub(super) fn reads_ended(&self) -> bool {
        self.state().reads_ended
    }

    pub(super) fn set_reads_ended(&self, ended: bool) {
        self.state().reads_ended = ended;
    }

    // The queue.

    /// How many records may be read now: none before half of the queue is handled.
    pub(super) fn free_capacity(&self, batch: usize) -> usize {
        let state = self.state();
        let buffered = state.queue.len() + state.handled.len() + state.acknowledging.len();
        if buffered > batch / 2 { 0 } else { batch - buffered }
    }

    /// Queues what was read; what is in flight already is not queued twice. The number that was.
    pub(super) fn push(&self, deliveries: Vec<Delivery>) -> usize {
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

    /// There was nothing to read.
    pub(super) fn record_empty_read(&self) {
        self.state().read_at = self.member.core.clock.now();
    }

    /// Whether a record is queued, handled or being acknowledged.
    pub(super) fn is_in_flight(&self, id: &str) -> bool {
        self.state().in_flight.contains(id)
    }

    /// Whether a record failed so recently that it does not come again yet.
    pub(super) fn is_backing_off(&self, id: &str) -> bool {
        let now = self.member.core.clock.now();
        self.state().retry_at.get(id).is_some_and(|until| now < *until)
    }

    /// The next record for the handler, while records are read and the lease runs: after a standstill of the process the worker
    /// may be here before the control loop knows that the lease is over.
    pub(super) fn take(&self) -> Option<Delivery> {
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

    /// What is queued and will not be handled.
    pub(super) fn clear_queue(&self) -> Vec<Delivery> {
        let mut state = self.state();
        let unhandled: Vec<Delivery> = state.queue.drain(..).collect();
        for delivery in &unhandled {
            state.in_flight.remove(&delivery.id);
        }
        unhandled
    }

    /// The handler is done with what it had.
    pub(super) fn complete(&self, disposition: Disposition) {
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

    // Acknowledgements.

    /// Takes what was handled: to acknowledge, and to leave.
    pub(super) fn take_handled(&self, max: usize) -> (Vec<String>, Vec<String>) {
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

    /// What was taken is acknowledged, or given up.
    pub(super) fn acknowledged(&self, last: Option<String>) {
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

    /// Records that were delivered to the application and are not acknowledged, or will be handled yet.
    pub(super) fn in_flight(&self) -> u64 {
        let state = self.state();
        let handled = usize::from(state.handling.is_some()) + state.handled.len() + state.acknowledging.len();
        u64::try_from(state.queue.len() + handled).unwrap_or(u64::MAX)
    }

    pub(super) fn progress(&self) -> Progress {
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

/// A callback of a run that runs.
pub(super) struct CallbackGuard(Arc<ShardSession>);

impl Drop for CallbackGuard {
    fn drop(&mut self) {
        self.0.state().active_callback = None;
    }
}

impl State {
    /// A record failed just now.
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

/// How far a run is.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    pub(super) last_delivered: Option<String>,
    pub(super) last_acknowledged: Option<String>,
    pub(super) read_at: Duration,
    pub(super) handled_at: Duration,
    pub(super) is_handling: bool,
}

/// The runs of one member, in the order in which the worker visits them.
#[derive(Default)]
pub(super) struct Sessions {
    by_shard: BTreeMap<u32, Arc<ShardSession>>,
    /// The shard after which the worker goes on.
    last_served: u32,
}

impl Sessions {
    pub(super) fn insert(&mut self, session: &Arc<ShardSession>) -> Option<Arc<ShardSession>> {
        self.by_shard.insert(session.index(), Arc::clone(session))
    }

    pub(super) fn get(&self, shard: u32) -> Option<&Arc<ShardSession>> {
        self.by_shard.get(&shard)
    }

    pub(super) fn remove(&mut self, session: &ShardSession) {
        if self.by_shard.get(&session.index()).is_some_and(|current| current.number == session.number) {
            self.by_shard.remove(&session.index());
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<ShardSession>> {
        self.by_shard.values().cloned().collect()
    }

    /// The next record of whichever shard comes after the one that was served last: none starves.
    pub(super) fn take(&mut self) -> Option<(Arc<ShardSession>, Delivery)> {
        let after = self.by_shard.range(self.last_served.saturating_add(1)..);
        let before = self.by_shard.range(..=self.last_served);
        let found =
            after.chain(before).find_map(|(_, session)| Some((Arc::clone(session), session.take()?)))?;
        self.last_served = found.0.index();
        Some(found)
    }
}
