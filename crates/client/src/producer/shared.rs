//! State shared by the producer's handles, its sender task and its refresh thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_redis::RedisClientError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use super::error::PublishError;
use super::health::Health;
use super::metrics::Metrics;
use super::permissions::Permissions;
use super::publish::Call;
use super::replication::Replication;
use crate::clock::Clock;
use crate::error::RequestError;
use crate::state::{ProducerAction, ProducerEvent, ProducerSettings, ProducerState};
use crate::transport::deployment::DeploymentCheck;

/// An input to the sender task.
pub(super) enum Input {
    Publish(Call),
    /// The result of a routing request, with its error if it failed.
    Response(ProducerEvent, Option<RequestError>),
    /// A Redis server accepts writes again.
    RedisReturned,
    Close,
}

pub(super) struct Shared {
    pub(super) clock: Clock,
    pub(super) stream: String,
    pub(super) max_message_size: usize,
    pub(super) metrics: Metrics,
    pub(super) permissions: Permissions,
    pub(super) deployment: DeploymentCheck,
    /// Why the stream has not been found in Redis, until it is.
    pub(super) stream_error: Mutex<Option<RedisClientError>>,
    pub(super) replication: Arc<Replication>,
    pub(super) publish_timeout: Duration,
    /// How long a batch can be in flight, which includes recovering a lost reply.
    pub(super) max_batch_time: Duration,
    /// How long a call can take while the sender task is running: the wait in the queue, then a batch.
    pub(super) max_call_time: Duration,
    /// Whether an unavailable receipt has been logged.
    pub(super) receipt_warned: AtomicBool,
    /// The current [`FailureCount`](super::FailureCount).
    pub(super) failure_count: AtomicU64,
    /// The order in this channel is the submission order.
    pub(super) inbox: mpsc::UnboundedSender<Input>,
    /// Never held during I/O.
    state: Mutex<State>,
    /// Signals a routing response or the refresh thread's exit.
    changed: Notify,
}

struct State {
    machine: ProducerState,
    /// The error from the last routing request, if it failed.
    refresh_error: Option<RequestError>,
    /// Whether a permanent error would fail the start, which makes a log line redundant.
    is_starting: bool,
    is_closed: bool,
    thread_ended: bool,
}

impl Shared {
    pub(super) fn new(
        stream: &str,
        group: Option<&str>,
        settings: ProducerSettings,
        max_message_size: usize,
        command_timeout: Duration,
        deployment: DeploymentCheck,
        inbox: mpsc::UnboundedSender<Input>,
    ) -> Self {
        let max_batch_time = settings.publish_timeout + command_timeout;
        let metrics = Metrics::new(stream, group);
        let replication = Arc::new(Replication::default());
        let permissions = Permissions::new(stream, Arc::clone(&replication), metrics.command_missing.clone());
        Shared {
            clock: Clock::new(),
            metrics,
            permissions,
            deployment,
            stream_error: Mutex::default(),
            replication,
            stream: stream.to_owned(),
            max_message_size,
            publish_timeout: settings.publish_timeout,
            max_batch_time,
            max_call_time: settings.publish_timeout + max_batch_time,
            receipt_warned: AtomicBool::new(false),
            failure_count: AtomicU64::new(0),
            inbox,
            state: Mutex::new(State {
                machine: ProducerState::new(settings),
                refresh_error: None,
                is_starting: true,
                is_closed: false,
                thread_ended: false,
            }),
            changed: Notify::new(),
        }
    }

    /// Applies events. Returns the actions and the time until the next tick.
    pub(super) fn handle(
        &self,
        events: impl Iterator<Item = ProducerEvent>,
    ) -> (Vec<ProducerAction>, Duration) {
        let machine = &mut self.state.lock().machine;
        let now = self.clock.now();
        let actions = machine.handle_all(now, events);
        let (sent_at, until) = machine.lease().unwrap_or((now, now));
        let age = now.saturating_sub(sent_at);
        if let Some(routing) = machine.last_routing() {
            self.replication.policy.update(routing.wait_replicas, &routing.replicated_masters, age);
        }
        self.metrics.age.set(age.as_secs_f64());
        self.metrics.valid_for.set(until.saturating_sub(now).as_secs_f64());
        (actions, machine.next_wakeup().saturating_sub(now))
    }

    /// See [`ProducerState::shards_needed_by`].
    pub(super) fn shards_needed_by(&self, key: &[u8]) -> Vec<u32> {
        self.state.lock().machine.shards_needed_by(key)
    }

    /// Builds the error for a message that needed new routing. `missing` is the key that did not
    /// exist.
    pub(super) fn routing_error(&self, missing: Option<String>) -> PublishError {
        let state = self.state.lock();
        let stream = self.stream.clone();
        match (missing, state.refresh_error.clone().map(Box::new)) {
            _ if state.is_closed => PublishError::Closed,
            (Some(stream_key), cause) => PublishError::StaleRoute { stream_key, cause },
            (None, Some(cause)) if cause.is_permanent() => PublishError::RoutingRejected { stream, cause },
            (None, cause) => PublishError::RoutingExpired { stream, cause },
        }
    }

    /// Returns whether the coordinator has permanently rejected the last routing request.
    pub(super) fn is_routing_rejected(&self) -> bool {
        self.state.lock().refresh_error.as_ref().is_some_and(RequestError::is_permanent)
    }

    /// Records the result of a routing request.
    pub(super) fn set_refresh_error(&self, refresh_error: Option<RequestError>) {
        self.metrics.refreshed(refresh_error.is_none());
        let mut state = self.state.lock();
        match (&state.refresh_error, &refresh_error) {
            (None, Some(error)) if !(state.is_starting && error.is_permanent()) => {
                tracing::warn!(stream = self.stream, %error, "routing refresh failed; retrying");
            }
            (Some(_), None) => tracing::info!(stream = self.stream, "routing refresh recovered"),
            _ => {}
        }
        state.refresh_error = refresh_error;
    }

    pub(super) fn notify_changed(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until `deadline` for routing. Returns the error if it is permanently rejected.
    pub(super) async fn first_response(&self, deadline: Instant) -> Option<RequestError> {
        let on_response = self.until(|state, now| {
            let rejected = state.refresh_error.clone().filter(RequestError::is_permanent);
            (rejected.is_some() || state.machine.shard_count(now).is_some()).then_some(rejected)
        });
        let rejected = timeout_at(deadline, on_response).await.ok().flatten();
        self.state.lock().is_starting = false;
        rejected
    }

    pub(super) async fn fatal_error(&self) -> RequestError {
        tokio::select! {
            error = self.until(|state, _| state.refresh_error.clone().filter(RequestError::is_fatal)) => error,
            other = self.deployment.failed() => other.into(),
        }
    }

    /// Rejects new messages. The sender task and the refresh thread end after the queued ones.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        // Fails if the producer is already closed.
        let _ = self.inbox.send(Input::Close);
    }

    /// Returns the error for a message that the sender task no longer accepts.
    pub(super) fn closed_error(&self) -> PublishError {
        if self.state.lock().is_closed { PublishError::Closed } else { PublishError::TaskFailed }
    }

    /// Waits for the refresh thread, which outlives the sender task.
    pub(super) async fn closed(&self) {
        self.until(|state, _| state.thread_ended.then_some(())).await;
    }

    pub(super) fn thread_ended(&self) {
        self.metrics.closed();
        self.state.lock().thread_ended = true;
        self.changed.notify_waiters();
    }

    pub(super) fn health(&self) -> Health {
        let state = self.state.lock();
        let now = self.clock.now();
        let (sent_at, until) = state.machine.lease().unwrap_or((now, now));
        let other_deployment = self.deployment.failure().map(|other| other.to_redis_error());
        let stream_error = other_deployment.or_else(|| self.stream_error.lock().clone());
        Health {
            shard_count: state.machine.shard_count(now),
            valid_for: until.saturating_sub(now),
            routing_age: state.machine.lease().map(|_| now.saturating_sub(sent_at)),
            last_refresh_error: state.refresh_error.clone(),
            permission_error: self.permissions.denial().map(|denial| denial.to_error()),
            replication_error: self.replication.error(now),
            has_used_stream: stream_error.is_none(),
            stream_error,
            is_closed: state.is_closed || state.thread_ended,
        }
    }

    async fn until<T>(&self, mut condition: impl FnMut(&State, Duration) -> Option<T>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking, so that no notification is missed.
            changed.as_mut().enable();
            let met = condition(&self.state.lock(), self.clock.now());
            if let Some(met) = met {
                return met;
            }
            changed.await;
        }
    }
}
