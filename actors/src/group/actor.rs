//! The group actor: runs one transaction at a time and schedules maintenance ticks.
//!
//! A transaction is a spawned future that owns the [`ActorState`], so two cannot overlap. Unlike
//! `ctx.wait` or `AtomicResponse`, this keeps timers and messages running while Redis is slow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, SpawnHandle, WrapFuture};
use rsc_core::{Command, Loaded, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupState;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::state::{ActorState, MutexState};
use super::timer::Timer;
use super::txn::{self, TxnOutcome, TxnReport, TxnStats};
use crate::config::MAX_BATCH_SIZE;
use crate::error::{Absence, CoordinatorError, TxnError};
use crate::handle::inbox::{CloseReason, Wake, Work};
use crate::handle::registry::GroupHandle;
use crate::message::{ActorEnded, Envelope, WatchStream};
use crate::services::Services;
use crate::storage::provision::provision;

/// The group is reported as unhealthy after more consecutive lock timeouts than this.
const MAX_LOCK_TIMEOUTS: u32 = 2;
const PEER_POLLS_PER_HEARTBEAT_INTERVAL: u32 = 60;
const MAX_PEER_POLL_DELAY: Duration = Duration::from_millis(50);
/// Multiplies the peer poll delay while no rebalance is in progress.
const STABLE_PEER_POLL_FACTOR: u32 = 5;
/// Absorbs jitter in converting Redis time to local time, so the tick timer is rarely replaced.
const TICK_SLACK: Duration = Duration::from_millis(5);
const MAX_PROVISIONING_DELAY: Duration = Duration::from_secs(30);

pub(crate) struct GroupActor {
    services: Arc<Services>,
    group: GroupKey,
    handle: GroupHandle,
    phase: Phase,
    /// Requests from a batch that made the engine panic. Each is retried in its own transaction.
    isolated: VecDeque<Envelope>,
    tick_timer: Timer,
    tick_reason: TickReason,
    last_tick: Option<Instant>,
    /// Due when a long poll times out, or when a peer's commit may have ended one.
    long_poll_timer: Timer,
    peer_poll: Option<SpawnHandle>,
    provisioning: Provisioning,
    stream_check: StreamCheck,
    consecutive_lock_timeouts: u32,
    _shutdown_guard: TaskTrackerToken,
}

enum Phase {
    Idle(Box<ActorState>),
    /// A running transaction owns the state.
    InTxn,
}

/// The reason why the tick timer was last scheduled.
#[derive(Clone, Copy)]
enum TickReason {
    /// A deadline in the metadata. The tick is postponed if lease renewals have moved it.
    Deadline,
    /// An explicit request or a recovery. The tick always runs.
    Forced,
}

/// The progress of completing an interrupted group creation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provisioning {
    Idle,
    /// The streams are being created, with retries.
    Running,
    /// The streams exist, and the next transaction commits that.
    ReadyToCommit,
}

/// The actor's last request to compare its group with the other groups of the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamCheck {
    NotRequested,
    Requested { during_correction: bool },
}

impl GroupActor {
    /// Starts an actor on the handle's arbiter and attaches it to the handle's inbox.
    pub(crate) fn spawn(services: Arc<Services>, group: GroupKey, handle: GroupHandle) {
        let arbiter = services.runtime.arbiters.arbiter(handle.worker);
        let shutdown_guard = services.runtime.shutdown.guard();
        let inbox = Arc::clone(&handle.inbox);
        let address = Self::start_in_arbiter(&arbiter, move |_| {
            let state = Box::new(ActorState::new(&services.settings));
            let mut stats = handle.status.stats();
            stats.expiry_resumes_at = Some(state.grace.expiry_resumes_at());
            stats.started = Some(Instant::now());
            drop(stats);
            Self {
                services,
                group,
                handle,
                phase: Phase::Idle(state),
                isolated: VecDeque::new(),
                tick_timer: Timer::Off,
                tick_reason: TickReason::Forced,
                last_tick: None,
                long_poll_timer: Timer::Off,
                peer_poll: None,
                provisioning: Provisioning::Idle,
                stream_check: StreamCheck::NotRequested,
                consecutive_lock_timeouts: 0,
                _shutdown_guard: shutdown_guard,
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
        if self.services.runtime.shutdown.is_terminating() {
            return self.close(&mut state, CloseReason::Terminating, ctx);
        }
        if tick_requested {
            self.schedule_tick(Instant::now(), TickReason::Forced, ctx);
        }
        match self.next_work(&mut state) {
            Some(work) => self.start_txn(state, work, ctx),
            None => self.phase = Phase::Idle(state),
        }
    }

    /// Picks the next work. Internal work comes first so that a busy inbox cannot starve it.
    fn next_work(&mut self, state: &mut ActorState) -> Option<Work> {
        if let Some(envelope) = self.isolated.pop_front() {
            return Some(Work::Single(envelope));
        }
        if self.provisioning == Provisioning::ReadyToCommit {
            return Some(Work::Single(Envelope::internal(Command::Provisioned)));
        }
        if let Some(warnings) = state.anomalies.take_due() {
            return Some(Work::Batch(vec![Envelope::internal(Command::Warn(warnings))]));
        }
        let timer_due = self.tick_timer.is_due() || self.long_poll_timer.is_due();
        self.handle.inbox.take(MAX_BATCH_SIZE).or_else(|| timer_due.then(|| Work::Batch(Vec::new())))
    }

    fn start_txn(&mut self, mut state: Box<ActorState>, work: Work, ctx: &mut Context<Self>) {
        #[cfg(test)]
        self.services.hooks.before_txn(&work);
        let mut stats = self.handle.status.stats();
        stats.in_txn = true;
        if let Some((at, version)) = stats.last_polled.take() {
            state.grace.on_polled(at, &version);
        }
        drop(stats);
        self.long_poll_timer.take_due();
        state.long_polls.mark_due(Instant::now());
        let (services, group, handle) = (Arc::clone(&self.services), self.group.clone(), self.handle.clone());
        let txn = async move {
            let report = txn::run(&services, &group, &handle, &mut state, work).await;
            (state, report)
        };
        ctx.spawn(
            txn.into_actor(self).map(|(state, report), actor, ctx| actor.finish_txn(state, report, ctx)),
        );
    }

    /// Sends the transaction's replies, then stops the actor or schedules further work.
    fn finish_txn(&mut self, mut state: Box<ActorState>, report: TxnReport, ctx: &mut Context<Self>) {
        let TxnReport { outcome, replies, stats } = report;
        // Every transaction runs maintenance, so any of them satisfies a due tick.
        let was_tick = self.tick_timer.take_due();
        if was_tick {
            self.last_tick = Some(Instant::now());
        }
        self.publish_health(&outcome);
        self.publish_stats(&state, &stats, was_tick);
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
        self.resume_provisioning(&state, error.is_some(), ctx);
        self.reset_timers(&mut state, error.as_ref(), ctx);
        self.phase = Phase::Idle(state);
        self.poll_peer(ctx);
        self.advance(ctx);
    }

    /// Closes the inbox, fails all outstanding requests and stops the actor.
    fn close(&mut self, state: &mut ActorState, reason: CloseReason, ctx: &mut Context<Self>) {
        let queued = self.handle.inbox.close(reason);
        self.services.registry.remove(&self.group, &self.handle.inbox);
        let (deleted, timing) = (TxnError::Absent(Absence::Deleted), &self.services.settings.timing);
        for envelope in self.isolated.drain(..).chain(queued).chain(state.long_polls.take_all()) {
            let reply = match reason {
                CloseReason::Terminating => Err(CoordinatorError::terminating()),
                CloseReason::GroupAbsent => envelope.request.error_reply(&deleted, &self.group, timing),
            };
            envelope.respond(reply);
        }
        ctx.stop();
    }

    fn publish_stats(&self, state: &ActorState, txn: &TxnStats, was_tick: bool) {
        let group = state.cache.valid().map(|loaded| &loaded.group);
        let now = state.clock.now();
        let mut stats = self.handle.status.stats();
        stats.in_txn = false;
        stats.exists = state.cache.last_seen().is_some();
        stats.version = state.cache.version().cloned();
        stats.metadata_version = group.map(|group| group.metadata_version);
        stats.has_members = group.map_or(stats.has_members, |group| group.live_members().next().is_some());
        stats.redis_behind_ms = state.clock.behind_ms;
        stats.expiry_resumes_at = Some(state.grace.expiry_resumes_at());
        stats.txns += 1;
        stats.conflicts += txn.conflicts;
        stats.unknown_outcomes += txn.unknown_outcomes;
        stats.last_txn_duration = Some(txn.duration);
        stats.last_batch_size = Some(txn.batch_size);
        stats.last_txn_at = now.or(stats.last_txn_at);
        stats.last_tick_at = now.filter(|_| was_tick).or(stats.last_tick_at);
        stats.last_commit_at = txn.committed_at.or(stats.last_commit_at);
    }

    fn publish_health(&mut self, outcome: &TxnOutcome) {
        self.consecutive_lock_timeouts = match outcome {
            TxnOutcome::Failed(TxnError::LockTimeout) => self.consecutive_lock_timeouts.saturating_add(1),
            _ => 0,
        };
        let mut stats = self.handle.status.stats();
        match outcome {
            TxnOutcome::Completed | TxnOutcome::Deleted | TxnOutcome::Absent(_) => stats.error = None,
            TxnOutcome::RetryIndividually(_) => {}
            TxnOutcome::Failed(TxnError::LockTimeout)
                if self.consecutive_lock_timeouts <= MAX_LOCK_TIMEOUTS => {}
            TxnOutcome::Failed(cause) => {
                stats.error_at = Some(Instant::now());
                let Some(error) = cause.to_health_error(&self.group) else { return };
                let code = error.code;
                let previous = stats.error.replace(error);
                drop(stats);
                if previous.is_none_or(|previous| previous.code != code) {
                    tracing::warn!(group = %self.group, code = code.as_str(), ?cause, "group is unhealthy");
                }
            }
        }
    }

    /// Reschedules both timers. `error` is set if the last transaction failed.
    fn reset_timers(&mut self, state: &mut ActorState, error: Option<&TxnError>, ctx: &mut Context<Self>) {
        // Only this actor can release a leaked mutex before it expires.
        let unlock_at = matches!(state.mutex, MutexState::MaybeHeld)
            .then(|| Instant::now() + self.services.settings.tick_interval);
        match self.next_tick(state, error).into_iter().chain(unlock_at).min() {
            Some(at) if error.is_some() || state.needs_recovery() => {
                self.schedule_tick(at, TickReason::Forced, ctx)
            }
            Some(at) => self.schedule_tick(at, TickReason::Deadline, ctx),
            None => self.tick_timer.cancel(ctx),
        }
        match state.long_polls.next_deadline() {
            Some(at) => self.long_poll_timer.schedule(at, Duration::ZERO, ctx, Self::on_long_polls_due),
            None => self.long_poll_timer.cancel(ctx),
        }
    }

    /// Returns when maintenance is next needed. `None` means never: idle groups cost Redis nothing.
    fn next_tick(&self, state: &mut ActorState, error: Option<&TxnError>) -> Option<Instant> {
        let settings = &self.services.settings;
        match error {
            // These need an operator.
            Some(TxnError::Missing | TxnError::Corrupt(_)) => None,
            Some(_) => {
                let has_deadline = |seen: &Loaded| seen.group.next_deadline(&settings.timing).is_some();
                let may_have_work =
                    state.lost_version.is_some() || state.cache.last_seen().is_none_or(has_deadline);
                may_have_work.then(|| Instant::now() + (settings.lease() / 8).max(settings.tick_interval))
            }
            // Peers cannot know about the loss until this actor starts the correction.
            None if state.lost_version.is_some() => Some(Instant::now()),
            None => {
                let deadline =
                    state.cache.valid_mut()?.next_deadline(state.clock.now()?, &settings.timing)?;
                Some(state.clock.instant_of(deadline)?.max(state.grace.expiry_resumes_at()))
            }
        }
    }

    /// Schedules a tick at `at`, but no sooner than one tick interval after the previous one.
    fn schedule_tick(&mut self, at: Instant, reason: TickReason, ctx: &mut Context<Self>) {
        let at = self.last_tick.map_or(at, |last| at.max(last + self.services.settings.tick_interval));
        self.tick_reason = reason;
        self.tick_timer.schedule(at, TICK_SLACK, ctx, Self::on_tick_timer);
    }

    fn on_tick_timer(&mut self, ctx: &mut Context<Self>) {
        if let Some(at) = self.postponed_tick() {
            self.tick_timer = Timer::Off;
            self.schedule_tick(at, TickReason::Deadline, ctx);
        } else {
            self.tick_timer = Timer::Due;
            self.advance(ctx);
        }
    }

    fn postponed_tick(&mut self) -> Option<Instant> {
        let (Phase::Idle(state), TickReason::Deadline) = (&mut self.phase, self.tick_reason) else {
            return None;
        };
        let deadline = state.cache.valid_mut()?.postponed_deadline(&self.services.settings.timing)?;
        state.clock.instant_of(deadline).filter(|at| *at > Instant::now())
    }

    fn on_long_polls_due(&mut self, ctx: &mut Context<Self>) {
        self.long_poll_timer = Timer::Due;
        self.advance(ctx);
    }

    /// Polls the stored version while a peer's commit could end a long poll that is parked here.
    fn poll_peer(&mut self, ctx: &mut Context<Self>) {
        let (Phase::Idle(state), None) = (&self.phase, self.peer_poll) else { return };
        let settings = &self.services.settings;
        if state.long_polls.is_empty() || !state.has_active_peer(settings.lease()) {
            return;
        }
        let interval = Duration::from_millis(settings.timing.heartbeat_interval_ms);
        let mut delay = (interval / PEER_POLLS_PER_HEARTBEAT_INTERVAL).min(MAX_PEER_POLL_DELAY);
        if state.cache.valid().is_some_and(|loaded| loaded.group.state == GroupState::Stable) {
            delay *= STABLE_PEER_POLL_FACTOR;
        }
        let (store, group) = (Arc::clone(&self.services.store), self.group.clone());
        let poll = async move {
            tokio::time::sleep(delay).await;
            store.read_version(&group).await
        };
        self.peer_poll = Some(ctx.spawn(poll.into_actor(self).map(|result, actor, ctx| {
            actor.peer_poll = None;
            if let (Ok(Some(stored)), Phase::Idle(state)) = (result, &actor.phase)
                && state.cache.version().is_some_and(|cached| cached.revision != stored.revision)
            {
                actor.long_poll_timer.cancel(ctx);
                actor.on_long_polls_due(ctx);
            } else {
                actor.poll_peer(ctx);
            }
        })));
    }

    /// Asks the resharder to compare the stream's groups: after the first load, when a correction
    /// starts or ends, and while a migration runs (protocol: "Resharding").
    fn watch_stream(&mut self, state: &ActorState) {
        let Some(Loaded { group, .. }) = state.cache.last_seen() else { return };
        let check = StreamCheck::Requested { during_correction: group.metadata_correction.is_some() };
        let changed = std::mem::replace(&mut self.stream_check, check) != check;
        if group.active_resharding_id.is_some()
            || (changed && self.services.registry.has_sibling(&self.group))
        {
            let prefix = self.group.stream_prefix().to_owned();
            let _ = self.services.resharder.send(WatchStream { prefix, immediately: changed });
        }
    }

    /// Completes an interrupted creation. Provisioning is idempotent, so peers may do the same.
    fn resume_provisioning(&mut self, state: &ActorState, txn_failed: bool, ctx: &mut Context<Self>) {
        let pending = state.cache.last_seen().filter(|seen| seen.group.provisioning_pending);
        match (self.provisioning, pending.map(|seen| seen.group.read_set().to_set())) {
            (Provisioning::Running, _) => {}
            (_, None) => self.provisioning = Provisioning::Idle,
            (Provisioning::Idle, Some(shards)) => self.provision(shards, 0, ctx),
            // Start over with a delay rather than retry the commit in a tight loop.
            (Provisioning::ReadyToCommit, Some(shards)) if txn_failed => self.provision(shards, 1, ctx),
            (Provisioning::ReadyToCommit, Some(_)) => {}
        }
    }

    fn provision(&mut self, shards: ShardSet, failures: u32, ctx: &mut Context<Self>) {
        self.provisioning = Provisioning::Running;
        let (services, group) = (Arc::clone(&self.services), self.group.clone());
        tracing::info!(%group, shards = shards.len(), "resuming the creation of the group's streams");
        let attempt = async move {
            if failures > 0 {
                let delay = services.settings.tick_interval * 2_u32.pow(failures.min(16));
                tokio::time::sleep(delay.min(MAX_PROVISIONING_DELAY)).await;
            }
            (provision(&services, &group, &shards).await, shards)
        };
        ctx.spawn(attempt.into_actor(self).map(move |(result, shards), actor, ctx| match result {
            Ok(()) => {
                actor.provisioning = Provisioning::ReadyToCommit;
                actor.advance(ctx);
            }
            Err(error) => {
                actor.handle.status.stats().error = Some(error);
                actor.provision(shards, failures + 1, ctx);
            }
        }));
    }
}

impl Actor for GroupActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if self.handle.generation > 0 {
            // The crashed actor's timers are lost. The delay limits the rate of repeated crashes.
            self.schedule_tick(
                Instant::now() + self.services.settings.tick_interval,
                TickReason::Forced,
                ctx,
            );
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
        if let Some(supervisor) = self.services.supervisor.get() {
            supervisor.do_send(ActorEnded { group: self.group.clone(), generation: self.handle.generation });
        }
    }
}
