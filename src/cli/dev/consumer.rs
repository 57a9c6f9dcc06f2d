//! A demo consumer: the decisions of the client crate (protocol 11) with a shell around them that sends real
//! heartbeats over HTTP, and reads real records where there are any.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::bail;
use rsc_client::decision::{self, Action, Event, Identity, Settings, ShardState, Termination};
use rsc_protocol::heartbeat::EPOCH_JOIN;
use rsc_protocol::{CapacityReport, ErrorBody, HeartbeatRequest, HeartbeatResponse, Status};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant as Timer, sleep, sleep_until};

use super::records::Traffic;

/// A set of shard indexes.
pub(crate) type Shards = BTreeSet<u32>;

/// How long a demo consumer takes to finish what it has in flight on a shard, so that a hand-over can be
/// watched.
const DRAIN_TIME: Duration = Duration::from_millis(1_200);
/// How often records are read between heartbeats.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// Workers that a demo consumer claims to have.
const WORKERS: u32 = 4;

/// What happened to a consumer, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DemoEvent {
    /// Accepted with this epoch.
    Joined(i64),
    /// These shards are read from now on.
    Started(Shards),
    /// These shards are to be given back: no new reads, finish what is in flight.
    Revoking(Shards),
    /// These shards were reported `REVOKED`, and the coordinator has recorded it.
    Released(Shards),
    /// Everything was stopped at the coordinator's word; the sentence says why.
    Fenced(String),
    /// Everything was stopped because no answer came in time.
    LeaseExpired,
    /// Gone with everything given back.
    Left,
    /// The coordinator refuses for good; a person has to look.
    Rejected(String),
}

/// What a consumer says about itself after every step.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    /// Which consumer of the demo, 0-based.
    pub(crate) index: usize,
    /// Which of its starts, so that the last words of a crashed one are told from its successor's.
    pub(crate) generation: u64,
    /// What just happened.
    pub(crate) demo_events: Vec<DemoEvent>,
    /// What it reads now.
    pub(crate) reading: Shards,
    /// What it has stopped reading and still has in flight.
    pub(crate) draining: Shards,
    /// When it will have stopped reading unless it hears from the coordinator.
    pub(crate) lease_ends: Option<Instant>,
    /// It has nothing more to say.
    pub(crate) stopped: bool,
}

/// Everything a consumer needs besides its decisions.
pub(crate) struct Consumer {
    /// Which consumer of the demo, 0-based.
    pub(crate) index: usize,
    /// Which of its starts.
    pub(crate) generation: u64,
    /// Its id.
    pub(crate) member_id: &'static str,
    /// Where its heartbeats go.
    pub(crate) url: String,
    /// The client that sends them.
    pub(crate) http: reqwest::Client,
    /// What it reads, where there is something to read.
    pub(crate) traffic: Option<Traffic>,
    /// Where its reports go.
    pub(crate) reports: mpsc::UnboundedSender<Report>,
}

/// One run of a consumer.
struct Session {
    started_at: Instant,
    state: decision::ConsumerState,
    /// Shards that are being drained, and when nothing of them is in flight any more.
    drains: BTreeMap<u32, Duration>,
    /// The heartbeat on its way.
    request: JoinSet<Event>,
    sent_epoch: i64,
}

impl Consumer {
    /// Runs until it is over. `leave` turns true when it shall leave. A crash is the end of this task at any
    /// point: silence.
    pub(crate) async fn run(mut self, settings: Settings, mut leave: watch::Receiver<bool>) {
        let mut session = Session::new(self.member_id, settings);
        let mut is_leaving = false;
        let mut event = Event::Tick;
        loop {
            is_leaving |= matches!(event, Event::Leave);
            let demo_events = session.handle(event, &self.http, &self.url);
            let started = demo_events.iter().find_map(|demo_events| match demo_events {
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
        // Nobody listens any more when the demo ends.
        let _ = self.reports.send(Report {
            index: self.index,
            generation: self.generation,
            demo_events,
            reading: shards(|work| work == ShardState::Reading),
            draining: shards(|work| matches!(work, ShardState::Draining { .. })),
            lease_ends: session.state.lease_until().map(|until| session.started_at + until),
            stopped: session.state.is_terminated(),
        });
    }

    async fn read(&mut self, session: &Session) {
        let Some(traffic) = &mut self.traffic else { return };
        if session.state.may_read(session.started_at.elapsed())
            && let Err(error) =
                traffic.read(self.member_id, &session.shards(|work| work == ShardState::Reading)).await
        {
            tracing::debug!(self.member_id, %error, "records could not be read");
        }
    }

    async fn claim_pending(&mut self, started: &Shards) {
        if let Some(traffic) = &mut self.traffic
            && let Err(error) = traffic.claim_pending(self.member_id, started).await
        {
            tracing::debug!(self.member_id, %error, "pending records could not be taken over");
        }
    }
}

impl Session {
    fn new(member_id: &str, settings: Settings) -> Self {
        let identity = Identity {
            member_id: member_id.to_owned(),
            member_name: None,
            instance_id: uuid::Uuid::new_v4().to_string(),
            first_sequence: wall_clock_millis(),
        };
        let capacity = CapacityReport { runtime_max_concurrency: WORKERS, available_concurrency: WORKERS };
        Session {
            started_at: Instant::now(),
            state: decision::ConsumerState::new(identity, settings, capacity),
            drains: BTreeMap::new(),
            request: JoinSet::new(),
            sent_epoch: EPOCH_JOIN,
        }
    }

    fn shards(&self, filter: fn(ShardState) -> bool) -> Shards {
        self.state.shards().filter(|(_, work)| filter(*work)).map(|(shard, _)| shard).collect()
    }

    /// Waits for what happens next; `None`: it is time to read.
    async fn next(&mut self, leave: &mut watch::Receiver<bool>, is_leaving: bool) -> Option<Event> {
        let instant = |at: Duration| Timer::from_std(self.started_at + at);
        let wake = instant(self.state.next_wakeup().unwrap_or_default());
        let drained = self.drains.iter().map(|(shard, at)| (*at, *shard)).min();
        tokio::select! {
            biased;
            () = sleep_until(wake) => Some(Event::Tick),
            // An error means that whoever could ask is gone: a reason to leave as well.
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

    /// Takes an event in, carries the actions out, and says what happened.
    fn handle(&mut self, event: Event, http: &reqwest::Client, url: &str) -> Vec<DemoEvent> {
        let now = self.started_at.elapsed();
        let reported = self.shards(|work| work == ShardState::Drained);
        let lease_expired = self.state.lease_until().is_some_and(|until| until <= now);
        let is_leave = matches!(event, Event::Leave);
        let mut demo_events = match &event {
            _ if lease_expired => vec![DemoEvent::LeaseExpired],
            Event::Response(response) => self.events_from(response),
            _ => Vec::new(),
        };
        let was_stopped = demo_events
            .iter()
            .any(|demo_events| matches!(demo_events, DemoEvent::LeaseExpired | DemoEvent::Fenced(_)));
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
        let still_reported = self.shards(|work| work == ShardState::Drained);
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
            Status::Ok if self.sent_epoch == EPOCH_JOIN => vec![DemoEvent::Joined(response.member_epoch)],
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                vec![DemoEvent::Fenced(response.reason.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Sends a heartbeat; one that is still on its way has been given up.
    fn send(&mut self, request: HeartbeatRequest, http: &reqwest::Client, url: &str) {
        self.sent_epoch = request.member_epoch;
        self.request = JoinSet::new();
        let post = http.post(url).json(&request);
        self.request.spawn(async move {
            match send_heartbeat(post).await {
                Ok(response) => Event::Response(Box::new(response)),
                Err(error) => {
                    tracing::debug!(member_id = request.member_id, error = format!("{error:#}"), "no answer");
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

/// Milliseconds since 1970: where a consumer's sequence begins.
fn wall_clock_millis() -> u64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(0)
}
