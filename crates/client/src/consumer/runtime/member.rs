//! The state of the consumer's group member, shared by its tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::callbacks::RebalanceListener;
use crate::consumer::context::Context;
use crate::consumer::lease::MemberLease;
use crate::consumer::schedule::Settings;
use crate::consumer::shard::arrivals::Arrivals;
use crate::consumer::shard::dispatcher::Dispatcher;
use crate::consumer::shard::reader::Outcome;
use crate::consumer::shard::session::ShardSession;
use crate::error::RequestError;
use crate::state::Termination;
use crate::transport::coordinator::CoordinatorClient;

/// A message to the heartbeat loop.
pub(crate) enum Command {
    /// The consumer is stopping, is suspended or cannot use Redis.
    Leave,
    /// The consumer was resumed, or Redis is usable again.
    Rejoin,
    /// The session has finished, so its shard can be reported as released.
    Drained(Arc<ShardSession>),
}

pub(crate) struct Member {
    pub(crate) context: Arc<Context>,
    pub(crate) lease: Arc<MemberLease>,
    pub(crate) dispatcher: Arc<Dispatcher<ShardSession>>,
    pub(crate) status: Mutex<MemberStatus>,
    /// The last outcome of each shard since the consumer began to stop.
    pub(crate) stop_outcomes: Mutex<BTreeMap<u32, Outcome>>,
    pub(super) coordinator: CoordinatorClient,
    pub(super) listener: RebalanceListener,
    pub(crate) arrivals: Arrivals,
    /// The sessions in order of shard and age. A lost session stays until its handlers have ended,
    /// so a shard can have several.
    sessions: Mutex<Vec<Arc<ShardSession>>>,
    /// Has one receiver for each handoff whose retained handlers have not ended.
    handoffs: watch::Sender<()>,
    /// Has one receiver for each session or handoff that only waits for a stuck handler.
    stuck: watch::Sender<()>,
    suspension: Mutex<Option<Suspension>>,
    termination: watch::Sender<Option<Termination>>,
    commands: mpsc::UnboundedSender<Command>,
}

/// The application's request that the member stay out of its group.
#[derive(Clone, Debug)]
pub(crate) struct Suspension {
    pub(crate) reason: String,
    /// Whether running handlers are cancelled instead of drained.
    pub(crate) cancels_handlers: bool,
}

/// Heartbeat status for health reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberStatus {
    /// The send time of the last successful heartbeat.
    pub(crate) last_success_at: Option<Duration>,
    pub(crate) last_error: Option<String>,
    /// The error that terminated the member, if its credentials were rejected.
    pub(crate) fatal_error: Option<RequestError>,
}

impl Member {
    pub(crate) fn new(
        context: Context,
        coordinator: CoordinatorClient,
        listener: RebalanceListener,
        commands: mpsc::UnboundedSender<Command>,
    ) -> Self {
        let lease = Arc::clone(&context.lease);
        let suspension = context.options.suspended_because.clone();
        let suspension = suspension.map(|reason| Suspension { reason, cancels_handlers: false });
        let settings = Settings::new(&context.options, context.group.consumer_group());
        Member {
            dispatcher: Arc::new(Dispatcher::new(Arc::clone(&lease), settings)),
            context: Arc::new(context),
            lease,
            status: Mutex::default(),
            stop_outcomes: Mutex::default(),
            coordinator,
            listener,
            arrivals: Arrivals::default(),
            sessions: Mutex::default(),
            handoffs: watch::Sender::new(()),
            stuck: watch::Sender::new(()),
            suspension: Mutex::new(suspension),
            termination: watch::Sender::new(None),
            commands,
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.lease.member_id
    }

    /// Sends a command to the heartbeat loop, if it is still running.
    pub(super) fn send(&self, command: Command) {
        let _ = self.commands.send(command);
    }

    /// Stops handing out messages and starts to leave the group for good.
    pub(crate) fn begin_stop(&self) {
        self.lease.stopping_since.get_or_init(|| self.context.clock.now());
        self.dispatcher.close();
        self.send(Command::Leave);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.dispatcher.is_closed()
    }

    /// Leaves the group until [`resume`](Self::resume) is called.
    pub(crate) fn suspend(&self, suspension: Suspension) {
        let previous = self.suspension.lock().replace(suspension.clone());
        if suspension.cancels_handlers {
            // The heartbeat loop cancels only the drains that start from now on.
            for session in self.dispatcher.sessions() {
                session.lease.cancel();
            }
        }
        if previous.is_none() {
            let reason = suspension.reason;
            log!(
                error,
                self.context.group,
                member = self.id(),
                reason,
                "consumer suspended; releasing all shards"
            );
            self.send(Command::Leave);
        }
    }

    pub(crate) fn resume(&self) {
        let previous = self.suspension.lock().take();
        if previous.is_some() {
            log!(info, self.context.group, member = self.id(), "consumer resumed; joining the group");
            self.send(Command::Rejoin);
        }
    }

    /// Returns why the member must stay out of its group for now: it is suspended, or it cannot use
    /// Redis.
    pub(crate) fn reason_to_stay_out(&self) -> Option<String> {
        let reason = self.suspension.lock().as_ref().map(|suspension| suspension.reason.clone());
        reason.or_else(|| self.context.redis_activity.error().map(|error| error.to_string()))
    }

    /// Returns whether running work can still be finished and acknowledged, so that a drain is of use.
    pub(super) fn can_finish_work(&self) -> bool {
        let is_cancelled =
            self.suspension.lock().as_ref().is_some_and(|suspension| suspension.cancels_handlers);
        !is_cancelled && self.context.redis_activity.error().is_none()
    }

    /// Returns the shard's newest session.
    pub(super) fn session(&self, shard: u32) -> Option<Arc<ShardSession>> {
        let sessions = self.sessions.lock();
        let end = sessions.partition_point(|session| session.lease.index <= shard);
        sessions[..end].last().filter(|session| session.lease.index == shard).cloned()
    }

    pub(super) fn add_session(&self, session: &Arc<ShardSession>) {
        let mut sessions = self.sessions.lock();
        let end = sessions.partition_point(|other| other.lease.index <= session.lease.index);
        sessions.insert(end, Arc::clone(session));
    }

    /// Removes `session`, and returns whether it was its shard's newest one.
    pub(super) fn remove_session(&self, session: &Arc<ShardSession>) -> bool {
        let was_newest =
            self.session(session.lease.index).is_some_and(|newest| Arc::ptr_eq(&newest, session));
        self.sessions.lock().retain(|other| !Arc::ptr_eq(other, session));
        was_newest
    }

    /// Returns all sessions, ordered by shard.
    pub(crate) fn all_sessions(&self) -> Vec<Arc<ShardSession>> {
        self.sessions.lock().clone()
    }

    /// Notes how a shard has ended, if the consumer is stopping.
    pub(super) fn record_outcome(&self, shard: u32, outcome: Outcome) {
        if self.is_stopping() {
            self.stop_outcomes.lock().insert(shard, outcome);
        }
    }

    /// Returns a value that delays [`handoffs_ended`](Self::handoffs_ended) until it is dropped.
    pub(super) fn track_handoff(&self) -> watch::Receiver<()> {
        self.handoffs.subscribe()
    }

    /// Waits until no key is retained.
    pub(crate) async fn handoffs_ended(&self) {
        self.handoffs.closed().await;
    }

    /// Awaits the rest of a session or handoff whose handler has ignored its cancellation at shutdown.
    ///
    /// The shutdown does not wait for it, but its key must not run elsewhere beside it.
    pub(super) async fn wait_for_stuck_handler<T>(&self, remainder: impl Future<Output = T>) -> T {
        let _stuck = self.stuck.subscribe();
        remainder.await
    }

    /// Returns whether some sessions or handoffs remain, and all of them wait for a stuck handler.
    pub(crate) fn has_only_stuck_handlers(&self) -> bool {
        let remaining = self.sessions.lock().len() + self.handoffs.receiver_count();
        remaining > 0 && remaining == self.stuck.receiver_count()
    }

    pub(crate) async fn terminated(&self) -> Termination {
        let mut receiver = self.termination.subscribe();
        let termination = receiver.wait_for(Option::is_some).await;
        termination.ok().and_then(|termination| termination.clone()).unwrap_or(Termination::Left)
    }

    pub(crate) fn is_terminated(&self) -> bool {
        self.termination.borrow().is_some()
    }

    /// Stops all work for good, without notifying the coordinator. The first reason is kept.
    ///
    /// Retained handlers go on if the member has merely left.
    pub(crate) fn terminate(&self, reason: Termination) {
        if reason != Termination::Left {
            self.abandon_retained_keys();
        }
        self.dispatcher.close();
        self.lease.set_expiry(None);
        self.context.failure_log.summarize(&self.context.group);
        self.all_sessions().iter().for_each(|session| session.abandon());
        self.termination.send_modify(|termination| {
            termination.get_or_insert(reason);
        });
    }

    /// Stops all work as if the process had crashed.
    pub(crate) fn abort(&self) {
        self.terminate(Termination::Left);
        self.abandon_retained_keys();
    }

    fn abandon_retained_keys(&self) {
        self.dispatcher.sessions().iter().for_each(|session| session.lease.end_all_retained());
    }
}
