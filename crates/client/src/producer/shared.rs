//! State shared by publishing tasks and the refresh thread. Its lock is never held during I/O.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::command::XaddOptions;
use super::error::PublishError;
use super::health::Health;
use super::metrics::Metrics;
use crate::clock::Clock;
use crate::error::RequestError;
use crate::state::{ProducerAction, ProducerEvent, ProducerSettings, ProducerState, RouteError};
use crate::transport::redis::Redis;

pub(super) struct Shared {
    pub(super) clock: Clock,
    pub(super) stream: String,
    pub(super) xadd: XaddOptions,
    pub(super) metrics: Metrics,
    pub(super) publish_timeout: Duration,
    state: Mutex<State>,
    /// Wakes the refresh thread.
    wake: Notify,
    /// Signals a routing response, the end of the last publish, or the refresh thread's exit.
    changed: Notify,
}

struct State {
    machine: ProducerState,
    last_publish_id: u64,
    /// Messages waiting for a route, by publish ID.
    waiting: HashMap<u64, oneshot::Sender<Route>>,
    /// The next request for the refresh thread to send.
    fetch: Option<Fetch>,
    /// The error from the last routing request, if it failed.
    refresh_error: Option<RequestError>,
    /// `None` once the producer is closed.
    redis: Option<Arc<Redis>>,
    in_flight: usize,
    thread_ended: bool,
}

/// A request for routing.
pub(super) struct Fetch {
    pub(super) request: u64,
    pub(super) etag: Option<String>,
}

/// The refresh thread's next step.
pub(super) enum RefreshAction {
    /// Send the request, if any, and wake up within the given time.
    Continue(Option<Fetch>, Duration),
    Stop,
}

/// The result of routing a message.
#[derive(Debug)]
pub(super) enum Route {
    Shard { shard: u32, stream_key: String, valid_until: Duration },
    Failed(RouteError),
}

/// A route that may have to wait for a refresh.
pub(super) enum PendingRoute {
    Ready(Route),
    Waiting(oneshot::Receiver<Route>),
}

impl PendingRoute {
    /// Returns `None` if the deadline passes or the producer closes first.
    pub(super) async fn resolve(self, deadline: Instant) -> Option<Route> {
        match self {
            PendingRoute::Ready(route) => Some(route),
            PendingRoute::Waiting(receiver) => timeout_at(deadline, receiver).await.ok()?.ok(),
        }
    }
}

pub(super) type Admitted = (InFlightGuard, PendingRoute);

/// Counts a message as in flight until dropped.
pub(super) struct InFlightGuard {
    shared: Arc<Shared>,
    publish_id: u64,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        self.shared.handle(&mut state, ProducerEvent::NotAdded { publish_id: self.publish_id }, None);
        state.waiting.remove(&self.publish_id);
        state.in_flight -= 1;
        let is_last = state.in_flight == 0;
        drop(state);
        if is_last {
            self.shared.changed.notify_waiters();
        }
    }
}

impl InFlightGuard {
    /// Requests a new route after the first one expired or led to a missing stream.
    pub(super) fn reroute(&self, route_expired: bool) -> PendingRoute {
        let publish_id = self.publish_id;
        let event = if route_expired {
            ProducerEvent::RouteExpired { publish_id }
        } else {
            ProducerEvent::NoStream { publish_id }
        };
        let mut state = self.shared.state.lock();
        let route = self.shared.handle(&mut state, event, Some(publish_id));
        pending_route(&mut state, publish_id, route)
    }
}

impl Shared {
    pub(super) fn new(
        stream: &str,
        group: Option<&str>,
        settings: ProducerSettings,
        xadd: XaddOptions,
        publish_timeout: Duration,
        redis: Redis,
    ) -> Self {
        Shared {
            clock: Clock::new(),
            metrics: Metrics::new(stream, group),
            stream: stream.to_owned(),
            xadd,
            publish_timeout,
            state: Mutex::new(State {
                machine: ProducerState::new(settings),
                last_publish_id: 0,
                waiting: HashMap::new(),
                fetch: None,
                refresh_error: None,
                redis: Some(Arc::new(redis)),
                in_flight: 0,
                thread_ended: false,
            }),
            wake: Notify::new(),
            changed: Notify::new(),
        }
    }

    /// Registers and routes a batch under one lock, so that all its messages use the same routing.
    pub(super) fn admit<'k>(
        self: &Arc<Self>,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<(Arc<Redis>, Vec<Admitted>), PublishError> {
        let mut state = self.state.lock();
        let Some(redis) = state.redis.clone() else { return Err(PublishError::Closed) };
        let admitted = keys.map(|key| {
            state.last_publish_id += 1;
            state.in_flight += 1;
            let number = state.last_publish_id;
            let event = ProducerEvent::Publish { publish_id: number, key: key.to_vec() };
            let route = self.handle(&mut state, event, Some(number));
            (
                InFlightGuard { shared: Arc::clone(self), publish_id: number },
                pending_route(&mut state, number, route),
            )
        });
        let admitted = admitted.collect();
        Ok((redis, admitted))
    }

    /// Builds the error for an unroutable message. `stream_key` is the last shard tried.
    pub(super) fn routing_error(
        &self,
        reason: Option<RouteError>,
        stream_key: Option<String>,
    ) -> PublishError {
        let stream = self.stream.clone();
        let cause = self.state.lock().refresh_error.clone().map(Box::new);
        match (reason, stream_key, cause) {
            (Some(RouteError::NoShards), ..) => PublishError::NoShards { stream },
            (Some(RouteError::StreamMissing), Some(stream_key), cause) => {
                PublishError::StaleRoute { stream_key, cause }
            }
            (.., Some(cause)) if cause.is_permanent() => PublishError::RoutingRejected { stream, cause },
            (.., cause) => PublishError::RoutingExpired { stream, cause },
        }
    }

    pub(super) fn next_action(&self) -> RefreshAction {
        let mut state = self.state.lock();
        if state.redis.is_none() {
            return RefreshAction::Stop;
        }
        self.handle(&mut state, ProducerEvent::Tick, None);
        let now = self.clock.now();
        let (sent_at, until) = state.machine.lease().unwrap_or((now, now));
        self.metrics.age.set(now.saturating_sub(sent_at).as_secs_f64());
        self.metrics.valid_for.set(until.saturating_sub(now).as_secs_f64());
        RefreshAction::Continue(state.fetch.take(), state.machine.next_wakeup().saturating_sub(now))
    }

    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    pub(super) fn on_response(&self, event: ProducerEvent, refresh_error: Option<RequestError>) {
        self.metrics.refreshed(refresh_error.is_none());
        let mut state = self.state.lock();
        match (&state.refresh_error, &refresh_error) {
            (None, Some(error)) => {
                tracing::warn!(stream = self.stream, %error, "routing refresh failed; retrying");
            }
            (Some(_), None) => tracing::info!(stream = self.stream, "routing refresh recovered"),
            _ => {}
        }
        state.refresh_error = refresh_error;
        self.handle(&mut state, event, None);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until `deadline` for routing. Returns the error if it is permanently rejected.
    pub(super) async fn first_response(&self, deadline: Instant) -> Option<RequestError> {
        let on_response = self.until(|state, now| {
            let rejected = state.refresh_error.clone().filter(RequestError::is_permanent);
            (rejected.is_some() || state.machine.routing(now).is_some()).then_some(rejected)
        });
        timeout_at(deadline, on_response).await.ok().flatten()
    }

    pub(super) async fn fatal_error(&self) -> RequestError {
        self.until(|state, _| state.refresh_error.clone().filter(RequestError::is_fatal)).await
    }

    /// Rejects new messages and stops the refresh thread.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        let redis = state.redis.take();
        // Dropping the senders wakes the tasks waiting for a route.
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        drop((redis, waiting));
        self.wake.notify_one();
    }

    /// Waits for in-flight messages and the refresh thread to finish.
    pub(super) async fn closed(&self) {
        self.until(|state, _| (state.in_flight == 0 && state.thread_ended).then_some(())).await;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().redis.is_none()
    }

    pub(super) fn thread_ended(&self) {
        self.state.lock().thread_ended = true;
        self.changed.notify_waiters();
    }

    pub(super) fn health(&self) -> Health {
        let state = self.state.lock();
        let now = self.clock.now();
        let routing = state.machine.routing(now);
        let (sent_at, until) = state.machine.lease().unwrap_or((now, now));
        Health {
            shard_count: routing.map(|routing| routing.shard_count),
            valid_for: until.saturating_sub(now),
            routing_age: state.machine.lease().map(|_| now.saturating_sub(sent_at)),
            last_refresh_error: state.refresh_error.clone(),
            is_closed: state.redis.is_none(),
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

    /// Applies an event. Returns the route for the publish ID `own` and sends others to their
    /// tasks.
    fn handle(&self, state: &mut State, event: ProducerEvent, own: Option<u64>) -> Option<Route> {
        let previous_wakeup = state.machine.next_wakeup();
        let mut found = None;
        let actions = state.machine.handle(self.clock.now(), event);
        let mut route = |state: &mut State, publish_id: u64, route: Route| {
            if own == Some(publish_id) {
                found = Some(route);
            } else if let Some(waiting) = state.waiting.remove(&publish_id) {
                // If the task was cancelled, its guard cleans up.
                let _ = waiting.send(route);
            }
        };
        for action in actions {
            match action {
                ProducerAction::Fetch { request, etag } => state.fetch = Some(Fetch { request, etag }),
                ProducerAction::Add { publish_id, shard, stream_key, valid_until } => {
                    route(state, publish_id, Route::Shard { shard, stream_key, valid_until });
                }
                ProducerAction::Fail { publish_id, reason } => {
                    route(state, publish_id, Route::Failed(reason))
                }
            }
        }
        if state.fetch.is_some() || state.machine.next_wakeup() < previous_wakeup {
            self.wake.notify_one();
        }
        found
    }
}

fn pending_route(state: &mut State, publish_id: u64, route: Option<Route>) -> PendingRoute {
    route.map_or_else(
        || {
            let (sender, receiver) = oneshot::channel();
            state.waiting.insert(publish_id, sender);
            PendingRoute::Waiting(receiver)
        },
        PendingRoute::Ready,
    )
}
