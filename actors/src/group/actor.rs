//! The group actor: runs one transaction at a time on an actix arbiter.
//!
//! A transaction is a spawned future that owns the [`ActorState`], so two cannot overlap. Unlike
//! `ctx.wait` or `AtomicResponse`, this keeps timers and messages running while Redis is slow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, SpawnHandle, WrapFuture};
use rsc_group_core::Loaded;
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupState;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::state::ActorState;
use super::task::Task;
use super::timers::Timers;
use super::txn::{self, TxnOutcome, TxnReport};
use crate::error::{Absence, CoordinatorError, TxnError};
use crate::group::shared::Shared;
use crate::handle::inbox::{CloseReason, Wake, Work};
use crate::handle::message::{ActorEnded, Envelope, WatchStream};
use crate::handle::registry::GroupHandle;
use crate::storage::watermark::Measurement;

/// The group is reported as unhealthy after more consecutive lock timeouts than this.
const MAX_LOCK_TIMEOUTS: u32 = 2;
const PEER_POLLS_PER_HEARTBEAT_INTERVAL: u32 = 60;
const MAX_PEER_POLL_DELAY: Duration = Duration::from_millis(50);
/// Multiplies the peer poll delay while no rebalance is in progress.
const STABLE_PEER_POLL_FACTOR: u32 = 5;

pub(crate) struct GroupActor {
    shared: Arc<Shared>,
    group: GroupKey,
    handle: GroupHandle,
    phase: Phase,
    /// Requests from a batch that made the engine panic. Each is retried in its own transaction.
    isolated: VecDeque<Envelope>,
    timers: Timers,
    /// The actix timer for the next wake-up of `timers`.
    wakeup: Option<(Instant, SpawnHandle)>,
    peer_poll: Option<SpawnHandle>,
    task: Option<RunningTask>,
    /// The state of the current wait after a resize, which outlives the tasks that measure it.
    measurement: Option<Arc<Mutex<Measurement>>>,
    stream_check: StreamCheck,
    consecutive_lock_timeouts: u32,
    shutdown_guard: TaskTrackerToken,
}

enum Phase {
    Idle(Box<ActorState>),
    /// A running transaction owns the state.
    InTxn,
}

struct RunningTask {
    task: Task,
    future: SpawnHandle,
}

/// The actor's last request to compare its group with the other groups of the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamCheck {
    NotRequested,
    Requested { during_correction: bool },
}

impl GroupActor {
    /// Starts an actor on the handle's arbiter and attaches it to the handle's inbox.
    pub(crate) fn spawn(shared: Arc<Shared>, group: GroupKey, handle: GroupHandle) {
        let arbiter = shared.runtime.arbiters.arbiter(handle.worker);
        let shutdown_guard = shared.runtime.shutdown.guard();
        let inbox = Arc::clone(&handle.inbox);
        let address = Self::start_in_arbiter(&arbiter, move |_| {
            let state = Box::new(ActorState::new(&shared.storage.settings, Instant::now()));
            let mut stats = handle.status.stats();
            stats.expiry_resumes_at = Some(state.grace.expiry_resumes_at());
            stats.started = Some(Instant::now());
            drop(stats);
            Self {
                shared,
                group,
                handle,
                phase: Phase::Idle(state),
                isolated: VecDeque::new(),
                timers: Timers::default(),
                wakeup: None,
                peer_poll: None,
                task: None,
                measurement: None,
                stream_check: StreamCheck::NotRequested,
                consecutive_lock_timeouts: 0,
                shutdown_guard,
            }
        });
        inbox.attach(address.recipient());
    }

    /// Starts the next transaction if the actor is idle and has work.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let Phase::Idle(mut state) = std::mem::replace(&mut self.phase, Phase::InTxn) else { return };
        // Shutdown sets its flag and then requests a tick. Checking in the opposite order ensures
        // that the actor never consumes that wake-up without seeing the flag.
        let tick_requested = self.handle.inbox.take_tick_request();
        if self.shared.runtime.shutdown.is_terminating() {
            return self.close(&mut state, CloseReason::Terminating, ctx);
        }
        if tick_requested {
            self.timers.force_tick(Instant::now(), &self.shared.storage.settings);
        }
        match self.next_work(&mut state) {
            Some(work) => self.start_txn(state, work, ctx),
            None => self.phase = Phase::Idle(state),
        }
        self.set_wakeup(ctx);
    }

    /// Picks the next work. Internal work comes first so that a busy inbox cannot starve it.
    fn next_work(&mut self, state: &mut ActorState) -> Option<Work> {
        if let Some(envelope) = self.isolated.pop_front() {
            return Some(Work::Single(envelope));
        }
        self.timers.next_work(state, &self.handle.inbox)
    }

    fn start_txn(&mut self, mut state: Box<ActorState>, work: Work, ctx: &mut Context<Self>) {
        if let Some(hooks) = &self.shared.hooks {
            hooks.before_txn(&work.commands());
        }
        self.timers.on_txn_started(&mut state, &self.handle.status, Instant::now());
        let shared = Arc::clone(&self.shared);
        let group = self.group.clone();
        let handle = self.handle.clone();
        let txn = async move {
            let progress = handle.status.progress.clone();
            let report = progress.track(txn::run(&shared, &group, &handle, &mut state, work)).await;
            (state, report)
        };
        ctx.spawn(
            txn.into_actor(self).map(|(state, report), actor, ctx| actor.finish_txn(state, report, ctx)),
        );
    }

    /// Sends the transaction's replies, then stops the actor or schedules further work.
    fn finish_txn(&mut self, mut state: Box<ActorState>, report: TxnReport, ctx: &mut Context<Self>) {
        let TxnReport { outcome, replies, stats } = report;
        let now = Instant::now();
        self.publish_health(&outcome);
        self.timers.on_txn_finished(&state, &stats, &self.handle.status, now);
        self.watch_stream(&state);
        if matches!(outcome, TxnOutcome::Deleted) {
            // Close before replying: the caller may recreate the group, which needs a new actor.
            self.close(&mut state, CloseReason::GroupAbsent, ctx);
        }
        for (envelope, reply) in replies {
            envelope.respond(reply);
        }
        let error = match outcome {
            TxnOutcome::Deleted => return,
            // Queued requests may be for a recreated group, so they get another transaction.
            TxnOutcome::Absent(reason) if self.isolated.is_empty() && self.handle.inbox.close_if_empty() => {
                tracing::info!(group = %self.group, %reason, "stopping group actor");
                return self.close(&mut state, CloseReason::GroupAbsent, ctx);
            }
            TxnOutcome::RetryIndividually(requests) => {
                self.isolated.extend(requests);
                None
            }
            TxnOutcome::Absent(_) | TxnOutcome::Completed => None,
            TxnOutcome::Failed(error) => Some(error),
        };
        self.update_task(&state, ctx);
        self.timers.reset_timers(&mut state, error.as_ref(), &self.shared.storage.settings, now);
        self.phase = Phase::Idle(state);
        self.schedule_peer_poll(ctx);
        self.advance(ctx);
    }

    /// Closes the inbox, fails all outstanding requests and stops the actor.
    fn close(&mut self, state: &mut ActorState, reason: CloseReason, ctx: &mut Context<Self>) {
        let queued = self.handle.inbox.close(reason);
        self.shared.registry.remove(&self.group, &self.handle.inbox);
        let deleted = TxnError::Absent(Absence::Deleted);
        let timing = &self.shared.storage.settings.timing;
        for envelope in self.isolated.drain(..).chain(queued).chain(state.long_polls.take_all()) {
            let reply = match reason {
                CloseReason::Terminating => Err(CoordinatorError::terminating()),
                CloseReason::GroupAbsent => envelope.request.error_reply(&deleted, &self.group, timing),
            };
            envelope.respond(reply);
        }
        ctx.stop();
    }

    fn publish_health(&mut self, outcome: &TxnOutcome) {
        self.consecutive_lock_timeouts = match outcome {
            TxnOutcome::Failed(TxnError::LockTimeout) => self.consecutive_lock_timeouts.saturating_add(1),
            _ => 0,
        };
        let mut stats = self.handle.status.stats();
        match outcome {
            TxnOutcome::Completed | TxnOutcome::Deleted | TxnOutcome::Absent(_) => {
                let previous = stats.error.take();
                drop(stats);
                if previous.is_some() && matches!(outcome, TxnOutcome::Completed) {
                    tracing::info!(group = %self.group, "group is available again");
                }
            }
            TxnOutcome::RetryIndividually(_) => {}
            TxnOutcome::Failed(TxnError::LockTimeout)
                if self.consecutive_lock_timeouts <= MAX_LOCK_TIMEOUTS => {}
            TxnOutcome::Failed(cause) => {
                stats.error_at = Some(Instant::now());
                let Some(error) = cause.to_health_error(&self.group) else { return };
                let code = error.code;
                let previous = stats.error.replace(error.clone());
                drop(stats);
                if previous.is_none_or(|previous| previous.code != code) {
                    // Unlike `error`, this names the Redis server.
                    let cause = cause.store_error().map(tracing::field::display);
                    tracing::error!(group = %self.group, code = code.as_str(), %error, cause, "group is unavailable");
                }
            }
        }
    }

    /// Replaces the actix timer if the next wake-up of the [`Timers`] has changed.
    fn set_wakeup(&mut self, ctx: &mut Context<Self>) {
        let next = self.timers.next_wakeup();
        if next == self.wakeup.map(|(at, _)| at) {
            return;
        }
        if let Some((_, timer)) = self.wakeup {
            ctx.cancel_future(timer);
        }
        self.wakeup =
            next.map(|at| (at, ctx.run_later(at.saturating_duration_since(Instant::now()), Self::on_wakeup)));
    }

    fn on_wakeup(&mut self, ctx: &mut Context<Self>) {
        self.wakeup = None;
        let state = if let Phase::Idle(state) = &mut self.phase { Some(&mut **state) } else { None };
        self.timers.on_wakeup(state, &self.shared.storage.settings, Instant::now());
        self.set_wakeup(ctx);
        self.advance(ctx);
    }

    /// Schedules the next [`Self::poll_peer`] while long polls are parked here.
    ///
    /// The timer also runs while no read is needed, because a disconnect does not wake the actor.
    fn schedule_peer_poll(&mut self, ctx: &mut Context<Self>) {
        let Phase::Idle(state) = &self.phase else { return };
        if self.peer_poll.is_some() || state.long_polls.is_empty() {
            return;
        }
        let settings = &self.shared.storage.settings;
        let interval = Duration::from_millis(state.timing(settings).heartbeat_interval_ms);
        let mut delay = (interval / PEER_POLLS_PER_HEARTBEAT_INTERVAL).min(MAX_PEER_POLL_DELAY);
        if state.cache.valid().is_some_and(|loaded| loaded.group.state == GroupState::Stable) {
            delay *= STABLE_PEER_POLL_FACTOR;
        }
        self.peer_poll = Some(ctx.run_later(delay, Self::poll_peer));
    }

    /// Reads the stored version if a peer's commit could end a long poll (protocol: "Long polling").
    fn poll_peer(&mut self, ctx: &mut Context<Self>) {
        self.peer_poll = None;
        // A running transaction schedules the next poll when it finishes.
        let Phase::Idle(state) = &self.phase else { return };
        let peer_may_commit = state.has_active_peer(&self.shared.storage.settings, Instant::now())
            || state.has_member_without_long_poll();
        if state.long_polls.is_empty() || !peer_may_commit {
            return self.schedule_peer_poll(ctx);
        }
        let store = Arc::clone(&self.shared.storage.store);
        let group = self.group.clone();
        let poll = async move { store.read_version(&group).await };
        self.peer_poll = Some(ctx.spawn(poll.into_actor(self).map(|result, actor, ctx| {
            actor.peer_poll = None;
            if let (Ok(Some(stored)), Phase::Idle(state)) = (result, &actor.phase)
                && state.cache.version().is_some_and(|cached| cached.revision != stored.revision)
            {
                actor.timers.recheck_long_polls();
                actor.advance(ctx);
            } else {
                actor.schedule_peer_poll(ctx);
            }
        })));
    }

    /// Asks the resize watcher to compare the stream's groups: after the first load, when a correction
    /// starts or ends, and while a resize runs (protocol: "Resizing").
    fn watch_stream(&mut self, state: &ActorState) {
        let Some(Loaded { group, .. }) = state.cache.last_seen() else { return };
        let check = StreamCheck::Requested { during_correction: group.metadata_correction.is_some() };
        let previous = std::mem::replace(&mut self.stream_check, check);
        let changed = previous != check;
        // Lost writes can leave the shard fences ahead of the metadata. Outside corrections, the lag
        // sampler checks for that, because a pass for every group would make startup expensive.
        let checks_fences = previous != StreamCheck::NotRequested;
        let may_have_diverged = changed && (checks_fences || self.shared.registry.has_sibling(&self.group));
        if group.active_resharding_id.is_some() || may_have_diverged {
            let prefix = self.group.stream_prefix().to_owned();
            let _ = self.shared.watch_requests.send(WatchStream { prefix, immediately: changed });
        }
    }

    /// Starts the task that the group needs, and cancels one that it no longer needs.
    fn update_task(&mut self, state: &ActorState, ctx: &mut Context<Self>) {
        let needed = state.cache.last_seen().and_then(|seen| Task::needed_by(&seen.group));
        if !needed.as_ref().is_some_and(Task::measures_wait) {
            self.measurement = None;
        }
        if needed.as_ref() == self.task.as_ref().map(|running| &running.task) {
            return;
        }
        if let Some(running) = self.task.take() {
            ctx.cancel_future(running.future);
        }
        let Some(task) = needed else { return };
        let run = {
            let task = task.clone();
            let storage = Arc::clone(&self.shared.storage);
            let group = self.group.clone();
            let handle = self.handle.clone();
            let measurement = if task.measures_wait() {
                Arc::clone(self.measurement.get_or_insert_default())
            } else {
                Arc::default()
            };
            async move { task.run(&storage, &group, &handle, &measurement).await }
        };
        let future = ctx.spawn(run.into_actor(self).map(|(), actor, _| actor.task = None));
        self.task = Some(RunningTask { task, future });
    }
}

impl Actor for GroupActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if self.handle.generation > 0 {
            // The crashed actor's timers are lost. The delay limits the rate of repeated crashes.
            let settings = &self.shared.storage.settings;
            self.timers.force_tick(Instant::now() + settings.tick_interval, settings);
        }
        self.advance(ctx);
    }
}

impl Handler<Wake> for GroupActor {
    type Result = ();

    fn handle(&mut self, _: Wake, ctx: &mut Self::Context) {
        self.advance(ctx);
    }
}

impl Drop for GroupActor {
    // Unlike `Actor::stopped`, this also runs after a panic.
    fn drop(&mut self) {
        self.shared.supervisor.do_send(ActorEnded {
            group: self.group.clone(),
            generation: self.handle.generation,
            _shutdown_guard: self.shutdown_guard.clone(),
        });
    }
}
