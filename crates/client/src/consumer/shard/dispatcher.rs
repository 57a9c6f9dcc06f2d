//! Shares the [`Scheduler`] between the shards' tasks and the receivers, and wakes those that can proceed.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use foldhash::HashMap;
use parking_lot::Mutex;
use rsc_protocol::monitoring::EntryId;
use tokio::sync::Notify;

use super::budget::Budget;
use super::process::{Registration, Turn};
use crate::consumer::lease::MemberLease;
use crate::consumer::schedule::{
    BatchLimits, Call, Disposition, Evidence, ReadPlan, Scheduler, Settings, Shard, ShardId, Taken, Wakeups,
};
use crate::state::Watermarks;

/// The scheduler of one consumer. `S` is the session that a receiver gets with each message.
pub(crate) struct Dispatcher<S> {
    lease: Arc<MemberLease>,
    pub(crate) budget: Budget,
    state: Mutex<State<S>>,
    /// Its neighbors are locked after `state`.
    process: Registration,
    has_work: Arc<Notify>,
    idle_receivers: AtomicUsize,
    is_closed: AtomicBool,
}

struct State<S> {
    scheduler: Scheduler,
    sessions: HashMap<ShardId, (Weak<S>, Arc<Signals>)>,
}

/// A call that has started, and its messages with their sessions.
pub(crate) struct Dispatched<S> {
    pub(crate) call: Call,
    pub(crate) messages: Vec<(Arc<S>, Taken)>,
}

/// Wakes the tasks of one shard; see [`Wakeups`].
#[derive(Default)]
pub(super) struct Signals {
    pub(super) reader: Notify,
    pub(super) fetcher: Notify,
    pub(super) acks: Notify,
}

/// A session's access to its shard in the scheduler. Dropping it removes the shard.
pub(crate) struct ShardHandle<S> {
    pub(crate) dispatcher: Arc<Dispatcher<S>>,
    pub(super) signals: Arc<Signals>,
    id: ShardId,
}

/// Counts a waiting receiver until it is dropped.
struct Idle<'a>(&'a AtomicUsize);

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Signals {
    fn notify(&self, wakeups: Wakeups) {
        if wakeups.reader {
            self.reader.notify_one();
        }
        if wakeups.fetcher {
            self.fetcher.notify_one();
        }
        if wakeups.acks {
            self.acks.notify_one();
        }
    }
}

impl<S> Dispatcher<S> {
    pub(crate) fn new(lease: Arc<MemberLease>, settings: Settings) -> Self {
        let has_work = Arc::default();
        Dispatcher {
            process: Registration::new(Arc::clone(&has_work), lease.clock),
            lease,
            budget: Budget::new(settings.max_buffer_bytes),
            state: Mutex::new(State { scheduler: Scheduler::new(settings), sessions: HashMap::default() }),
            has_work,
            idle_receivers: 0.into(),
            is_closed: false.into(),
        }
    }

    pub(super) fn add_shard(self: &Arc<Self>, session: Weak<S>, watermarks: Watermarks) -> ShardHandle<S> {
        let mut state = self.state.lock();
        let id = state.scheduler.add_shard(watermarks, self.lease.clock.now());
        let signals = Arc::default();
        state.sessions.insert(id, (session, Arc::clone(&signals)));
        ShardHandle { dispatcher: Arc::clone(self), signals, id }
    }

    /// Returns all sessions, including those that have ended but still have a message with a handler.
    pub(crate) fn sessions(&self) -> Vec<Arc<S>> {
        self.state.lock().sessions.values().filter_map(|(session, _)| session.upgrade()).collect()
    }

    /// See [`Scheduler::started_calls`].
    pub(super) fn started_calls(&self) -> u64 {
        self.state.lock().scheduler.started_calls()
    }

    pub(crate) fn evidence(&self) -> Evidence {
        self.state.lock().scheduler.evidence
    }

    /// Notes that a message's last attempt has ended with a crash.
    pub(crate) fn add_crash(&self, id: EntryId) {
        self.state.lock().scheduler.evidence.add_crash(id);
    }

    /// See [`Registration::wait_for_turn`].
    pub(crate) async fn wait_for_turn(&self, limit: Duration) -> Option<Turn> {
        self.process.wait_for_turn(limit).await
    }

    /// See [`Scheduler::grow_retry_batches`].
    pub(crate) fn grow_retry_batches(&self) {
        self.state.lock().scheduler.grow_retry_batches();
    }

    /// See [`Scheduler::reset_retry_batches`].
    pub(crate) fn reset_retry_batches(&self) {
        self.state.lock().scheduler.reset_retry_batches();
    }

    /// Makes a waiting receiver ask the scheduler again.
    pub(crate) fn wake(&self) {
        self.has_work.notify_one();
    }

    /// Stops handing out messages for good.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.has_work.notify_waiters();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(crate) fn has_idle_receivers(&self) -> bool {
        self.idle_receivers.load(Ordering::Relaxed) > 0
    }

    /// Waits for at least one message. Returns `None` once the dispatcher is closed. Cancel-safe.
    pub(crate) async fn next(&self, limits: BatchLimits) -> Option<Dispatched<S>> {
        while !self.is_closed() {
            if let Some(batch) = self.take(limits) {
                return Some(batch);
            }
            // A `wake` since `take` has either woken another receiver or left a permit.
            let has_work = pin!(self.has_work.notified());
            if !self.is_closed() {
                self.idle_receivers.fetch_add(1, Ordering::Relaxed);
                let _idle = Idle(&self.idle_receivers);
                has_work.await;
            }
        }
        None
    }

    fn take(&self, limits: BatchLimits) -> Option<Dispatched<S>> {
        // This outlives the lock, which dropping a session takes too.
        let mut messages: Vec<(Arc<S>, Taken)> = Vec::new();
        let mut state = self.state.lock();
        // After a process pause, a receiver may run before the heartbeat loop notices the expiry.
        let now = self.lease.clock.now();
        if !self.lease.is_valid_at(now) {
            return None;
        }
        let State { scheduler, sessions } = &mut *state;
        let neighbors = self.process.neighbors();
        if neighbors.have_lone_call() {
            return None;
        }
        let other_receivers = self.idle_receivers.load(Ordering::Relaxed);
        let call = scheduler.take(limits, other_receivers + 1, neighbors.are_idle(), now, |taken| {
            // A session is paused before it is dropped, unless the whole consumer is being dropped.
            let session = sessions.get(&taken.shard()).and_then(|(session, _)| session.upgrade());
            messages.extend(session.map(|session| (session, taken)));
        });
        neighbors.publish(scheduler.occupancy(now));
        let call = call?;
        for same_shard in messages.chunk_by(|(_, first), (_, second)| first.shard() == second.shard()) {
            let id = same_shard[0].1.shard();
            if let Some((_, signals)) = sessions.get(&id) {
                signals.notify(scheduler.take_wakeups(id, other_receivers > 0));
            }
        }
        let has_more = scheduler.has_work();
        drop(state);
        if has_more {
            self.wake();
        }
        Some(Dispatched { call, messages })
    }
}

impl<S> ShardHandle<S> {
    pub(crate) fn inspect<T>(&self, query: impl FnOnce(&Shard) -> T) -> T {
        query(self.dispatcher.state.lock().scheduler.shard(self.id))
    }

    /// Applies a change to the shard, and wakes the tasks and receivers that can then proceed.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Shard) -> T) -> T {
        self.apply(|scheduler| scheduler.update(self.id, change))
    }

    /// Like [`Self::update`], for a change that neither adds nor frees any message. It wakes none
    /// of the shard's tasks, so that one which finds that it has to wait does not wake itself.
    pub(super) fn update_quietly<T>(&self, change: impl FnOnce(&mut Shard) -> T) -> T {
        self.dispatcher.state.lock().scheduler.update(self.id, change)
    }

    /// Calls [`Shard::advance`] if that is due.
    pub(super) fn advance(&self) {
        let now = self.dispatcher.lease.clock.now();
        if self.inspect(|shard| shard.needs_advance(now)) {
            self.update(|shard| shard.advance(now));
        }
    }

    /// See [`Scheduler::plan_read`].
    pub(super) fn plan_read(&self) -> ReadPlan {
        self.dispatcher.state.lock().scheduler.plan_read(self.id, self.dispatcher.has_idle_receivers())
    }

    /// See [`Scheduler::settle`].
    pub(crate) fn settle(&self, call: &Call, taken: Taken, disposition: Disposition) {
        let now = self.dispatcher.lease.clock.now();
        self.apply(|scheduler| {
            scheduler.settle(call, taken, disposition, now);
            self.dispatcher.process.neighbors().publish(scheduler.occupancy(now));
        });
    }

    /// See [`Scheduler::is_at_parked_limit`].
    pub(crate) fn is_at_parked_limit(&self) -> bool {
        self.dispatcher.state.lock().scheduler.is_at_parked_limit(self.id)
    }

    /// See [`Scheduler::close_shard`].
    pub(super) fn close(&self) {
        self.apply(|scheduler| scheduler.close_shard(self.id));
    }

    fn apply<T>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> T {
        let dispatcher = &self.dispatcher;
        let mut state = dispatcher.state.lock();
        let scheduler = &mut state.scheduler;
        let bytes_before = scheduler.shard(self.id).buffer.bytes();
        let result = change(scheduler);
        dispatcher.budget.resize(bytes_before, scheduler.shard(self.id).buffer.bytes());
        let wakeups = scheduler.take_wakeups(self.id, dispatcher.has_idle_receivers());
        let has_work = scheduler.has_work();
        drop(state);

        self.signals.notify(wakeups);
        if has_work {
            dispatcher.wake();
        }
        result
    }
}

impl<S> Drop for ShardHandle<S> {
    fn drop(&mut self) {
        // A session whose runtime was shut down has not closed its shard.
        self.close();
        let mut state = self.dispatcher.state.lock();
        state.scheduler.remove_shard(self.id);
        state.sessions.remove(&self.id);
    }
}
