//! Feeds a consumer's [`ConsumerState`], and passes its actions on to the core.

use std::time::Duration;

use rsc_client::state::{Action, ConsumerState, Event, Identity, Settings, ShardState, Termination};
use rsc_consumer_core::{self as core, Membership, Obstacle, Watermarks};
use rsc_protocol::ordering::{HeldKey, KeyWatermark};
use rsc_protocol::{CapacityReport, HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, Status};

use super::ConsumerEvent;
use crate::common::actor::ActorWorld;
use crate::common::clock::millis;
use crate::stream::plan::StreamModelMutant;
use crate::stream::world::StreamWorld;

/// A message to the heartbeat loop.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// The consumer is stopping, or has a reason to stay out of its group.
    Leave,
    /// The consumer has started, or a reason to stay out has ended.
    Rejoin,
    ReportDrains,
    AwaitWatermark(u64),
}

/// The application's request that the member stay out of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspension {
    DrainsHandlers,
    CancelsHandlers,
}

/// The state of a consumer's heartbeat loop.
#[derive(Debug, Default)]
pub(crate) struct Member {
    pub(crate) instance_id: String,
    /// `None` while the member stays out of its group.
    pub(crate) state: Option<ConsumerState>,
    /// The lease and timing that the core was last told.
    pub(crate) membership: Membership,
    pub(super) suspension: Option<Suspension>,
    /// The sequence of the last heartbeat, or the one to start from.
    sequence: u64,
    /// The ID of the last heartbeat. The runtime closes the connection of any earlier one.
    request_id: String,
    /// A join that waits for the work on lost shards to end.
    waiting_join: Option<HeartbeatRequest>,
    /// The number of the current timer. Older timers are ignored.
    timer: u64,
    /// The held keys of the last response, which only a mutant has yet to adopt.
    late_held_keys: Vec<HeldKey>,
    /// Whether it has left `keyWatermarkHash` out of a request since it last had held keys.
    has_declined_held_keys: bool,
}

impl Member {
    pub(super) fn new(instance_id: String, first_sequence: u64, clock_origin: Duration) -> Self {
        let membership = Membership { clock_origin, ..Membership::default() };
        Member { instance_id, membership, sequence: first_sequence, ..Member::default() }
    }

    /// Returns the shards that the member reads or drains under a valid lease.
    pub(crate) fn active_shards(&self, now: Duration) -> impl Iterator<Item = u32> {
        let shards =
            self.state.iter().filter(move |state| state.may_read(now)).flat_map(ConsumerState::shards);
        shards.filter(|(_, state)| *state != ShardState::Drained).map(|(shard, _)| shard)
    }
}

impl StreamWorld {
    pub(super) fn command(&mut self, consumer: usize, command: Command) {
        self.schedule_for(consumer, 0, ConsumerEvent::Command(command));
    }

    pub(super) fn on_command(&mut self, consumer: usize, command: Command) {
        let must_leave = self.consumers[consumer].core.is_closed() || self.must_stay_out(consumer);
        let event = match command {
            Command::Leave if must_leave => Event::Leave,
            Command::Leave | Command::Rejoin | Command::ReportDrains => Event::Tick,
            Command::AwaitWatermark(epoch) => Event::Waiting(epoch),
        };
        self.run_heartbeat_loop(consumer, event);
    }

    pub(super) fn on_heartbeat_timer(&mut self, consumer: usize, timer: u64) {
        if self.consumers[consumer].member.timer == timer {
            self.run_heartbeat_loop(consumer, Event::Tick);
        }
    }

    pub(super) fn on_response(
        &mut self,
        consumer: usize,
        request_id: String,
        response: Option<Box<HeartbeatResponse>>,
    ) {
        let member = &mut self.consumers[consumer].member;
        if member.request_id != request_id {
            return;
        }
        member.request_id.clear();
        let Some(mut response) = response else {
            return self.run_heartbeat_loop(consumer, Event::Failed { request_id, retry_after: None });
        };
        if self.plan.has_mutant(StreamModelMutant::EpochAdoptedFirst)
            && let Some(by_key) = &mut response.key_watermark
        {
            let former = std::mem::replace(&mut member.late_held_keys, by_key.held_keys().to_vec());
            *by_key = KeyWatermark::new(by_key.epoch(), former);
        }
        if matches!(response.status, Status::Ok | Status::SyncMetadata | Status::RevokePending) {
            member.membership.adopt_timing(&response);
        }
        // The response may release the key before its consumer has read the request.
        self.maybe_skip_newest_key(self.consumers[consumer].group);
        self.run_heartbeat_loop(consumer, Event::Response(response));
    }

    /// Checks that a member with shards has the two watermarks of the metadata version that it reports.
    ///
    /// One that has declined the held keys may lack them, until it has received them again.
    fn check_watermarks(&mut self, consumer: usize, request: &HeartbeatRequest) {
        let has_declined = self.consumers[consumer].member.has_declined_held_keys;
        let group = self.consumers[consumer].group;
        let version = (group, request.metadata_version, request.metadata_token.clone().unwrap_or_default());
        let Some(stored) = self.orderings.get(&version) else { return };
        let expected = Watermarks::new(Some(stored.watermark), stored.key_watermark.clone());
        let without_held_keys = Watermarks::new(Some(stored.watermark), None);
        if let Some(state) = &self.consumers[consumer].member.state
            && !request.owned_shards.is_empty()
            && *state.watermarks() != expected
            && !(has_declined && *state.watermarks() == without_held_keys)
        {
            let found = state.watermarks();
            let message = format!("watermarks-match: consumer {consumer} has {found:?}, not {expected:?}");
            self.report_violation(message);
        }
    }

    fn must_stay_out(&self, consumer: usize) -> bool {
        let state = &self.consumers[consumer];
        state.member.suspension.is_some() || state.core.has_too_many_overdue()
    }

    /// Applies an event, and then joins or ends for good if the member is out of its group.
    fn run_heartbeat_loop(&mut self, consumer: usize, event: Event) {
        if self.consumers[consumer].core.is_terminated() {
            return;
        }
        self.report_drains(consumer);
        self.tell_member(consumer, event);
        if self.consumers[consumer].member.state.is_none() {
            if self.consumers[consumer].core.is_closed() {
                return self.tell_core(consumer, core::Event::Left);
            }
            if !self.must_stay_out(consumer) {
                self.consumers[consumer].member.state = Some(self.initial_state(consumer));
                self.tell_member(consumer, Event::Tick);
            }
        }
        let clock = self.process_of(consumer).clock;
        let member = &mut self.consumers[consumer].member;
        if let Some(due) = member.state.as_ref().and_then(ConsumerState::next_wakeup) {
            member.timer += 1;
            let timer = ConsumerEvent::HeartbeatTimer(member.timer);
            self.schedule_for(consumer, clock.reaches(due) - self.now, timer);
        }
    }

    fn initial_state(&self, consumer: usize) -> ConsumerState {
        let state = &self.consumers[consumer];
        let timing = &self.params.timing;
        let identity = Identity {
            member_id: state.options.core.member_id.clone(),
            member_name: None,
            instance_id: state.member.instance_id.clone(),
            first_sequence: state.member.sequence,
        };
        let settings = Settings {
            heartbeat_interval: millis(timing.heartbeat),
            request_timeout: millis(timing.request_timeout),
            retry_backoff: millis(timing.heartbeat / 4),
            assumed_lease: millis(timing.lease / 10 * 9),
            max_wait: Duration::MAX,
            rebalance_timeout: Some(state.options.core.longest_drain() + millis(timing.rebalance)),
        };
        let capacity = CapacityReport { runtime_max_concurrency: 1, available_concurrency: 1 };
        ConsumerState::new(identity, settings, capacity)
    }

    fn report_drains(&mut self, consumer: usize) {
        let shards = self.consumers[consumer].member.state.iter().flat_map(ConsumerState::shards);
        let draining: Vec<_> =
            shards.filter(|(_, state)| matches!(state, ShardState::Draining { .. })).collect();
        for (shard, _) in draining {
            let in_flight = self.consumers[consumer].core.drain_progress(shard);
            self.tell_member(consumer, Event::Drain { shard, in_flight });
        }
    }

    fn tell_member(&mut self, consumer: usize, event: Event) {
        let now = self.local_time(consumer);
        let knows_epochs = self.params.plain_group != Some(self.consumers[consumer].group);
        let member = &mut self.consumers[consumer].member;
        let Some(state) = &mut member.state else { return };
        let is_response = matches!(event, Event::Response(_));
        let actions = state.handle(now, event);
        let watermarks = &if knows_epochs { state.watermarks().clone() } else { Watermarks::default() };
        let confirmed = is_response.then(|| state.assigned_shards().to_vec());

        // The core hears of the lease first, so that the actions run under it.
        let expires_at = state.lease_until().unwrap_or_default();
        if std::mem::replace(&mut member.membership.expires_at, expires_at) != expires_at || is_response {
            let membership = member.membership;
            self.tell_core(consumer, core::Event::MembershipChanged(membership));
        }
        if let Some(shards) = &confirmed {
            self.tell_core(consumer, core::Event::ShardsConfirmed { shards, watermarks });
        }
        for action in actions {
            self.execute_member_action(consumer, action, watermarks);
        }
    }

    fn execute_member_action(&mut self, consumer: usize, action: Action, watermarks: &Watermarks) {
        let member = &mut self.consumers[consumer].member;
        match action {
            Action::Send(request) => {
                member.sequence = request.sequence.unwrap_or(member.sequence);
                member.request_id.clone_from(&request.request_id);
                match request.key_watermark_hash.as_deref() {
                    None => member.has_declined_held_keys = true,
                    Some("") => {}
                    Some(_) => member.has_declined_held_keys = false,
                }
                if request.member_epoch == HeartbeatEpoch::JOIN {
                    member.waiting_join = Some(*request);
                } else {
                    member.waiting_join = None;
                    self.check_watermarks(consumer, &request);
                    self.send_heartbeat(consumer, *request);
                }
            }
            Action::Start(shard) => {
                self.log(|_| format!("consumer {consumer} reads shard {}", shard.shard_index));
                self.check_single_reader(consumer, shard.shard_index);
                self.tell_core(consumer, core::Event::ShardAssigned { shard, watermarks });
            }
            Action::Drain(shard) => {
                let cancels_handlers = member.suspension == Some(Suspension::CancelsHandlers);
                let obstacle = cancels_handlers.then_some(Obstacle::Suspension);
                self.log(|_| format!("consumer {consumer} drains shard {shard}"));
                self.tell_core(consumer, core::Event::ShardRevoked { shard, obstacle });
            }
            Action::Abandon(shard) => self.tell_core(consumer, core::Event::ShardLost { shard }),
            Action::Terminated(termination) => {
                member.state = None;
                member.waiting_join = None;
                self.log(|_| format!("consumer {consumer} is out of its group: {termination:?}"));
                if termination != Termination::Left {
                    self.tell_core(consumer, core::Event::Aborted);
                }
            }
        }
    }

    pub(super) fn send_waiting_join(&mut self, consumer: usize) {
        let state = &mut self.consumers[consumer];
        let may_join = |_: &mut _| !state.core.is_terminated() && state.core.obstacle_to_rejoin().is_none();
        if let Some(request) = state.member.waiting_join.take_if(may_join) {
            self.send_heartbeat(consumer, request);
        }
    }
}
