//! The producer's state machine: which shard a record goes to, and for how long that may be believed
//! (protocol 7, 11).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use rsc_protocol::hash::shard_of;
use rsc_protocol::routing::{ProducerRouting, RoutedShard};

use super::pauses::Backoff;
use super::routes::{CachedRouting, Refresh};

/// Timing of a producer.
#[derive(Clone, Copy, Debug)]
pub struct ProducerSettings {
    /// How long routing is waited for.
    pub request_timeout: Duration,
    /// Before the next try after a failure, give or take half of it; twice as long after every further one.
    pub retry_backoff: Duration,
    /// No pause is longer, but for that half.
    pub max_backoff: Duration,
    /// The cache lease to assume where a coordinator does not tell `routingCacheTtlMs`; at most what its stream's
    /// records reckon with.
    pub assumed_ttl: Duration,
    /// Decides about the random part of pauses; every producer needs its own, so that many do not come at once.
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

/// What happened.
#[derive(Clone, Debug)]
pub enum ProducerEvent {
    /// Time has passed; due at [`Producer::wakes_at`].
    Tick,
    /// The application wants a record published.
    Publish {
        /// The shell's name for it, used once.
        publish_id: u64,
        /// The partition key.
        key: Vec<u8>,
    },
    /// Routing arrived (200).
    Routing {
        /// The number of the [`ProducerAction::Fetch`] it answers.
        request: u64,
        /// The body.
        routing: Box<ProducerRouting>,
        /// Its `ETag`, as it came.
        etag: Option<String>,
    },
    /// Routing is still what the named tag stands for (304).
    Unchanged {
        /// The number of the request.
        request: u64,
    },
    /// A request for routing certainly gets no answer, or an error. (A timeout is told by time alone.)
    Failed {
        /// The number of the request.
        request: u64,
        /// When the coordinator wants to be asked again at the earliest.
        retry_after: Option<Duration>,
    },
    /// Redis took the record.
    Added {
        /// Which.
        publish_id: u64,
    },
    /// `NOMKSTREAM` refused it: there is no such stream.
    NoStream {
        /// Which.
        publish_id: u64,
    },
    /// It could not be handed to Redis before its time was over, and certainly was not.
    RouteExpired {
        /// Which.
        publish_id: u64,
    },
    /// Redis refused it for another reason, nobody knows what became of it, or nobody waits for it any longer.
    NotAdded {
        /// Which.
        publish_id: u64,
    },
}

/// What the shell has to do, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProducerAction {
    /// Ask for routing.
    Fetch {
        /// Names the request; only its answer counts.
        request: u64,
        /// For `If-None-Match`.
        etag: Option<String>,
    },
    /// `XADD NOMKSTREAM` to this stream.
    Add {
        /// Which record.
        publish_id: u64,
        /// The shard.
        shard: u32,
        /// The shard's stream.
        stream_key: String,
        /// What has not been handed to Redis before this instant is not sent: tell [`ProducerEvent::TooLate`].
        valid_until: Duration,
    },
    /// The record is not published. Nothing more happens with the ticket.
    Fail {
        /// Which record.
        publish_id: u64,
        /// Why.
        reason: RouteError,
    },
}

/// Why a record was not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteError {
    /// Nobody could be asked where it belongs, and what was known of that is too old.
    RoutingUnavailable,
    /// The stream has been scaled to no shards.
    NoShards,
    /// The coordinator routes to a stream that does not exist.
    StreamMissing,
}

/// A record without a place.
#[derive(Clone, Debug)]
struct Waiting {
    publish_id: u64,
    key: Vec<u8>,
    /// It was routed before, and the route has proven stale.
    stale: Option<Stale>,
}

/// A route that was not good.
#[derive(Clone, Copy, Debug)]
struct Stale {
    /// Only routing that was asked for at this instant or later will do.
    detected_at: Duration,
    /// What the record fails with if there is none.
    reason: RouteError,
}

/// A record that was handed to the shell.
#[derive(Clone, Debug)]
struct Dispatched {
    key: Vec<u8>,
    is_retry: bool,
}

/// The routing decisions of one producer.
#[derive(Clone, Debug)]
pub struct ProducerState {
    settings: ProducerSettings,
    cached: Option<CachedRouting>,
    refresh: Refresh,
    backoff: Backoff,
    waiting: VecDeque<Waiting>,
    /// By ticket.
    dispatched: HashMap<u64, Dispatched>,
}

impl ProducerState {
    /// A producer that knows nothing yet; the first [`ProducerEvent::Time`] makes it ask.
    #[must_use]
    pub fn new(settings: ProducerSettings) -> Self {
        ProducerState {
            settings,
            cached: None,
            refresh: Refresh::default(),
            backoff: Backoff::new(&settings),
            waiting: VecDeque::new(),
            dispatched: HashMap::new(),
        }
    }

    /// Takes in an event at the instant `now`; never call it with an instant before the last one.
    #[must_use = "the actions are the decision"]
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

    /// When [`ProducerEvent::Time`] is due at the latest.
    #[must_use]
    pub fn next_wakeup(&self) -> Duration {
        self.refresh.next_wakeup(self.settings.request_timeout)
    }

    /// What records are routed by at `now`, if anything still may be.
    #[must_use]
    pub fn routing(&self, now: Duration) -> Option<&ProducerRouting> {
        self.cached.as_ref().filter(|cached| now < cached.until).map(|cached| &cached.routing)
    }

    /// Since when and until when what was last told may be believed, over or not.
    #[must_use]
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        self.cached.as_ref().map(|cached| (cached.sent_at, cached.until))
    }

    /// Hands a record to the shell, or fails it for good; gives the key back when nobody knows where it belongs.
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

    /// Takes an answer in, unless it is an older one of the same history: of a coordinator that tells no tokens,
    /// or of a cache in between.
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

    /// An answer was taken in: whoever waited for it is routed, and the next one is asked for before this one's lease
    /// ends.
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
                // It came after its own lease was over.
                actions.push(ProducerAction::Fail { publish_id, reason: RouteError::RoutingUnavailable });
            }
        }
    }

    /// No routing this time: the cache is kept while it is valid; who waits for better is failed.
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

    /// A record came back although it was routed: once more with fresh routing, and not a third time.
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

/// Where a key belongs; `None`: there are no shards.
fn find_shard<'r>(routing: &'r ProducerRouting, key: &[u8]) -> Option<(u32, &'r str)> {
    let shard = shard_of(key, routing.shard_count)?;
    let matches = |routed: &&RoutedShard| routed.shard_index == shard;
    let expected = usize::try_from(shard).ok().and_then(|at| routing.shards.get(at)).filter(matches);
    let routed = expected.or_else(|| routing.shards.iter().find(matches))?;
    Some((shard, &routed.stream_key))
}
