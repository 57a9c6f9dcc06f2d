//! The queue of shards that have a message ready, from which all receivers take their work.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::rotation::{LastCall, Remaining, Rotation};
use super::session::{ShardSession, Taken};
use super::turns::{BatchLimits, Lane, PerLane, Turn, Turns};
use crate::consumer::lease::MemberLease;

pub(crate) struct ReadyQueue {
    lease: Arc<MemberLease>,
    state: Mutex<State>,
    changed: Notify,
    idle_receivers: AtomicUsize,
    is_closed: AtomicBool,
}

struct State {
    lanes: PerLane<Rotation<Weak<ShardSession>>>,
    turns: Turns,
}

/// Counts a waiting receiver until it is dropped.
struct Idle<'a>(&'a AtomicUsize);

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReadyQueue {
    pub(crate) fn new(lease: Arc<MemberLease>, handler_timeout: Duration) -> Self {
        ReadyQueue {
            lease,
            state: Mutex::new(State { lanes: PerLane::default(), turns: Turns::new(handler_timeout) }),
            changed: Notify::new(),
            idle_receivers: 0.into(),
            is_closed: false.into(),
        }
    }

    /// Adds a session. The caller must not hold the session's lock.
    pub(super) fn push(&self, lane: Lane, session: Weak<ShardSession>, last_call: LastCall) {
        self.state.lock().lanes[lane].push(session, last_call);
        self.wake();
    }

    /// Ends the turn of one message. The caller must not hold a session's lock.
    pub(super) fn finish(&self, turn: Turn, now: Duration) {
        let may_start_others = self.state.lock().turns.finish(turn, now);
        if may_start_others {
            self.wake();
        }
    }

    /// Ends the turn of a message that is to run alone, and gives the next turn to its `session`.
    pub(super) fn repeat_turn(&self, turn: Turn, session: &Weak<ShardSession>, now: Duration) {
        let mut state = self.state.lock();
        state.turns.finish(turn, now);
        state.turns.await_alone(now);
        state.lanes.behind.shards.move_to_front(|other| other.ptr_eq(session));
        drop(state);
        self.wake();
    }

    /// See [`Turns::stop_expecting_read`].
    pub(super) fn stop_expecting_read(&self) {
        self.state.lock().turns.stop_expecting_read();
        self.wake();
    }

    /// See [`Turns::grow_retry_batches`].
    pub(crate) fn grow_retry_batches(&self) {
        self.state.lock().turns.grow_retry_batches();
    }

    /// See [`Turns::reset_retry_batches`].
    pub(crate) fn reset_retry_batches(&self) {
        self.state.lock().turns.reset_retry_batches();
    }

    /// Makes a waiting receiver check the queue again.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Stops handing out messages for good.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(crate) fn has_idle_receivers(&self) -> bool {
        self.idle_receivers.load(Ordering::Relaxed) > 0
    }

    /// Waits for at least one message. Returns `None` once the queue is closed. Cancel-safe.
    pub(crate) async fn next(&self, limits: BatchLimits) -> Option<(Turn, Vec<Taken>)> {
        while !self.is_closed() {
            if let Some(batch) = self.take(limits) {
                return Some(batch);
            }
            // A `wake` since `take` has either woken another receiver or left a permit.
            let changed = pin!(self.changed.notified());
            if !self.is_closed() {
                self.idle_receivers.fetch_add(1, Ordering::Relaxed);
                let _idle = Idle(&self.idle_receivers);
                changed.await;
            }
        }
        None
    }

    fn take(&self, limits: BatchLimits) -> Option<(Turn, Vec<Taken>)> {
        let mut state = self.state.lock();
        // After a process pause, a receiver may run before the heartbeat loop notices the expiry.
        let now = self.lease.clock.now();
        if !self.lease.is_valid_at(now) {
            return None;
        }
        let mut taken = Vec::new();
        // A lane can turn out to be empty, because its sessions were revoked or their keys blocked.
        let turn = loop {
            let waiting = state.waiting();
            let mut batch = state.turns.next_batch(waiting, limits, now)?;
            state.lanes[batch.lane].fill(&mut batch, now, |session, batch| {
                session.upgrade().map_or(Remaining::Nothing, |session| session.take(batch, now, &mut taken))
            });
            match state.turns.start(&batch, now) {
                Some(turn) => {
                    if batch.lane == Lane::Fresh && taken.iter().any(|taken| taken.session.has_unread()) {
                        state.turns.expect_read(now);
                    }
                    break turn;
                }
                None if batch.waits_to_run_alone() => return None,
                None => {}
            }
        };
        let waiting = state.waiting();
        drop(state);
        if waiting.fresh || waiting.behind {
            self.wake();
        }
        Some((turn, taken))
    }
}

impl State {
    fn waiting(&self) -> PerLane<bool> {
        PerLane { fresh: !self.lanes.fresh.shards.is_empty(), behind: !self.lanes.behind.shards.is_empty() }
    }
}
