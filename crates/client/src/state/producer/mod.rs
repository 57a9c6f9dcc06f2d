//! The producer's state machine (protocol: "Producer routing").
//!
//! Two rules keep producers from writing to a removed shard:
//! - The routing TTL starts when the request is *sent*. One refresh is in flight, and responses to
//!   earlier ones are ignored.
//! - Each batch has a deadline for being sent. Without valid routing, publishing fails.
//!
//! This module chooses the route, from routing responses and from fences. `queues` keeps each
//! key's messages in order while the route changes.

mod backoff;
mod cache;
mod queues;

use std::time::Duration;

use rsc_protocol::hash::shard_of;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::routing::ProducerRouting;

use self::backoff::RoutingRetry;
use self::cache::{CachedRouting, Refresh};
pub(crate) use self::queues::MAX_BATCH_BYTES;
use self::queues::{Lease, Queues};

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
    /// the coordinator allows for during resizing.
    pub assumed_ttl: Duration,
    /// How long a message may wait to be sent.
    pub publish_timeout: Duration,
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
            // Sentinel takes 5 s to notice a crash, and a few more to provide a master with a replica.
            publish_timeout: Duration::from_secs(10),
            seed: 0,
        }
    }
}

/// An input to [`ProducerState`].
#[derive(Clone, Debug)]
pub enum ProducerEvent {
    /// Time has passed. Due at [`ProducerState::next_wakeup`].
    Tick,
    /// Queues messages. Each one ends in a [`ProducerAction::Fail`], or in a batch whose reply does
    /// not list it as unsent.
    Publish(Vec<Submission>),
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
    /// A batch has ended. Every [`ProducerAction::Send`] needs exactly one, even after a timeout.
    Replied {
        /// The batch's shard.
        shard: u32,
        /// The messages to send again, in batch order. They were certainly not written, and neither
        /// was any later message of the batch. The caller reports the outcome of all others.
        unsent: Vec<u64>,
        /// How the batch ended.
        outcome: BatchOutcome,
    },
    /// Redis is back after an outage, so the coordinator can probably renew expired routing.
    RedisReturned,
    /// The producer is closing. Queued messages are still sent, but wait for no routing or retry.
    Close,
}

/// A message to publish. The caller keeps its fields.
#[derive(Clone, Debug)]
pub struct Submission {
    /// Identifies the message. It must be higher than that of every earlier message.
    pub publish_id: u64,
    /// The partition key.
    pub key: Vec<u8>,
    /// The message's size in bytes.
    pub size: usize,
}

/// Messages to append to one shard, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The shard index.
    pub shard: u32,
    /// The layout for the publish script.
    pub layout: ShardLayout,
    /// The messages. Without any, the script only raises the shard's fence.
    pub publish_ids: Vec<u64>,
    /// The send deadline. After it, report [`BatchOutcome::Retry`] instead of sending.
    pub valid_until: Duration,
}

/// How a [`Batch`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// Redis executed the batch.
    Done,
    /// The shard's fence has this newer, valid layout.
    Fenced(ShardLayout),
    /// `XADD NOMKSTREAM` found no stream.
    NoStream,
    /// Neither the stream nor its fence exists, as after a failover that undid a resize. The messages
    /// wait for other routing, or for the coordinator to create the shard again.
    NotCreated,
    /// A later attempt may succeed. This includes a raise with an unknown outcome.
    Retry,
    /// The batch failed for a lasting reason, or its messages have an unknown outcome.
    Failed,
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
    /// Send a batch, and report [`ProducerEvent::Replied`].
    Send(Batch),
    /// Fail a message, which was not written. No further actions follow for it.
    Fail {
        /// Identifies the message.
        publish_id: u64,
        /// The cause.
        reason: RouteError,
    },
}

/// The reason a message could not be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteError {
    /// There is no valid cached routing and the refresh failed.
    RoutingUnavailable,
    /// The stream has been scaled to zero shards.
    NoShards,
    /// The stream of this shard does not exist.
    StreamMissing(u32),
    /// This shard failed, or was not available within the publish timeout.
    ShardUnavailable(u32),
}

/// A layout from a fence, which is newer than the cached routing.
#[derive(Clone, Copy, Debug)]
struct Adopted {
    layout: ShardLayout,
    /// The last routing request sent before the adoption.
    after_request: u64,
}

/// The routing and the queued messages of one producer.
#[derive(Clone, Debug)]
pub struct ProducerState {
    settings: ProducerSettings,
    cached: Option<CachedRouting>,
    adopted: Option<Adopted>,
    refresh: Refresh,
    backoff: RoutingRetry,
    queues: Queues,
}

impl ProducerState {
    /// Creates a producer that requests routing on the first [`ProducerEvent::Tick`].
    #[must_use]
    pub fn new(settings: ProducerSettings) -> Self {
        ProducerState {
            settings,
            cached: None,
            adopted: None,
            refresh: Refresh::default(),
            backoff: RoutingRetry::new(
                settings.seed,
                settings.retry_backoff,
                settings.max_backoff,
                settings.request_timeout,
            ),
            queues: Queues::default(),
        }
    }

    /// Applies an event. `now` must never decrease between calls.
    #[must_use = "the actions must be executed"]
    pub fn handle(&mut self, now: Duration, event: ProducerEvent) -> Vec<ProducerAction> {
        self.handle_all(now, [event])
    }

    /// Applies several events before it starts any batch, which gives larger batches for less work.
    #[must_use = "the actions must be executed"]
    pub fn handle_all(
        &mut self,
        now: Duration,
        events: impl IntoIterator<Item = ProducerEvent>,
    ) -> Vec<ProducerAction> {
        let mut actions = Vec::new();
        for event in events {
            self.apply(now, event, &mut actions);
        }
        if self.refresh.take_timed_out(self.settings.request_timeout, now) {
            self.on_refresh_failed(now, None, &mut actions);
        }
        let lease = self.current_lease(now);
        self.queues.dispatch(now, lease, &mut actions);
        if (lease.is_none() && !self.queues.is_empty())
            || self.queues.has_missing_stream()
            || self.adopted.is_some_and(|adopted| adopted.after_request == self.refresh.last_request())
        {
            self.refresh.expedite(now);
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
        let refresh = self.refresh.next_wakeup(self.settings.request_timeout);
        self.queues.next_wakeup().map_or(refresh, |queues| queues.min(refresh))
    }

    /// Returns the shard count for new messages, if the routing is valid at `now`.
    #[must_use]
    pub fn shard_count(&self, now: Duration) -> Option<u32> {
        self.current_lease(now).map(|lease| lease.layout.shard_count)
    }

    /// Returns the shards that a message with `key` has to wait for, even if the routing has expired.
    ///
    /// Before the first routing, shard 0 stands for all.
    #[must_use]
    pub fn shards_needed_by(&self, key: &[u8]) -> Vec<u32> {
        let Some(lease) = self.last_lease() else { return vec![0] };
        let shard = shard_of(key, lease.layout.shard_count);
        shard.into_iter().chain(self.queues.unraised_shard(lease, key)).collect()
    }

    /// Returns the latest routing, even if it has expired.
    #[must_use]
    pub fn last_routing(&self) -> Option<&ProducerRouting> {
        self.cached.as_ref().map(|cached| &cached.routing)
    }

    /// Returns the start and end of the cached routing's validity, even if it has expired.
    #[must_use]
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        self.cached.as_ref().map(|cached| (cached.sent_at, cached.until))
    }

    fn apply(&mut self, now: Duration, event: ProducerEvent, actions: &mut Vec<ProducerAction>) {
        match event {
            ProducerEvent::Tick => {}
            ProducerEvent::Publish(messages) => {
                self.queues.push(messages, now.saturating_add(self.settings.publish_timeout));
            }
            ProducerEvent::Routing { request, routing, etag } => {
                if let Some(sent_at) = self.refresh.on_response(request) {
                    self.update_cache(request, sent_at, *routing, etag);
                    self.on_refreshed(now, sent_at, actions);
                }
            }
            ProducerEvent::Unchanged { request } => {
                if let Some(sent_at) = self.refresh.on_response(request) {
                    if let Some(cached) = &mut self.cached {
                        cached.extend(sent_at);
                    }
                    self.review_adoption(request);
                    self.on_refreshed(now, sent_at, actions);
                }
            }
            ProducerEvent::Failed { request, retry_after } => {
                if self.refresh.on_response(request).is_some() {
                    self.on_refresh_failed(now, retry_after, actions);
                }
            }
            ProducerEvent::Replied { shard, unsent, outcome } => {
                match outcome {
                    BatchOutcome::Fenced(layout) => self.adopt(layout),
                    BatchOutcome::NotCreated => self.refresh.expedite(now),
                    _ => {}
                }
                self.queues.on_reply(now, shard, &unsent, outcome, &mut self.backoff.jitter, actions);
            }
            ProducerEvent::RedisReturned => {
                if self.current_lease(now).is_none() {
                    self.backoff.succeeded();
                    self.refresh.resume(now);
                }
            }
            ProducerEvent::Close => self.queues.is_closed = true,
        }
    }

    fn current_lease(&self, now: Duration) -> Option<Lease> {
        self.last_lease().filter(|lease| now < lease.until)
    }

    fn last_lease(&self) -> Option<Lease> {
        let CachedRouting { routing, until, .. } = self.cached.as_ref()?;
        let layout = self.layout()?;
        let fenced = routing.fenced && self.adopted.is_none();
        Some(Lease { layout, fenced, until: *until })
    }

    fn layout(&self) -> Option<ShardLayout> {
        self.adopted.map(|adopted| adopted.layout).or_else(|| Some(self.cached.as_ref()?.routing.layout))
    }

    /// Adopts a fence's layout, unless routing has meanwhile caught up (producer rule 2).
    fn adopt(&mut self, layout: ShardLayout) {
        if self.layout().is_some_and(|current| current.epoch < layout.epoch) {
            self.adopted = Some(Adopted { layout, after_request: self.refresh.last_request() });
        }
    }

    /// Returns to the cached routing, unless `request` preceded the adoption of a newer layout.
    ///
    /// A later request wins even with an older layout, because Redis may have lost the adopted one.
    /// If it has not, the fence rejects the next batch again.
    fn review_adoption(&mut self, request: u64) {
        let routed = self.cached.as_ref().map(|cached| cached.routing.layout);
        self.adopted.take_if(|adopted| {
            request > adopted.after_request
                || routed.is_none_or(|routed| routed.epoch >= adopted.layout.epoch)
        });
    }

    /// Caches a response, unless it has a lower version and the same metadata token.
    ///
    /// Such a stale response can come from an HTTP cache, or from a coordinator without tokens.
    fn update_cache(
        &mut self,
        request: u64,
        sent_at: Duration,
        routing: ProducerRouting,
        etag: Option<String>,
    ) {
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
        self.review_adoption(request);
    }

    /// Resumes the messages that waited for routing, and schedules the next refresh.
    fn on_refreshed(&mut self, now: Duration, sent_at: Duration, actions: &mut Vec<ProducerAction>) {
        self.backoff.succeeded();
        let next = self.cached.as_ref().map_or(now, |cached| {
            cached.refresh_at().saturating_sub(self.backoff.jitter.up_to(cached.refresh_jitter()))
        });
        self.refresh.schedule(next.max(now + self.settings.retry_backoff));
        self.queues.on_refreshed(sent_at);
        // The routing may have expired before it arrived.
        if self.current_lease(now).is_none() {
            self.queues.fail_all(actions);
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
        self.queues.on_refresh_failed(actions);
        if self.current_lease(now).is_none() {
            self.queues.fail_all(actions);
        }
    }
}
