//! What a producer knows of its routing, and the one refresh of it in flight (protocol 11).

use std::time::Duration;

use rsc_protocol::routing::ProducerRouting;

/// Routing as it was told, and for how long it may be used.
#[derive(Clone, Debug)]
pub(crate) struct CachedRouting {
    pub(crate) routing: ProducerRouting,
    /// Its `ETag`.
    pub(crate) etag: Option<String>,
    /// How long it may be used.
    pub(crate) ttl: Duration,
    /// Counted from here: when its request was **sent**, never when the answer came.
    pub(crate) sent_at: Duration,
    pub(crate) until: Duration,
}

impl CachedRouting {
    /// The coordinator says that it still is what it was, to a request sent at `sent_at`.
    pub(crate) fn extend(&mut self, sent_at: Duration) {
        self.sent_at = self.sent_at.max(sent_at);
        self.until = self.sent_at.saturating_add(self.ttl);
    }

    /// When to ask again at the latest: half of the lease is left for tries that fail.
    pub(crate) fn refresh_at(&self) -> Duration {
        self.sent_at.saturating_add(self.ttl / 2)
    }

    /// How much earlier it may be asked, so that producers that were started together do not stay together.
    pub(crate) fn refresh_jitter(&self) -> Duration {
        self.ttl / 8
    }
}

/// The refresh in flight, and when the next one is due.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refresh {
    last_request: u64,
    /// Its number, and when it was sent.
    in_flight: Option<(u64, Duration)>,
    due_at: Duration,
    /// Whoever wants one sooner waits until then: a coordinator that is away, or whose answer helped nobody, is not
    /// asked for every record.
    not_before: Duration,
}

impl Refresh {
    /// A request leaves, and none follows within `gap`; its number.
    pub(crate) fn send(&mut self, now: Duration, gap: Duration) -> u64 {
        self.last_request += 1;
        self.in_flight = Some((self.last_request, now));
        self.not_before = self.not_before.max(now.saturating_add(gap));
        self.last_request
    }

    /// When the request in flight was sent, if `request` is that one; any other answer came too late.
    pub(crate) fn on_response(&mut self, request: u64) -> Option<Duration> {
        self.in_flight.take_if(|(number, _)| *number == request).map(|(_, sent_at)| sent_at)
    }

    /// Whether the request in flight has waited for `timeout`; it is given up then.
    pub(crate) fn take_timed_out(&mut self, timeout: Duration, now: Duration) -> bool {
        self.in_flight.take_if(|(_, sent_at)| now >= sent_at.saturating_add(timeout)).is_some()
    }

    /// The next one is due at `at`, unless somebody wants it sooner.
    pub(crate) fn schedule(&mut self, at: Duration) {
        self.due_at = at.max(self.not_before);
    }

    /// The next one is due at `at`, whoever wants it sooner.
    pub(crate) fn postpone(&mut self, at: Duration) {
        self.not_before = self.not_before.max(at);
        self.due_at = self.not_before;
    }

    /// Not later than `at`, if that may be.
    pub(crate) fn expedite(&mut self, at: Duration) {
        self.due_at = self.due_at.min(at.max(self.not_before));
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.in_flight.is_none() && now >= self.due_at
    }

    /// When something is to be done next.
    pub(crate) fn next_wakeup(&self, timeout: Duration) -> Duration {
        self.in_flight.map_or(self.due_at, |(_, sent_at)| sent_at.saturating_add(timeout))
    }
}
