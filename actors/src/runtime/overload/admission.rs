//! The rules of an overloaded coordinator. Reads no clock; callers pass in the time.

use std::collections::HashMap;
use std::time::Duration;

use rsc_protocol::HeartbeatResponse;
use tokio::time::Instant;

use super::load::Load;
use super::pacing::Pacing;
use super::queue::{INTERVAL, Queue, TARGET};
use super::shares::Shares;
use crate::runtime::time::millis;

/// How long members' intervals take to return to normal after a queue last stood.
///
/// Slowing members down empties the queue, so an empty queue does not show that the cause is gone. If it
/// is not, a faster return would overshoot, because members learn their interval only when they next send.
pub(super) const RECOVERY_TIME: Duration = Duration::from_mins(1);
/// A longer wait shows that the threads have little time to spare, and halts the recovery for a second.
///
/// A standing queue would show that too late: by then, members have been asked for several seconds of
/// heartbeats that cannot be served.
const NEAR_CAPACITY_WAIT: Duration = Duration::from_millis(30);
/// The longest interval, as a part of the member's lease. With the defaults, a timeout and a retry fit
/// after it. A shorter one would need more than half of the usual CPU time while long polls end.
const MAX_INTERVAL: f64 = 0.8;
/// The longest wait at which every request of a client is admitted.
///
/// A refused member returns sooner than one that was served, so refusing helps only to prevent timeouts.
/// A heartbeat waits to be read, applied and answered, and its client gives up after 2 s.
const TOLERATED_WAIT: Duration = Duration::from_millis(600);
/// How long one excessive wait holds back the work that can wait: queries and new connections.
///
/// Under a CPU limit, short and long waits alternate, so the latest says little.
const DELAY_MEMORY: Duration = Duration::from_secs(1);
/// A client gives up on a heartbeat that waits this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// That members cannot get through is reported this often, because every group logs each report.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Decides which requests are served.
#[derive(Debug)]
pub(super) struct Admission {
    queues: Vec<Queue>,
    overloaded_until: Option<Instant>,
    /// The last wait above the target, and when it ended.
    last_delay: Option<(Duration, Instant)>,
    near_capacity_at: Option<Instant>,
    unreachable_at: Option<Instant>,
    last_join: Option<Instant>,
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
            last_delay: None,
            near_capacity_at: None,
            unreachable_at: None,
            last_join: None,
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
        if wait > TARGET {
            self.last_delay = Some((wait, now));
        }
        if wait > CLIENT_TIMEOUT && self.is_overloaded(now) {
            self.report_unreachable(now);
        }
        if wait > NEAR_CAPACITY_WAIT {
            // A pause that all threads report counts once.
            let since_last = self.near_capacity_at.replace(now).map_or(DELAY_MEMORY, |at| now - at);
            if let Some(until) = self.overloaded_until.as_mut().filter(|until| now < **until) {
                *until = (*until + since_last.min(DELAY_MEMORY)).min(now + RECOVERY_TIME);
            }
        }
    }

    /// Connections that queue up show an overload, but no delay: holding them back would then never end.
    pub(super) fn record_backlog(&mut self, duration: Duration, now: Instant) {
        if duration > TARGET + INTERVAL {
            self.overloaded_until = Some(now + RECOVERY_TIME);
        }
    }

    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        self.overloaded_until.is_some_and(|until| now < until)
    }

    fn excessive_wait(&self, now: Instant) -> Option<Duration> {
        self.queues.iter().filter_map(|queue| queue.excessive_wait(now)).max()
    }

    /// Returns the last wait above the target, if it is recent and the process is overloaded.
    pub(super) fn delay(&self, now: Instant) -> Option<Duration> {
        let (wait, ended) = self.last_delay?;
        (now < ended + DELAY_MEMORY && self.is_overloaded(now)).then_some(wait)
    }

    /// Returns how long to wait before accepting more connections.
    ///
    /// Accepting is cheap, and the joins that follow are not. Without a pause, new connections would take
    /// the time that is needed to answer the last ones. Members that still have a lease must not wait.
    pub(super) fn hold_back_connections(&mut self, now: Instant) -> Option<Duration> {
        self.last_join.filter(|at| now < *at + DELAY_MEMORY)?;
        let delay = self.delay(now)?;
        self.report_unreachable(now);
        Some(delay.min(TOLERATED_WAIT))
    }

    fn report_unreachable(&mut self, now: Instant) {
        if self.unreachable_at.is_none_or(|at| now >= at + REPORT_INTERVAL) {
            self.unreachable_at = Some(now);
        }
    }

    pub(super) fn unreachable_at(&self) -> Option<Instant> {
        self.unreachable_at
    }

    pub(super) fn record_join(&mut self, now: Instant) {
        self.last_join = Some(now);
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
        if now >= self.renewed_pruned_at + DELAY_MEMORY {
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
        self.delay(now).is_none()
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
