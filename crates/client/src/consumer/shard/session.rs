//! The state of one shard, shared by its reader, its ack task and the member's worker.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::AssignedShard;
use tokio::sync::{Notify, watch};

use crate::consumer::context::Context;
use crate::consumer::lease::{Phase, ShardLease};
use crate::consumer::message::Fields;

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
    /// The time of the last successful read, including empty reads.
    read_at: Duration,
    handled_at: Duration,
    /// Whether the reader may have a read in progress.
    is_reading: bool,
    /// IDs of all messages that are queued, in the handler or being acknowledged.
    in_flight: HashSet<String>,
    /// The earliest redelivery time of each failed message.
    retry_at: HashMap<String, Duration>,
    draining_since: Duration,
}

/// Beyond this many failed messages, redelivery relies only on the idle time reported by Redis.
const MAX_TRACKED_FAILURES: usize = 10_000;

/// One member's ownership of one shard, from the grant until it is released or lost.
pub(crate) struct ShardSession {
    pub(crate) context: Arc<Context>,
    pub(crate) lease: Arc<ShardLease>,
    /// The member's name in the Redis consumer group.
    pub(super) consumer_name: String,
    /// Whether a rebalance callback for this shard is running.
    pub(crate) in_callback: AtomicBool,
    state: Mutex<State>,
    /// Signals free queue capacity, a completed acknowledgement or a phase change.
    pub(super) wake_reader: Notify,
    pub(super) wake_acks: Notify,
    wake_worker: Arc<Notify>,
    is_finished: watch::Sender<bool>,
}

impl ShardSession {
    pub(crate) fn new(
        context: Arc<Context>,
        lease: ShardLease,
        consumer_name: String,
        wake_worker: Arc<Notify>,
    ) -> Arc<Self> {
        let now = context.clock.now();
        Arc::new(ShardSession {
            context,
            lease: Arc::new(lease),
            consumer_name,
            in_callback: AtomicBool::new(false),
            state: Mutex::new(State { read_at: now, handled_at: now, ..State::default() }),
            wake_reader: Notify::new(),
            wake_acks: Notify::new(),
            wake_worker,
            is_finished: watch::Sender::new(false),
        })
    }

    pub(crate) fn key(&self) -> &str {
        &self.lease.stream_key
    }

    pub(crate) fn start_draining(&self) {
        if self.lease.transition(&[Phase::Reading], Phase::Draining) {
            self.state.lock().draining_since = self.context.clock.now();
            self.wake_all();
        }
    }

    /// Resumes reading under a new grant. Returns `false` if the session is no longer draining.
    pub(crate) fn resume(&self, shard: AssignedShard) -> bool {
        let resumed = self.lease.resume(shard);
        self.wake_all();
        resumed
    }

    /// Marks the shard as lost, unless it has already been drained.
    pub(crate) fn abandon(&self) {
        self.lease.transition(&[Phase::Reading, Phase::Draining], Phase::Lost);
        self.wake_all();
    }

    fn wake_all(&self) {
        self.wake_reader.notify_one();
        self.wake_acks.notify_one();
        self.wake_worker.notify_one();
    }

    pub(crate) fn draining_since(&self) -> Duration {
        self.state.lock().draining_since
    }

    /// Ends the session, which stops its ack task and lets the shard's next session start.
    pub(crate) fn finish(&self) {
        self.set_reading(false);
        self.clear_queue();
        self.is_finished.send_replace(true);
    }

    pub(crate) async fn finished(&self) {
        let mut receiver = self.is_finished.subscribe();
        let _ = receiver.wait_for(|finished| *finished).await;
    }

    pub(crate) fn set_reading(&self, is_reading: bool) {
        self.state.lock().is_reading = is_reading;
    }

    /// Returns how many messages to read. Zero until half the buffer is free, to keep reads large.
    pub(crate) fn free_capacity(&self, batch: usize) -> usize {
        let state = self.state.lock();
        let buffered = state.queue.len() + state.handled.len() + state.acknowledging.len();
        if buffered > batch / 2 { 0 } else { batch - buffered }
    }

    /// Queues messages that are not already in flight, and returns how many were queued.
    pub(crate) fn push(&self, deliveries: Vec<Delivery>) -> usize {
        let mut state = self.state.lock();
        state.read_at = self.context.clock.now();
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
            self.wake_worker.notify_one();
        }
        pushed
    }

    pub(crate) fn record_empty_read(&self) {
        self.state.lock().read_at = self.context.clock.now();
    }

    pub(crate) fn is_in_flight(&self, id: &str) -> bool {
        self.state.lock().in_flight.contains(id)
    }

    /// Returns whether a failed message is still waiting for `redeliver_after`.
    pub(crate) fn is_backing_off(&self, id: &str) -> bool {
        let now = self.context.clock.now();
        self.state.lock().retry_at.get(id).is_some_and(|until| now < *until)
    }

    /// Takes the next message for the handler.
    ///
    /// Checks the lease as well as the phase: after a process pause, the worker may run before the
    /// heartbeat loop notices that the lease has expired.
    pub(crate) fn take(&self) -> Option<Delivery> {
        if self.lease.phase() != Phase::Reading || !self.lease.is_valid() {
            return None;
        }
        let mut state = self.state.lock();
        let delivery = state.queue.pop_front()?;
        state.handling = Some(delivery.id.clone());
        state.last_delivered = Some(delivery.id.clone());
        state.handled_at = self.context.clock.now();
        drop(state);
        self.wake_reader.notify_one();
        Some(delivery)
    }

    /// Removes and returns the queued messages.
    pub(crate) fn clear_queue(&self) -> Vec<Delivery> {
        let mut state = self.state.lock();
        let unhandled: Vec<Delivery> = state.queue.drain(..).collect();
        for delivery in &unhandled {
            state.in_flight.remove(&delivery.id);
        }
        unhandled
    }

    /// Passes the message in the handler on to the ack task.
    pub(crate) fn complete(&self, disposition: Disposition) {
        let mut state = self.state.lock();
        state.handled_at = self.context.clock.now();
        if let Some(id) = state.handling.take() {
            if disposition == Disposition::Retry {
                state.back_off(&id, self.context.options.redeliver_after);
            }
            state.handled.push((id, disposition));
        }
        drop(state);
        self.wake_acks.notify_one();
    }

    /// Takes up to `max` handled message IDs, as `(succeeded, failed)`.
    pub(crate) fn take_handled(&self, max: usize) -> (Vec<String>, Vec<String>) {
        let mut state = self.state.lock();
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
        let mut state = self.state.lock();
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
        let state = self.state.lock();
        let handled = usize::from(state.handling.is_some()) + state.handled.len() + state.acknowledging.len();
        u64::try_from(state.queue.len() + handled).unwrap_or(u64::MAX)
    }

    pub(crate) fn progress(&self) -> Progress {
        let state = self.state.lock();
        Progress {
            last_delivered: state.last_delivered.clone(),
            last_acknowledged: state.last_acknowledged.clone(),
            read_at: state.read_at,
            handled_at: state.handled_at,
            is_handling: state.handling.is_some(),
            is_reading: state.is_reading,
        }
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
    pub(crate) is_reading: bool,
}

/// A member's sessions, by shard index.
#[derive(Default)]
pub(crate) struct Sessions {
    by_shard: BTreeMap<u32, Arc<ShardSession>>,
    last_served: u32,
}

impl Sessions {
    pub(crate) fn insert(&mut self, session: &Arc<ShardSession>) -> Option<Arc<ShardSession>> {
        self.by_shard.insert(session.lease.index, Arc::clone(session))
    }

    pub(crate) fn get(&self, shard: u32) -> Option<&Arc<ShardSession>> {
        self.by_shard.get(&shard)
    }

    /// Removes `session` and returns `true`, unless a newer session has replaced it.
    pub(crate) fn remove(&mut self, session: &Arc<ShardSession>) -> bool {
        let shard = session.lease.index;
        self.get(shard).is_some_and(|current| Arc::ptr_eq(current, session))
            && self.by_shard.remove(&shard).is_some()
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
        self.last_served = found.0.lease.index;
        Some(found)
    }
}
