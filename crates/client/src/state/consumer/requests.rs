//! Tracks the heartbeat in flight and schedules the next one (protocol: "Heartbeats").

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_consumer_core::Watermarks;
use rsc_protocol::HeartbeatEpoch;

/// A heartbeat awaiting its response.
#[derive(Clone, Debug)]
pub(crate) struct InFlight {
    pub(crate) request_id: String,
    pub(crate) sent_at: Duration,
    /// The `memberEpoch` sent.
    pub(crate) epoch: HeartbeatEpoch,
    /// The shards reported as revoked.
    pub(crate) reported: BTreeSet<u32>,
    /// The requested long-poll duration.
    pub(crate) wait: Duration,
    /// The watermarks that the member had when it sent the request.
    pub(crate) watermarks: Watermarks,
}

impl InFlight {
    fn deadline(&self, timeout: Duration) -> Duration {
        self.sent_at.saturating_add(self.wait).saturating_add(timeout)
    }

    /// Returns whether a response at `now` took at least half the long-poll duration.
    pub(crate) fn was_parked(&self, now: Duration) -> bool {
        now.saturating_sub(self.sent_at) * 2 >= self.wait
    }
}

/// Ensures that at most one heartbeat is in flight.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestTracker {
    in_flight: Option<InFlight>,
    /// When the next request is due, if none is in flight.
    due_at: Duration,
}

impl RequestTracker {
    pub(crate) fn send(&mut self, request: InFlight) {
        self.in_flight = Some(request);
    }

    /// Takes the in-flight request if it has this ID. Any other response is stale.
    pub(crate) fn on_response(&mut self, request_id: &str) -> Option<InFlight> {
        self.in_flight.take_if(|request| request.request_id == request_id)
    }

    pub(crate) fn take_timed_out(&mut self, timeout: Duration, now: Duration) -> Option<InFlight> {
        self.in_flight.take_if(|request| now >= request.deadline(timeout))
    }

    /// Discards the in-flight request, so that its response is ignored.
    pub(crate) fn clear(&mut self) {
        self.in_flight = None;
    }

    pub(crate) fn schedule(&mut self, at: Duration) {
        self.due_at = at;
    }

    /// Makes the next heartbeat due by `at`, replacing any open long poll.
    pub(crate) fn expedite(&mut self, at: Duration) {
        if self.in_flight.take_if(|request| !request.wait.is_zero()).is_some() {
            self.due_at = at;
        }
        self.due_at = self.due_at.min(at);
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.in_flight.is_none() && now >= self.due_at
    }

    pub(crate) fn next_wakeup(&self, timeout: Duration) -> Duration {
        self.in_flight.as_ref().map_or(self.due_at, |request| request.deadline(timeout))
    }
}
