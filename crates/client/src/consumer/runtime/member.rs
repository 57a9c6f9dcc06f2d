//! The state of the consumer's group member, shared by its tasks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use rsc_consumer_core::{ConsumerCore, Event, Obstacle, SessionStatus};
use tokio::sync::watch;

use super::callbacks::RebalanceListener;
use super::driver::Driver;
use crate::consumer::context::Context;
use crate::error::RequestError;
use crate::state::Termination;
use crate::transport::coordinator::CoordinatorClient;

/// A message to the heartbeat loop.
pub(crate) enum Command {
    /// The consumer is stopping, is suspended or cannot use Redis.
    Leave,
    /// Like `Leave`, because the consumer has reached its limit on overdue calls.
    TooManyOverdue,
    /// A reason to stay out of the group has ended.
    Rejoin,
    /// A session has ended, so its shard can be reported as released.
    ReportDrains,
    /// A message of this epoch waits for the watermark.
    AwaitWatermark(u64),
}

pub(crate) struct Member {
    pub(crate) context: Arc<Context>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) status: Mutex<MemberStatus>,
    pub(super) coordinator: CoordinatorClient,
    pub(super) listener: RebalanceListener,
    suspension: Mutex<Option<Suspension>>,
    termination: watch::Sender<Option<Termination>>,
    failed_task: OnceLock<&'static str>,
    /// Whether the handlers ran in another process, which has ended.
    has_application_ended: AtomicBool,
}

/// Fails the member if it is dropped before its task has returned.
struct TaskGuard {
    member: Arc<Member>,
    name: &'static str,
    has_returned: bool,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if !self.has_returned {
            self.member.fail(self.name);
        }
    }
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
    /// The error that terminated the member, if its credentials were rejected or its Redis is the wrong one.
    pub(crate) fatal_error: Option<RequestError>,
}

impl Member {
    pub(super) fn new(driver: Driver, coordinator: CoordinatorClient, listener: RebalanceListener) -> Self {
        let context = Arc::clone(&driver.context);
        let suspension = context.options.suspended_because.clone();
        let suspension = suspension.map(|reason| Suspension { reason, cancels_handlers: false });
        Member {
            context,
            driver: Arc::new(driver),
            status: Mutex::default(),
            coordinator,
            listener,
            suspension: Mutex::new(suspension),
            termination: watch::Sender::new(None),
            failed_task: OnceLock::new(),
            has_application_ended: AtomicBool::new(false),
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.context.lease.member_id
    }

    /// Sends a command to the heartbeat loop, if it is still running.
    pub(super) fn send(&self, command: Command) {
        self.driver.command(command);
    }

    /// See [`ConsumerCore::sessions`].
    pub(crate) fn sessions(&self) -> Vec<SessionStatus> {
        self.driver.inspect(|core| core.sessions().collect())
    }

    /// Stops handing out messages and starts to leave the group for good.
    pub(crate) fn begin_stop(&self) {
        self.driver.handle(Event::StopRequested);
        self.send(Command::Leave);
    }

    pub(crate) fn begin_stop_after_crash(&self) {
        self.has_application_ended.store(true, Ordering::Relaxed);
        self.driver.handle(Event::ApplicationCrashed);
        self.send(Command::Leave);
    }

    pub(super) fn has_application_ended(&self) -> bool {
        self.has_application_ended.load(Ordering::Relaxed)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.driver.inspect(ConsumerCore::is_closed)
    }

    /// Leaves the group until [`resume`](Self::resume) is called.
    pub(crate) fn suspend(&self, suspension: Suspension) {
        let previous = self.suspension.lock().replace(suspension.clone());
        if suspension.cancels_handlers {
            // The heartbeat loop cancels only the drains that start from now on.
            self.driver.handle(Event::Suspended);
        }
        if previous.is_none() {
            let reason = suspension.reason;
            log!(
                error,
                self.context.group,
                consumer = self.id(),
                reason,
                "consumer suspended; releasing all shards"
            );
            self.send(Command::Leave);
        }
    }

    pub(crate) fn resume(&self) {
        let previous = self.suspension.lock().take();
        if previous.is_some() {
            log!(info, self.context.group, consumer = self.id(), "consumer resumed; joining the group");
            self.send(Command::Rejoin);
        }
    }

    /// Returns why the member must stay out of its group for now: it is suspended, cannot use Redis, or
    /// has too many overdue calls.
    pub(crate) fn reason_to_stay_out(&self) -> Option<String> {
        if let Some(suspension) = &*self.suspension.lock() {
            return Some(suspension.reason.clone());
        }
        if let Some(error) = self.context.redis_activity.error() {
            return Some(error.to_string());
        }
        let has_too_many_overdue = self.driver.inspect(ConsumerCore::has_too_many_overdue);
        has_too_many_overdue
            .then(|| format!("{} handlers are overdue", self.context.options.core.max_overdue))
    }

    /// Returns why the running calls of a drain could not be finished and acknowledged, if that is so.
    pub(super) fn obstacle_to_drain(&self) -> Option<Obstacle> {
        if self.context.redis_activity.error().is_some() {
            return Some(Obstacle::Redis);
        }
        let is_cancelled =
            self.suspension.lock().as_ref().is_some_and(|suspension| suspension.cancels_handlers);
        is_cancelled.then_some(Obstacle::Suspension)
    }

    /// Waits until no key is retained, or until a task has failed that may be needed to notice that.
    pub(crate) async fn handoffs_ended(&self) {
        let mut changes = self.termination.subscribe();
        tokio::select! {
            () = self.driver.wait_until(|core| !core.has_retained_keys()) => {}
            _ = changes.wait_for(|_| self.failed_task().is_some()) => {}
        }
    }

    /// Waits until the member has terminated, and its [handoffs](Self::handoffs_ended) have ended.
    pub(crate) async fn work_ended(&self) -> Termination {
        let termination = self.terminated().await;
        self.handoffs_ended().await;
        termination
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
        self.end(if reason == Termination::Left { Event::Left } else { Event::Aborted }, reason);
    }

    /// Loses all shards and cancels all handlers, including retained ones.
    pub(crate) fn abort(&self) {
        self.end(Event::Aborted, Termination::Left);
    }

    /// Wraps a task of the member, which fails if that task panics or its runtime ends.
    pub(crate) fn supervise<F: Future<Output = ()>>(
        self: &Arc<Self>,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let mut guard = TaskGuard { member: Arc::clone(self), name, has_returned: false };
        async move {
            guard.has_returned = AssertUnwindSafe(task).catch_unwind().await.is_ok();
            drop(guard);
        }
    }

    /// Aborts the member because `task` has ended early. Otherwise it could own shards that it never reads.
    pub(crate) fn fail(&self, task: &'static str) {
        let has_ended = self.is_terminated() && !self.driver.inspect(ConsumerCore::has_retained_keys);
        if has_ended || self.failed_task.set(task).is_err() {
            return;
        }
        // The cause may make this panic too, and the application must hear of the failure anyway.
        let _ = catch_unwind(AssertUnwindSafe(|| self.abort()));
        self.announce(Termination::Left);
        log!(
            error,
            self.context.group,
            consumer = self.id(),
            task,
            "background task failed; consumer aborted"
        );
    }

    /// Returns the first task that has panicked or was cancelled while the member needed it.
    pub(crate) fn failed_task(&self) -> Option<&'static str> {
        self.failed_task.get().copied()
    }

    fn end(&self, event: Event<'_>, reason: Termination) {
        self.driver.handle(event);
        self.context.failure_log.summarize(&self.context.group);
        self.context.shard_events.flush(&self.context.group, self.id());
        self.announce(reason);
    }

    fn announce(&self, reason: Termination) {
        self.termination.send_modify(|termination| {
            termination.get_or_insert(reason);
        });
    }
}
