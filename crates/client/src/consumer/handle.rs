//! The application's handle to a running consumer.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rsc_consumer_core::{BatchLimits, Callback, ConsumerCore, Phase, SessionEnd, SessionStatus};
use rsc_protocol::FencingToken;
use rsc_protocol::keys::shard_key;
use rsc_redis::IoRuntime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};

use super::context::Context;
use super::health::{self, Health, MemberHealth};
use super::io::connections::ConsumerConnections;
use super::runtime;
use super::runtime::call::{self, Call};
use super::runtime::callbacks::{self, RebalanceListener};
use super::runtime::delivery::{self, Delivery};
use super::runtime::member::{Member, Suspension};
use super::runtime::process::SharedProcess;
use crate::error::{MemberRejected, RequestError, StartError};
use crate::readiness::StartDeadline;
use crate::state::Termination;
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::will::WillConnector;

/// How long to wait, after draining, for the coordinator to confirm that the member has left.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the final callbacks when the consumer is stopped or dropped.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(super) type Callbacks = HashMap<Callback, Arc<dyn Fn(Shard) -> BoxFuture<'static, ()> + Send + Sync>>;

/// A running consumer. Clones refer to the same consumer.
///
/// Call [`stop`](Self::stop) to shut down gracefully. Dropping the last clone loses the shards.
/// They are reassigned only when the process ends or the consumer times out (15 s by default). A handler
/// whose shard has moved on without it is cancelled, and keeps its key until it ends.
#[derive(Clone)]
pub struct Consumer(Arc<Inner>);

struct Inner {
    member: Arc<Member>,
    /// The background runtime. Taken on drop.
    runtime: Option<IoRuntime>,
}

/// A running consumer from which the application pulls messages. Clones share the messages.
///
/// ```no_run
/// # async fn run(builder: rsc_client::consumer::ConsumerBuilder) -> Result<(), rsc_client::consumer::BoxError> {
/// let receiver = builder.subscribe().await?;
/// while let Some(batch) = receiver.receive(100).await {
///     for delivery in batch {
///         match delivery.text("amount") {
///             Ok(amount) => {
///                 println!("{amount}");
///                 let _ = delivery.ack();
///             }
///             Err(error) => delivery.fail(error),
///         }
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Receiver(pub(super) Consumer);

impl Receiver {
    /// Waits for messages and returns from one to `max` of them, or `None` once the consumer is
    /// stopping or has terminated. A `max` of 0 counts as 1.
    ///
    /// All unsettled deliveries have different keys, so they may be processed in any order or in
    /// parallel. The next message of a key becomes available when the previous one is acknowledged.
    ///
    /// This method is cancel-safe: if its future is dropped, no message is lost or counted.
    pub async fn receive(&self, max: usize) -> Option<Vec<Delivery>> {
        delivery::pull(&self.0.member().driver, BatchLimits { messages: max.max(1), per_key: 1 }).await
    }

    /// Like [`receive`](Self::receive), but a batch may contain several messages with the same key.
    ///
    /// Process such a batch in order. If a message fails, the later ones with its key are delivered
    /// again after it, even if they were acknowledged.
    pub async fn receive_in_order(&self, max: usize) -> Option<Vec<Delivery>> {
        let max = max.max(1);
        delivery::pull(&self.0.member().driver, BatchLimits { messages: max, per_key: max }).await
    }

    /// Like [`receive_in_order`](Self::receive_in_order), for a handler in another language. The call has
    /// `handler_timeout`, and is cancelled when it loses its shard.
    ///
    /// `concurrency` is the number of the caller's handlers, and replaces the builder's. `is_per_key` selects
    /// [batches per key](super::ConsumerBuilder::start_batched_per_key), and needs key order.
    #[doc(hidden)]
    pub async fn receive_call(&self, max: usize, concurrency: u32, is_per_key: bool) -> Option<Call> {
        let max = max.max(1);
        self.0.member().driver.set_handlers(concurrency, is_per_key.then_some(max));
        call::receive(&self.0.member().driver, max).await
    }

    /// Waits until more than `count` calls have been [replaced](super::CallControl::is_replaced) in all.
    #[doc(hidden)]
    pub async fn replaced_calls_exceed(&self, count: u64) {
        let mut replaced_calls = self.0.member().driver.replaced_calls.subscribe();
        let _ = replaced_calls.wait_for(|replaced| *replaced > count).await;
    }

    /// Returns the consumer, for stopping it or checking its health.
    ///
    /// Settle all deliveries before awaiting [`Consumer::stop`], which waits for them.
    #[must_use]
    pub fn consumer(&self) -> &Consumer {
        &self.0
    }
}

/// The result of stopping a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StopReport {
    /// Shards whose in-flight work finished, including handlers that outlasted `handoff_wait`.
    pub drained: Vec<u32>,
    /// Shards that were lost or whose drain timed out. Their in-flight messages stay pending.
    pub abandoned: Vec<u32>,
    /// Shards from either list whose callback was still running. If it was `on_revoked`, the shard
    /// is reassigned only after the consumer times out.
    pub unfinished: Vec<u32>,
    /// Whether the coordinator has not confirmed that the consumer left. If so, its remaining shards may
    /// be reassigned only after it times out.
    pub unconfirmed: bool,
}

impl Consumer {
    /// Starts the member's tasks on the background `runtime`.
    pub(super) fn spawn(
        runtime: IoRuntime,
        connections: Arc<ConsumerConnections>,
        process: Arc<SharedProcess>,
        context: Context,
        coordinator: CoordinatorClient,
        will: Option<WillConnector>,
        callbacks: Callbacks,
    ) -> Self {
        let mut unstarted = None;
        let consumer = Consumer(Arc::new_cyclic(|inner| {
            let listener = listener(callbacks, Weak::clone(inner));
            let unstarted =
                unstarted.insert(runtime::UnstartedMember::new(process, context, coordinator, listener));
            Inner { member: Arc::clone(&unstarted.member), runtime: Some(runtime) }
        }));
        // Only now can a callback find the consumer.
        if let Some(unstarted) = unstarted {
            unstarted.spawn(connections, will);
        }
        consumer
    }

    pub(super) fn member(&self) -> &Arc<Member> {
        &self.0.member
    }

    /// Waits until a new consumer is ready, or has been stopped.
    pub(super) async fn wait_until_ready(&self, deadline: StartDeadline) -> Result<(), StartError> {
        let context = &self.member().context;
        tokio::select! {
            biased;
            _ = self.member().terminated() => {}
            ready = deadline.wait(|| self.member_health().not_ready_reason()) => {
                ready?;
                // Without an answer, the watchdog repeats this. After a failure, it stops the consumer.
                let _ = timeout_at(deadline.0, context.deployment.verify(&context.redis)).await;
                if context.deployment.failure().is_none() {
                    return Ok(());
                }
            }
        }
        Ok(self.terminated().await?)
    }

    /// Returns the consumer's ID.
    #[must_use]
    pub fn member_id(&self) -> &str {
        self.member().id()
    }

    /// Returns the shards currently being read, in ascending order.
    #[must_use]
    pub fn owned_shards(&self) -> Vec<u32> {
        if self.member().context.lease.remaining().is_zero() {
            return Vec::new();
        }
        let sessions = self.member().sessions().into_iter();
        sessions.filter(|session| session.phase == Phase::Reading).map(|session| session.shard).collect()
    }

    /// Returns a health report. Queries Redis for each shard's lag.
    pub async fn health(&self) -> Health {
        let member = self.member_health();
        Health { member, shards: health::shards(self.member()).await }
    }

    /// Returns the part of [`health`](Self::health) that needs no query and that no message affects.
    #[must_use]
    pub fn member_health(&self) -> MemberHealth {
        health::member(self.member())
    }

    /// Releases all shards and stays out of the group until [`resume`](Self::resume) is called.
    ///
    /// Use it when this process cannot handle messages but another one may. Running handlers are
    /// cancelled without a drain. Deliveries from a [`Receiver`] are no longer current, and their
    /// shards are released once they are settled. `reason` is logged and appears in [`Health`].
    pub fn suspend(&self, reason: impl Into<String>) {
        self.member().suspend(Suspension { reason: reason.into(), cancels_handlers: true });
    }

    /// Like [`suspend`](Self::suspend), but releases each shard only when its running handlers have
    /// finished, exceeded `handler_timeout` or outlasted `handoff_wait`. Use it if cancelling a handler
    /// does not stop its work.
    pub fn drain_and_suspend(&self, reason: impl Into<String>) {
        self.member().suspend(Suspension { reason: reason.into(), cancels_handlers: false });
    }

    /// Joins the group again after [`suspend`](Self::suspend). Otherwise it does nothing.
    pub fn resume(&self) {
        self.member().resume();
    }

    /// Starts a graceful shutdown without waiting for it.
    pub fn begin_stop(&self) {
        self.member().begin_stop();
    }

    /// Like [`begin_stop`](Self::begin_stop), for a consumer whose handlers ran in a process that has ended.
    ///
    /// Unless a stop was requested before, calls that end with [`Interrupted::Crashed`](super::Interrupted)
    /// still count as crashes.
    pub fn begin_stop_after_crash(&self) {
        self.member().begin_stop_after_crash();
    }

    /// Finishes the running handlers, releases all shards and leaves the group.
    ///
    /// With [`handoff_wait`](super::ConsumerBuilder::handoff_wait), the consumer leaves first, and this then
    /// waits for the handlers that are still running.
    ///
    /// Waits up to `drain_timeout` plus about ten seconds, even if handlers or callbacks block their
    /// threads. Concurrent calls wait for the same shutdown.
    ///
    /// A handler that cannot be cancelled, or an unsettled delivery, keeps its shard after this returns.
    /// The consumer leaves when that ends, unless it has been dropped by then. With `handoff_wait`, the
    /// handler keeps only its key, for up to the rebalance timeout.
    ///
    /// In one of the consumer's own handlers or callbacks, this only starts the shutdown, which waits for that
    /// caller too. The report is then `unconfirmed`. A task that the caller spawns must use
    /// [`begin_stop`](Self::begin_stop) instead.
    pub async fn stop(&self) -> StopReport {
        self.begin_stop();
        if callbacks::is_called_by(&self.member().driver) {
            return StopReport { unconfirmed: true, ..StopReport::default() };
        }
        // Use the background runtime, whose timers fire even if every application thread is
        // blocked. The set aborts the task if this future is dropped.
        let mut task = JoinSet::new();
        let inner = Arc::clone(&self.0);
        task.spawn_on(async move { inner.shut_down().await }, &self.member().context.background);
        task.join_next().await.and_then(Result::ok).unwrap_or_else(|| {
            self.member().fail("shutdown");
            StopReport { unconfirmed: true, ..self.0.report() }
        })
    }

    /// Waits until the consumer has terminated, normally because of [`stop`](Self::stop).
    ///
    /// # Errors
    /// Fails if the coordinator has permanently rejected the consumer or uses another Redis, or if a
    /// background task has failed.
    pub async fn terminated(&self) -> Result<(), MemberRejected> {
        let member = self.member();
        let member_id = self.member_id().to_owned();
        let termination = if member.context.options.core.stop_awaits_retained_keys() {
            member.work_ended().await
        } else {
            member.terminated().await
        };
        if let Termination::Rejected { status, reason } = termination {
            return Err(MemberRejected::Protocol { member_id, status, reason });
        }
        match member.status.lock().fatal_error.clone() {
            Some(RequestError::OtherDeployment(cause)) => {
                Err(MemberRejected::OtherDeployment { member_id, cause })
            }
            Some(cause) => Err(MemberRejected::Credentials { member_id, cause }),
            None => self.check_tasks(),
        }
    }

    fn check_tasks(&self) -> Result<(), MemberRejected> {
        match self.member().failed_task() {
            Some(task) => Err(MemberRejected::TaskFailed { member_id: self.member_id().to_owned(), task }),
            None => Ok(()),
        }
    }

    /// Waits until no handler retains its key, which can be later than [`stop`](Self::stop) returns.
    #[doc(hidden)]
    pub async fn retained_keys_ended(&self) {
        self.member().handoffs_ended().await;
    }

    /// Runs until the process receives SIGTERM or SIGINT, then stops.
    ///
    /// # Errors
    /// See [`terminated`](Self::terminated).
    pub async fn run_until_signal(&self) -> Result<StopReport, MemberRejected> {
        let result = tokio::select! {
            () = shutdown_signal() => {
                log!(info, self.member().context.group, "shutdown signal received; releasing shards");
                Ok(())
            }
            result = self.terminated() => result,
        };
        let report = self.stop().await;
        result.and(self.check_tasks()).map(|()| report)
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Consumer")
            .field("group", &self.member().context.group)
            .field("member_id", &self.member_id())
            .finish_non_exhaustive()
    }
}

impl Inner {
    async fn shut_down(&self) -> StopReport {
        let only_stuck_handlers_remain = async {
            while !self
                .member
                .driver
                .inspect(|core| core.has_only_stuck_handlers(self.member.context.clock.now()))
            {
                sleep(STUCK_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            report = self.drain_and_leave() => report,
            // Aborting the member would let their keys run elsewhere after a lease.
            () = only_stuck_handlers_remain => {
                log!(warn, self.member.context.group, "handler is still running after the drain timeout");
                StopReport { unconfirmed: !self.member.is_terminated(), ..self.report() }
            }
        }
    }

    async fn drain_and_leave(&self) -> StopReport {
        let mut drain_timed_out = false;
        let deadline = async {
            let limit = self.member.context.options.core.drain_timeout().saturating_add(SHUTDOWN_GRACE);
            drain_timed_out = timeout(limit, sessions_ended(&self.member, |_| true)).await.is_err();
            if !drain_timed_out {
                sleep(LEAVE_TIMEOUT).await;
            }
        };
        let unconfirmed = tokio::select! {
            _ = self.member.terminated() => {
                // After a failed task or rejected credentials, the coordinator was not told.
                self.member.failed_task().is_some()
                    || matches!(self.member.status.lock().fatal_error, Some(RequestError::Unauthorized { .. }))
            }
            () = deadline => true,
        };
        if unconfirmed {
            log!(
                warn,
                self.member.context.group,
                "leave not confirmed; shards are reassigned when this consumer times out"
            );
        }
        if self.member.context.options.core.stop_awaits_retained_keys() {
            self.wait_for_retained_handlers().await;
        }
        self.member.abort();
        // Wait for `on_lost`, but not again for callbacks that have already timed out.
        let is_awaited = |session: &SessionStatus| !drain_timed_out || session.phase == Phase::Lost;
        let _ = timeout(SHUTDOWN_GRACE, sessions_ended(&self.member, is_awaited)).await;
        StopReport { unconfirmed, ..self.report() }
    }

    /// Waits until the results of retained handlers are stored. `drain_timeout` cancels those handlers.
    async fn wait_for_retained_handlers(&self) {
        let deadline = self.member.driver.inspect(ConsumerCore::stop_deadline).unwrap_or_default();
        let remaining = deadline.saturating_sub(self.member.context.clock.now());
        let _ = timeout(remaining + SHUTDOWN_GRACE, self.member.handoffs_ended()).await;
    }

    fn report(&self) -> StopReport {
        // The process may exit before the watchdog's next round.
        self.member.context.shard_events.flush(&self.member.context.group, self.member.id());
        let mut report = StopReport::default();
        for (shard, end) in self.member.driver.inspect(|core| core.stop_outcomes().clone()) {
            match end {
                SessionEnd::Drained => report.drained.push(shard),
                SessionEnd::Abandoned => report.abandoned.push(shard),
            }
        }
        for session in self.member.sessions().into_iter().filter(|session| session.is_in_callback) {
            let phase = session.phase;
            log!(
                error,
                self.member.context.group,
                shard = shard_key(self.member.context.group.stream_prefix(), session.shard),
                ?phase,
                "callback still running at shutdown"
            );
            report.unfinished.push(session.shard);
        }
        report
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.member.abort();
        let Some(runtime) = self.runtime.take() else { return };
        let member = Arc::clone(&self.member);
        // Wait for `on_lost` on another thread, because `drop` may run in an async context.
        let thread = std::thread::Builder::new().name("rsc-shutdown".to_owned()).spawn(move || {
            runtime.handle().block_on(async {
                let _ = timeout(SHUTDOWN_GRACE, sessions_ended(&member, |_| true)).await;
                // The runtime renews the records of the handlers that ignore their cancellation.
                member.handoffs_ended().await;
            });
        });
        if let Err(error) = thread {
            log!(error, self.member.context.group, %error, "failed to spawn the shutdown thread; skipping on_lost callbacks");
        }
    }
}

/// Waits until every session that `is_awaited` has ended.
async fn sessions_ended(member: &Member, is_awaited: impl Fn(&SessionStatus) -> bool) {
    member
        .driver
        .wait_until(|core| core.sessions().all(|session| session.has_ended || !is_awaited(&session)))
        .await;
}

/// The shard passed to a rebalance callback.
#[derive(Clone, Debug)]
pub struct Shard {
    index: u32,
    stream_key: String,
    fencing_token: Option<FencingToken>,
    member_id: String,
    consumer: Option<Consumer>,
}

impl Shard {
    /// Creates a shard, to test a callback without a consumer. Its consumer ID is `test`.
    ///
    /// ```
    /// use rsc_client::FencingToken;
    /// use rsc_client::consumer::Shard;
    ///
    /// let shard = Shard::new("order-events", 3, FencingToken(1));
    /// assert_eq!(shard.stream_key(), "order-events:3");
    /// ```
    #[must_use]
    pub fn new(stream_prefix: &str, index: u32, fencing_token: impl Into<Option<FencingToken>>) -> Self {
        Shard {
            index,
            stream_key: shard_key(stream_prefix, index),
            fencing_token: fencing_token.into(),
            member_id: "test".to_owned(),
            consumer: None,
        }
    }

    /// Returns the shard index.
    #[must_use]
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the shard's stream key, such as `order-events:3`.
    #[must_use]
    pub fn stream_key(&self) -> &str {
        &self.stream_key
    }

    /// Returns the shard's current [fencing token](super::Message::fencing_token). It rises when the
    /// stream is resized, so later messages can have a higher one.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.fencing_token
    }

    /// Returns the ID of the consumer that the shard was assigned to.
    #[must_use]
    pub fn member_id(&self) -> &str {
        &self.member_id
    }

    /// Returns the consumer, unless the application has dropped it.
    #[must_use]
    pub fn consumer(&self) -> Option<&Consumer> {
        self.consumer.as_ref()
    }
}

/// Adapts the application's callbacks. `consumer` is weak so that dropping the handle stops it.
fn listener(callbacks: Callbacks, consumer: Weak<Inner>) -> RebalanceListener {
    Box::new(move |event, lease| {
        let callback = Arc::clone(callbacks.get(&event)?);
        let shard = Shard {
            index: lease.index,
            stream_key: lease.stream_key.clone(),
            fencing_token: lease.fencing_token(),
            member_id: lease.member.member_id.clone(),
            consumer: consumer.upgrade().map(Consumer),
        };
        // Call it inside the future, so that none of it runs on the background thread.
        Some(Box::pin(async move { callback(shard).await }))
    })
}

#[cfg(unix)]
async fn shutdown_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "failed to install signal handlers");
            std::future::pending().await
        }
    }
}

#[cfg(not(unix))]
async fn shutdown_signal() {
    let _ = tokio::signal::ctrl_c().await;
}
