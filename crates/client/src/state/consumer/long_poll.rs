//! Chooses the long-poll duration (protocol: "Long polling").
//!
//! A proxy may time out sooner than the coordinator's limit. After two consecutive long polls fail
//! without a response, the duration drops to half of what the last one lasted, for a while.

use std::time::Duration;

use rsc_protocol::heartbeat::{Assignment, ShardRef};

use super::requests::InFlight;

/// One failure does not indicate a proxy timeout: the coordinator may simply have crashed.
const MAX_UNANSWERED: u32 = 2;
/// Two crashes of the coordinator look like a proxy's timeout too, and without long polls every takeover
/// waits for a heartbeat. Behind such a proxy, trying again costs only two failed heartbeats.
const LEARNED_LIMIT_TTL: Duration = Duration::from_secs(45);
/// Polls shorter than the heartbeat interval divided by this would only add traffic.
const MIN_WAIT_DIVISOR: u32 = 4;

/// The limits on the long-poll duration.
#[derive(Clone, Debug)]
pub(crate) struct LongPoll {
    /// The application's limit.
    allowed: Duration,
    /// The coordinator's limit. Zero if it does not support long polling.
    offered: Duration,
    /// The number of long polls that failed since the last one that was parked and succeeded.
    unanswered: u32,
    /// The limit inferred from failures, and its expiry time.
    learned_limit: Option<(Duration, Duration)>,
    /// The pending and revoking shards in the last response.
    last_handoffs: (Vec<ShardRef>, Vec<ShardRef>),
}

impl LongPoll {
    pub(crate) fn new(allowed: Duration) -> Self {
        LongPoll {
            allowed,
            offered: Duration::ZERO,
            unanswered: 0,
            learned_limit: None,
            last_handoffs: Default::default(),
        }
    }

    pub(crate) fn offer(&mut self, max_wait: Duration) {
        self.offered = max_wait;
    }

    /// Returns the limit that follows from recent failures, if there is one.
    pub(crate) fn learned_limit(&self, now: Duration) -> Option<Duration> {
        self.learned_limit.filter(|(_, until)| now < *until).map(|(limit, _)| limit)
    }

    /// Returns the duration of the next long poll, or zero for a plain heartbeat.
    pub(crate) fn max_wait(&self, now: Duration, interval: Duration) -> Duration {
        let learned_limit = self.learned_limit(now).unwrap_or(Duration::MAX);
        let max_wait = self.allowed.min(self.offered).min(interval).min(learned_limit);
        if max_wait < interval / MIN_WAIT_DIVISOR { Duration::ZERO } else { max_wait }
    }

    /// Records the pending and revoking shards, and returns whether they changed.
    ///
    /// A change means that a handoff is in progress, so another update is likely to follow.
    pub(crate) fn handoffs_changed(&mut self, assignment: &Assignment) -> bool {
        if self.allowed.is_zero() {
            return false;
        }
        let handoffs_changed = (&self.last_handoffs.0, &self.last_handoffs.1)
            != (&assignment.pending_shards, &assignment.revoking_shards);
        self.last_handoffs = (assignment.pending_shards.clone(), assignment.revoking_shards.clone());
        handoffs_changed
    }

    pub(crate) fn on_response(&mut self, now: Duration, request: &InFlight) {
        if !request.wait.is_zero() && request.was_parked(now) {
            self.unanswered = 0;
        }
    }

    pub(crate) fn on_no_response(&mut self, now: Duration, request: &InFlight) {
        if request.wait.is_zero() {
            return;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        if self.unanswered >= MAX_UNANSWERED {
            let lasted = now.saturating_sub(request.sent_at).min(request.wait);
            self.learned_limit = Some((lasted / 2, now.saturating_add(LEARNED_LIMIT_TTL)));
        }
    }
}
