//! Detects that the process has more requests than CPU time, and decides which to shed (protocol:
//! "Overload").
//!
//! The only signal is how long work waits for a thread. A long poll or a slow Redis leaves the threads
//! idle, so neither counts.
//!
//! - `admission` has the rules, and reads no clock.
//! - `queue` tells a standing queue from a burst.
//! - `load` tells whether fewer requests would help.
//! - `pacing` spreads the heartbeats of the members that are slowed down.
//! - `shares` divides what is admitted among the groups.
//! - `tuning` has the numbers.

mod admission;
mod load;
mod pacing;
mod queue;
mod shares;
#[cfg(test)]
mod tests;
mod tuning;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::{GroupKey, HeartbeatResponse};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use self::admission::Admission;
use self::tuning::{PROBE_INTERVAL, SAMPLING_SLOWDOWN};
use crate::metrics;

/// Requests that have one share of an overloaded coordinator, as each group's renewals do.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Flow<'a> {
    /// The heartbeats that ask to join a group.
    Joins(&'a GroupKey),
    /// The routing requests with this path.
    Routing(&'a str),
    /// All logins.
    Logins,
}

/// The overload state of the process, shared by its threads.
pub struct Overload {
    admission: Mutex<Admission>,
    flow_hasher: RandomState,
}

impl Overload {
    pub(crate) fn new() -> Self {
        Overload { admission: Mutex::new(Admission::new(Instant::now())), flow_hasher: RandomState::new() }
    }

    /// Adds the queue of a thread, and returns its number.
    pub fn add_queue(&self) -> usize {
        self.admission.lock().add_queue()
    }

    /// Records that work has just waited for `wait` in the queue of a thread.
    pub fn record_wait(&self, queue: usize, wait: Duration) {
        let now = Instant::now();
        let mut admission = self.admission.lock();
        let was_overloaded = admission.is_overloaded(now);
        admission.record_wait(queue, wait, now);
        let has_started = !was_overloaded && admission.is_overloaded(now);
        drop(admission);
        if has_started {
            let hint = "give it more CPU time, or add a coordinator";
            tracing::warn!(?wait, hint, "coordinator is overloaded; slowing members down");
        }
    }

    /// Returns whether requests have recently queued up for CPU time.
    pub fn is_overloaded(&self) -> bool {
        self.admission.lock().is_overloaded(Instant::now())
    }

    /// Returns how many times slower than usual the lag sampler should read.
    pub fn sampling_slowdown(&self) -> u64 {
        if self.is_overloaded() { SAMPLING_SLOWDOWN } else { 1 }
    }

    /// Returns whether to serve a request of `flow`. The caller must refuse it otherwise.
    pub fn admits(&self, flow: Flow<'_>) -> bool {
        let id = self.flow_hasher.hash_one(flow);
        let chance = self.admission.lock().chance_of_admission(id, Instant::now());
        let is_admitted = rand::random::<f64>() < chance;
        if !is_admitted {
            metrics::shed(match flow {
                Flow::Joins(_) => "join",
                Flow::Routing(_) => "routing",
                Flow::Logins => "login",
            });
        }
        is_admitted
    }

    /// Returns whether to serve the heartbeat of a member of `group` that has joined.
    pub fn admits_renewal(&self, group: &GroupKey, member_id: &str) -> bool {
        let flow = self.flow_hasher.hash_one(group);
        let now = Instant::now();
        let mut admission = self.admission.lock();
        let is_admitted = rand::random::<f64>() < admission.chance_of_admission(flow, now)
            || !admission.can_wait(self.flow_hasher.hash_one((group, member_id)), now);
        drop(admission);
        if !is_admitted {
            metrics::shed("renewal");
        }
        is_admitted
    }

    /// Returns whether to serve a read that no lease depends on.
    pub fn admits_query(&self) -> bool {
        let is_admitted = self.admission.lock().admits_query(Instant::now());
        if !is_admitted {
            metrics::shed("query");
        }
        is_admitted
    }

    /// While overloaded, asks for fewer heartbeats in the `response` to one that was `received_at`.
    pub fn slow_down(&self, group: &GroupKey, response: &mut HeartbeatResponse, received_at: Instant) {
        let member = self.flow_hasher.hash_one((group, response.member_id.as_str()));
        let now = Instant::now();
        let mut admission = self.admission.lock();
        admission.record_renewal(member, Duration::from_millis(response.assignment_lease_ms), now);
        admission.slow_down(response, received_at, now);
    }

    /// Starts measuring how long tasks wait for the current actix thread.
    ///
    /// actix runs connections as local tasks. The probe is a task of the runtime, which does not wait
    /// behind them, so it can report a queue before it has got through that queue. Its own lateness counts
    /// too, which shows a long task or a CPU limit.
    pub(crate) fn probe_current_thread(self: Arc<Self>) {
        let queue = self.add_queue();
        let (pings, mut received) = mpsc::channel::<oneshot::Sender<()>>(1);
        actix_rt::spawn(async move { while received.recv().await.is_some() {} });
        tokio::spawn(async move {
            let mut last_wait = Duration::ZERO;
            loop {
                let due = Instant::now() + PROBE_INTERVAL;
                sleep_until(due).await;
                let (ping, mut dropped) = oneshot::channel();
                if pings.send(ping).await.is_err() {
                    return;
                }
                while timeout(PROBE_INTERVAL, &mut dropped).await.is_err() {
                    self.record_wait(queue, last_wait.max(due.elapsed()));
                }
                last_wait = due.elapsed();
                self.record_wait(queue, last_wait);
            }
        });
    }
}
