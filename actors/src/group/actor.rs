//! The actor of one group: it takes what waits, runs one turn at a time, and ticks when something is due.
//!
//! A turn is a future of the actor and owns the memory while it runs, so there is never a second one. The
//! actor itself stays free meanwhile: no `ctx.wait`, no `AtomicResponse`, which would stop timers and
//! messages until Redis answers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message, SpawnHandle,
    WrapFuture,
};
use rsc_core::{Command, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupState;
use rsc_store::MutexTokens;

use crate::error::{CoordinatorError, TxnError};
use crate::group::grace::ExpiryGrace;
use crate::group::state::ActorState;
use crate::group::txn;
use crate::group::txn::{After, DELETED, Ended, MAX_BATCH_SIZE};
use crate::handle::inbox::{CloseReason, Envelope, Inbox, Work};
use crate::handle::status::StatusCell;
use crate::runtime::shutdown::Running;
use crate::services::Services;
use crate::storage::provision;
use crate::supervisor::actor::EndNotice;

/// Turns in a row that may find the mutex held by another before that says something about the group.
const BUSY_TURNS_BORNE: u32 = 2;
/// How often an instance looks at the record while heartbeats wait, another one writes it, and shards change hands.
const LOOKS_PER_INTERVAL: u32 = 60;
const LONGEST_LOOK_PAUSE: Duration = Duration::from_millis(50);
/// So many times as long it waits between looks at a group that is stable.
const PATIENCE_WITH_A_STABLE_GROUP: u32 = 5;
/// One instant of Redis time comes out a little differently on our clock after each turn; that is worth no new timer.
const SAME_DEADLINE: Duration = Duration::from_millis(5);
/// The longest pause between two attempts at provisioning.
const LONGEST_PROVISIONING_PAUSE: Duration = Duration::from_secs(30);

/// Something waits in the inbox, or the gate has closed.
#[derive(Message)]
#[rtype(result = "()")]
pub(crate) struct Wake;

/// One group's actor.
pub(crate) struct GroupActor {
    services: Arc<Services>,
    group: GroupKey,
    worker: usize,
    inbox: Arc<Inbox>,
    status: Arc<StatusCell>,
    /// `None` while a turn owns it. On the heap, because it goes to and fro.
    memory: Option<Box<ActorState>>,
    /// Commands that made the state machine panic together: each gets a turn of its own.
    one_by_one: std::collections::VecDeque<Envelope>,
    /// Turns in a row that could not take the mutex.
    busy_turns: u32,
    /// With when it is due.
    timer: Option<(SpawnHandle, Instant)>,
    /// It was set for a lease that may have been renewed since.
    timer_may_be_early: bool,
    /// Ends the waiting of heartbeats.
    waits_timer: Option<SpawnHandle>,
    /// Heartbeats have waited long enough, or another instance has recorded what they may wait for.
    waits_due: bool,
    /// A look at what other instances record is planned, or under way.
    looks: bool,
    /// Time alone has work to do.
    tick_due: bool,
    last_tick: Option<Instant>,
    provisioning: Provisioning,
    /// Whether a correction round was on when the stream's groups were last compared.
    compared_in_round: Option<bool>,
    _end_notice: EndNotice,
    _running: Running,
}

/// How far this instance is with creating the streams of a group whose creation was cut short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Provisioning {
    NotNeeded,
    UnderWay,
    /// Streams exist; the next turn records it.
    Done,
    /// Failed that many times in a row; a timer will try again.
    Failed(u32),
}

impl GroupActor {
    /// Starts an actor on one of the arbiters; callable from any thread.
    pub(crate) fn start_on(
        services: Arc<Services>,
        group: GroupKey,
        inbox: Arc<Inbox>,
        status: Arc<StatusCell>,
        worker: usize,
        generation: u64,
    ) -> Addr<Self> {
        let arbiter = services.arbiters.arbiter(worker);
        let running = services.shutdown.count();
        GroupActor::start_in_arbiter(&arbiter, move |_| {
            let watch = ExpiryGrace::new(services.lease(), Instant::now());
            let mut stats = status.stats();
            stats.expiry_resumes_at = Some(watch.expiry_resumes_at());
            stats.started = Some(Instant::now());
            drop(stats);
            GroupActor {
                _end_notice: EndNotice::new(&services, group.clone(), generation),
                memory: Some(Box::new(ActorState::new(
                    watch,
                    MutexTokens::new(&services.settings.instance_id),
                ))),
                one_by_one: std::collections::VecDeque::new(),
                busy_turns: 0,
                timer: None,
                timer_may_be_early: false,
                waits_timer: None,
                waits_due: false,
                looks: false,
                tick_due: false,
                last_tick: None,
                provisioning: Provisioning::NotNeeded,
                compared_in_round: None,
                _running: running,
                services,
                group,
                worker,
                inbox,
                status,
            }
        })
    }

    /// Begins the next turn, if none runs and there is a reason. The order is the point: what is left from
    /// before and the closed gate go ahead of new requests.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        if self.memory.is_none() {
            return;
        }
        // First: who closes the gate nudges afterwards.
        let is_nudged = self.inbox.take_tick_request();
        if self.services.shutdown.is_terminating() {
            return self.end(CloseReason::Terminating, ctx);
        }
        if is_nudged {
            self.timer_may_be_early = false;
            self.arm_timer(Instant::now(), ctx);
        }
        let is_alone = !self.one_by_one.is_empty() || self.provisioning == Provisioning::Done;
        let Some(work) = self.next_work() else { return };
        #[cfg(test)]
        self.services.hooks.before_txn(&work);
        let Some(mut memory) = self.memory.take() else { return };
        let mut stats = self.status.stats();
        stats.in_txn = true;
        if let Some((at, version)) = stats.last_polled.take() {
            memory.watch.on_polled(at, &version);
        }
        drop(stats);
        self.waits_due = false;
        memory.waits.mark_due(Instant::now());
        let (services, group) = (Arc::clone(&self.services), self.group.clone());
        let inbox = (!is_alone).then(|| Arc::clone(&self.inbox));
        let turn = txn::run(services, group, self.worker, memory, work, inbox);
        ctx.spawn(turn.into_actor(self).map(|ended, actor, ctx| actor.turn_ended(ended, ctx)));
    }

    fn next_work(&mut self) -> Option<Work> {
        if let Some(envelope) = self.one_by_one.pop_front() {
            return Some(Work::Batch(vec![envelope]));
        }
        if self.provisioning == Provisioning::Done {
            return Some(Work::internal(Command::Provisioned));
        }
        if let Some(due) = self.memory.as_mut().and_then(|memory| memory.suspicions.take_due()) {
            return Some(Work::internal(Command::Warn(due)));
        }
        let work = self.inbox.take(MAX_BATCH_SIZE);
        if work.is_none() && (self.tick_due || self.waits_due) {
            return Some(Work::Batch(Vec::new()));
        }
        work
    }

    /// Completion of a turn: remember, answer, go on.
    fn turn_ended(&mut self, ended: Ended, ctx: &mut Context<Self>) {
        let Ended { mut memory, after, replies, tally, batch, took } = ended;
        let now = Instant::now();
        let was_tick = std::mem::take(&mut self.tick_due);
        if was_tick {
            self.last_tick = Some(now);
        }
        self.note(&memory, &after, tally, batch, took, was_tick);
        let mut deadline = self.next_deadline(&mut memory, &after, now);
        self.timer_may_be_early =
            matches!(after, After::Continue) && !memory.may_hold_mutex && memory.lost_writes.is_none();
        if memory.may_hold_mutex {
            // Others wait for it, and only this actor can free it before its time is over.
            let soon = now + self.services.settings.tick_interval;
            deadline = Some(deadline.map_or(soon, |deadline| deadline.min(soon)));
        }
        let to_provision = memory.last_seen().filter(|seen| seen.group.provisioning_pending);
        let to_provision = to_provision.map(|seen| seen.group.read_set().to_set());
        self.provisioning = match self.provisioning {
            Provisioning::UnderWay => Provisioning::UnderWay,
            // Could not be recorded; not at once again.
            Provisioning::Done if matches!(after, After::Failed(_)) => Provisioning::Failed(1),
            other if to_provision.is_some() => other,
            _ => Provisioning::NotNeeded,
        };
        self.watch_stream(&memory);
        self.set_waits_timer(memory.waits.next_deadline(), ctx);
        self.memory = Some(memory);
        self.look_at_others(ctx);
        if matches!(after, After::Deleted) {
            // Before the answer leaves: what is asked after it belongs to whatever is created then.
            self.end(CloseReason::GroupAbsent, ctx);
        }
        for (envelope, reply) in replies {
            envelope.respond(reply);
        }
        match after {
            After::Deleted => return,
            // What has come meanwhile may be about a group created anew: it gets a look of its own.
            After::Gone(reason) if self.one_by_one.is_empty() && self.inbox.close_if_empty() => {
                tracing::info!(group = %self.group, reason, "let go of the group");
                return self.end(CloseReason::GroupAbsent, ctx);
            }
            After::OneByOne(requests) => self.one_by_one.extend(requests),
            After::Gone(_) | After::Continue | After::Failed(_) => {}
        }
        if let Some(shards) = to_provision {
            self.provision(shards, ctx);
        }
        self.set_timer(deadline, ctx);
        self.advance(ctx);
    }

    fn note(
        &mut self,
        memory: &ActorState,
        after: &After,
        tally: txn::TxnStats,
        batch: usize,
        took: Duration,
        was_tick: bool,
    ) {
        self.busy_turns = match after {
            After::Failed(TxnError::Busy) => self.busy_turns.saturating_add(1),
            _ => 0,
        };
        let mut news = None;
        let mut stats = self.status.stats();
        stats.in_txn = false;
        stats.exists = memory.exists;
        stats.version = memory.version().cloned();
        let live = memory.known.as_ref().map(|known| known.group.live_members().next().is_some());
        stats.redis_behind_ms = memory.redis_is_behind;
        stats.has_members = live.unwrap_or(stats.has_members);
        stats.metadata_version = memory.known.as_ref().map(|known| known.group.metadata_version);
        stats.last_txn_duration = Some(took);
        stats.last_batch_size = Some(batch);
        stats.txns += 1;
        stats.conflicts += tally.conflicts;
        stats.unknown_outcomes += tally.unknowns;
        stats.expiry_resumes_at = Some(memory.watch.expiry_resumes_at());
        let redis_now = memory.redis_now();
        stats.last_txn_at = redis_now.or(stats.last_txn_at);
        if was_tick {
            stats.last_tick_at = redis_now.or(stats.last_tick_at);
        }
        stats.last_commit_at = tally.committed_at.or(stats.last_commit_at);
        match after {
            After::Continue | After::Deleted | After::Gone(_) => stats.error = None,
            After::Failed(TxnError::Busy) if self.busy_turns <= BUSY_TURNS_BORNE => {}
            After::Failed(failure) => {
                let health = failure.health(&self.group);
                let known = stats.error.as_ref().map(|health| health.code);
                let code = health.as_ref().map(|health| health.code).filter(|code| known != Some(*code));
                news = code.map(|code| (code, failure));
                stats.error = health.or(stats.error.take());
                stats.error_at = Some(Instant::now());
            }
            After::OneByOne(_) => {}
        }
        drop(stats);
        if let Some((code, failure)) = news {
            // Told once; what the store said is for the log alone.
            tracing::warn!(group = %self.group, code = code.as_str(), cause = ?failure, "the group cannot work");
        }
    }

    /// When time alone will have work to do: the earliest deadline of the record, or another attempt after a
    /// turn that failed while there was something to do. `None`: never, an idle group costs Redis nothing.
    fn next_deadline(&self, memory: &mut ActorState, after: &After, now: Instant) -> Option<Instant> {
        let retry_later = now + (self.services.lease() / 8).max(self.services.settings.tick_interval);
        match after {
            After::Failed(TxnError::Missing | TxnError::Corrupt(_)) => None,
            // Redis lost writes, and no turn has recorded it yet: whoever else loads the group cannot know.
            After::Continue if memory.lost_writes.is_some() => Some(now),
            After::Failed(_) if memory.lost_writes.is_some() => Some(retry_later),
            After::Failed(_) => {
                // Never seen: there may be members to expire, or a creation to complete.
                let Some(seen) = memory.last_seen() else { return Some(retry_later) };
                seen.group.next_deadline(&self.services.settings.timing)?;
                Some(retry_later)
            }
            After::Continue | After::Deleted | After::Gone(_) | After::OneByOne(_) => {
                let timing = &self.services.settings.timing;
                let deadline = memory.next_deadline(timing)?;
                Some(memory.instant_of(deadline)?.max(memory.watch.expiry_resumes_at()))
            }
        }
    }

    /// One timer, set by each turn.
    fn set_timer(&mut self, deadline: Option<Instant>, ctx: &mut Context<Self>) {
        if let Some(deadline) = deadline {
            self.arm_timer(deadline, ctx);
        } else if let Some((timer, _)) = self.timer.take() {
            ctx.cancel_future(timer);
        }
    }

    /// Ticks at `deadline`, but not before a tick interval has passed since the last tick.
    fn arm_timer(&mut self, deadline: Instant, ctx: &mut Context<Self>) {
        let not_before = self.last_tick.map(|last| last + self.services.settings.tick_interval);
        let at = not_before.map_or(deadline, |not_before| deadline.max(not_before));
        if self.timer.is_some_and(|(_, due)| at <= due && due <= at + SAME_DEADLINE) {
            return;
        }
        if let Some((timer, _)) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        let timer = ctx.run_later(at.saturating_duration_since(Instant::now()), |actor, ctx| {
            actor.timer = None;
            if let Some(deadline) = actor.is_early() {
                return actor.arm_timer(deadline, ctx);
            }
            actor.tick_due = true;
            actor.advance(ctx);
        });
        self.timer = Some((timer, at));
    }

    /// Whether leases have been renewed since the timer was set, so that nothing is due yet; when something will be.
    fn is_early(&mut self) -> Option<Instant> {
        let memory = self.memory.as_mut().filter(|_| self.timer_may_be_early)?;
        let until = memory.quiet_until.take()?;
        let deadline = memory.next_deadline(&self.services.settings.timing).filter(|next| *next > until)?;
        memory.instant_of(deadline).filter(|deadline| *deadline > Instant::now())
    }

    /// Wakes the actor when the next heartbeat has waited long enough.
    fn set_waits_timer(&mut self, end: Option<Instant>, ctx: &mut Context<Self>) {
        if let Some(timer) = self.waits_timer.take() {
            ctx.cancel_future(timer);
        }
        self.waits_timer = end.map(|end| {
            ctx.run_later(end.saturating_duration_since(Instant::now()), |actor, ctx| {
                actor.waits_timer = None;
                actor.waits_due = true;
                actor.advance(ctx);
            })
        });
    }

    /// While heartbeats wait here and another instance works on the group, its record is looked at: what lets them go may be
    /// recorded there.
    fn look_at_others(&mut self, ctx: &mut Context<Self>) {
        let Some(memory) = &self.memory else { return };
        let others_work = memory.others_work(self.services.lease());
        if self.looks || memory.waits.is_empty() || !others_work {
            return;
        }
        self.looks = true;
        let interval = Duration::from_millis(self.services.settings.timing.heartbeat_interval_ms);
        let is_stable = memory.known.as_ref().is_some_and(|known| known.group.state == GroupState::Stable);
        let patience = if is_stable { PATIENCE_WITH_A_STABLE_GROUP } else { 1 };
        let pause = (interval / LOOKS_PER_INTERVAL).min(LONGEST_LOOK_PAUSE) * patience;
        let (services, group) = (Arc::clone(&self.services), self.group.clone());
        let look = async move {
            tokio::time::sleep(pause).await;
            services.store.read_version(&group).await
        };
        ctx.spawn(look.into_actor(self).map(|found, actor, ctx| {
            actor.looks = false;
            let known = actor.memory.as_deref().and_then(ActorState::version).map(|version| version.revision);
            match found {
                Ok(Some(version)) if known.is_some_and(|known| known != version.revision) => {
                    actor.waits_due = true;
                    actor.advance(ctx);
                }
                _ => actor.look_at_others(ctx),
            }
        }));
    }

    /// Migrations and counts are compared across the prefix when an actor starts, when a correction round begins or
    /// ends, and while a migration runs (protocol 6).
    fn watch_stream(&mut self, memory: &ActorState) {
        let Some(seen) = memory.last_seen() else { return };
        let (runs, in_round) =
            (seen.group.active_resharding_id.is_some(), seen.group.metadata_correction.is_some());
        let changed = self.compared_in_round != Some(in_round);
        self.compared_in_round = Some(in_round);
        let prefix = self.group.stream_prefix();
        // A group that is alone can differ from nobody.
        if runs || (changed && self.services.registry.has_sibling(&self.group)) {
            self.services.resharding.watch(&self.services, prefix, changed);
        }
    }

    /// Creates the streams of a group whose creation was cut short. Any instance may; doing it twice is fine.
    fn provision(&mut self, shards: ShardSet, ctx: &mut Context<Self>) {
        let failures = match self.provisioning {
            Provisioning::UnderWay | Provisioning::Done => return,
            Provisioning::NotNeeded => 0,
            Provisioning::Failed(failures) => failures,
        };
        self.provisioning = Provisioning::UnderWay;
        let pause = match failures {
            0 => Duration::ZERO,
            _ => (self.services.settings.tick_interval * 2_u32.saturating_pow(failures.min(16)))
                .min(LONGEST_PROVISIONING_PAUSE),
        };
        let (services, group) = (Arc::clone(&self.services), self.group.clone());
        let todo = shards.clone();
        tracing::info!(%group, shards = shards.len(), "resuming the creation of the group's streams");
        let work = async move {
            tokio::time::sleep(pause).await;
            provision::provision(&services, &group, &todo).await
        };
        ctx.spawn(work.into_actor(self).map(move |result, actor, ctx| match result {
            Ok(()) => {
                actor.provisioning = Provisioning::Done;
                actor.advance(ctx);
            }
            Err(error) => {
                actor.status.stats().error = Some(error);
                actor.provisioning = Provisioning::Failed(failures + 1);
                actor.provision(shards, ctx);
            }
        }));
    }

    /// The actor's end: nothing is queued any more, what waits is answered, the registry forgets it.
    fn end(&mut self, why: CloseReason, ctx: &mut Context<Self>) {
        let mut rest: Vec<Envelope> = self.one_by_one.drain(..).collect();
        rest.extend(self.inbox.close(why));
        rest.extend(self.memory.iter_mut().flat_map(|memory| memory.waits.take_all()));
        self.services.registry.remove(&self.group, &self.inbox);
        for envelope in rest {
            let reply = match why {
                CloseReason::Terminating => Err(CoordinatorError::terminating()),
                CloseReason::GroupAbsent => {
                    let timing = &self.services.settings.timing;
                    TxnError::NoGroup(DELETED).answer(&envelope.request, &self.group, timing)
                }
            };
            envelope.respond(reply);
        }
        ctx.stop();
    }
}

impl Actor for GroupActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.advance(ctx);
    }
}

impl Handler<Wake> for GroupActor {
    type Result = ();

    fn handle(&mut self, _: Wake, ctx: &mut Self::Context) {
        self.advance(ctx);
    }
}

impl std::fmt::Debug for GroupActor {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("GroupActor").field("group", &self.group).finish_non_exhaustive()
    }
}
