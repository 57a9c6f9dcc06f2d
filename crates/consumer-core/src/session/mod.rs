//! The member's ownership of one shard, from the grant until it is released or lost.
//!
//! A session has several tasks, each a small state machine with at most one request in flight. After every
//! event that concerns the session, [`Session::advance`] lets each of them start whatever is due. So no
//! task has to wake another.
//!
//! Each module imports only from those below it:
//!
//! | Module | Task |
//! | --- | --- |
//! | [`table`], [`status`] | Keep and describe a consumer's sessions |
//! | [`drain`] | Prepares the release of a revoked shard |
//! | [`handoff`] | Looks after the calls that go on afterwards |
//! | [`reporter`] | Tells operators about blocked keys, and follows their requests |
//! | [`reader`], [`takeover`], [`sweep`], [`retained`] | Fill the buffer |
//! | [`epochs`] | Finds the epoch that a message waits for, and checks that the message still exists |
//! | [`first_pass`] | Lets batches per key wait for a new owner's first reads |
//! | [`skipper`] | Dead-letters or discards the messages that an operator has skipped |
//! | [`fetcher`] | Loads parked messages again |
//! | [`claim`] | Finds and claims pending messages for the reader, the skipper and the fetcher |
//! | [`lookup`] | Finds out whether a message is still pending, and if not, why |
//! | [`completion`] | Stores a dead letter, or the end of a suspect's attempt |
//! | [`dead_letters`] | Stores dead letters for the skipper and the completions |
//! | [`acks`] | Acknowledges finished messages |
//! | [`fence`] | Sends the requests that only the shard's owner may send |
//! | [`context`], [`key_list`], [`failed_keys`], [`fence_entry`] | Hold the state that the tasks share |

mod acks;
mod claim;
mod completion;
mod context;
mod dead_letters;
mod drain;
mod epochs;
mod failed_keys;
mod fence;
mod fence_entry;
mod fetcher;
mod first_pass;
mod handoff;
mod key_list;
mod lookup;
mod reader;
mod reporter;
mod retained;
mod skipper;
mod status;
mod sweep;
mod table;
mod takeover;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::AssignedShard;
use rsc_protocol::monitoring::EntryId;

use self::acks::Acknowledger;
use self::completion::Completion;
pub(super) use self::completion::settle;
use self::context::{Context, SessionState};
use self::drain::{Drain, Drained};
use self::epochs::WaitChecker;
use self::fence_entry::FenceEntry;
use self::fetcher::Fetcher;
use self::handoff::Handoff;
use self::reader::Reader;
use self::reporter::Reporter;
use self::skipper::Skipper;
pub use self::status::SessionStatus;
pub(super) use self::table::Sessions;
use crate::interface::action::{Action, Callback};
use crate::interface::error::RequestErrorKind;
use crate::interface::event::Obstacle;
use crate::interface::notice::{Notice, Work};
use crate::interface::request::{Answer, Request};
use crate::model::ids::{CallId, RequestId, SessionId, Task};
use crate::model::lease::{Lease, Phase, SessionEnd};
use crate::model::watermarks::Watermarks;
use crate::shared::attempt::{Attempt, Next, StartedAttempt};
use crate::shared::step::{Shared, Step};

/// How long `on_assigned` may keep running after its member has terminated.
const CALLBACK_GRACE: Duration = Duration::from_secs(2);
/// How long `on_lost` waits for a cancelled handler to yield. It may be blocking its thread.
const HANDLER_GRACE: Duration = Duration::from_millis(100);
/// How long a shutdown waits for a cancelled handler to end. After that, the handler is *stuck*.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// The place of a session among the application's callbacks. The stages follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionStage {
    /// The member's previous session of the shard has not ended.
    Waiting,
    /// `on_assigned` is running.
    Assigning {
        is_cancelled: bool,
    },
    Working,
    /// `on_lost` waits for the cancelled handlers.
    AwaitingHandlers {
        until: Duration,
    },
    /// `on_revoked` or `on_lost` is running.
    Notifying,
    /// The last callback has returned. With a stuck handler, that is before the drain has ended.
    Notified,
    /// Only calls and a handoff can be left.
    Ended,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) state: SessionState,
    tasks: Tasks,
}

#[derive(Debug)]
struct Tasks {
    stage: SessionStage,
    reader: Reader,
    fetcher: Fetcher,
    acks: Acknowledger,
    reporter: Reporter,
    skipper: Skipper,
    wait_checker: WaitChecker,
    completions: Vec<Completion>,
    drain: Option<Drain>,
    handoff: Option<Handoff>,
    /// How the drain has ended.
    end: SessionEnd,
}

impl Session {
    fn new(step: &mut Step<'_>, number: u64, shard: AssignedShard, watermarks: &Watermarks) -> Self {
        let index = shard.shard_index;
        let id = SessionId {
            number,
            shard: step.consumer.scheduler.add_shard(index, watermarks.clone(), step.now),
        };
        let lease = Lease::new(shard.fencing_token);
        step.actions.push(Action::AddSession { session: id, shard: index, lease: Box::new(lease.clone()) });
        let fence = FenceEntry::new(step.consumer.random.next_u64());
        let mut state = SessionState::new(id, index, lease, fence, step.now);
        let context = Context::new(step, &mut state);
        let tasks = Tasks {
            stage: SessionStage::Waiting,
            reader: Reader::new(&context),
            fetcher: Fetcher::new(),
            acks: Acknowledger::new(),
            reporter: Reporter::default(),
            skipper: Skipper::new(),
            wait_checker: WaitChecker::default(),
            completions: Vec::new(),
            drain: None,
            handoff: None,
            end: SessionEnd::Abandoned,
        };
        let mut session = Session { state, tasks };
        session.follow_overdue_keys(step, &[]);
        session
    }

    /// Gives access to the session for a change, after which it is advanced.
    pub(super) fn context<'a>(&'a mut self, step: &'a mut Step<'_>) -> Context<'a> {
        self.open(step).1
    }

    fn open<'a>(&'a mut self, step: &'a mut Step<'_>) -> (&'a mut Tasks, Context<'a>) {
        step.consumer.touch(self.state.id);
        (&mut self.tasks, Context::new(step, &mut self.state))
    }

    /// Resumes reading under a new grant. Returns `false` if the shard is not draining, or has begun to
    /// retain keys.
    fn resume(&mut self, step: &mut Step<'_>, shard: AssignedShard) -> bool {
        let mut context = self.context(step);
        if context.lease().phase != Phase::Draining || !context.lease().retained.is_empty() {
            return false;
        }
        *context.change_lease() = Lease::new(shard.fencing_token);
        context.set_phase(Phase::Reading);
        true
    }

    /// Adopts the token and the watermarks of a heartbeat response, in that order. A lower token comes from
    /// lost Redis writes.
    fn confirm(&mut self, step: &mut Step<'_>, shard: AssignedShard, watermarks: &Watermarks) {
        let (tasks, mut context) = self.open(step);
        if context.lease().phase == Phase::Reading && shard.fencing_token > context.lease().fencing_token {
            context.change_lease().fencing_token = shard.fencing_token;
        }
        if context.shard().buffer.watermarks() == watermarks {
            return;
        }
        let has_no_messages = tasks.reader.waiting_since().is_some() && !context.shard().has_unfinished();
        if has_no_messages || mutant!(ReleasedKeyIgnoresSkip) {
            context.update_shard(|shard| shard.buffer.set_watermarks(watermarks));
        } else {
            context.update_shard(|shard| shard.buffer.set_watermarks_and_await_requests(watermarks));
            context.session.report_at = context.now;
        }
    }

    fn revoke(&mut self, step: &mut Step<'_>, obstacle: Option<Obstacle>) {
        let (tasks, mut context) = self.open(step);
        if context.lease().phase == Phase::Reading {
            context.set_phase(Phase::Draining);
            let lacks_redis = obstacle == Some(Obstacle::Redis);
            match &mut tasks.drain {
                Some(drain) => drain.restart(context.now, lacks_redis),
                None => tasks.drain = Some(Drain::new(context.now, lacks_redis)),
            }
        }
        match obstacle {
            Some(Obstacle::Suspension) => self.suspend(step),
            Some(Obstacle::Redis) => self.abandon_handlers(step),
            None => {}
        }
    }

    /// Stops waiting for the calls of a drain.
    ///
    /// A remote handler would go on despite a cancellation, so it keeps its key, and its result counts.
    pub(super) fn suspend(&mut self, step: &mut Step<'_>) {
        if !step.consumer.settings.has_remote_handlers {
            return self.abandon_handlers(step);
        }
        if let Some(drain) = &mut self.open(step).0.drain {
            drain.hurry();
        }
    }

    /// Like [`Self::cancel_handlers`], and lets their keys move on even if the calls do not end.
    fn abandon_handlers(&mut self, step: &mut Step<'_>) {
        let mut context = self.context(step);
        context.cancel_handlers();
        if context.lease().cancelled_at.is_some() {
            context.give_up_overdue_calls();
        }
    }

    /// Cancels the handlers of a drain or a handoff.
    pub(super) fn cancel_handlers(&mut self, step: &mut Step<'_>) {
        self.context(step).cancel_handlers();
    }

    /// Marks the shard as lost, unless it has already been drained.
    pub(super) fn lose(&mut self, step: &mut Step<'_>) {
        let (tasks, mut context) = self.open(step);
        if context.lease().is_owned() {
            context.set_phase(Phase::Lost);
            context.abort(Task::Drain);
            tasks.drain = None;
        }
    }

    /// Stops the keys that have an overdue call in the process, of which `added` are new.
    pub(super) fn follow_overdue_keys(&mut self, step: &mut Step<'_>, added: &[Arc<[u8]>]) {
        let overdue = Arc::clone(&step.consumer.overdue);
        self.context(step).update_shard(|shard| shard.set_overdue(&overdue, added));
    }

    /// Stores that a stop was requested, because a supervisor may kill the process before its calls end. The
    /// next owner would then count a crash for the `started` attempts, and for the messages that were only read.
    pub(super) fn store_stop_notice(&mut self, step: &mut Step<'_>, started: Vec<StartedAttempt>) {
        let mut context = self.context(step);
        if started.is_empty() {
            // The drain follows at once, and stores the attempts itself.
            return;
        }
        let started_ids: BTreeSet<EntryId> = started.iter().map(|attempt| attempt.id).collect();
        let mut waiting = context.shard().buffer.miscounted();
        waiting.retain(|(id, _)| !started_ids.contains(id));
        let rules = context.rules();
        let mut stored: Vec<_> =
            started.iter().map(|attempt| (attempt.id, attempt.stored_at_stop(&rules))).collect();
        stored.extend(context.stored_as_waiting(&waiting));
        stored.retain(|(id, _)| context.may_store_result(*id));
        if !stored.is_empty() {
            context.send(Task::StopNotice, Request::StoreAttempts(stored));
        }
    }

    /// Takes the next step of a message whose attempt has ended.
    pub(super) fn complete(&mut self, step: &mut Step<'_>, attempt: Attempt, next: Next) {
        let (tasks, mut context) = self.open(step);
        tasks.completions.extend(Completion::start(&mut context, attempt, next));
    }

    pub(super) fn on_callback_ended(&mut self, step: &mut Step<'_>) {
        let (tasks, context) = self.open(step);
        match tasks.stage {
            SessionStage::Assigning { .. } => {
                tasks.stage = SessionStage::Working;
                context.actions.push(Action::StartWatching(context.session.id));
            }
            SessionStage::Notifying => tasks.stage = SessionStage::Notified,
            _ => {}
        }
    }

    /// Passes an answer to the task that waits for it. Returns the answer instead if a call does.
    pub(super) fn on_answer(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        answer: Answer,
    ) -> Option<(CallId, Answer)> {
        let (tasks, mut context) = self.open(step);
        let context = &mut context;
        let position = context.session.requests.iter().position(|request| request.id == id)?;
        let request = context.session.requests.swap_remove(position);
        let task = request.task;
        // Dead letters may be on another server, and a handoff outlives the ownership.
        if request.needs_replicas && !matches!(task, Task::Completion(_) | Task::Skipper | Task::Handoff) {
            note_replication(context, &answer);
        }
        let answer = match request.as_owner {
            Some(as_owner) => fence::on_answer(context, task, as_owner, answer)?,
            None => answer,
        };
        match task {
            Task::Reader => tasks.reader.on_answer(context, answer),
            Task::Fetcher => tasks.fetcher.on_answer(context, answer),
            Task::Acknowledger => tasks.acks.on_answer(context, answer),
            Task::Reporter => tasks.reporter.on_answer(context, answer, &tasks.reader, &mut tasks.skipper),
            Task::Skipper => tasks.skipper.on_answer(context, answer),
            Task::WaitChecker => tasks.wait_checker.on_answer(context, answer),
            Task::Drain => {
                let drained = tasks.drain.as_mut()?.on_answer(context, answer)?;
                tasks.finish_drain(drained);
            }
            Task::Handoff => tasks.handoff.as_mut()?.on_answer(context, answer),
            Task::Completion(id) => {
                let position =
                    tasks.completions.iter().position(|completion| completion.attempt.id() == id)?;
                let completion = tasks.completions.swap_remove(position);
                tasks.completions.extend(completion.on_answer(context, answer));
            }
            Task::StopNotice => context.report_failure(Work::StoreAttempts, answer.err()?, false),
            Task::Call(call) => return Some((call, answer)),
        }
        None
    }

    /// Lets every task start what is due. `may_start` says that no earlier session of the shard is active.
    ///
    /// Returns whether the running calls have to follow a change of the lease, or a request to cancel.
    fn advance(&mut self, step: &mut Step<'_>, may_start: bool) -> bool {
        let tasks = &mut self.tasks;
        let context = &mut Context::new(step, &mut self.state);
        if context.session.fence.has_lost_writes {
            tasks.start_over(context);
        }
        if tasks.stage == SessionStage::Waiting && may_start {
            tasks.start(context);
        }
        if !matches!(
            tasks.stage,
            SessionStage::Waiting | SessionStage::Assigning { .. } | SessionStage::Ended
        ) {
            tasks.work(context);
        }
        tasks.advance_handoff(context);
        let has_lease_changed = std::mem::take(&mut context.session.has_lease_changed);
        if has_lease_changed {
            context.actions.push(Action::UpdateLease(context.session.id, Box::new(context.lease().clone())));
            tasks.check_completions(context);
        }
        tasks.advance_stage(context);
        follow_suspect_turns(context);
        std::mem::take(&mut context.session.has_read_cancels) || has_lease_changed
    }
}

impl Tasks {
    fn start(&mut self, context: &mut Context<'_>) {
        // A shard that is lost before `on_assigned` gets no callbacks at all.
        if context.lease().phase == Phase::Lost {
            self.stage = SessionStage::Notified;
            return;
        }
        self.stage = SessionStage::Assigning { is_cancelled: false };
        context.report(Notice::ShardAssigned);
        context.actions.push(Action::RunCallback(context.session.id, Callback::Assigned));
    }

    fn work(&mut self, context: &mut Context<'_>) {
        // A drain whose shard was granted back first finishes its request, which a claim must not overtake.
        if context.lease().phase == Phase::Reading && !context.session.is_waiting_for_redis(Task::Drain) {
            self.drain = None;
            self.read(context);
        } else {
            self.reader.pause(context);
            self.fetcher.pause(context);
            self.wait_checker.abort(context);
        }
        if context.lease().phase == Phase::Draining {
            self.advance_drain(context);
        }
        self.acks.advance(context);
        if context.lease().is_owned() {
            self.reporter.advance(context, &self.reader, &self.skipper);
        }
    }

    fn read(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        if context.shard().needs_advance(now) {
            context.update_shard(|shard| shard.advance(now));
        }
        if let Some(next_retry) = context.shard().buffer.next_retry() {
            context.wake_at(next_retry);
        }
        self.skipper.advance(context);
        self.fetcher.advance(context);
        self.wait_checker.advance(context);
        self.reader.advance_first_pass(context, !self.fetcher.is_idle());
        if !self.skipper.excludes_reader() {
            self.reader.advance(context);
        }
        // A reader that is blocked may not reach a skipped message for long.
        if self.reader.is_waiting() {
            self.skipper.start_unclaimed(context);
        }
    }

    /// Returns whether an answer is awaited that can load messages, or finish skipped ones.
    fn is_loading(&self) -> bool {
        !self.reader.is_idle() || !self.fetcher.is_idle() || !self.skipper.is_idle()
    }

    fn advance_drain(&mut self, context: &mut Context<'_>) {
        let is_loading = self.is_loading();
        let Some(drain) = &mut self.drain else { return };
        let has_checked = drain.enforce_deadline(context, self.acks.unaccepted_since);
        if is_loading {
            if context.lease().cancelled_at.is_none() {
                return;
            }
            // The next owner treats an unanswered read like any other late read.
            self.reader.abort(context);
            self.fetcher.abort(context);
            self.skipper.abort(context);
        }
        if let Some(drained) = drain.advance(context, &mut self.reader, has_checked) {
            self.finish_drain(drained);
        }
    }

    fn finish_drain(&mut self, drained: Drained) {
        self.drain = None;
        match drained {
            Drained::Ended(end) => self.end = end,
            Drained::Retained(handoff) => {
                self.end = SessionEnd::Drained;
                self.handoff = Some(*handoff);
            }
        }
    }

    fn advance_handoff(&mut self, context: &mut Context<'_>) {
        let Some(handoff) = &mut self.handoff else { return };
        let end = handoff.advance(context);
        if end == Some(SessionEnd::Abandoned) || context.lease().cancelled_at.is_some() {
            self.end = SessionEnd::Abandoned;
            if context.settings().stop_awaits_retained_keys() {
                note_stop_outcome(context, self.end);
            }
        }
        if end.is_some() {
            self.handoff = None;
            context.actions.push(Action::HandoffEnded);
        } else {
            self.reporter.advance_in_handoff(context);
        }
    }

    fn check_completions(&mut self, context: &mut Context<'_>) {
        for completion in std::mem::take(&mut self.completions) {
            match completion.check_lease(context) {
                Some(completion) => self.completions.push(completion),
                None => context.consumer.touch(context.session.id),
            }
        }
    }

    /// Forgets all messages, because Redis has lost writes.
    ///
    /// Redis delivers older messages again. If the newer ones in memory were acknowledged instead of
    /// being repeated after those, their keys would end with an old message.
    fn start_over(&mut self, context: &mut Context<'_>) {
        context.report(Notice::LostWrites);
        context.session.fence = FenceEntry::new(context.consumer.random.next_u64());
        self.fetcher.abort(context);
        self.reporter.abort(context);
        self.skipper.abort(context);
        self.wait_checker.abort(context);
        context.abort(Task::Acknowledger);
        self.acks = Acknowledger::new();
        if let Some(drain) = &mut self.drain {
            drain.start_over(context);
        }
        context.update_shard(|shard| shard.start_over());
        self.reader.start_over(context);
    }

    fn advance_stage(&mut self, context: &mut Context<'_>) {
        let id = context.session.id;
        let has_stopped_work = !context.lease().is_owned() && !self.is_loading();
        if self.stage == (SessionStage::Assigning { is_cancelled: false })
            && context.lease().phase == Phase::Lost
            && context.consumer.terminated_at.is_some_and(|at| context.has_reached(at + CALLBACK_GRACE))
        {
            self.stage = SessionStage::Assigning { is_cancelled: true };
            context.actions.push(Action::CancelCallback(id));
        }
        if self.stage == SessionStage::Working && (has_stopped_work || has_stuck_handler(context)) {
            note_stop_outcome(context, self.end);
            if self.end == SessionEnd::Drained {
                context.report(Notice::ShardDrained);
                self.notify(context, Callback::Revoked);
            } else {
                context.report(Notice::ShardLost);
                self.stage = SessionStage::AwaitingHandlers { until: context.now + HANDLER_GRACE };
            }
        }
        if let SessionStage::AwaitingHandlers { until } = self.stage
            && (context.shard().progress.running == 0 || context.has_reached(until))
        {
            self.notify(context, Callback::Lost);
        }
        if self.stage == SessionStage::Notified && has_stopped_work {
            self.end_session(context);
        }
    }

    fn notify(&mut self, context: &mut Context<'_>, callback: Callback) {
        self.stage = SessionStage::Notifying;
        context.actions.push(Action::RunCallback(context.session.id, callback));
    }

    fn end_session(&mut self, context: &mut Context<'_>) {
        self.stage = SessionStage::Ended;
        self.acks.stop(context);
        self.reporter.abort(context);
        self.skipper.abort(context);
        self.skipper.forget_ended(context, &[]);
        context.consumer.recent_keys.forget_shard(context.session.id.shard);
        context.consumer.scheduler.close_shard(context.session.id.shard);
        context.actions.push(Action::StopWatching(context.session.id));
        if context.lease().phase == Phase::Revoked {
            context.actions.push(Action::Release(context.session.index));
        }
    }
}

/// Lets the shard's prime suspects take turns with those of the whole process.
fn follow_suspect_turns(context: &mut Context<'_>) {
    if context.process.prime_suspects.current().is_none() && !context.shard().buffer.has_waiting_suspect() {
        return;
    }
    let own = (context.consumer.id, context.session.id);
    let turns = &mut context.process.prime_suspects;
    let has_moved = context.consumer.scheduler.update(own.1.shard, |shard| shard.follow_turns(turns, own));
    if has_moved && let Some((consumer, _)) = turns.current() {
        context.actions.push(Action::WakeConsumer(consumer));
    }
}

/// Returns from when a handler of the session is stuck, if the consumer is stopping and has cancelled it.
///
/// The shutdown does not wait for such a handler, but its key must not run elsewhere beside it.
fn stuck_from(session: &SessionState, consumer: &Shared) -> Option<Duration> {
    let has_calls = consumer.scheduler.shard(session.id.shard).progress.running > 0;
    let cancelled_at = session.lease().cancelled_at.filter(|_| has_calls && consumer.is_closed())?;
    Some(cancelled_at + STUCK_AFTER)
}

fn has_stuck_handler(context: &mut Context<'_>) -> bool {
    stuck_from(context.session, context.consumer).is_some_and(|time| context.has_reached(time))
}

fn note_stop_outcome(context: &mut Context<'_>, end: SessionEnd) {
    if context.consumer.is_closed() {
        context.consumer.stop_outcomes.insert(context.session.index, end);
    }
}

/// Notes whether replicas have confirmed a write, if Redis has executed it.
fn note_replication(context: &mut Context<'_>, answer: &Answer) {
    match answer {
        Ok(_) => context.session.unconfirmed = None,
        Err(error) if error.kind == RequestErrorKind::Unconfirmed => {
            context.session.unconfirmed = Some(error.clone());
        }
        Err(_) => {}
    }
}
