//! Tracks the stage of one connection and estimates the memory that it holds.
//!
//! actix does not expose its buffers, so the estimate follows what goes into them: the bytes read
//! and the responses produced since the connection was last idle.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{CloseReason, ConnectionTable, POOL_BYTES, Pool};

/// The most bytes that are read before actix gets to parse them.
pub(crate) const READ_SIZE: usize = 8 << 10;

/// The time for a request head. For the first one, it includes the TLS handshake.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Spans many heartbeat intervals, so that members keep their connections.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(75);
/// How long a client may take to read what is waiting to be sent to it.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// The initial buffers and the task of a connection.
const BASE_BYTES: usize = 32 << 10;
/// The most that rustls buffers during a handshake.
const TLS_BYTES: usize = 64 << 10;
/// Traffic that fits in the initial buffers.
const INCLUDED_BYTES: usize = 16 << 10;
/// The buffer capacity that actix can keep after a large request or response.
const MAX_RETAINED_BYTES: usize = 256 << 10;
/// A parsed request, however short its text.
const PIPELINED_REQUEST_BYTES: usize = 4 << 10;
const RESPONSE_HEAD_BYTES: usize = 512;
/// Lets a body or response that is larger than the pool pass without evicting its own connection.
const MAX_CHARGE: usize = POOL_BYTES / 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waiting for a request head to be completed, or for the first one.
    Head,
    /// A handler is waiting for the body, with a timeout of its own.
    Body,
    /// A handler is running, or its response is being produced.
    Serving,
    /// Between requests.
    Idle,
    Closed,
}

struct State {
    stage: Stage,
    /// When the connection last started a head, started serving, or became idle.
    since: Instant,
    /// When the socket first refused output that is still unsent.
    write_blocked_since: Option<Instant>,
    pool: Pool,
    is_will: bool,
    /// Whether the request that is being served is useless without its client.
    is_cancellable: bool,
    /// Whether the client has closed its side of the connection.
    has_input_ended: bool,
    base_bytes: usize,
    /// The cost of the traffic since the connection was last idle.
    traffic_bytes: usize,
    /// The part of earlier traffic that has enlarged the buffers for good.
    retained_bytes: usize,
    /// Bytes read in [`Stage::Serving`] since the connection was last idle.
    read_ahead: usize,
    paused_reader: Option<Waker>,
    is_eviction_pending: bool,
}

impl State {
    /// Returns the bytes that count against the pool.
    fn charge(&self) -> usize {
        let buffered = self.traffic_bytes.max(self.retained_bytes).saturating_sub(INCLUDED_BYTES);
        match (self.stage, self.pool) {
            (Stage::Closed, _) => 0,
            (_, Pool::General) => self.base_bytes.saturating_add(buffered).min(MAX_CHARGE),
            // Each member needs a connection, so only `server.max-connections` limits their number.
            (_, Pool::Protected) => buffered.min(MAX_CHARGE),
        }
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        if let Some(reader) = self.paused_reader.take() {
            reader.wake();
        }
    }

    fn start(&mut self, stage: Stage) {
        self.since = Instant::now();
        self.enter(stage);
    }
}

/// The memory of a connection, and the time that it has spent in its stage.
pub(super) struct Usage {
    pub(super) pool: Pool,
    pub(super) is_will: bool,
    pub(super) bytes: usize,
    pub(super) age: Duration,
}

/// One accepted connection. Its socket and its requests report their progress here.
pub(crate) struct OpenConnection {
    pub(super) table: Arc<ConnectionTable>,
    state: Mutex<State>,
    closed: Notify,
}

impl OpenConnection {
    pub(super) fn new(table: Arc<ConnectionTable>, is_tls: bool) -> Arc<Self> {
        let state = State {
            stage: Stage::Head,
            since: Instant::now(),
            write_blocked_since: None,
            pool: Pool::General,
            is_will: false,
            is_cancellable: false,
            has_input_ended: false,
            base_bytes: if is_tls { BASE_BYTES + TLS_BYTES } else { BASE_BYTES },
            traffic_bytes: 0,
            retained_bytes: 0,
            read_ahead: 0,
            paused_reader: None,
            is_eviction_pending: false,
        };
        table.budget(state.pool).bytes.fetch_add(state.charge(), Ordering::Relaxed);
        table.enforce_budget(state.pool);
        Arc::new(OpenConnection { table, state: Mutex::new(state), closed: Notify::new() })
    }

    /// Resolves when the connection must be dropped.
    pub(crate) async fn closed(&self) {
        self.closed.notified().await;
    }

    /// Marks the connection as a member's, which others cannot displace.
    pub(crate) fn protect(&self) {
        self.update(|state| state.pool = Pool::Protected);
    }

    /// Marks the connection as a will's, which is closed before a member's other connection.
    pub(crate) fn hold_will(&self) {
        self.update(|state| {
            state.pool = Pool::Protected;
            state.is_will = true;
        });
    }

    /// Lets the current request end when the client closes its side. Never returns if it already has.
    ///
    /// actix would keep the handler running. An overloaded process would then work for clients that have
    /// timed out, and a group's actor would treat a member with a long poll as connected.
    pub(crate) async fn cancel_if_client_goes(&self) {
        self.state.lock().is_cancellable = true;
        if self.drop_if_abandoned() {
            std::future::pending().await
        }
    }

    /// Records that the client has closed its side of the connection.
    pub(crate) fn record_end_of_input(&self) {
        self.state.lock().has_input_ended = true;
        self.drop_if_abandoned();
    }

    /// Drops the connection if the client has given up its request. Returns whether it has.
    fn drop_if_abandoned(&self) -> bool {
        let state = self.state.lock();
        let is_abandoned = state.is_cancellable && state.has_input_ended;
        if is_abandoned {
            self.closed.notify_one();
        }
        is_abandoned
    }

    /// Records that a request head has arrived.
    pub(crate) fn start_request(self: &Arc<Self>) -> ActiveRequest {
        self.update(|state| state.start(Stage::Serving));
        ActiveRequest(Arc::clone(self))
    }

    /// Lets the socket be read until the returned value is dropped.
    pub(crate) fn receive_body(&self) -> ReceivingBody<'_> {
        self.update(|state| state.enter(Stage::Body));
        ReceivingBody(self)
    }

    /// Waits until the socket may be read.
    ///
    /// Reading continues briefly while a request is served, to notice a reset. Any further
    /// pipelined requests stay in the kernel.
    pub(crate) fn poll_may_read(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        let is_paused = state.stage == Stage::Serving && state.read_ahead >= READ_SIZE;
        if is_paused || state.stage == Stage::Closed {
            state.paused_reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        // Let evicted connections free their memory first. Otherwise a burst of new connections,
        // which are ahead of them in the task queue, would all fill their buffers.
        if self.table.budget(state.pool).evictions_pending.load(Ordering::Relaxed) > 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Records bytes that were read from the socket.
    pub(crate) fn record_read(&self, bytes: &[u8]) {
        // A buffer that grows by doubling holds up to twice its contents.
        let cost = 2 * bytes.len() + count_heads(bytes).saturating_sub(1) * PIPELINED_REQUEST_BYTES;
        self.update(|state| {
            state.traffic_bytes = state.traffic_bytes.saturating_add(cost);
            match state.stage {
                Stage::Idle => state.start(Stage::Head),
                Stage::Serving => state.read_ahead += bytes.len(),
                Stage::Head | Stage::Body | Stage::Closed => {}
            }
        });
    }

    /// Records that the socket accepts no more output for now.
    pub(crate) fn record_blocked_write(&self) {
        self.state.lock().write_blocked_since.get_or_insert_with(Instant::now);
    }

    /// Records that all output so far has been handed to the kernel.
    pub(crate) fn record_flush(&self) {
        self.update(|state| {
            state.write_blocked_since = None;
            if state.stage == Stage::Idle {
                state.retained_bytes = state.retained_bytes.max(state.traffic_bytes.min(MAX_RETAINED_BYTES));
                state.traffic_bytes = 0;
                state.read_ahead = 0;
            }
        });
    }

    pub(super) fn usage(&self, now: Instant) -> Usage {
        let state = self.state.lock();
        let since = state.write_blocked_since.map_or(state.since, |blocked| blocked.min(state.since));
        let age = now.saturating_duration_since(since);
        Usage { pool: state.pool, is_will: state.is_will, bytes: state.charge(), age }
    }

    /// Returns the time limit that has expired at `now`, if any.
    pub(super) fn overdue(&self, now: Instant) -> Option<CloseReason> {
        let state = self.state.lock();
        if state.write_blocked_since.is_some_and(|since| now >= since + RESPONSE_TIMEOUT) {
            return Some(CloseReason::ResponseTimeout);
        }
        match state.stage {
            Stage::Head if now >= state.since + HEAD_TIMEOUT => Some(CloseReason::RequestTimeout),
            Stage::Idle if now >= state.since + KEEP_ALIVE => Some(CloseReason::Idle),
            _ => None,
        }
    }

    /// Releases the connection's share of its pool and tells its task to drop it.
    pub(super) fn close(&self, reason: CloseReason) {
        self.update(|state| {
            state.stage = Stage::Closed;
            if reason == CloseReason::Memory {
                state.is_eviction_pending = true;
                self.table.budget(state.pool).evictions_pending.fetch_add(1, Ordering::Relaxed);
            }
        });
        self.closed.notify_one();
    }

    /// Records that the connection's task has dropped it.
    pub(super) fn release(&self) {
        self.update(|state| state.stage = Stage::Closed);
        let state = self.state.lock();
        if state.is_eviction_pending {
            self.table.budget(state.pool).evictions_pending.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Applies `change` unless the connection is closed, and keeps the pools within their budgets.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        if state.stage == Stage::Closed {
            return;
        }
        let old_pool = state.pool;
        let old_charge = state.charge();
        change(&mut state);
        let pool = state.pool;
        let charge = state.charge();
        if pool == old_pool && charge == old_charge {
            return;
        }
        self.table.budget(old_pool).bytes.fetch_sub(old_charge, Ordering::Relaxed);
        self.table.budget(pool).bytes.fetch_add(charge, Ordering::Relaxed);
        drop(state);
        // Closing only lowers the charge, so it can be done while the table is locked.
        if pool != old_pool || charge > old_charge {
            self.table.enforce_budget(pool);
        }
    }
}

/// Counts empty lines, each of which may end a request head.
fn count_heads(bytes: &[u8]) -> usize {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines.filter(|line| matches!(line, [b'\n'] | [b'\r', b'\n'])).count()
}

/// A request body that is being read.
pub(crate) struct ReceivingBody<'a>(&'a OpenConnection);

impl Drop for ReceivingBody<'_> {
    fn drop(&mut self) {
        self.0.update(|state| state.enter(Stage::Serving));
    }
}

/// A request that is being served. Dropping it starts the keep-alive period.
pub(crate) struct ActiveRequest(Arc<OpenConnection>);

impl ActiveRequest {
    /// Charges the connection for a response until the client has read it.
    pub(crate) fn record_response(&self, body_bytes: usize) {
        let cost = body_bytes.saturating_add(RESPONSE_HEAD_BYTES);
        self.0.update(|state| {
            state.traffic_bytes = state.traffic_bytes.saturating_add(cost);
            // The time that the handler took is not the client's doing.
            state.since = Instant::now();
        });
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.update(|state| {
            state.is_cancellable = false;
            state.start(Stage::Idle);
        });
    }
}
