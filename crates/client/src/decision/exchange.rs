//! One request in flight, and when the next one is due (protocol 4, 11).

use std::collections::BTreeSet;
use std::time::Duration;

/// The request whose answer counts.
#[derive(Clone, Debug)]
pub(crate) struct InFlight {
    pub(crate) request_id: String,
    pub(crate) sent_at: Duration,
    /// Its `memberEpoch`.
    pub(crate) epoch: i64,
    /// Shards that it reported as given back.
    pub(crate) reported: BTreeSet<u32>,
    /// How long the coordinator may hold the answer back (protocol 4.5).
    pub(crate) wait: Duration,
}

impl InFlight {
    /// When it is given up.
    fn deadline(&self, timeout: Duration) -> Duration {
        self.sent_at.saturating_add(self.wait).saturating_add(timeout)
    }

    /// Whether an answer that comes now was held back for at least half of the time that it may be.
    pub(crate) fn was_parked(&self, now: Duration) -> bool {
        now.saturating_sub(self.sent_at) * 2 >= self.wait
    }
}

/// The conversation with the coordinator.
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

    /// Takes the request in flight out if `request_id` is its id: any other answer came too late.
    pub(crate) fn on_response(&mut self, request_id: &str) -> Option<InFlight> {
        self.in_flight.take_if(|request| request.request_id == request_id)
    }

    /// Takes the request in flight out if its answer is late by `timeout`: it is given up.
    pub(crate) fn take_timed_out(&mut self, timeout: Duration, now: Duration) -> Option<InFlight> {
        self.in_flight.take_if(|request| now >= request.deadline(timeout))
    }

    /// Forgets the request in flight: its answer would belong to another life.
    pub(crate) fn clear(&mut self) {
        self.in_flight = None;
    }

    pub(crate) fn schedule(&mut self, at: Duration) {
        self.due_at = at;
    }

    /// Not later than `at`. A request whose answer is being held back is replaced: what there is to tell now is
    /// newer than what it says.
    pub(crate) fn expedite(&mut self, at: Duration) {
        if self.in_flight.take_if(|request| !request.wait.is_zero()).is_some() {
            self.due_at = at;
        }
        self.due_at = self.due_at.min(at);
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.in_flight.is_none() && now >= self.due_at
    }

    /// When something is to be done next.
    pub(crate) fn next_wakeup(&self, timeout: Duration) -> Duration {
        self.in_flight.as_ref().map_or(self.due_at, |request| request.deadline(timeout))
    }
}
