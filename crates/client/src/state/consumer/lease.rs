//! The assignment lease (protocol: "Client requirements").

use std::time::Duration;

/// The period in which a member may read its shards without a response from the coordinator.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lease {
    until: Option<Duration>,
}

impl Lease {
    /// Extends the lease to `ttl` after the heartbeat was **sent**. Never shortens it.
    pub(crate) fn extend(&mut self, sent_at: Duration, ttl: Duration) {
        let until = sent_at.saturating_add(ttl);
        self.until = Some(self.until.map_or(until, |current| current.max(until)));
    }

    pub(crate) fn clear(&mut self) {
        self.until = None;
    }

    pub(crate) fn is_valid(self, now: Duration) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Returns `false` if there is no lease.
    pub(crate) fn is_expired(self, now: Duration) -> bool {
        self.until.is_some_and(|until| now >= until)
    }

    pub(crate) fn until(self) -> Option<Duration> {
        self.until
    }
}
