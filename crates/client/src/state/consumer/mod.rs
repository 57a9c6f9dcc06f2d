//! The state machine of one group member.
//!
//! Three rules keep two consumers from reading the same shard:
//! - `lease`: the lease starts when the heartbeat is *sent*, and only `OK`, `SYNC_METADATA` and
//!   `REVOKE_PENDING` renew it.
//! - `requests`: one heartbeat is in flight, and responses to earlier ones are ignored.
//! - `shards`: a draining shard is read again only after a later `OK` assigns it.

mod lease;
mod long_poll;
mod requests;
mod shards;

use std::time::Duration;

use rsc_consumer_core::{ASSUMED_LEASE, Watermarks};
use rsc_protocol::backoff::{Backoff, Jitter};
use rsc_protocol::heartbeat::HEARTBEAT_TIMEOUT;
use rsc_protocol::ordering::KeyWatermark;
use rsc_protocol::{
    AssignedShard, CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion,
    PROTOCOL_VERSION, Status,
};

use self::lease::Lease;
use self::long_poll::LongPoll;
use self::requests::{InFlight, RequestTracker};
pub use self::shards::ShardState;
use self::shards::{Changes, Shards};

/// The identity that a member sends in its heartbeats.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The member ID, which may be reused across restarts.
    pub member_id: String,
    /// A display name.
    pub member_name: Option<String>,
    /// A random ID for this incarnation.
    pub instance_id: String,
    /// The initial `sequence`, normally the wall-clock time in milliseconds.
    pub first_sequence: u64,
}

/// Timing settings of a member.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The interval to use until the coordinator provides one.
    pub heartbeat_interval: Duration,
    /// The heartbeat timeout. Capped at a third of the lease, which then survives two timeouts.
    pub request_timeout: Duration,
    /// The backoff after the first failure or `RETRY`, before ±50% jitter. It doubles up to the
    /// heartbeat interval, and shrinks to a quarter of the remaining lease as expiry approaches.
    pub retry_backoff: Duration,
    /// The lease to assume if the coordinator omits `assignmentLeaseMs`. Must not exceed 90% of the
    /// coordinator's member lease (ADR 0003).
    pub assumed_lease: Duration,
    /// The maximum long-poll duration. Zero disables long polling.
    pub max_wait: Duration,
    /// The rebalance timeout to request. `None` accepts the group's.
    pub rebalance_timeout: Option<Duration>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            heartbeat_interval: Duration::from_secs(3),
            request_timeout: HEARTBEAT_TIMEOUT,
            retry_backoff: Duration::from_millis(500),
            assumed_lease: ASSUMED_LEASE,
            max_wait: Duration::MAX,
            rebalance_timeout: None,
        }
    }
}

/// An input to [`ConsumerState`].
#[derive(Clone, Debug)]
pub enum Event {
    /// Time has passed. Due at [`ConsumerState::next_wakeup`].
    Tick,
    /// A heartbeat response arrived.
    Response(Box<HeartbeatResponse>),
    /// A heartbeat failed with a connection or HTTP error. Timeouts are detected on `Tick`.
    Failed {
        /// The ID of the failed request.
        request_id: String,
        /// The `Retry-After` header. Capped by the heartbeat interval and a third of the remaining lease.
        retry_after: Option<Duration>,
    },
    /// Reports the progress of a draining shard.
    Drain {
        /// The shard index.
        shard: u32,
        /// The number of unacknowledged messages. Zero completes the drain.
        in_flight: u64,
    },
    /// A message of this epoch is waiting for the watermark.
    Waiting(u64),
    /// Updates the capacity reported in the next heartbeat.
    Capacity(CapacityReport),
    /// Drains all shards and then leaves the group.
    Leave,
}

/// An output of [`ConsumerState`]. The caller must execute actions in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send this heartbeat.
    Send(Box<HeartbeatRequest>),
    /// Claim this shard's pending messages and start reading it.
    Start(AssignedShard),
    /// Stop reading this shard, finish in-flight work, and report progress with [`Event::Drain`].
    Drain(u32),
    /// Stop reading, claiming and acknowledging for this shard immediately. Its reads must end
    /// before any later `Send` is executed.
    Abandon(u32),
    /// The member has terminated. No further actions follow.
    Terminated(Termination),
}

/// The reason a member terminated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Termination {
    /// The member left on request.
    Left,
    /// The coordinator permanently rejected the member.
    Rejected {
        /// `INVALID_REQUEST` or `UNSUPPORTED_PROTOCOL`.
        status: Status,
        /// The reason given by the coordinator.
        reason: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Not a member. The next heartbeat joins the group.
    Joining,
    Member,
    /// Draining all shards and sending epoch -1 until the coordinator confirms.
    Leaving,
    Terminated,
}

/// The protocol state of one member.
#[derive(Clone, Debug)]
pub struct ConsumerState {
    identity: Identity,
    settings: Settings,
    phase: Phase,
    sequence: u64,
    /// The epoch to send as a member.
    epoch: HeartbeatEpoch,
    version: MetadataVersion,
    token: String,
    watermarks: Watermarks,
    /// The assigned shards of the response that `watermarks` came from.
    assigned: Vec<AssignedShard>,
    /// The highest epoch that a message has waited with.
    awaited_epoch: u64,
    capacity: CapacityReport,
    lease: Lease,
    requests: RequestTracker,
    shards: Shards,
    /// Whether a join was sent since the last reset, so that leaving requires a heartbeat.
    may_be_known: bool,
    interval: Duration,
    long_poll: LongPoll,
    jitter: Jitter,
    /// The last `assignmentLeaseMs` received, or zero.
    lease_ttl: Duration,
    /// The number of consecutive failures and `RETRY` responses.
    failures: u32,
}

impl ConsumerState {
    /// Creates a member that joins on the first [`Event::Tick`].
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
            epoch: HeartbeatEpoch::JOIN,
            version: MetadataVersion(0),
            token: String::new(),
            watermarks: Watermarks::default(),
            assigned: Vec::new(),
            awaited_epoch: 0,
            capacity,
            lease: Lease::default(),
            requests: RequestTracker::default(),
            shards: Shards::default(),
            may_be_known: false,
            lease_ttl: Duration::ZERO,
            failures: 0,
        }
    }

    /// Applies an event. `now` must never decrease between calls.
    #[must_use = "the actions must be executed"]
    pub fn handle(&mut self, now: Duration, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.phase == Phase::Terminated {
            return actions;
        }
        // Check expiry first, so that a late response cannot revive an expired lease.
        if self.lease.is_expired(now) {
            self.lose_membership(now, &mut actions);
        }
        match event {
            Event::Tick => {}
            Event::Response(response) => self.on_response(now, &response, &mut actions),
            Event::Failed { request_id, retry_after } => {
                if let Some(request) = self.requests.on_response(&request_id) {
                    // The coordinator's own errors carry `Retry-After`. Without it, a proxy may
                    // have timed out the long poll.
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
            // Another coordinator may have run the resize. Ours learns of it from a heartbeat.
            Event::Waiting(epoch) if epoch > self.awaited_epoch && self.failures == 0 => {
                self.awaited_epoch = epoch;
                self.requests.expedite(now);
            }
            Event::Waiting(_) => {}
            Event::Capacity(capacity) => self.capacity = capacity,
            Event::Leave => self.begin_leaving(now, &mut actions),
        }
        self.poll(now, &mut actions);
        actions
    }

    /// Returns when the next [`Event::Tick`] is due, or `None` after termination.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Duration> {
        if self.phase == Phase::Terminated {
            return None;
        }
        let next = self.requests.next_wakeup(self.response_timeout());
        Some(self.lease.until().map_or(next, |until| next.min(until)))
    }

    /// Returns whether the lease is valid at `now`.
    #[must_use]
    pub fn may_read(&self, now: Duration) -> bool {
        self.lease.is_valid(now)
    }

    /// Returns the lease's expiry time, if there is a lease.
    #[must_use]
    pub fn lease_until(&self) -> Option<Duration> {
        self.lease.until()
    }

    /// Returns the highest `rsc-epoch` that may be processed, or `None` if there is no limit.
    #[must_use]
    pub fn watermark(&self) -> Option<u64> {
        self.watermarks.plain()
    }

    /// Returns the watermark and its exceptions, from the last response that renewed the lease.
    #[must_use]
    pub fn watermarks(&self) -> &Watermarks {
        &self.watermarks
    }

    /// Returns the assigned shards with their newest fencing tokens.
    ///
    /// A token also rises while its shard stays with the member. Adopt the tokens before the
    /// [watermarks](Self::watermarks).
    #[must_use]
    pub fn assigned_shards(&self) -> &[AssignedShard] {
        &self.assigned
    }

    /// Returns the state of each shard.
    pub fn shards(&self) -> impl Iterator<Item = (u32, ShardState)> + '_ {
        self.shards.iter()
    }

    /// Returns whether the member has terminated.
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
                if self.phase == Phase::Leaving && request.epoch != HeartbeatEpoch::LEAVE {
                    self.requests.schedule(now);
                }
            }
            Status::Retry => self.schedule_retry(now, Duration::ZERO),
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.version = response.metadata_version;
                self.token.clone_from(&response.metadata_token);
                self.lose_membership(now, actions);
                if request.epoch == HeartbeatEpoch::JOIN {
                    // The group probably does not exist yet, so do not retry immediately.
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

    /// Applies an `OK` response, the only status that can start or resume a shard.
    fn apply(
        &mut self,
        now: Duration,
        request: &InFlight,
        response: &HeartbeatResponse,
        actions: &mut Vec<Action>,
    ) {
        self.renew_lease(now, request, response);
        if self.phase != Phase::Leaving {
            // A process that was paused can get the response when its shards have new owners.
            if self.lease.is_expired(now) {
                return self.lose_membership(now, actions);
            }
            self.phase = Phase::Member;
            let changes = self.shards.apply(&response.assignment.assigned_shards, &request.reported);
            self.restart_long_poll(now, request, response, &changes);
            push_actions(&changes, actions);
            return;
        }
        // Shards granted to a join that was in flight when leaving began are released unread.
        let changes = self.shards.retain_assigned(&[], &request.reported);
        push_actions(&changes, actions);
        if request.epoch != HeartbeatEpoch::LEAVE {
            self.requests.schedule(now);
        } else if self.shards.is_empty() {
            self.terminate(Termination::Left, actions);
        }
    }

    /// Renews the lease, adopts the response's epoch and version, and schedules the next heartbeat.
    fn renew_lease(&mut self, now: Duration, request: &InFlight, response: &HeartbeatResponse) {
        // A leaving member that the coordinator has already removed receives no lease. It must
        // finish within its current one.
        let advertised_ttl = Duration::from_millis(response.assignment_lease_ms);
        if !advertised_ttl.is_zero() {
            self.lease_ttl = advertised_ttl;
            self.lease.extend(request.sent_at, advertised_ttl);
        } else if request.epoch != HeartbeatEpoch::LEAVE {
            self.lease.extend(request.sent_at, self.settings.assumed_lease);
        }
        self.version = response.metadata_version;
        self.token.clone_from(&response.metadata_token);
        self.watermarks.adopt(response);
        self.assigned.clone_from(&response.assignment.assigned_shards);
        if response.member_epoch > HeartbeatEpoch::JOIN {
            self.epoch = response.member_epoch;
        }
        self.requests.schedule(now.max(request.sent_at + self.interval));
        // Immediately report a drain that completed while the request was in flight.
        if self.shards.drained().iter().any(|shard| !request.reported.contains(shard)) {
            self.requests.expedite(now);
        }
    }

    /// Sends the next heartbeat immediately, to keep a long poll open (protocol: "Long polling").
    ///
    /// An early response without changes waits for the normal interval, to avoid a busy loop.
    fn restart_long_poll(
        &mut self,
        now: Duration,
        request: &InFlight,
        response: &HeartbeatResponse,
        changes: &Changes,
    ) {
        let changed = self.long_poll.handoffs_changed(&response.assignment)
            || request.watermarks != self.watermarks
            || !changes.started.is_empty()
            || !changes.drained.is_empty();
        let long_poll = !self.long_poll.max_wait(now, self.interval).is_zero();
        if long_poll && (changed || request.was_parked(now)) {
            self.requests.expedite(now);
        }
    }

    /// A leaving member without shards or a lease need not wait for an unreachable coordinator.
    fn terminate_if_unconfirmed(&mut self, actions: &mut Vec<Action>) {
        if self.phase == Phase::Leaving && self.shards.is_empty() && self.lease.until().is_none() {
            self.terminate(Termination::Left, actions);
        }
    }

    /// Returns whether long polls are shortened or suspended, because some have recently gone unanswered.
    #[must_use]
    pub fn limits_long_polls(&self, now: Duration) -> bool {
        self.long_poll.learned_limit(now).is_some()
    }

    /// Returns the heartbeat timeout, excluding `waitMs`.
    #[must_use]
    pub fn response_timeout(&self) -> Duration {
        let third = self.lease_ttl / 3;
        if third.is_zero() { self.settings.request_timeout } else { self.settings.request_timeout.min(third) }
    }

    fn schedule_retry(&mut self, now: Duration, retry_after: Duration) {
        // The maximum follows the heartbeat interval, which the coordinator can change.
        let initial = self.settings.retry_backoff;
        let delay = Backoff::new(initial, self.interval.max(initial)).delay_after(self.failures);
        self.failures = self.failures.saturating_add(1);
        let backoff = self.jitter.spread(delay);
        // Add up to 50%, so that clients with the same `Retry-After` do not retry together.
        let requested = retry_after.min(self.interval);
        let requested = requested + self.jitter.up_to(requested) / 2;
        let delay = self.lease.until().map_or(backoff.max(requested), |until| {
            let left = until.saturating_sub(now);
            // Fit several retries into the remaining lease, but keep a minimum delay.
            let min = self.settings.retry_backoff.min(self.interval / 4);
            let backoff = backoff.min(self.jitter.spread((left / 4).max(min)));
            // An overloaded coordinator needs the time that it asks for, but a retry must come first.
            backoff.max(requested.min(left / 3))
        });
        self.requests.schedule(now + delay);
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

    /// Abandons all shards after lease expiry or fencing, then rejoins unless leaving.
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
        self.epoch = HeartbeatEpoch::JOIN;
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
                watermarks: self.watermarks.clone(),
                wait: Duration::from_millis(request.wait_ms.unwrap_or_default()),
            });
            actions.push(Action::Send(Box::new(request)));
        }
    }

    /// Builds a heartbeat that reports the member's full state.
    fn build_request(&mut self, now: Duration) -> HeartbeatRequest {
        self.sequence += 1;
        let member_epoch = match self.phase {
            Phase::Leaving => HeartbeatEpoch::LEAVE,
            Phase::Joining => HeartbeatEpoch::JOIN,
            Phase::Member | Phase::Terminated => self.epoch,
        };
        // A long poll must leave enough of the lease for its own timeout and one retry.
        let left = self.lease.until().unwrap_or_default().saturating_sub(now + self.response_timeout() * 2);
        let wait = self.long_poll.max_wait(now, self.interval).min(left);
        let long_poll = self.phase == Phase::Member && self.failures == 0 && wait.as_millis() > 0;
        // The held keys can be too many to arrive in time, so the last retries of a lease do without them.
        let is_lease_at_risk = self.failures > 0 && left.is_zero();
        let known_hash = self.watermarks.by_key().map_or("", KeyWatermark::hash);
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
            has_will: None,
            process_ended: None,
            watermark: Some(self.watermark().unwrap_or(0)),
            key_watermark_hash: (!is_lease_at_risk).then(|| known_hash.to_owned()),
            rebalance_timeout_ms: self
                .settings
                .rebalance_timeout
                .map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}

fn push_actions(changes: &Changes, actions: &mut Vec<Action>) {
    actions.extend(changes.drained.iter().map(|shard| Action::Drain(*shard)));
    actions.extend(changes.started.iter().map(|shard| Action::Start(*shard)));
}
