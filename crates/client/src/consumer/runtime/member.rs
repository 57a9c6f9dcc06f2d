//! One member: its conversation with the coordinator, and what its shards are told to do.
//!
//! The loop runs on the consumer's own thread, so that no handler delays a heartbeat.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rsc_protocol::keys::shard_key;
use rsc_protocol::{
    AssignedShard, CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, ShardProgress,
    ShardRef, Status,
};
use tokio::sync::{Notify, mpsc, watch};

use super::callbacks::AssertUnwind;
use super::shared::Context;
use crate::clock::wall_millis;
use crate::consumer::metrics;
use crate::consumer::shard::reader;
use crate::consumer::shard::session::{Phase, Sessions, ShardSession};
use crate::state::{Action, ConsumerState as Decisions, Event, Identity, Settings, ShardState, Termination};
use crate::transport::coordinator::RequestError;

/// What the member's loop is told.
#[derive(Debug)]
pub(crate) enum Command {
    /// The application wants to stop.
    Leave,
    /// A run's shard is drained.
    Drained { shard: u32, session: u64 },
}

/// One logical consumer (protocol 1).
pub(crate) struct Member {
    pub(crate) core: Arc<Context>,
    /// `memberId`.
    pub(crate) id: String,
    /// What Redis calls it: another name for each start, so that what a former process left pending is told from what this
    /// one has in flight.
    pub(crate) consumer_name: String,
    instance_id: String,
    /// Until when it may read, in microseconds of the core's clock; 0: it may not.
    lease_until: AtomicU64,
    sessions: Mutex<Sessions>,
    /// Something for the worker.
    pub(crate) work: Notify,
    /// The handler runs.
    pub(crate) is_busy: AtomicBool,
    told: mpsc::UnboundedSender<Command>,
    status: Mutex<MemberStatus>,
    ended: watch::Sender<Option<Termination>>,
}

/// What people may want to know of a member.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberStatus {
    /// When the last heartbeat that was recorded had been sent, by the core's clock.
    pub(crate) last_success_at: Option<Duration>,
    /// Why the last one failed; `None` when it did not.
    pub(crate) last_error: Option<String>,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<HeartbeatResponse, RequestError>> + Send>>;

impl Member {
    pub(crate) fn new(core: &Arc<Context>, id: String) -> (Arc<Self>, mpsc::UnboundedReceiver<Command>) {
        let (told, commands) = mpsc::unbounded_channel();
        let instance_id = uuid::Uuid::new_v4().simple().to_string();
        let member = Member {
            core: Arc::clone(core),
            consumer_name: format!("{id}:{}", &instance_id[..8]),
            id,
            instance_id,
            lease_until: AtomicU64::new(0),
            sessions: Mutex::default(),
            work: Notify::new(),
            is_busy: AtomicBool::new(false),
            told,
            status: Mutex::default(),
            ended: watch::Sender::new(None),
        };
        (Arc::new(member), commands)
    }

    pub(crate) fn send(&self, what: Command) {
        // A loop that has ended needs to know nothing.
        let _ = self.told.send(what);
    }

    /// How long the lease runs; zero when it does not.
    pub(crate) fn lease_left(&self) -> Duration {
        let until = Duration::from_micros(self.lease_until.load(Ordering::Acquire));
        until.saturating_sub(self.core.clock.now())
    }

    pub(crate) fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, MemberStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end.
    pub(crate) async fn terminated(&self) -> Termination {
        let mut receiver = self.ended.subscribe();
        let ended = receiver.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        ended.unwrap_or(Termination::Left)
    }

    /// Whether it has ended.
    pub(crate) fn is_terminated(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// The conversation, to its end. Should it ever panic, the member ends as if the process had died.
    pub(crate) async fn converse(self: Arc<Self>, commands: mpsc::UnboundedReceiver<Command>) {
        let conversing = AssertUnwind::new(Arc::clone(&self).talk(commands));
        if conversing.await.is_err() {
            tracing::error!(member = self.id, "a fault of the client library: the member ends");
            self.abort();
        }
    }

    async fn talk(self: Arc<Self>, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut heartbeats = HeartbeatLoop::new(&self);
        let mut event = Event::Tick;
        loop {
            // Somebody else may have ended it.
            if self.is_terminated() {
                break;
            }
            heartbeats.report_progress();
            heartbeats.handle(event);
            if self.is_terminated() {
                break;
            }
            let wake = heartbeats.machine.next_wakeup().unwrap_or_default();
            let backoff = wake.saturating_sub(self.core.clock.now()).min(MAX_SLEEP);
            event = tokio::select! {
                told = commands.recv() => match told {
                    Some(Command::Leave) => Event::Leave,
                    Some(Command::Drained { shard, session }) => heartbeats.on_drained(shard, session),
                    None => break,
                },
                (request_id, sent_at, response) = heartbeats.response() => heartbeats.on_response(request_id, sent_at, response),
                () = tokio::time::sleep(backoff) => Event::Tick,
            };
        }
        self.work.notify_one();
    }

    fn progress(&self) -> Vec<ShardProgress> {
        let rows = self.sessions().all().into_iter().filter(|session| session.phase() != Phase::Lost).map(
            |session| {
                let view = session.progress();
                ShardProgress {
                    shard: ShardRef { shard_index: session.index() },
                    stream_key: session.key.clone(),
                    last_delivered_id: view.last_delivered,
                    last_acked_id: view.last_acknowledged,
                    pending_count: session.in_flight(),
                    updated_at: Some(rsc_protocol::Timestamp::from_millis(
                        i64::try_from(wall_millis()).unwrap_or_default(),
                    )),
                }
            },
        );
        rows.collect()
    }
}

/// The loop looks at the clock again after this at the latest: a timer does not count while the machine sleeps.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// How the coordinator's reason begins when there is no group.
const NO_GROUP: &str = "no such group exists";

/// What people were told of failed heartbeats since the last one that was answered.
#[derive(Debug, Default, PartialEq, Eq)]
enum LoggedFailure {
    #[default]
    None,
    Transient,
    /// The coordinator refuses, with this code.
    Rejected(String),
}

struct HeartbeatLoop<'a> {
    member: &'a Arc<Member>,
    machine: Decisions,
    /// The request whose answer is waited for: its id, when it was sent, and the call.
    in_flight: Option<(String, Duration, ResponseFuture)>,
    /// Numbers the runs.
    sessions: u64,
    logged_failure: LoggedFailure,
    /// What the coordinator had to say last.
    last_reason: String,
}

impl<'a> HeartbeatLoop<'a> {
    fn new(member: &'a Arc<Member>) -> Self {
        let options = &member.core.options;
        let identity = Identity {
            member_id: member.id.clone(),
            member_name: options.member_name.clone(),
            instance_id: member.instance_id.clone(),
            first_sequence: wall_millis(),
        };
        let settings = Settings {
            request_timeout: options.request_timeout,
            retry_backoff: options.retry_backoff,
            max_wait: options.max_wait,
            ..Settings::default()
        };
        let machine = Decisions::new(identity, settings, capacity(false));
        HeartbeatLoop {
            member,
            machine,
            in_flight: None,
            sessions: 0,
            logged_failure: LoggedFailure::None,
            last_reason: String::new(),
        }
    }

    fn now(&self) -> Duration {
        self.member.core.clock.now()
    }

    /// The answer to the request in flight; never, if there is none.
    async fn response(&mut self) -> (String, Duration, Result<HeartbeatResponse, RequestError>) {
        match &mut self.in_flight {
            None => std::future::pending().await,
            Some((id, sent_at, call)) => {
                let response = call.await;
                let told = (id.clone(), *sent_at, response);
                self.in_flight = None;
                told
            }
        }
    }

    fn on_response(
        &mut self,
        request_id: String,
        sent_at: Duration,
        response: Result<HeartbeatResponse, RequestError>,
    ) -> Event {
        let member = &self.member.id;
        match response {
            Ok(response) => {
                let mut status = self.member.status();
                if matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending) {
                    status.last_success_at = Some(sent_at);
                }
                status.last_error = (!response.reason.is_empty())
                    .then(|| format!("{}: {}", response.status.as_str(), response.reason));
                drop(status);
                self.log_reason(&response);
                if std::mem::take(&mut self.logged_failure) != LoggedFailure::None {
                    tracing::info!(member, "the coordinator answers again");
                }
                Event::Response(Box::new(response))
            }
            Err(error) => {
                metrics::heartbeat_failed(&self.member.core.group, member);
                // The same again is no news; nor is it that whom the coordinator refuses has to wait now and then.
                let logged_failure = if error.is_permanent {
                    LoggedFailure::Rejected(error.code.clone())
                } else {
                    LoggedFailure::Transient
                };
                match (&self.logged_failure, &logged_failure) {
                    (before, now) if before == now => {}
                    (LoggedFailure::Rejected(_), LoggedFailure::Transient) => {}
                    (_, LoggedFailure::Rejected(_)) => {
                        tracing::error!(member, error = %error.what, "the coordinator refuses heartbeats; it is tried again and again");
                        self.logged_failure = logged_failure;
                    }
                    _ => {
                        tracing::warn!(member, error = %error.what, "a heartbeat failed; it is tried again");
                        self.logged_failure = logged_failure;
                    }
                }
                let retry_after = match error.is_permanent {
                    true => Some(Duration::from_secs(3)),
                    false => error.retry_after,
                };
                self.member.status().last_error = Some(error.what);
                Event::Failed { request_id, retry_after }
            }
        }
    }

    /// Tells people what the coordinator has to say, once.
    fn log_reason(&mut self, response: &HeartbeatResponse) {
        if response.reason == self.last_reason {
            return;
        }
        self.last_reason.clone_from(&response.reason);
        let (member, status, reason) = (&self.member.id, response.status.as_str(), &response.reason);
        match response.status {
            _ if reason.is_empty() => {}
            // What is refused while nobody has created the group, or after it was deleted.
            Status::UnknownMemberId if reason.starts_with(NO_GROUP) => {
                let (stream, group) =
                    (self.member.core.group.stream_prefix(), self.member.core.group.consumer_group());
                tracing::error!(
                    member,
                    stream,
                    group,
                    "the group does not exist: create it, or see whether the names of stream and group are right; it is asked for again and again"
                );
            }
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                tracing::warn!(member, status, reason, "the coordinator does not count this member");
            }
            Status::Retry => tracing::debug!(member, status, reason, "the coordinator asks to try again"),
            _ => tracing::info!(member, status, reason, "the coordinator says"),
        }
    }

    /// A run's shard is drained. An older run of the same shard has nothing to say.
    fn on_drained(&self, shard: u32, session: u64) -> Event {
        let mut sessions = self.member.sessions();
        match sessions.get(shard).cloned() {
            Some(held) if held.number == session => {
                sessions.remove(&held);
                Event::Drain { shard, in_flight: 0 }
            }
            _ => Event::Tick,
        }
    }

    /// Says of every drain how far it is, so that the next heartbeat tells.
    fn report_progress(&mut self) {
        let draining: Vec<u32> = self
            .machine
            .shards()
            .filter(|(_, work)| matches!(work, ShardState::Draining { .. }))
            .map(|(shard, _)| shard)
            .collect();
        for shard in draining {
            let Some(session) = self.member.sessions().get(shard).cloned() else { continue };
            // 0 is only said by the run itself, at its end.
            let in_flight = session.in_flight().max(1);
            let now = self.now();
            let actions = self.machine.handle(now, Event::Drain { shard, in_flight });
            self.execute(actions);
        }
        let busy = self.member.is_busy.load(Ordering::Relaxed);
        let now = self.now();
        let actions = self.machine.handle(now, Event::Capacity(capacity(busy)));
        self.execute(actions);
    }

    fn handle(&mut self, event: Event) {
        let now = self.now();
        let actions = self.machine.handle(now, event);
        self.execute(actions);
    }

    fn execute(&mut self, actions: Vec<Action>) {
        // Before anything is started or sent: what may be read is what the decisions say.
        let until = self.machine.lease_until().unwrap_or_default();
        let micros = u64::try_from(until.as_micros()).unwrap_or(u64::MAX);
        self.member.lease_until.store(micros, Ordering::Release);
        // The worker takes nothing while no lease runs; one that has just been extended may have been over for a moment.
        self.member.work.notify_one();
        for action in actions {
            match action {
                Action::Send(request) => self.send(*request),
                Action::Start(shard) => self.start(shard),
                Action::Drain(shard) => {
                    if let Some(session) = self.member.sessions().get(shard) {
                        session.transition(&[Phase::Reading], Phase::Draining);
                    }
                }
                Action::Abandon(shard) => {
                    if let Some(session) = self.member.sessions().get(shard) {
                        session.transition(&[Phase::Reading, Phase::Draining], Phase::Lost);
                    }
                }
                Action::Terminated(end) => {
                    if let Termination::Rejected { status, reason } = &end {
                        let (member, status) = (&self.member.id, status.as_str());
                        tracing::error!(
                            member,
                            status,
                            reason,
                            "the coordinator refused this member for good"
                        );
                    }
                    self.member.ended.send_replace(Some(end));
                }
            }
        }
        metrics::member(self.member, self.now());
    }

    fn send(&mut self, mut request: HeartbeatRequest) {
        let member = Arc::clone(self.member);
        let sent_at = self.now();
        let id = request.request_id.clone();
        request.shard_progress = member.progress();
        // Earlier than the decisions give it up: then it is known that this instance does not answer.
        let timeout = self.machine.response_timeout().mul_f64(0.95)
            + Duration::from_millis(request.wait_ms.unwrap_or_default());
        let call: ResponseFuture = Box::pin(async move {
            // The coordinator frees at once what a member had that joins anew (protocol 4.1 rule 6): not before this one's
            // reads have ended and its handler has let go. If that takes longer, the decisions try again.
            if request.member_epoch == HeartbeatEpoch::JOIN {
                member.stops().await;
            }
            member.core.coordinator.heartbeat(&member.core.group, &request, timeout).await
        });
        self.in_flight = Some((id, sent_at, call));
    }

    fn start(&mut self, shard: AssignedShard) {
        let index = shard.shard_index;
        let held = self.member.sessions().get(index).cloned();
        if let Some(session) = &held
            && session.resume(shard)
        {
            return;
        }
        self.sessions += 1;
        let key = shard_key(self.member.core.group.stream_prefix(), index);
        let session = ShardSession::new(Arc::clone(self.member), key, shard, self.sessions);
        let previous = self.member.sessions().insert(&session);
        self.member.core.runtime.spawn(reader::live_watched(session, previous));
    }
}

impl Member {
    /// The application is gone: stops everything, says nothing.
    pub(crate) fn abort(&self) {
        self.lease_until.store(0, Ordering::Release);
        for session in self.sessions().all() {
            session.transition(&[Phase::Reading, Phase::Draining], Phase::Lost);
        }
        self.ended.send_if_modified(|end| {
            let ends = end.is_none();
            if ends {
                *end = Some(Termination::Left);
            }
            ends
        });
        self.work.notify_one();
    }

    /// Waits until nothing of what was lost is still going on.
    async fn stops(&self) {
        let mut looks = 0_u32;
        while let Some(what) = self.goes_on() {
            looks += 1;
            if looks == LOOKS_BEFORE_COMPLAINT {
                self.status().last_error = Some(format!("{what}; the member joins anew when it has"));
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
    }

    /// What of a lost shard is still going on.
    fn goes_on(&self) -> Option<String> {
        let lost: Vec<Arc<ShardSession>> =
            self.sessions().all().into_iter().filter(|session| session.phase() == Phase::Lost).collect();
        lost.iter().find_map(|session| {
            if session.progress().is_handling {
                Some(format!("the handler of a record of the lost shard {} has not ended yet", session.key))
            } else if session.reads_ended() {
                None
            } else {
                Some(format!("a read of the lost shard {} has not ended yet", session.key))
            }
        })
    }
}

/// How often it is looked whether everything of a lost shard has ended, and when people are told.
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);
const LOOKS_BEFORE_COMPLAINT: u32 = 20;

/// One unit of concurrency.
fn capacity(busy: bool) -> CapacityReport {
    CapacityReport { runtime_max_concurrency: 1, available_concurrency: u32::from(!busy) }
}
