//! The queue of shards that have a message ready, from which all receivers take their work.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::session::{ShardSession, Taken};
use super::turns::{Batch, BatchLimits, Lane, PerLane, Turn, Turns};
use crate::consumer::lease::MemberLease;

/// How long one shard is served before the next. Switching after every message would spread fast
/// handlers over all shards and shrink each acknowledgement to a single message.
const TIME_SLICE: Duration = Duration::from_millis(1);

pub(crate) struct ReadyQueue {
    lease: Arc<MemberLease>,
    state: Mutex<State>,
    changed: Notify,
    idle_receivers: AtomicUsize,
    is_closed: AtomicBool,
}

struct State {
    lanes: PerLane<Rotation>,
    turns: Turns,
}

/// The sessions that have a message ready in one lane.
#[derive(Default)]
struct Rotation {
    sessions: VecDeque<Weak<ShardSession>>,
    /// When the first session's time slice ends, if it has started.
    slice_end: Option<Duration>,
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

    /// Appends a session. The caller must not hold the session's lock.
    pub(super) fn push(&self, lane: Lane, session: Weak<ShardSession>) {
        self.state.lock().lanes[lane].sessions.push_back(session);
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
        let sessions = &mut state.lanes.behind.sessions;
        if let Some(index) = sessions.iter().position(|other| other.ptr_eq(session)) {
            sessions.rotate_left(index);
        }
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
            state.lanes[batch.lane].fill(&mut batch, now, &mut taken);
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
        PerLane {
            fresh: !self.lanes.fresh.sessions.is_empty(),
            behind: !self.lanes.behind.sessions.is_empty(),
        }
    }
}

impl Rotation {
    /// Adds messages to `taken` until `batch` accepts no more, or no session has any.
    fn fill(&mut self, batch: &mut Batch, now: Duration, taken: &mut Vec<Taken>) {
        while let Some(session) = self.sessions.front() {
            let has_more = session.upgrade().is_some_and(|session| session.take(batch, now, taken));
            if !has_more {
                self.sessions.pop_front();
                self.slice_end = None;
                continue;
            }
            // The session still has work, so the batch is complete. It stays first if it got nothing.
            let has_had_turn =
                taken.last().is_some_and(|last| Arc::as_ptr(&last.session) == session.as_ptr());
            if has_had_turn && now >= *self.slice_end.get_or_insert(now + TIME_SLICE) {
                self.sessions.rotate_left(1);
                self.slice_end = Some(now + TIME_SLICE);
            }
            return;
        }
    }
}
