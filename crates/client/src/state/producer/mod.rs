//! The producer's state machine (protocol: "Producer routing").
//!
//! Two rules keep producers from writing to a removed shard:
//! - The routing TTL starts when the request is *sent*. One refresh is in flight, and responses to
//!   earlier ones are ignored.
//! - Each routed message has a deadline for being sent. Without valid routing, publishing fails.

mod backoff;
mod cache;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use rsc_protocol::hash::shard_of;
use rsc_protocol::routing::{ProducerRouting, RoutedShard};

use self::backoff::Backoff;
use self::cache::{CachedRouting, Refresh};

/// Timing settings of a producer.
#[derive(Clone, Copy, Debug)]
pub struct ProducerSettings {
    /// The timeout of a routing request.
    pub request_timeout: Duration,
    /// The backoff after the first failure, before ±50% jitter. Doubles on each further failure.
    pub retry_backoff: Duration,
    /// The maximum backoff, before jitter.
    pub max_backoff: Duration,
    /// The TTL to assume if the coordinator omits `routingCacheTtlMs`. Must not exceed the TTL that
    /// the coordinator allows for during resharding.
    pub assumed_ttl: Duration,
    /// The jitter seed, which should be unique to the producer.
    pub seed: u64,
}

impl Default for ProducerSettings {
    fn default() -> Self {
        ProducerSettings {
            request_timeout: Duration::from_secs(2),
            retry_backoff: Duration::from_millis(500),
            max_backoff: Duration::from_secs(5),
            assumed_ttl: Duration::from_secs(30),
            seed: 0,
        }
    }
}

/// An input to [`ProducerState`].
#[derive(Clone, Debug)]
pub enum ProducerEvent {
    /// Time has passed. Due at [`ProducerState::next_wakeup`].
    Tick,
    /// Requests a route for a message.
    Publish {
        /// A unique ID chosen by the caller.
        publish_id: u64,
        /// The partition key.
        key: Vec<u8>,
    },
    /// The coordinator returned routing (HTTP 200).
    Routing {
        /// The request number from [`ProducerAction::Fetch`].
        request: u64,
        /// The response body.
        routing: Box<ProducerRouting>,
        /// The `ETag` header.
        etag: Option<String>,
    },
    /// The cached routing is still current (HTTP 304).
    Unchanged {
        /// The request number.
        request: u64,
    },
    /// A routing request failed. Timeouts are detected on `Tick`.
    Failed {
        /// The request number.
        request: u64,
        /// The `Retry-After` header.
        retry_after: Option<Duration>,
    },
    /// Redis stored the message.
    Added {
        /// Identifies the message.
        publish_id: u64,
    },
    /// `XADD NOMKSTREAM` found no stream.
    NoStream {
        /// Identifies the message.
        publish_id: u64,
    },
    /// The route expired before the message was sent.
    RouteExpired {
        /// Identifies the message.
        publish_id: u64,
    },
    /// The publish failed for another reason, has an unknown outcome, or was cancelled.
    NotAdded {
        /// Identifies the message.
        publish_id: u64,
    },
}

/// An output of [`ProducerState`]. The caller must execute actions in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProducerAction {
    /// Request routing from the coordinator.
    Fetch {
        /// The request number, to pass back with the response.
        request: u64,
        /// The value for `If-None-Match`.
        etag: Option<String>,
    },
    /// Send the message with `XADD NOMKSTREAM`.
    Add {
        /// Identifies the message.
        publish_id: u64,
        /// The shard index.
        shard: u32,
        /// The shard's stream key.
        stream_key: String,
        /// The send deadline. After it, report [`ProducerEvent::RouteExpired`] instead of sending.
        valid_until: Duration,
    },
    /// Fail the publish. No further actions follow for this message.
    Fail {
        /// Identifies the message.
        publish_id: u64,
        /// The cause.
        reason: RouteError,
    },
}

/// The reason a message could not be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteError {
    /// There is no valid cached routing and the refresh failed.
    RoutingUnavailable,
    /// The stream has been scaled to zero shards.
    NoShards,
    /// The coordinator routes to a stream that does not exist.
    StreamMissing,
}

/// A message waiting for routing.
#[derive(Clone, Debug)]
struct Waiting {
    publish_id: u64,
    key: Vec<u8>,
    /// Set if the message's first route was stale.
    stale: Option<Stale>,
}

/// A route that expired or led to a missing stream.
#[derive(Clone, Copy, Debug)]
struct Stale {
    /// The retry needs routing requested at or after this time.
    detected_at: Duration,
    /// The error to report if the refresh fails.
    reason: RouteError,
}

/// A routed message whose outcome has not been reported yet.
#[derive(Clone, Debug)]
struct Dispatched {
    key: Vec<u8>,
    is_retry: bool,
}

/// The routing state of one producer.
#[derive(Clone, Debug)]
pub struct ProducerState {
    settings: ProducerSettings,
    cached: Option<CachedRouting>,
    refresh: Refresh,
    backoff: Backoff,
    waiting: VecDeque<Waiting>,
    /// Keyed by publish ID.
    dispatched: HashMap<u64, Dispatched>,
}

impl ProducerState {
    /// Creates a producer that requests routing on the first [`ProducerEvent::Tick`].
    #[must_use]
    pub fn new(settings: ProducerSettings) -> Self {
        ProducerState {
            settings,
            cached: None,
            refresh: Refresh::default(),
            backoff: Backoff::new(
                settings.seed,
                settings.retry_backoff,
                settings.max_backoff,
                settings.request_timeout,
            ),
            waiting: VecDeque::new(),
            dispatched: HashMap::new(),
        }
    }

    /// Applies an event. `now` must never decrease between calls.
    #[must_use = "the actions must be executed"]
    pub fn handle(&mut self, now: Duration, event: ProducerEvent) -> Vec<ProducerAction> {
        let mut actions = Vec::new();
        match event {
            ProducerEvent::Tick => {}
            ProducerEvent::Publish { publish_id, key } => {
                if let Err(key) = self.route(now, publish_id, key, false, &mut actions) {
                    self.waiting.push_back(Waiting { publish_id, key, stale: None });
                    self.refresh.expedite(now);
                }
            }
            ProducerEvent::Routing { request, routing, etag } => {
                if let Some(sent_at) = self.refresh.on_response(request) {
                    self.update_cache(sent_at, *routing, etag);
                    self.on_refreshed(now, sent_at, &mut actions);
                }
            }
            ProducerEvent::Unchanged { request } => {
                if let Some(sent_at) = self.refresh.on_response(request) {
                    if let Some(cached) = &mut self.cached {
                        cached.extend(sent_at);
                    }
                    self.on_refreshed(now, sent_at, &mut actions);
                }
            }
            ProducerEvent::Failed { request, retry_after } => {
                if self.refresh.on_response(request).is_some() {
                    self.on_refresh_failed(now, retry_after, &mut actions);
                }
            }
            ProducerEvent::Added { publish_id } | ProducerEvent::NotAdded { publish_id } => {
                if self.dispatched.remove(&publish_id).is_none() {
                    self.waiting.retain(|waiting| waiting.publish_id != publish_id);
                }
            }
            ProducerEvent::NoStream { publish_id } => {
                self.reroute(now, publish_id, RouteError::StreamMissing, &mut actions);
            }
            ProducerEvent::RouteExpired { publish_id } => {
                self.reroute(now, publish_id, RouteError::RoutingUnavailable, &mut actions);
            }
        }
        if self.refresh.take_timed_out(self.settings.request_timeout, now) {
            self.on_refresh_failed(now, None, &mut actions);
        }
        if self.refresh.is_due(now) {
            let request = self.refresh.send(now, self.settings.retry_backoff / 5);
            let etag = self.cached.as_ref().and_then(|cached| cached.etag.clone());
            actions.push(ProducerAction::Fetch { request, etag });
        }
        actions
    }

    /// Returns when the next [`ProducerEvent::Tick`] is due.
    #[must_use]
    pub fn next_wakeup(&self) -> Duration {
        self.refresh.next_wakeup(self.settings.request_timeout)
    }

    /// Returns the cached routing if it is valid at `now`.
    #[must_use]
    pub fn routing(&self, now: Duration) -> Option<&ProducerRouting> {
        self.cached.as_ref().filter(|cached| now < cached.until).map(|cached| &cached.routing)
    }

    /// Returns the start and end of the cached routing's validity, even if it has expired.
    #[must_use]
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        self.cached.as_ref().map(|cached| (cached.sent_at, cached.until))
    }

    /// Emits `Add` or `Fail` for a message. Returns the key if there is no valid routing.
    fn route(
        &mut self,
        now: Duration,
        publish_id: u64,
        key: Vec<u8>,
        is_retry: bool,
        actions: &mut Vec<ProducerAction>,
    ) -> Result<(), Vec<u8>> {
        let Some(cached) = self.cached.as_ref().filter(|cached| now < cached.until) else { return Err(key) };
        let Some((shard, stream_key)) = find_shard(&cached.routing, &key) else {
            actions.push(ProducerAction::Fail { publish_id, reason: RouteError::NoShards });
            return Ok(());
        };
        let stream_key = stream_key.to_owned();
        actions.push(ProducerAction::Add { publish_id, shard, stream_key, valid_until: cached.until });
        self.dispatched.insert(publish_id, Dispatched { key, is_retry });
        Ok(())
    }

    /// Caches a response, unless it has a lower version and the same metadata token.
    ///
    /// Such a stale response can come from an HTTP cache, or from a coordinator without tokens.
    fn update_cache(&mut self, sent_at: Duration, routing: ProducerRouting, etag: Option<String>) {
        let is_old = self.cached.as_ref().is_some_and(|cached| {
            routing.metadata_version < cached.routing.metadata_version
                && routing.metadata_token == cached.routing.metadata_token
        });
        if is_old {
            return;
        }
        let advertised_ttl = Duration::from_millis(routing.routing_cache_ttl_ms);
        let ttl = if advertised_ttl.is_zero() { self.settings.assumed_ttl } else { advertised_ttl };
        self.cached = Some(CachedRouting { routing, etag, ttl, sent_at, until: sent_at.saturating_add(ttl) });
    }

    /// Routes the waiting messages and schedules the next refresh.
    fn on_refreshed(&mut self, now: Duration, sent_at: Duration, actions: &mut Vec<ProducerAction>) {
        self.backoff.succeeded();
        let next = self.cached.as_ref().map_or(now, |cached| {
            cached.refresh_at().saturating_sub(self.backoff.up_to(cached.refresh_jitter()))
        });
        self.refresh.schedule(next.max(now + self.settings.retry_backoff));
        for Waiting { publish_id, key, stale } in std::mem::take(&mut self.waiting) {
            if stale.is_some_and(|stale| sent_at < stale.detected_at) {
                self.refresh.expedite(now);
                self.waiting.push_back(Waiting { publish_id, key, stale });
            } else if self.route(now, publish_id, key, stale.is_some(), actions).is_err() {
                // The routing had already expired when it arrived.
                actions.push(ProducerAction::Fail { publish_id, reason: RouteError::RoutingUnavailable });
            }
        }
    }

    /// Fails the waiting messages and backs off. The cache stays usable until it expires.
    fn on_refresh_failed(
        &mut self,
        now: Duration,
        retry_after: Option<Duration>,
        actions: &mut Vec<ProducerAction>,
    ) {
        let until = self.cached.as_ref().map(|cached| cached.until);
        self.refresh.postpone(self.backoff.after_failure(now, retry_after, until));
        for Waiting { publish_id, stale, .. } in std::mem::take(&mut self.waiting) {
            let reason = stale.map_or(RouteError::RoutingUnavailable, |stale| stale.reason);
            actions.push(ProducerAction::Fail { publish_id, reason });
        }
    }

    /// Retries a message once with fresh routing.
    fn reroute(
        &mut self,
        now: Duration,
        publish_id: u64,
        reason: RouteError,
        actions: &mut Vec<ProducerAction>,
    ) {
        let Some(dispatched) = self.dispatched.remove(&publish_id) else { return };
        if dispatched.is_retry {
            actions.push(ProducerAction::Fail { publish_id, reason });
            return;
        }
        let stale = Some(Stale { detected_at: now, reason });
        self.waiting.push_back(Waiting { publish_id, key: dispatched.key, stale });
        self.refresh.expedite(now);
    }
}

/// Returns the shard index and stream key for `key`, or `None` if there are no shards.
fn find_shard<'r>(routing: &'r ProducerRouting, key: &[u8]) -> Option<(u32, &'r str)> {
    let shard = shard_of(key, routing.shard_count)?;
    let matches = |routed: &&RoutedShard| routed.shard_index == shard;
    let expected = usize::try_from(shard).ok().and_then(|at| routing.shards.get(at)).filter(matches);
    let routed = expected.or_else(|| routing.shards.iter().find(matches))?;
    Some((shard, &routed.stream_key))
}
