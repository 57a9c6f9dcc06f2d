//! The routing cache and its refresh schedule.

use std::time::Duration;

use rsc_protocol::routing::ProducerRouting;

/// A routing response and its validity period.
#[derive(Clone, Debug)]
pub(crate) struct CachedRouting {
    pub(crate) routing: ProducerRouting,
    pub(crate) etag: Option<String>,
    pub(crate) ttl: Duration,
    /// The TTL starts when the request was **sent**, not when the response arrived.
    pub(crate) sent_at: Duration,
    pub(crate) until: Duration,
}

impl CachedRouting {
    /// Restarts the TTL after a 304 response to a request sent at `sent_at`.
    pub(crate) fn extend(&mut self, sent_at: Duration) {
        self.sent_at = self.sent_at.max(sent_at);
        self.until = self.sent_at.saturating_add(self.ttl);
    }

    /// Returns the latest time to refresh, which leaves half the TTL for retries.
    pub(crate) fn refresh_at(&self) -> Duration {
        self.sent_at.saturating_add(self.ttl / 2)
    }

    /// Returns how much earlier a refresh may run, to spread out producers that started together.
    pub(crate) fn refresh_jitter(&self) -> Duration {
        self.ttl / 8
    }
}

/// Tracks the routing request in flight and schedules the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refresh {
    last_request: u64,
    /// The request number and send time.
    in_flight: Option<(u64, Duration)>,
    due_at: Duration,
    /// Rate-limits refreshes, so that failing messages do not each trigger a request.
    not_before: Duration,
}

impl Refresh {
    /// Starts a request and returns its number. The next one is at least `gap` later.
    pub(crate) fn send(&mut self, now: Duration, gap: Duration) -> u64 {
        self.last_request += 1;
        self.in_flight = Some((self.last_request, now));
        self.not_before = self.not_before.max(now.saturating_add(gap));
        self.last_request
    }

    pub(crate) fn last_request(&self) -> u64 {
        self.last_request
    }

    /// Completes the in-flight request and returns its send time. Returns `None` if stale.
    pub(crate) fn on_response(&mut self, request: u64) -> Option<Duration> {
        self.in_flight.take_if(|(number, _)| *number == request).map(|(_, sent_at)| sent_at)
    }

    /// Discards the in-flight request if it has timed out, and returns whether it had.
    pub(crate) fn take_timed_out(&mut self, timeout: Duration, now: Duration) -> bool {
        self.in_flight.take_if(|(_, sent_at)| now >= sent_at.saturating_add(timeout)).is_some()
    }

    /// Schedules the next refresh. [`Self::expedite`] can bring it forward.
    pub(crate) fn schedule(&mut self, at: Duration) {
        self.due_at = at.max(self.not_before);
    }

    /// Schedules the next refresh and prevents an earlier one.
    pub(crate) fn postpone(&mut self, at: Duration) {
        self.not_before = self.not_before.max(at);
        self.due_at = self.not_before;
    }

    /// Makes the next refresh due at `now`, even if it was postponed.
    pub(crate) fn resume(&mut self, now: Duration) {
        self.not_before = now;
        self.due_at = now;
    }

    /// Makes the next refresh due by `at`, subject to the rate limit.
    pub(crate) fn expedite(&mut self, at: Duration) {
        self.due_at = self.due_at.min(at.max(self.not_before));
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.in_flight.is_none() && now >= self.due_at
    }

    pub(crate) fn next_wakeup(&self, timeout: Duration) -> Duration {
        self.in_flight.map_or(self.due_at, |(_, sent_at)| sent_at.saturating_add(timeout))
    }
}
