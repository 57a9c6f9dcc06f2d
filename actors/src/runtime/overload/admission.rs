//! The rules of an overloaded coordinator. Reads no clock; callers pass in the time.

use std::collections::HashMap;
use std::time::Duration;

use rsc_protocol::HeartbeatResponse;
use tokio::time::Instant;

use super::load::Load;
use super::pacing::Pacing;
use super::queue::Queue;
use super::shares::Shares;
use super::tuning::{MAX_INTERVAL, MEMORY, RECOVERY_TIME, TARGET_WAIT, TOLERATED_WAIT};
use crate::runtime::time::millis;

/// Decides which requests are served.
#[derive(Debug)]
pub(super) struct Admission {
    queues: Vec<Queue>,
    overloaded_until: Option<Instant>,
    /// When the last wait above the target ended.
    delayed_at: Option<Instant>,
    /// By the hash of a member: until when its lease can do without another renewal.
    renewed: HashMap<u64, Instant>,
    renewed_pruned_at: Instant,
    load: Load,
    shares: Shares,
    pacing: Pacing,
}

impl Admission {
    pub(super) fn new(now: Instant) -> Self {
        Admission {
            queues: Vec::new(),
            overloaded_until: None,
            delayed_at: None,
            renewed: HashMap::new(),
            renewed_pruned_at: now,
            load: Load::new(now),
            shares: Shares::default(),
            pacing: Pacing::new(now),
        }
    }

    /// Adds the queue of a thread, and returns its index.
    pub(super) fn add_queue(&mut self) -> usize {
        self.queues.push(Queue::Short);
        self.queues.len() - 1
    }

    pub(super) fn record_wait(&mut self, queue: usize, wait: Duration, now: Instant) {
        let Some(queue) = self.queues.get_mut(queue) else { return };
        queue.record(wait, now);
        if queue.is_standing() && (self.is_overloaded(now) || self.load.is_worth_reducing(now)) {
            self.overloaded_until = Some(now + RECOVERY_TIME);
        }
        if wait > TARGET_WAIT {
            self.delayed_at = Some(now);
        }
    }

    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        self.overloaded_until.is_some_and(|until| now < until)
    }

    fn excessive_wait(&self, now: Instant) -> Option<Duration> {
        self.queues.iter().filter_map(|queue| queue.excessive_wait(now)).max()
    }

    /// Returns whether a member's heartbeat was answered so recently that the next one can be refused.
    ///
    /// A later refusal would put its lease at risk, and its quick retries would cost more than the renewal.
    pub(super) fn can_wait(&self, member: u64, now: Instant) -> bool {
        self.renewed.get(&member).is_some_and(|until| now < *until)
    }

    /// Records that a member's lease was renewed. It can wait for a quarter of that, which is less than its
    /// interval after a standing queue.
    pub(super) fn record_renewal(&mut self, member: u64, lease: Duration, now: Instant) {
        if now >= self.renewed_pruned_at + MEMORY {
            self.renewed = self.renewed.drain().filter(|(_, until)| now < *until).collect();
            self.renewed_pruned_at = now;
        }
        if self.is_overloaded(now) {
            self.renewed.insert(member, now + lease / 4);
        }
    }

    /// Counts a query, and returns whether it is served. All queries are shed before any other request is.
    pub(super) fn admits_query(&mut self, now: Instant) -> bool {
        self.load.count_request(now);
        let is_delayed = self.delayed_at.is_some_and(|at| now < at + MEMORY);
        !(is_delayed && self.is_overloaded(now))
    }

    /// Counts a request of `flow`, and returns the chance with which it is admitted.
    pub(super) fn chance_of_admission(&mut self, flow: u64, now: Instant) -> f64 {
        self.load.count_request(now);
        let fraction = match (self.is_overloaded(now), self.excessive_wait(now)) {
            (false, None) => return 1.0,
            // Only count the request, so that the shares are known if shedding begins.
            (false, Some(_)) | (true, None) => 1.0,
            // CoDel drops more the longer a queue stands, because TCP slows down after each drop. Members
            // do not, so we follow the wait: a quarter is admitted at twice the tolerated one.
            (true, Some(wait)) => TOLERATED_WAIT.div_duration_f64(wait).powi(2).min(1.0),
        };
        self.shares.request(flow, fraction, now)
    }

    /// While overloaded, stops the long polls of the member that gets `response`, and lengthens its interval.
    ///
    /// A refusal costs most of what a renewal costs, and its client soon tries again. Fewer heartbeats
    /// save more, as in Chubby (section 3). Unlike Chubby, we leave the lease as it is.
    pub(super) fn slow_down(&mut self, response: &mut HeartbeatResponse, received_at: Instant, now: Instant) {
        let Some(until) = self.overloaded_until.filter(|until| now < *until) else { return };
        let severity = (until - now).div_duration_f64(RECOVERY_TIME).min(1.0);
        let usual = Duration::from_millis(response.heartbeat_interval_ms);
        let limit = Duration::from_millis(response.assignment_lease_ms).mul_f64(MAX_INTERVAL);
        let longest = usual + limit.saturating_sub(usual).mul_f64(severity);
        // An interval counts from the request. A member whose poll has just ended must not return at once.
        let shortest = (now.saturating_duration_since(received_at) + usual).max(longest / 2);
        let interval = self.pacing.choose(&(shortest..=longest), received_at);
        response.heartbeat_interval_ms = millis(interval).unsigned_abs();
        response.max_wait_ms = 0;
    }
}
