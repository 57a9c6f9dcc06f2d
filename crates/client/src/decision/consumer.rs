//! The consumer's state machine: what each event makes of it.

use std::time::Duration;

use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{
    AssignedShard, CapacityReport, HeartbeatRequest, HeartbeatResponse, PROTOCOL_VERSION, Status,
};

use super::exchange::{InFlight, RequestTracker};
use super::jitter::Jitter;
use super::lease::Lease;
use super::shards::{Changes, ShardState, Shards};
use super::waits::LongPoll;

/// Who a consumer is.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The member's id, the same over restarts.
    pub member_id: String,
    /// A name for people.
    pub member_name: Option<String>,
    /// Random per start of the process.
    pub instance_id: String,
    /// The first `sequence`: wall-clock milliseconds at the start.
    pub first_sequence: u64,
}

/// Timing of a consumer.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Between heartbeats until an answer says otherwise.
    pub heartbeat_interval: Duration,
    /// How long an answer is waited for; never longer than a third of the lease, or two lost answers would cost it.
    pub request_timeout: Duration,
    /// About how long to pause after a first failure or `RETRY`; doubles with each further one up to the heartbeat
    /// interval, and differs from client to client by half of it either way. While a lease runs it is at most a quarter of what is
    /// left of it, or this.
    pub retry_backoff: Duration,
    /// The lease to assume where a coordinator does not tell `assignmentLeaseMs`; at most nine tenths of its member lease
    /// (ADR 0012).
    pub assumed_lease: Duration,
    /// How long the coordinator may hold an answer back until there is news (protocol 4.5); zero: not at all.
    pub max_wait: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            heartbeat_interval: Duration::from_secs(3),
            request_timeout: Duration::from_secs(2),
            retry_backoff: Duration::from_millis(500),
            assumed_lease: Duration::from_millis(13_500),
            max_wait: Duration::MAX,
        }
    }
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// Time has passed; due at [`Consumer::wakes_at`].
    Tick,
    /// An answer arrived.
    Response(Box<HeartbeatResponse>),
    /// A request certainly gets no answer: connection refused, HTTP error. (A timeout is told by time alone.)
    Failed {
        /// Its id.
        request_id: String,
        /// When the coordinator wants to be asked again at the earliest (`Retry-After`). Counts up to the heartbeat
        /// interval, and less towards the end of the lease: a longer pause would cost it.
        retry_after: Option<Duration>,
    },
    /// A draining shard still has this many records in flight; 0: it is drained.
    Drain {
        /// The shard.
        shard: u32,
        /// Records handed to the application and not acknowledged.
        in_flight: u64,
    },
    /// The workers' load changed; goes out with the next heartbeat.
    Capacity(CapacityReport),
    /// The process wants to stop: drain everything, then leave.
    Leave,
}

/// What the shell has to do, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send this heartbeat.
    Send(Box<HeartbeatRequest>),
    /// Read this shard from now on; claim what a previous owner left pending.
    Start(AssignedShard),
    /// Read no more from this shard, finish what is in flight, tell by [`Event::Drain`].
    Drain(u32),
    /// Stop with this shard at once: its reads have ended before a later `Send` of the same list leaves.
    /// Nothing is acknowledged or claimed for it any more.
    Abandon(u32),
    /// It is over; nothing more will happen.
    Terminated(Termination),
}

/// How a consumer ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Termination {
    /// It left as it was asked to.
    Left,
    /// The coordinator refused it for good: tell a person.
    Rejected {
        /// `INVALID_REQUEST` or `UNSUPPORTED_PROTOCOL`.
        status: Status,
        /// The coordinator's sentence.
        reason: String,
    },
}

/// Where in its life the consumer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Not a member, or not any more: the next heartbeat joins.
    Joining,
    Member,
    /// Drains and says −1 until it is let go.
    Leaving,
    Terminated,
}

/// The decisions of one consumer process.
#[derive(Clone, Debug)]
pub struct ConsumerState {
    identity: Identity,
    settings: Settings,
    phase: Phase,
    sequence: u64,
    /// The epoch to send as a member.
    epoch: i64,
    version: u64,
    token: String,
    capacity: CapacityReport,
    lease: Lease,
    requests: RequestTracker,
    shards: Shards,
    /// A join went out since everything was forgotten: a coordinator may know this incarnation.
    may_be_known: bool,
    interval: Duration,
    long_poll: LongPoll,
    jitter: Jitter,
    /// The lease that was told last; zero before.
    lease_ttl: Duration,
    /// Failures and `RETRY`s since the last other answer.
    failures: u32,
}

impl ConsumerState {
    /// A consumer that has not said anything yet; the first [`Event::Time`] makes it join.
    #[must_use]
    pub fn new(identity: Identity, settings: Settings, capacity: CapacityReport) -> Self {
        ConsumerState {
            sequence: identity.first_sequence,
            interval: settings.heartbeat_interval,
            jitter: Jitter::new(&identity.instance_id),
            long_poll: LongPoll::new(settings.max_wait),
            identity,
            settings,
            phase: Phase::Joining,
            epoch: EPOCH_JOIN,
            version: 0,
            token: String::new(),
            capacity,
            lease: Lease::default(),
            requests: RequestTracker::default(),
            shards: Shards::default(),
            may_be_known: false,
            lease_ttl: Duration::ZERO,
            failures: 0,
        }
    }

    /// Takes in an event at the instant `now`; never call it with an instant before the last one.
    #[must_use = "the actions are the decision"]
    pub fn handle(&mut self, now: Duration, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.phase == Phase::Terminated {
            return actions;
        }
        // The lease first: whatever the event is, it comes too late for what the lease no longer covers.
        if self.lease.is_expired(now) {
            self.lose_membership(now, &mut actions);
        }
        match event {
            Event::Tick => {}
            Event::Response(response) => self.on_response(now, &response, &mut actions),
            Event::Failed { request_id, retry_after } => {
                if let Some(request) = self.requests.on_response(&request_id) {
                    // A coordinator that cannot answer says when it can; whatever says nothing may have lost its patience.
                    if retry_after.is_none() {
                        self.long_poll.on_no_response(now, &request);
                    }
                    self.schedule_retry(now, retry_after.unwrap_or_default());
                    self.terminate_if_unconfirmed(&mut actions);
                }
            }
            Event::Drain { shard, in_flight } => {
                if self.shards.progress(shard, in_flight) {
                    self.requests.expedite(now);
                }
            }
            Event::Capacity(capacity) => self.capacity = capacity,
            Event::Leave => self.begin_leaving(now, &mut actions),
        }
        self.poll(now, &mut actions);
        actions
    }

    /// When [`Event::Time`] is due at the latest; `None` once it is over.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Duration> {
        if self.phase == Phase::Terminated {
            return None;
        }
        let next = self.requests.next_wakeup(self.response_timeout());
        Some(self.lease.until().map_or(next, |until| next.min(until)))
    }

    /// Whether the consumer may read at `now`.
    #[must_use]
    pub fn may_read(&self, now: Duration) -> bool {
        self.lease.is_valid(now)
    }

    /// Until when the consumer may read; `None` without a lease.
    #[must_use]
    pub fn lease_until(&self) -> Option<Duration> {
        self.lease.until()
    }

    /// Every shard the consumer has to do with, and what it does with each.
    pub fn shards(&self) -> impl Iterator<Item = (u32, ShardState)> + '_ {
        self.shards.iter()
    }

    /// Whether it has ended.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        self.phase == Phase::Terminated
    }

    fn on_response(&mut self, now: Duration, response: &HeartbeatResponse, actions: &mut Vec<Action>) {
        let Some(request) = self.requests.on_response(&response.response_to) else {
            return;
        };
        if response.heartbeat_interval_ms > 0 {
            self.interval = Duration::from_millis(response.heartbeat_interval_ms);
        }
        self.long_poll.on_response(now, &request);
        if response.status != Status::Retry {
            self.failures = 0;
            self.long_poll.offer(Duration::from_millis(response.max_wait_ms));
        }
        match response.status {
            Status::Ok => self.apply(now, &request, response, actions),
            Status::SyncMetadata | Status::RevokePending => {
                self.renew_lease(now, &request, response);
                let changes =
                    self.shards.retain_assigned(&response.assignment.assigned_shards, &request.reported);
                self.restart_long_poll(now, &request, response, &changes);
                push_actions(&changes, actions);
                if self.phase == Phase::Leaving && request.epoch != EPOCH_LEAVE {
                    self.requests.schedule(now);
                }
            }
            Status::Retry => self.schedule_retry(now, Duration::ZERO),
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.version = response.metadata_version;
                self.token.clone_from(&response.metadata_token);
                self.lose_membership(now, actions);
                if request.epoch == EPOCH_JOIN {
                    // A join is refused where there is no group (yet): no hurry.
                    self.requests.schedule(now + self.interval);
                }
            }
            Status::UnsupportedProtocol | Status::InvalidRequest => {
                self.abandon(actions);
                let termination =
                    Termination::Rejected { status: response.status, reason: response.reason.clone() };
                self.terminate(termination, actions);
            }
        }
    }

    /// `OK`: the only status that lets a shard be started, or gone back to.
    fn apply(
        &mut self,
        now: Duration,
        request: &InFlight,
        response: &HeartbeatResponse,
        actions: &mut Vec<Action>,
    ) {
        self.renew_lease(now, request, response);
        if self.phase != Phase::Leaving {
            self.phase = Phase::Member;
            let changes = self.shards.apply(&response.assignment.assigned_shards, &request.reported);
            self.restart_long_poll(now, request, response, &changes);
            push_actions(&changes, actions);
            return;
        }
        // What a join in flight was given before the wish to leave is given back unread.
        let changes = self.shards.retain_assigned(&[], &request.reported);
        push_actions(&changes, actions);
        if request.epoch != EPOCH_LEAVE {
            self.requests.schedule(now);
        } else if self.shards.is_empty() {
            self.terminate(Termination::Left, actions);
        }
    }

    /// What the three answers have in common that extend the lease.
    fn renew_lease(&mut self, now: Duration, request: &InFlight, response: &HeartbeatResponse) {
        // A leaver whom the coordinator no longer counts is told no lease, and gets none: it finishes what it
        // can within the last one.
        let advertised_ttl = Duration::from_millis(response.assignment_lease_ms);
        if !advertised_ttl.is_zero() {
            self.lease_ttl = advertised_ttl;
            self.lease.extend(request.sent_at, advertised_ttl);
        } else if request.epoch != EPOCH_LEAVE {
            self.lease.extend(request.sent_at, self.settings.assumed_lease);
        }
        self.version = response.metadata_version;
        self.token.clone_from(&response.metadata_token);
        if response.member_epoch > 0 {
            self.epoch = response.member_epoch;
        }
        self.requests.schedule(now.max(request.sent_at + self.interval));
        // A drain that ended while the request was on its way is told at once.
        if self.shards.drained().iter().any(|shard| !request.reported.contains(shard)) {
            self.requests.expedite(now);
        }
    }

    /// Where the coordinator holds answers back, the next heartbeat leaves as soon as one is there, so that there is always
    /// one that waits (protocol 4.5). Not after an answer that came early and changed nothing: whatever made it come would make
    /// the next one come, too.
    fn restart_long_poll(
        &mut self,
        now: Duration,
        request: &InFlight,
        response: &HeartbeatResponse,
        changes: &Changes,
    ) {
        let changed = self.long_poll.handoffs_changed(&response.assignment)
            || !changes.started.is_empty()
            || !changes.drained.is_empty();
        let long_poll = !self.long_poll.max_wait(now, self.interval).is_zero();
        if long_poll && (changed || request.was_parked(now)) {
            self.requests.expedite(now);
        }
    }

    /// A leaver that holds nothing, and whom no coordinator has confirmed, has nothing to wait for.
    fn terminate_if_unconfirmed(&mut self, actions: &mut Vec<Action>) {
        if self.phase == Phase::Leaving && self.shards.is_empty() && self.lease.until().is_none() {
            self.terminate(Termination::Left, actions);
        }
    }

    /// How long an answer is waited for, `waitMs` aside: at most a third of the lease.
    #[must_use]
    pub fn response_timeout(&self) -> Duration {
        let third = self.lease_ttl / 3;
        if third.is_zero() { self.settings.request_timeout } else { self.settings.request_timeout.min(third) }
    }

    /// No answer that counts: once more in a while.
    fn schedule_retry(&mut self, now: Duration, retry_after: Duration) {
        self.failures = self.failures.saturating_add(1);
        let backoff = self.jitter.backoff(self.settings.retry_backoff, self.failures, self.interval);
        // Up to half of it more: who was told the same must not come back together.
        let requested = retry_after.min(self.interval);
        let requested = requested + self.jitter.spread(requested).saturating_sub(requested / 2) / 2;
        let wanted = backoff.max(requested);
        let backoff = self.lease.until().map_or(wanted, |until| {
            // Some more tries have to fit into the lease; but they do not come ever faster towards its end.
            let min = self.settings.retry_backoff.min(self.interval / 4);
            wanted.min(self.jitter.spread((until.saturating_sub(now) / 4).max(min)))
        });
        self.requests.schedule(now + backoff);
    }

    fn begin_leaving(&mut self, now: Duration, actions: &mut Vec<Action>) {
        if self.phase == Phase::Leaving {
            return;
        }
        if !self.may_be_known {
            self.terminate(Termination::Left, actions);
            return;
        }
        self.phase = Phase::Leaving;
        actions.extend(self.shards.drain_all().into_iter().map(Action::Drain));
        self.requests.expedite(now);
    }

    /// The lease is over, or the coordinator says that the membership is: stop everything, claim nothing,
    /// come back with epoch 0.
    fn lose_membership(&mut self, now: Duration, actions: &mut Vec<Action>) {
        self.abandon(actions);
        if self.phase == Phase::Leaving {
            self.terminate(Termination::Left, actions);
            return;
        }
        self.phase = Phase::Joining;
        self.requests.schedule(now);
    }

    fn abandon(&mut self, actions: &mut Vec<Action>) {
        actions.extend(self.shards.abandon().into_iter().map(Action::Abandon));
        self.lease.clear();
        self.requests.clear();
        self.epoch = EPOCH_JOIN;
        self.may_be_known = false;
    }

    fn terminate(&mut self, terminate: Termination, actions: &mut Vec<Action>) {
        self.phase = Phase::Terminated;
        self.requests.clear();
        self.lease.clear();
        actions.push(Action::Terminated(terminate));
    }

    fn poll(&mut self, now: Duration, actions: &mut Vec<Action>) {
        if self.phase == Phase::Terminated {
            return;
        }
        if let Some(request) = self.requests.take_timed_out(self.response_timeout(), now) {
            self.long_poll.on_no_response(now, &request);
            self.failures = self.failures.saturating_add(1);
            self.requests.schedule(now);
            self.terminate_if_unconfirmed(actions);
            if self.phase == Phase::Terminated {
                return;
            }
        }
        if self.requests.is_due(now) {
            let request = self.build_request(now);
            self.may_be_known = true;
            self.requests.send(InFlight {
                request_id: request.request_id.clone(),
                sent_at: now,
                epoch: request.member_epoch,
                reported: self.shards.drained(),
                wait: Duration::from_millis(request.wait_ms.unwrap_or_default()),
            });
            actions.push(Action::Send(Box::new(request)));
        }
    }

    /// The full state of the member, as the next heartbeat tells it.
    fn build_request(&mut self, now: Duration) -> HeartbeatRequest {
        self.sequence += 1;
        let member_epoch = match self.phase {
            Phase::Leaving => EPOCH_LEAVE,
            Phase::Joining => EPOCH_JOIN,
            Phase::Member | Phase::Terminated => self.epoch,
        };
        // Not so long that the lease could run out before the answer, and one more try, are there; and not after a failure.
        let left = self.lease.until().unwrap_or_default().saturating_sub(now + self.response_timeout() * 2);
        let wait = self.long_poll.max_wait(now, self.interval).min(left);
        let long_poll = self.phase == Phase::Member && self.failures == 0 && wait.as_millis() > 0;
        HeartbeatRequest {
            protocol_version: PROTOCOL_VERSION,
            request_id: format!("{}-{}", self.identity.instance_id, self.sequence),
            member_id: self.identity.member_id.clone(),
            member_name: self.identity.member_name.clone(),
            member_epoch,
            metadata_version: self.version,
            runtime_consumer_capacity: self.capacity,
            owned_shards: self.shards.owned(),
            revoking_shards: self.shards.revoking(),
            shard_progress: Vec::new(),
            instance_id: Some(self.identity.instance_id.clone()),
            metadata_token: (!self.token.is_empty()).then(|| self.token.clone()),
            sequence: Some(self.sequence),
            wait_ms: long_poll.then(|| u64::try_from(wait.as_millis()).unwrap_or_default()),
        }
    }
}

fn push_actions(changes: &Changes, actions: &mut Vec<Action>) {
    actions.extend(changes.drained.iter().map(|shard| Action::Drain(*shard)));
    actions.extend(changes.started.iter().map(|shard| Action::Start(*shard)));
}
