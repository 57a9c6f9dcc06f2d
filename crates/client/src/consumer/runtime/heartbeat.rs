//! The member's heartbeat loop: feeds events to [`ConsumerState`] and executes its actions.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use rsc_consumer_core::{self as core, ConsumerCore, Membership, Phase, SessionStatus};
use rsc_protocol::keys::shard_key;
use rsc_protocol::{
    CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, ShardProgress, ShardRef, Status,
    Timestamp,
};
use tokio::sync::mpsc::UnboundedReceiver;

use super::member::{Command, Member};
use super::will;
use crate::clock::wall_millis;
use crate::consumer::context::Context;
use crate::consumer::incarnation::Incarnation;
use crate::error::RequestError;
use crate::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use crate::transport::will::WillConnector;

/// Timers stop while the machine is suspended but the lease does not, so wake up regularly.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// The retry delay after an error that needs an operator, such as a missing role.
const PERMANENT_ERROR_BACKOFF: Duration = Duration::from_secs(3);
const REJOIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A rejoin that is blocked for this many polls appears in the health report.
const REJOIN_POLLS_BEFORE_REPORT: u32 = 20;
/// This many `RETRY` responses in a row are logged as a warning. Fewer are normal.
const RETRIES_BEFORE_WARNING: u64 = 3;
/// The warning is repeated after this many more.
const RETRIES_BETWEEN_WARNINGS: u64 = 30;
/// The member requests a rebalance timeout that exceeds its longest drain by this much.
const REBALANCE_TIMEOUT_MARGIN: Duration = Duration::from_mins(1);
/// The most rows in `shardProgress`. With the longest names, they fit beside 10,000 draining shards into
/// the smallest body that a coordinator accepts.
const MAX_PROGRESS_ROWS: usize = 256;

/// Sends heartbeats until the member terminates. Keeps a will beside them if there is a `connector`.
pub(crate) async fn run(
    member: Arc<Member>,
    connector: Option<WillConnector>,
    commands: UnboundedReceiver<Command>,
) {
    let incarnation = Arc::new(Incarnation::new());
    member.driver.handle(core::Event::Started { instance_id: &incarnation.instance_id });
    if let Some(connector) = connector {
        will::spawn(&member, &incarnation, connector);
    }
    member.terminate(stay_in_group(&member, &incarnation, commands).await);
}

/// Joins the group, and joins again whenever the member has left only for a while.
async fn stay_in_group(
    member: &Arc<Member>,
    incarnation: &Incarnation,
    mut commands: UnboundedReceiver<Command>,
) -> Termination {
    let mut sequence = wall_millis();
    let mut membership = Membership::default();
    while !member.is_stopping() {
        member.context.metrics.command_missing(member.context.redis_activity.denial().is_some());
        if member.reason_to_stay_out().is_none() {
            let termination = HeartbeatLoop::new(member, incarnation, &mut sequence, &mut membership)
                .run(&mut commands)
                .await;
            if termination != Termination::Left {
                return termination;
            }
        } else {
            commands.recv().await;
        }
    }
    // A member with a fatal error did not mean to stop, so its alerts go on.
    if member.status.lock().fatal_error.is_none() {
        member.context.metrics.not_running();
    }
    Termination::Left
}

/// A heartbeat and its result.
struct Completed {
    request: HeartbeatRequest,
    sent_at: Duration,
    result: Result<HeartbeatResponse, RequestError>,
}

struct HeartbeatLoop<'a> {
    member: &'a Arc<Member>,
    context: &'a Arc<Context>,
    incarnation: &'a Incarnation,
    /// The sequence of the last heartbeat, or the one to start from.
    sequence: &'a mut u64,
    /// The lease and the timing that the core was last given.
    membership: &'a mut Membership,
    state: ConsumerState,
    termination: Option<Termination>,
    /// The current request. Never resolves if there is none.
    in_flight: Fuse<BoxFuture<'a, Completed>>,
    /// The last error logged since a response arrived, to suppress repeats.
    logged_error: Option<RequestError>,
    /// The last response reason logged, to suppress repeats.
    logged_reason: String,
    /// Whether that response meant that the group does not exist.
    was_group_missing: bool,
    /// The number of `RETRY` responses in a row.
    retries: u64,
    /// Whether the log says that long polls are limited.
    has_logged_poll_limit: bool,
}

impl<'a> HeartbeatLoop<'a> {
    fn new(
        member: &'a Arc<Member>,
        incarnation: &'a Incarnation,
        sequence: &'a mut u64,
        membership: &'a mut Membership,
    ) -> Self {
        HeartbeatLoop {
            member,
            context: &member.context,
            state: initial_state(member, incarnation, *sequence),
            incarnation,
            sequence,
            membership,
            termination: None,
            in_flight: Fuse::terminated(),
            has_logged_poll_limit: false,
            logged_error: None,
            logged_reason: String::new(),
            was_group_missing: false,
            retries: 0,
        }
    }

    async fn run(mut self, commands: &mut UnboundedReceiver<Command>) -> Termination {
        let mut event = Event::Tick;
        while !self.member.is_terminated() {
            self.report_progress();
            self.handle(event);
            self.update_metrics();
            let Some(wakeup) = self.state.next_wakeup() else { break };
            let delay = wakeup.saturating_sub(self.context.clock.now()).min(MAX_SLEEP);
            event = tokio::select! {
                Some(command) = commands.recv() => self.on_commands(command, commands),
                Completed { request, sent_at, result } = &mut self.in_flight => match result {
                    Ok(response) => self.on_response(&request, sent_at, response),
                    Err(error) if error.is_fatal() => {
                        self.on_fatal_error(error);
                        break;
                    }
                    Err(error) => self.on_error(request, error),
                },
                () = tokio::time::sleep(delay) => Event::Tick,
            };
        }
        self.termination.unwrap_or(Termination::Left)
    }

    /// Applies all commands that are waiting, except for the last one, whose event is returned.
    ///
    /// Each shard can send a command at the same time, and each turn of the loop looks at every shard.
    fn on_commands(&mut self, first: Command, others: &mut UnboundedReceiver<Command>) -> Event {
        let mut event = self.on_command(first);
        while let Ok(command) = others.try_recv() {
            if !matches!(event, Event::Tick) {
                self.handle(event);
            }
            event = self.on_command(command);
        }
        event
    }

    fn on_command(&self, command: Command) -> Event {
        match command {
            Command::Leave if self.member.is_stopping() || self.member.reason_to_stay_out().is_some() => {
                Event::Leave
            }
            Command::TooManyOverdue => {
                let limit = self.context.options.core.max_overdue;
                let consumer = self.member.id();
                log!(
                    error,
                    self.context.group,
                    consumer,
                    limit,
                    "too many overdue handlers; releasing all shards"
                );
                self.on_command(Command::Leave)
            }
            Command::Leave | Command::Rejoin | Command::ReportDrains => Event::Tick,
            Command::AwaitWatermark(epoch) => Event::Waiting(epoch),
        }
    }

    fn on_response(
        &mut self,
        request: &HeartbeatRequest,
        sent_at: Duration,
        response: HeartbeatResponse,
    ) -> Event {
        // This comes first, because a start that sees the heartbeat succeed goes on to check the deployment.
        self.context.deployment.expect(&self.context.redis, response.deployment.as_ref());
        let renews_lease =
            matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending);
        let mut status = self.member.status.lock();
        if renews_lease {
            status.last_success_at = Some(sent_at);
        }
        status.last_error = (!response.reason.is_empty())
            .then(|| format!("{}: {}", response.status.as_str(), response.reason));
        drop(status);
        // Other responses have the group's rebalance timeout instead of the member's.
        if renews_lease {
            self.adopt_timing(&response);
        }
        self.context.redis.set_lease(self.membership.lease);
        let age = self.context.clock.now().saturating_sub(sent_at);
        self.context.replicas.update(response.wait_replicas, &response.replicated_masters, age);
        self.log_reason(request, &response);
        if self.logged_error.take().is_some() {
            log!(info, self.context.group, consumer = self.member.id(), "heartbeats recovered");
        }
        self.incarnation.on_response(request, &response);
        Event::Response(Box::new(response))
    }

    /// Records the response's timing, and warns about a new rebalance timeout that is too short.
    fn adopt_timing(&mut self, response: &HeartbeatResponse) {
        let membership = &mut *self.membership;
        let options = &self.context.options.core;
        let previous_timeout = membership.rebalance_timeout;
        membership.adopt_timing(response);
        membership.clock_origin =
            Duration::from_millis(wall_millis()).saturating_sub(self.context.clock.now());
        let rebalance_timeout = membership.rebalance_timeout;
        if rebalance_timeout != previous_timeout && membership.max_drain_time() < options.longest_drain() {
            log!(
                warn,
                self.context.group,
                consumer = self.member.id(),
                ?rebalance_timeout,
                cancelled_after = ?membership.max_drain_time(),
                handler_timeout = ?options.handler_timeout,
                drain_timeout = ?options.drain_timeout(),
                hint = "lower these timeouts, or raise the group's with rsc settings --rebalance-timeout, \
                        which coordination.max-group-rebalance-timeout limits",
                "rebalance timeout is too short; a handoff or shutdown can cancel a running handler"
            );
        }
    }

    fn on_error(&mut self, request: HeartbeatRequest, error: RequestError) -> Event {
        let consumer = self.member.id();
        self.context.metrics.heartbeat_failed();
        self.member.status.lock().last_error = Some(error.to_string());
        let retry_after =
            if error.is_permanent() { Some(PERMANENT_ERROR_BACKOFF) } else { error.retry_after() };
        // Log the first failure, and after that only errors with a new code.
        let is_new = self.logged_error.as_ref().and_then(RequestError::code_name) != error.code_name();
        if error.is_permanent() && is_new {
            log!(error, self.context.group, consumer, %error, "heartbeat rejected; retrying");
            self.logged_error = Some(error);
        } else if self.logged_error.is_none() || (is_new && error.code_name().is_some()) {
            log!(warn, self.context.group, consumer, %error, "heartbeat failed; retrying");
            self.logged_error = Some(error);
        }
        Event::Failed { request_id: request.request_id, retry_after }
    }

    fn on_fatal_error(&self, error: RequestError) {
        let member = self.member;
        self.context.metrics.heartbeat_failed();
        log!(error, self.context.group, consumer = member.id(), %error, "credentials rejected; stopping the consumer");
        let mut status = member.status.lock();
        status.last_error = Some(error.to_string());
        status.fatal_error = Some(error);
        drop(status);
        member.abort();
        self.update_metrics();
    }

    fn log_reason(&mut self, request: &HeartbeatRequest, response: &HeartbeatResponse) {
        self.retries = if response.status == Status::Retry { self.retries + 1 } else { 0 };
        if self.retries % RETRIES_BETWEEN_WARNINGS == RETRIES_BEFORE_WARNING {
            let consumer = self.member.id();
            let reason = &response.reason;
            log!(
                warn,
                self.context.group,
                consumer,
                retries = self.retries,
                reason,
                "coordinator keeps requesting retries"
            );
        }
        // A join needs no prior membership, so this status can only refer to the group.
        let group_missing =
            response.status == Status::UnknownMemberId && request.member_epoch == HeartbeatEpoch::JOIN;
        let is_repeat = self.logged_reason == response.reason && self.was_group_missing == group_missing;
        self.logged_reason.clone_from(&response.reason);
        self.was_group_missing = group_missing;
        if response.reason.is_empty() || is_repeat {
            return;
        }
        let consumer = self.member.id();
        let status = response.status.as_str();
        let reason = &response.reason;
        match response.status {
            _ if group_missing => {
                log!(
                    error,
                    self.context.group,
                    consumer,
                    reason,
                    "group does not exist; waiting for its creation"
                );
            }
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                log!(
                    warn,
                    self.context.group,
                    consumer,
                    status,
                    reason,
                    "consumer was removed from the group"
                )
            }
            Status::Retry => {
                log!(debug, self.context.group, consumer, status, reason, "coordinator requested a retry")
            }
            _ => log!(info, self.context.group, consumer, status, reason, "heartbeat response"),
        }
    }

    /// Updates the drain progress and capacity for the next heartbeat.
    fn report_progress(&mut self) {
        for (shard, state) in self.state.shards().collect::<Vec<_>>() {
            if let ShardState::Draining { .. } = state {
                let in_flight = self.member.driver.inspect(|core| core.drain_progress(shard));
                self.handle(Event::Drain { shard, in_flight });
            }
        }
        self.handle(Event::Capacity(capacity(self.member)));
    }

    fn handle(&mut self, event: Event) {
        let is_response = matches!(event, Event::Response(_));
        let actions = self.state.handle(self.context.clock.now(), event);
        let driver = &self.member.driver;
        // Publish the lease first, so that the actions below run under it.
        let expires_at = self.state.lease_until().unwrap_or_default();
        if std::mem::replace(&mut self.membership.expires_at, expires_at) != expires_at || is_response {
            driver.handle(core::Event::MembershipChanged(*self.membership));
        }
        if is_response {
            let shards = self.state.assigned_shards();
            driver.handle(core::Event::ShardsConfirmed { shards, watermarks: self.state.watermarks() });
        }
        self.log_assignment(&actions);
        for action in actions {
            match action {
                Action::Send(request) => self.send(*request),
                Action::Start(shard) => {
                    driver.handle(core::Event::ShardAssigned { shard, watermarks: self.state.watermarks() });
                }
                Action::Drain(shard) => {
                    driver.handle(core::Event::ShardRevoked {
                        shard,
                        obstacle: self.member.obstacle_to_drain(),
                    });
                }
                Action::Abandon(shard) => driver.handle(core::Event::ShardLost { shard }),
                Action::Terminated(termination) => {
                    if let Termination::Rejected { status, reason } = &termination {
                        let consumer = self.member.id();
                        let status = status.as_str();
                        log!(
                            error,
                            self.context.group,
                            consumer,
                            status,
                            reason,
                            "consumer permanently rejected"
                        );
                    }
                    self.termination = Some(termination);
                }
            }
        }
    }

    fn log_assignment(&self, actions: &[Action]) {
        let mut assigned = Vec::new();
        let mut releasing = Vec::new();
        for action in actions {
            match action {
                Action::Start(shard) => assigned.push(shard.shard_index),
                Action::Drain(shard) => releasing.push(*shard),
                Action::Send(_) | Action::Abandon(_) | Action::Terminated(_) => {}
            }
        }
        if !assigned.is_empty() || !releasing.is_empty() {
            log!(
                info,
                self.context.group,
                consumer = self.member.id(),
                ?assigned,
                ?releasing,
                "assignment changed"
            );
        }
    }

    fn send(&mut self, mut request: HeartbeatRequest) {
        let member = self.member;
        let sent_at = self.context.clock.now();
        *self.sequence = request.sequence.unwrap_or(*self.sequence);
        self.log_poll_limit(sent_at);
        self.incarnation.on_request(&mut request);
        request.process_ended = member.has_application_ended().then_some(true);
        request.shard_progress = progress_rows(self.context, member.sessions());
        // Time out before the state machine does, so that the client fails over to another instance.
        let timeout = self.state.response_timeout().mul_f64(0.95)
            + Duration::from_millis(request.wait_ms.unwrap_or_default());
        let call = async move {
            if request.member_epoch == HeartbeatEpoch::JOIN {
                wait_for_lost_shards(member).await;
            }
            let result = member.coordinator.heartbeat(&request, timeout).await;
            Completed { request, sent_at, result }
        };
        self.in_flight = call.boxed().fuse();
    }

    fn log_poll_limit(&mut self, now: Duration) {
        let is_limited = self.state.limits_long_polls(now);
        if is_limited && !self.has_logged_poll_limit {
            log!(
                warn,
                self.context.group,
                consumer = self.member.id(),
                hint = "if this repeats, raise the timeout of the proxy in front of the coordinators",
                "long polls went unanswered; takeovers may be slower for up to a minute"
            );
        }
        self.has_logged_poll_limit = is_limited;
    }

    fn update_metrics(&self) {
        let member = self.member;
        let metrics = &self.context.metrics;
        let now = self.context.clock.now();
        let age = member.status.lock().last_success_at.map(|sent_at| now.saturating_sub(sent_at));
        metrics.lease(self.context.lease.remaining(), age);
        let sessions = member.sessions();
        let count = |phase: Phase| sessions.iter().filter(|session| session.phase == phase).count();
        metrics.shards(count(Phase::Reading), count(Phase::Draining));
    }
}

fn initial_state(member: &Member, incarnation: &Incarnation, first_sequence: u64) -> ConsumerState {
    let identity = Identity {
        member_id: member.id().to_owned(),
        member_name: None,
        instance_id: incarnation.instance_id.clone(),
        first_sequence,
    };
    let rebalance_timeout = member.context.options.core.longest_drain() + REBALANCE_TIMEOUT_MARGIN;
    let settings = Settings { rebalance_timeout: Some(rebalance_timeout), ..Settings::default() };
    ConsumerState::new(identity, settings, capacity(member))
}

/// Waits until there is no [obstacle](ConsumerCore::obstacle_to_rejoin) to a rejoin.
async fn wait_for_lost_shards(member: &Member) {
    for poll in 1.. {
        let Some(session) = member.driver.inspect(ConsumerCore::obstacle_to_rejoin) else { return };
        if poll == REJOIN_POLLS_BEFORE_REPORT {
            let work = if session.progress.running > 0 { "handler" } else { "read" };
            let shard = shard_key(member.context.group.stream_prefix(), session.shard);
            let description = format!("waiting for a {work} on lost shard {shard} before joining again");
            log!(
                warn,
                member.context.group,
                consumer = member.id(),
                reason = description,
                "cannot join the group yet"
            );
            member.status.lock().last_error = Some(description);
        }
        tokio::time::sleep(REJOIN_POLL_INTERVAL).await;
    }
}

/// Returns the progress of the shards with the most pending messages, ordered by shard.
fn progress_rows(context: &Context, mut sessions: Vec<SessionStatus>) -> Vec<ShardProgress> {
    sessions.retain(|session| session.phase != Phase::Lost);
    sessions.sort_by_key(|session| Reverse(session.in_flight + session.parked));
    sessions.truncate(MAX_PROGRESS_ROWS);
    sessions.sort_by_key(|session| session.shard);
    sessions.iter().map(|session| shard_progress(context, session)).collect()
}

fn shard_progress(context: &Context, session: &SessionStatus) -> ShardProgress {
    let progress = session.progress;
    ShardProgress {
        shard: ShardRef { shard_index: session.shard },
        stream_key: shard_key(context.group.stream_prefix(), session.shard),
        last_delivered_id: progress.last_delivered.map(|id| id.to_string()),
        last_acked_id: progress.last_acknowledged.map(|id| id.to_string()),
        pending_count: session.in_flight + session.parked,
        updated_at: Some(Timestamp::from_millis(i64::try_from(wall_millis()).unwrap_or_default())),
    }
}

fn capacity(member: &Member) -> CapacityReport {
    let running = member.driver.inspect(ConsumerCore::running_messages);
    let max = member.driver.inspect(ConsumerCore::concurrency);
    let available = max.saturating_sub(u32::try_from(running).unwrap_or(max));
    CapacityReport { runtime_max_concurrency: max, available_concurrency: available }
}
