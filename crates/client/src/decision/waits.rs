//! How long the answer to a heartbeat may be held back (protocol 4.5).
//!
//! The coordinator says what it offers. What is between it and the client may have less patience: a proxy that ends a request without an
//! answer after some time. Two waiting heartbeats in a row that end so are answer enough; the next ones wait half as long as the last
//! one did, or not at all.

use std::time::Duration;

use rsc_protocol::heartbeat::{Assignment, ShardRef};

use super::exchange::InFlight;

/// Waiting heartbeats without an answer, one after the other, that are put down to the waiting. One may be anything: a coordinator that
/// was killed has none for those who wait with it.
const MAX_UNANSWERED: u32 = 2;
/// How long is remembered what was learnt.
const LEARNED_LIMIT_TTL: Duration = Duration::from_secs(3_600);
/// A wait that is shorter than this part of the heartbeat interval would only make more heartbeats.
const MIN_WAIT_DIVISOR: u32 = 4;

/// What a waiting heartbeat may ask for.
#[derive(Clone, Debug)]
pub(crate) struct LongPoll {
    /// What the application allows.
    allowed: Duration,
    /// What the coordinator offers; zero: it answers everything at once.
    offered: Duration,
    /// Waiting heartbeats without an answer since the last one that was held back and answered.
    unanswered: u32,
    /// What comes through, and until when that is believed.
    learned_limit: Option<(Duration, Duration)>,
    /// What the last answer named that this member waits for, and that is waited for from it.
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

    /// An answer said what the coordinator offers.
    pub(crate) fn offer(&mut self, max_wait: Duration) {
        self.offered = max_wait;
    }

    /// How long the next heartbeat may wait; zero: it does not.
    pub(crate) fn max_wait(&self, now: Duration, interval: Duration) -> Duration {
        let learned_limit = self
            .learned_limit
            .filter(|(_, until)| now < *until)
            .map_or(Duration::MAX, |(learned_limit, _)| learned_limit);
        let max_wait = self.allowed.min(self.offered).min(interval).min(learned_limit);
        if max_wait < interval / MIN_WAIT_DIVISOR { Duration::ZERO } else { max_wait }
    }

    /// Whether an answer names other shards to wait for than the last one did. Nothing starts or ends by that, but what it tells of is under
    /// way: the next answer may bring it.
    pub(crate) fn handoffs_changed(&mut self, assignment: &Assignment) -> bool {
        if self.allowed.is_zero() {
            return false;
        }
        let handoffs_changed = (&self.last_handoffs.0, &self.last_handoffs.1)
            != (&assignment.pending_shards, &assignment.revoking_shards);
        self.last_handoffs = (assignment.pending_shards.clone(), assignment.revoking_shards.clone());
        handoffs_changed
    }

    /// An answer came.
    pub(crate) fn on_response(&mut self, now: Duration, request: &InFlight) {
        if !request.wait.is_zero() && request.was_parked(now) {
            self.unanswered = 0;
        }
    }

    /// No answer came, and nobody said why.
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
