//! A demo consumer that drives the client crate's state machine over HTTP.
//!
//! It cannot use the public consumer API, because the demo must also run without Redis.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::bail;
use rsc_cli::process::time::local_time;
use rsc_client::state::{self, Action, Event, Identity, Settings, ShardState, Termination};
use rsc_protocol::{CapacityReport, ErrorBody, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, Status};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant as Timer, sleep, sleep_until};

use super::traffic::{Shards, Traffic};

/// Simulated time to finish in-flight work, long enough to make a handoff visible.
const DRAIN_TIME: Duration = Duration::from_millis(1_200);
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// Concurrency reported in heartbeats.
const WORKERS: u32 = 4;

/// A consumer event shown in the demo output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DemoEvent {
    /// Joined with this member epoch.
    Joined(HeartbeatEpoch),
    Started(Shards),
    /// Stopped reading these shards and started draining in-flight work.
    Revoking(Shards),
    /// The coordinator acknowledged the `REVOKED` report for these shards.
    Released(Shards),
    Fenced(String),
    LeaseExpired,
    Left,
    /// The coordinator returned a non-retryable error.
    Rejected(String),
}

/// A consumer's state after handling an event.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) index: usize,
    /// Distinguishes reports of a crashed consumer from those of its replacement.
    pub(crate) generation: u64,
    pub(crate) demo_events: Vec<DemoEvent>,
    pub(crate) reading: Shards,
    pub(crate) draining: Shards,
    pub(crate) lease_ends: Option<Instant>,
    /// Whether this is the final report.
    pub(crate) stopped: bool,
}

/// Identity and I/O handles of a demo consumer.
pub(crate) struct Consumer {
    pub(crate) index: usize,
    /// Number of times the consumer with this index has been started.
    pub(crate) generation: u64,
    pub(crate) member_id: &'static str,
    /// Heartbeat endpoint.
    pub(crate) url: String,
    pub(crate) http: reqwest::Client,
    /// `None` when the demo runs without Redis.
    pub(crate) traffic: Option<Traffic>,
    pub(crate) reports: mpsc::UnboundedSender<Report>,
}

/// Protocol state of a running consumer.
struct Session {
    started_at: Instant,
    state: state::ConsumerState,
    /// Completion time of each simulated drain, relative to `started_at`.
    drains: BTreeMap<u32, Duration>,
    /// The in-flight heartbeat, if any.
    request: JoinSet<Event>,
    sent_epoch: HeartbeatEpoch,
}

impl Consumer {
    /// Runs until the consumer has left or is rejected. Aborting the task simulates a crash.
    pub(crate) async fn run(mut self, settings: Settings, mut leave: watch::Receiver<bool>) {
        let mut session = Session::new(self.member_id, settings);
        let mut is_leaving = false;
        let mut event = Event::Tick;
        loop {
            is_leaving |= matches!(event, Event::Leave);
            let demo_events = session.handle(event, &self.http, &self.url);
            let started = demo_events.iter().find_map(|event| match event {
                DemoEvent::Started(shards) => Some(shards.clone()),
                _ => None,
            });
            self.report(&session, demo_events);
            if session.state.is_terminated() {
                return;
            }
            if let Some(started) = started {
                self.claim_pending(&started).await;
            }
            event = loop {
                match session.next(&mut leave, is_leaving).await {
                    Some(event) => break event,
                    None => self.read(&session).await,
                }
            };
        }
    }

    fn report(&self, session: &Session, demo_events: Vec<DemoEvent>) {
        let shards = |filter: fn(ShardState) -> bool| session.shards(filter);
        // The receiver is dropped when the demo ends.
        let _ = self.reports.send(Report {
            index: self.index,
            generation: self.generation,
            demo_events,
            reading: shards(|state| state == ShardState::Reading),
            draining: shards(|state| matches!(state, ShardState::Draining { .. })),
            lease_ends: session.state.lease_until().map(|until| session.started_at + until),
            stopped: session.state.is_terminated(),
        });
    }

    async fn read(&mut self, session: &Session) {
        let Some(traffic) = &mut self.traffic else { return };
        if session.state.may_read(session.started_at.elapsed())
            && let Err(error) =
                traffic.read(self.member_id, &session.shards(|state| state == ShardState::Reading)).await
        {
            tracing::debug!(self.member_id, %error, "failed to read messages");
        }
    }

    async fn claim_pending(&mut self, started: &Shards) {
        if let Some(traffic) = &mut self.traffic
            && let Err(error) = traffic.claim_pending(self.member_id, started).await
        {
            tracing::debug!(self.member_id, %error, "failed to claim pending messages");
        }
    }
}

impl Session {
    fn new(member_id: &str, settings: Settings) -> Self {
        let identity = Identity {
            member_id: member_id.to_owned(),
            member_name: None,
            instance_id: uuid::Uuid::new_v4().to_string(),
            first_sequence: local_time().as_millis().unsigned_abs(),
        };
        let capacity = CapacityReport { runtime_max_concurrency: WORKERS, available_concurrency: WORKERS };
        Session {
            started_at: Instant::now(),
            state: state::ConsumerState::new(identity, settings, capacity),
            drains: BTreeMap::new(),
            request: JoinSet::new(),
            sent_epoch: HeartbeatEpoch::JOIN,
        }
    }

    fn shards(&self, filter: fn(ShardState) -> bool) -> Shards {
        self.state.shards().filter(|(_, state)| filter(*state)).map(|(shard, _)| shard).collect()
    }

    /// Waits for the next event. Returns `None` when it is time to read messages.
    async fn next(&mut self, leave: &mut watch::Receiver<bool>, is_leaving: bool) -> Option<Event> {
        let instant = |at: Duration| Timer::from_std(self.started_at + at);
        let wake = instant(self.state.next_wakeup().unwrap_or_default());
        let drained = self.drains.iter().map(|(shard, at)| (*at, *shard)).min();
        tokio::select! {
            biased;
            () = sleep_until(wake) => Some(Event::Tick),
            // A dropped sender also counts as a request to leave.
            _ = leave.wait_for(|leave| *leave), if !is_leaving => Some(Event::Leave),
            Some(Ok(event)) = self.request.join_next() => Some(event),
            () = sleep_until(instant(drained.unwrap_or_default().0)), if drained.is_some() => {
                let shard = drained.map(|(_, shard)| shard)?;
                self.drains.remove(&shard);
                Some(Event::Drain { shard, in_flight: 0 })
            }
            () = sleep(READ_INTERVAL) => None,
        }
    }

    /// Feeds `event` to the state machine and performs the resulting actions.
    fn handle(&mut self, event: Event, http: &reqwest::Client, url: &str) -> Vec<DemoEvent> {
        let now = self.started_at.elapsed();
        let reported = self.shards(|state| state == ShardState::Drained);
        let lease_expired = self.state.lease_until().is_some_and(|until| until <= now);
        let is_leave = matches!(event, Event::Leave);
        let mut demo_events = match &event {
            _ if lease_expired => vec![DemoEvent::LeaseExpired],
            Event::Response(response) => self.events_from(response),
            _ => Vec::new(),
        };
        let was_stopped =
            demo_events.iter().any(|event| matches!(event, DemoEvent::LeaseExpired | DemoEvent::Fenced(_)));
        let (mut to_drain, mut started, mut end) = (Shards::new(), Shards::new(), None);
        for action in self.state.handle(now, event) {
            match action {
                Action::Send(request) => self.send(*request, http, url),
                Action::Start(shard) => {
                    self.drains.remove(&shard.shard_index);
                    started.insert(shard.shard_index);
                }
                Action::Drain(shard) => {
                    self.drains.insert(shard, now + DRAIN_TIME);
                    to_drain.insert(shard);
                }
                Action::Abandon(shard) => {
                    self.drains.remove(&shard);
                }
                Action::Terminated(how) => end = Some(how),
            }
        }
        let still_reported = self.shards(|state| state == ShardState::Drained);
        let released: Shards = reported.difference(&still_reported).copied().collect();
        let changes = [
            (!released.is_empty() && !was_stopped).then_some(DemoEvent::Released(released)),
            (!to_drain.is_empty() && !is_leave).then_some(DemoEvent::Revoking(to_drain)),
            (!started.is_empty()).then_some(DemoEvent::Started(started)),
            end.and_then(|end| match end {
                Termination::Left => (!was_stopped).then_some(DemoEvent::Left),
                Termination::Rejected { reason, .. } => Some(DemoEvent::Rejected(reason)),
            }),
        ];
        demo_events.extend(changes.into_iter().flatten());
        demo_events
    }

    fn events_from(&self, response: &HeartbeatResponse) -> Vec<DemoEvent> {
        match response.status {
            Status::Ok if self.sent_epoch == HeartbeatEpoch::JOIN => {
                vec![DemoEvent::Joined(response.member_epoch)]
            }
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                vec![DemoEvent::Fenced(response.reason.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Sends a heartbeat, cancelling any that is still in flight.
    fn send(&mut self, request: HeartbeatRequest, http: &reqwest::Client, url: &str) {
        self.sent_epoch = request.member_epoch;
        self.request = JoinSet::new();
        let post = http.post(url).json(&request);
        self.request.spawn(async move {
            match send_heartbeat(post).await {
                Ok(response) => Event::Response(Box::new(response)),
                Err(error) => {
                    tracing::debug!(
                        member_id = request.member_id,
                        error = format!("{error:#}"),
                        "heartbeat failed"
                    );
                    Event::Failed { request_id: request.request_id, retry_after: None }
                }
            }
        });
    }
}

async fn send_heartbeat(post: reqwest::RequestBuilder) -> anyhow::Result<HeartbeatResponse> {
    let response = post.send().await?;
    if response.status().is_success() {
        return Ok(response.json().await?);
    }
    let error: ErrorBody = response.json().await?;
    bail!("{}: {}", error.error_code.as_str(), error.message)
}
