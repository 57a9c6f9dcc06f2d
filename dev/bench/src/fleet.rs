//! Members that behave as the library's do: its timeouts, backoff and long polls, one connection each.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings};
use rsc_protocol::heartbeat::CapacityReport;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::http::Connection;

/// The default heartbeat interval.
pub(crate) const INTERVAL: Duration = Duration::from_secs(3);
/// The library starts at the time in milliseconds, so its request IDs keep their length.
const FIRST_SEQUENCE: u64 = 1_800_000_000_000;
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);

/// The outcomes of a fleet's heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Heartbeats that renewed a lease in time.
    pub(crate) answered: u64,
    /// Heartbeats that got HTTP 429.
    pub(crate) shed: u64,
    /// Heartbeats that got no response in time, or another error.
    pub(crate) failed: u64,
    pub(crate) lost_leases: u64,
}

impl Counts {
    pub(crate) fn since(self, earlier: Counts) -> Counts {
        Counts {
            answered: self.answered - earlier.answered,
            shed: self.shed - earlier.shed,
            failed: self.failed - earlier.failed,
            lost_leases: self.lost_leases - earlier.lost_leases,
        }
    }
}

#[derive(Default)]
struct Counters {
    answered: AtomicU64,
    shed: AtomicU64,
    failed: AtomicU64,
    lost_leases: AtomicU64,
    /// The members that have a lease and a shard, and no handoff in progress.
    owners: AtomicU64,
    /// The owners that have their usual interval.
    settled: AtomicU64,
}

/// Running members, which stop when this is dropped. Each group must have a shard for each member.
pub(crate) struct Fleet {
    authorization: Arc<str>,
    counters: Arc<Counters>,
    members: JoinSet<()>,
}

impl Fleet {
    pub(crate) fn new(authorization: &str) -> Self {
        Fleet { authorization: authorization.into(), counters: Arc::default(), members: JoinSet::new() }
    }

    /// Starts member number `index` of the group of `stream`, within one interval.
    ///
    /// It uses the first of `ports`, and moves on to the next after an error.
    pub(crate) fn add(&mut self, stream: &str, index: usize, ports: &[u16]) {
        let member_id = format!("m{index}");
        let path = format!("/coord/v1/streams/{stream}/groups/{stream}/members/{member_id}/heartbeat");
        let instance_id = format!("8f14e45f-{stream}-{member_id}");
        let identity = Identity { member_id, member_name: None, instance_id, first_sequence: FIRST_SEQUENCE };
        let capacity = CapacityReport { runtime_max_concurrency: 4, available_concurrency: 4 };
        let state = ConsumerState::new(identity, Settings::default(), capacity);
        let member = Member {
            path,
            ports: ports.to_vec(),
            connection: None,
            authorization: Arc::clone(&self.authorization),
            counters: Arc::clone(&self.counters),
        };
        // Multiples of the golden ratio spread any number of members evenly.
        let delay = INTERVAL.mul_f64((self.members.len() as f64 * 0.618_033_988_749_895).fract());
        self.members.spawn(async move {
            sleep(delay).await;
            member.run(state).await;
        });
    }

    pub(crate) fn counts(&self) -> Counts {
        let Counters { answered, shed, failed, lost_leases, .. } = &*self.counters;
        Counts {
            answered: answered.load(Relaxed),
            shed: shed.load(Relaxed),
            failed: failed.load(Relaxed),
            lost_leases: lost_leases.load(Relaxed),
        }
    }

    /// Waits until every member has a lease and its shard.
    pub(crate) async fn wait_for_owners(&self) -> Result<()> {
        self.wait_until_all(&self.counters.owners).await
    }

    /// Waits until every member also has its usual interval.
    pub(crate) async fn settle(&self) -> Result<()> {
        self.wait_until_all(&self.counters.settled).await
    }

    async fn wait_until_all(&self, counter: &AtomicU64) -> Result<()> {
        let started = Instant::now();
        while counter.load(Relaxed) < self.members.len() as u64 {
            ensure!(started.elapsed() < SETTLE_TIMEOUT, "the members have not settled: {:?}", self.counts());
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}

/// Adds a member to `counter`, or removes it, if `should_count` differs from `is_counted`.
fn update_count(counter: &AtomicU64, is_counted: &mut bool, should_count: bool) {
    match (std::mem::replace(is_counted, should_count), should_count) {
        (false, true) => drop(counter.fetch_add(1, Relaxed)),
        (true, false) => drop(counter.fetch_sub(1, Relaxed)),
        _ => {}
    }
}

struct Member {
    path: String,
    /// The first is in use.
    ports: Vec<u16>,
    connection: Option<Connection>,
    authorization: Arc<str>,
    counters: Arc<Counters>,
}

impl Member {
    async fn run(mut self, mut state: ConsumerState) {
        let origin = Instant::now();
        let mut events = vec![Event::Tick];
        let mut is_owner = false;
        let mut is_slowed_down = false;
        let mut is_settled = false;
        loop {
            let now = origin.elapsed();
            if state.lease_until().is_some_and(|until| until <= now) {
                self.counters.lost_leases.fetch_add(1, Relaxed);
            }
            let mut request = None;
            let mut has_shard = is_owner;
            while let Some(event) = events.pop() {
                if let Event::Response(response) = &event {
                    let assignment = &response.assignment;
                    has_shard = assignment.assigned_shards.len() == 1
                        && assignment.pending_shards.is_empty()
                        && assignment.revoking_shards.is_empty();
                    is_slowed_down = response.max_wait_ms == 0;
                }
                for action in state.handle(now, event) {
                    match action {
                        Action::Send(heartbeat) => request = Some(heartbeat),
                        Action::Drain(shard) => events.push(Event::Drain { shard, in_flight: 0 }),
                        Action::Start(_) | Action::Abandon(_) | Action::Terminated(_) => {}
                    }
                }
            }
            update_count(&self.counters.owners, &mut is_owner, has_shard && state.may_read(now));
            update_count(&self.counters.settled, &mut is_settled, is_owner && !is_slowed_down);
            let Some(wakeup) = state.next_wakeup() else { return };
            events.push(match request {
                Some(request) => self.send(&request, origin + wakeup).await,
                None => {
                    sleep_until(origin + wakeup).await;
                    Event::Tick
                }
            });
        }
    }

    /// Sends a heartbeat, and closes its connection if there is no response by `deadline`.
    async fn send(&mut self, request: &HeartbeatRequest, deadline: Instant) -> Event {
        let event = match timeout_at(deadline, self.exchange(request)).await {
            Ok(Ok(event)) => return event,
            Ok(Err(_)) => Event::Failed { request_id: request.request_id.clone(), retry_after: None },
            Err(_) => Event::Tick,
        };
        self.counters.failed.fetch_add(1, Relaxed);
        self.ports.rotate_left(1);
        event
    }

    async fn exchange(&mut self, request: &HeartbeatRequest) -> Result<Event> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.ports[0], Some(&self.authorization)).await?,
        };
        let response = connection.try_post(&self.path, serde_json::to_vec(request)?).await?;
        let event = if response.status() == StatusCode::TOO_MANY_REQUESTS {
            self.counters.shed.fetch_add(1, Relaxed);
            let seconds = response.headers().get(RETRY_AFTER).map(|value| value.to_str()).transpose()?;
            let retry_after = seconds.map(str::parse).transpose()?.map(Duration::from_secs);
            Event::Failed { request_id: request.request_id.clone(), retry_after }
        } else {
            let response: Box<HeartbeatResponse> = serde_json::from_slice(response.body())?;
            let counter = match response.status {
                Status::Ok => &self.counters.answered,
                Status::Retry => &self.counters.failed,
                _ => &self.counters.lost_leases,
            };
            counter.fetch_add(1, Relaxed);
            Event::Response(response)
        };
        self.connection = Some(connection);
        Ok(event)
    }
}
