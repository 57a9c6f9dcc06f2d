//! The queue of shards that have a message ready, from which all receivers take their work.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::session::{ShardSession, Taken};
use crate::consumer::lease::MemberLease;

/// How long one shard is served before the next. Switching after every message would spread fast
/// handlers over all shards and shrink each acknowledgement to a single message.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The limits of one batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) messages: usize,
    pub(crate) per_key: usize,
}

pub(crate) struct ReadyQueue {
    lease: Arc<MemberLease>,
    state: Mutex<State>,
    changed: Notify,
    idle_receivers: AtomicUsize,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct State {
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
    pub(crate) fn new(lease: Arc<MemberLease>) -> Self {
        ReadyQueue {
            lease,
            state: Mutex::default(),
            changed: Notify::new(),
            idle_receivers: 0.into(),
            is_closed: false.into(),
        }
    }

    /// Appends a session. The caller must not hold the session's lock.
    pub(super) fn push(&self, session: Weak<ShardSession>) {
        self.state.lock().sessions.push_back(session);
        self.wake();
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

    pub(super) fn has_idle_receivers(&self) -> bool {
        self.idle_receivers.load(Ordering::Relaxed) > 0
    }

    /// Waits for at least one message. Returns `None` once the queue is closed. Cancel-safe.
    pub(crate) async fn next(&self, limits: BatchLimits) -> Option<Vec<Taken>> {
        let mut batch = Vec::new();
        while !self.is_closed() {
            self.take(limits, &mut batch);
            if !batch.is_empty() {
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

    fn take(&self, limits: BatchLimits, batch: &mut Vec<Taken>) {
        let mut state = self.state.lock();
        // After a process pause, a receiver may run before the heartbeat loop notices the expiry.
        let now = self.lease.clock.now();
        if !self.lease.is_valid_at(now) {
            return;
        }
        while let Some(session) = state.sessions.front() {
            let has_more = session.upgrade().is_some_and(|session| session.take(limits, now, batch));
            if !has_more {
                state.sessions.pop_front();
                state.slice_end = None;
                continue;
            }
            // The session still has work, so the batch is complete.
            if now >= *state.slice_end.get_or_insert(now + TIME_SLICE) {
                state.sessions.rotate_left(1);
                state.slice_end = Some(now + TIME_SLICE);
            }
            drop(state);
            return self.wake();
        }
    }
}
