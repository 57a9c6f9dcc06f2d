//! [`ConsumerCore`], which passes each event to the part that it concerns.

mod queries;

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Jitter;

use crate::calls::Calls;
use crate::interface::action::Action;
use crate::interface::event::Event;
use crate::interface::notice::Notice;
use crate::model::settings::Settings;
use crate::session::Sessions;
use crate::shared::process::Process;
use crate::shared::saturation::HandlerUse;
use crate::shared::step::{RECHECK_INTERVAL, Shared, Step};

/// The state of one consumer, apart from its membership in the group.
#[derive(Debug)]
pub struct ConsumerCore {
    pub(crate) consumer: Shared,
    sessions: Sessions,
    calls: Calls,
    /// When a waiting handler asks again for work that it could not start.
    ask_again_at: Option<Duration>,
    /// The time of the last [`Action::WakeAt`], until its tick.
    wakes_at: Option<Duration>,
}

impl ConsumerCore {
    /// Adds a consumer to `process`. Call [`Process::remove_consumer`] before it is dropped.
    pub fn new(settings: Settings, process: &mut Process) -> Self {
        ConsumerCore {
            consumer: Shared::new(process.add_consumer(), settings),
            sessions: Sessions::default(),
            calls: Calls::default(),
            ask_again_at: None,
            wakes_at: None,
        }
    }

    /// Applies an event, and appends what the driver has to do to `actions`.
    ///
    /// `now` is the time on a monotonic clock that all consumers of `process` share.
    pub fn handle(
        &mut self,
        now: Duration,
        event: Event<'_>,
        process: &mut Process,
        actions: &mut Vec<Action>,
    ) {
        let ConsumerCore { consumer, sessions, calls, ask_again_at, wakes_at } = self;
        let step = &mut Step { now, consumer, process, actions };
        if matches!(event, Event::Tick) {
            *wakes_at = None;
        }
        follow_overdue_keys(step, sessions);
        let has_refused_handler = apply(step, sessions, calls, event) == Applied::HandlerWaits;
        follow_overdue_keys(step, sessions);
        let stall_ends_at = advance_sessions(step, sessions, calls);
        observe_handlers(step, calls);

        ask_again_at.take_if(|due| *due <= now);
        if step.consumer.idle_handlers > 0 && step.consumer.scheduler.has_work() {
            if !has_refused_handler && calls.may_start(step) {
                step.actions.push(Action::WakeHandler);
            } else {
                // Several waits of the scheduler end with time.
                ask_again_at.get_or_insert(now + RECHECK_INTERVAL);
            }
        }
        let next_timeout = step.consumer.scheduler.next_timeout();
        let idle_check = (!sessions.is_empty()).then(|| step.consumer.next_idle_check());
        let timers =
            [sessions.next_timer(), calls.review_at, next_timeout, *ask_again_at, stall_ends_at, idle_check];
        if let Some(due) = timers.into_iter().flatten().min()
            && wakes_at.is_none_or(|announced| due < announced)
        {
            *wakes_at = Some(due);
            actions.push(Action::WakeAt(due));
        }
    }
}

/// The effect of an event on the waiting handlers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Applied {
    /// A handler has just got nothing, so waking another would be of no use.
    HandlerWaits,
    Other,
}

fn apply(step: &mut Step<'_>, sessions: &mut Sessions, calls: &mut Calls, event: Event<'_>) -> Applied {
    match event {
        Event::Started { instance_id } => {
            step.consumer.random = Jitter::new(instance_id);
            step.consumer.instance_id = Some(instance_id.to_owned());
        }
        Event::Tick => {
            step.consumer.scheduler.end_timed_out(step.now);
            sessions.touch_due(step);
            if let Some((consumer, session)) = step.process.prime_suspects.current()
                && consumer == step.consumer.id
            {
                step.consumer.touch(session);
            }
            if step.consumer.next_idle_check() <= step.now {
                step.consumer.idle_checks.checked_at = step.now;
                sessions.end_longest_wait(step);
            }
            if calls.has_waiting_suspect || calls.review_at.is_some_and(|due| due <= step.now) {
                calls.review(step, sessions);
            }
        }
        // A member that has terminated stays so, whatever its last heartbeat brings.
        Event::MembershipChanged(_) | Event::ShardAssigned { .. }
            if step.consumer.terminated_at.is_some() => {}
        Event::MembershipChanged(membership) => {
            step.consumer.set_membership(membership);
            sessions.touch_all(step.consumer);
        }
        Event::ShardsConfirmed { shards, watermarks } => {
            shards.iter().for_each(|shard| sessions.confirm(step, *shard, watermarks));
        }
        Event::ShardAssigned { shard, watermarks } => {
            step.consumer.idle_checks.changed_at = step.now;
            sessions.assign(step, shard, watermarks);
        }
        Event::ShardRevoked { shard, obstacle } => sessions.revoke(step, shard, obstacle),
        Event::HandlersChanged { concurrency, key_batch_size } => {
            let settings = Arc::make_mut(&mut step.consumer.settings);
            settings.concurrency = concurrency;
            settings.key_batch_size = key_batch_size;
            step.consumer.scheduler.set_handlers(Arc::clone(&step.consumer.settings));
            sessions.touch_all(step.consumer);
        }
        Event::ShardLost { shard } => sessions.lose(step, shard),
        Event::Suspended => sessions.iter_mut().for_each(|session| session.suspend(step)),
        // The first reason to stop is the one that counts.
        Event::StopRequested | Event::ApplicationCrashed if step.consumer.stopping_since.is_some() => {}
        Event::StopRequested => {
            step.consumer.stopping_since = Some(step.now);
            step.consumer.is_stop_requested = true;
            let mut started = calls.started_attempts(step);
            for session in sessions.iter_mut() {
                let started = started.remove(&session.state.id.shard).unwrap_or_default();
                session.store_stop_notice(step, started);
            }
        }
        Event::ApplicationCrashed => {
            step.consumer.stopping_since = Some(step.now);
            sessions.touch_all(step.consumer);
        }
        Event::Left => terminate(step, sessions),
        Event::Aborted => {
            terminate(step, sessions);
            sessions.iter_mut().for_each(|session| session.cancel_handlers(step));
            calls.drop_unstarted(step, sessions);
        }
        Event::CallbackEnded(session) => {
            if let Some(session) = sessions.get_mut(session) {
                session.on_callback_ended(step);
            }
        }
        Event::Answered(request, answer) => {
            let session = sessions.get_mut(request.session);
            if let Some((call, answer)) = session.and_then(|session| session.on_answer(step, request, answer))
            {
                calls.on_stored(step, sessions, call, request.session.shard, answer);
            }
        }
        Event::HandlerFree { limits, kind, has_waited } => {
            step.consumer.idle_handlers -= usize::from(has_waited);
            if !calls.take(step, sessions, limits, kind) {
                step.consumer.idle_handlers += 1;
                return Applied::HandlerWaits;
            }
        }
        Event::HandlerLeft => step.consumer.idle_handlers -= 1,
        Event::HandlerReady(call) => calls.on_handler_ready(step, sessions, call),
        Event::ReservationDropped(call) => calls.on_reservation_dropped(step, sessions, call),
        Event::CancellationDelivered(call) => calls.on_cancellation_delivered(step, sessions, call),
        Event::CallEnded { messages, outcome } => calls.end(step, sessions, messages, outcome),
    }
    Applied::Other
}

/// Logs when keys wait because every handler is taken. This needs no timer, because each session has one for
/// its report.
///
/// A tenant that waits only for its own calls harms no other. It is reported as a backlog, with its name.
fn observe_handlers(step: &mut Step<'_>, calls: &Calls) {
    let consumer = &mut *step.consumer;
    let lacks_handlers = consumer.idle_handlers == 0 && consumer.scheduler.has_work_besides_retries();
    let handlers = HandlerUse {
        has_waiting_key: lacks_handlers || consumer.scheduler.keeps_handlers_from_several_tenants(),
        taken: calls.taken_handlers(),
        usable: (consumer.settings.concurrency as usize).saturating_sub(consumer.idle_handlers),
    };
    if let Some(count) = consumer.saturation.observe(handlers, step.now) {
        step.actions.push(Action::Report { shard: 0, notice: Notice::HandlersTaken(count) });
    }
}

fn terminate(step: &mut Step<'_>, sessions: &mut Sessions) {
    step.consumer.terminated_at.get_or_insert(step.now);
    step.consumer.membership.expires_at = Duration::ZERO;
    sessions.iter_mut().for_each(|session| session.lose(step));
}

/// Tells the sessions if the overdue calls of the process have changed.
fn follow_overdue_keys(step: &mut Step<'_>, sessions: &mut Sessions) {
    if step.consumer.overdue_version == step.process.overdue_version {
        return;
    }
    let overdue = step.process.overdue_keys(step.consumer.settings.group_hash);
    let added = overdue.added_since(&step.consumer.overdue);
    step.consumer.overdue = Arc::new(overdue);
    step.consumer.overdue_version = step.process.overdue_version;
    sessions.iter_mut().for_each(|session| session.follow_overdue_keys(step, &added));
}

/// Advances the sessions that the event has touched, and those for which it has freed memory.
///
/// Returns when a session that waits for memory has to be advanced anyway.
fn advance_sessions(step: &mut Step<'_>, sessions: &mut Sessions, calls: &mut Calls) -> Option<Duration> {
    let mut last_served = None;
    loop {
        let mut must_review_calls = false;
        while let Some(session) = step.consumer.touched.pop() {
            must_review_calls |= sessions.advance(step, session);
        }
        if must_review_calls {
            calls.review(step, sessions);
            continue;
        }
        let demand = step.consumer.demand(step.now);
        let stall_ends_at = step.consumer.budget.observe(demand);
        match step.consumer.budget.next_to_serve(demand) {
            Some(loader) if last_served.replace(loader) != Some(loader) => step.consumer.touch(loader.0),
            _ => return stall_ends_at,
        }
    }
}
