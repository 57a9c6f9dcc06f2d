//! The coordinators of the group world: their faults, and the checks on what their actors do.

use std::sync::Arc;

use rsc_actors::manual::Response;
use rsc_group_core::{Command, Group};
use rsc_protocol::HeartbeatRequest;

use super::invariants;
use super::network::{format_commit, format_response};
use super::single_reader::Grant;
use super::world::{Event, World};
use crate::common::actor::{Actor, ActorEvent, ActorId, ActorWorld, TxnCounts};
use crate::common::host::Decided;
use crate::common::invariants::new_grants;
use crate::common::plan::{FaultMix, Timing};
use crate::common::redis::Redis;

/// The chance of a crash, and also of a pause, before and during each Redis call.
const INTERRUPT_CHANCE: f64 = 0.005;

/// A heartbeat on its way to a coordinator, or waiting for its response.
#[derive(Clone, Debug)]
pub(crate) struct Heartbeat {
    pub(crate) request: Arc<HeartbeatRequest>,
    /// Index of the sending process.
    pub(crate) process: usize,
    pub(crate) sent_at: i64,
}

/// A coordinator instance with its single group actor.
#[derive(Default)]
pub(crate) struct Coordinator {
    generation: u64,
    /// `None` after a crash. A request without a heartbeat comes from an operator.
    actor: Option<Actor<Option<Heartbeat>>>,
    pub(crate) paused_until: i64,
    /// Whether the last decision reported lost writes.
    reports_loss: bool,
    loss_detected_at: Option<i64>,
}

impl Coordinator {
    pub(crate) fn is_alive(&self) -> bool {
        self.actor.is_some()
    }
}

impl World {
    pub(crate) fn actor_id(&self, coordinator: usize) -> ActorId {
        ActorId { coordinator, generation: self.coordinators[coordinator].generation, group: 0 }
    }

    pub(crate) fn start_coordinator(&mut self, index: usize) {
        if self.coordinators[index].is_alive() {
            return;
        }
        self.generations += 1;
        let mut timing = self.timing.clone();
        if self.rng.chance(0.5) {
            timing.core.member_lease_ttl_ms = timing.longest_lease.unsigned_abs();
        }
        self.log(|_| format!("coordinator {index} starts, lease {}", timing.core.member_lease_ttl_ms));
        self.coordinators[index] = Coordinator { generation: self.generations, ..Coordinator::default() };
        let id = self.actor_id(index);
        self.coordinators[index].actor = Some(Actor::new(id, &self.key, &timing, self.now, &mut self.rng));
        self.schedule_actor(self.now, id, ActorEvent::Poll);
    }

    /// Crashes a coordinator, dropping its work, and schedules its restart.
    pub(crate) fn crash_coordinator(&mut self, index: usize) {
        self.coordinators[index].actor = None;
        let delay = self.rng.between(1, self.timing.lease * 2);
        self.schedule(self.now + delay, Event::StartCoordinator { coordinator: index });
    }

    /// Crashes the first running coordinator, unless it is the only one.
    pub(crate) fn crash_first_coordinator(&mut self) {
        let mut living = (0..self.coordinators.len()).filter(|index| self.coordinators[*index].is_alive());
        if let (Some(index), Some(_)) = (living.next(), living.next()) {
            self.log(|_| format!("coordinator {index} crashes together with Redis"));
            self.crash_coordinator(index);
        }
    }

    pub(crate) fn pause_coordinator(&mut self, index: usize, length: i64) {
        let until = self.now + length;
        let coordinator = &mut self.coordinators[index];
        coordinator.paused_until = coordinator.paused_until.max(until);
        coordinator.actor.iter().for_each(|actor| actor.on_pause(length, until));
    }

    /// Decides whether a Redis request or reply is lost or delayed.
    fn connection_fails(&mut self) -> bool {
        self.faults_enabled && self.plan.faults != FaultMix::None && self.rng.chance(0.012)
    }
}

impl ActorWorld for World {
    type Sender = Option<Heartbeat>;

    fn now(&self) -> i64 {
        self.now
    }

    fn timing(&self) -> &Timing {
        &self.timing
    }

    fn actor(&mut self, id: ActorId) -> Option<&mut Actor<Self::Sender>> {
        let coordinator = &mut self.coordinators[id.coordinator];
        coordinator.actor.as_mut().filter(|_| coordinator.generation == id.generation)
    }

    fn redis(&mut self, _: usize) -> &mut Redis {
        &mut self.redis
    }

    fn txn_counts(&mut self) -> &mut TxnCounts {
        &mut self.txns
    }

    fn schedule_actor(&mut self, at: i64, id: ActorId, event: ActorEvent) {
        self.schedule(at, Event::Actor(id, event));
    }

    fn report_violation(&mut self, message: String) {
        self.log(|_| format!("VIOLATION {message}"));
        self.violation.get_or_insert(message);
    }

    fn request_delay(&mut self) -> Option<i64> {
        let delay = self.rng.between(0, 4);
        if !self.connection_fails() {
            return Some(delay);
        }
        self.log(|_| "         a Redis request is lost or delayed".to_owned());
        self.rng.chance(0.5).then(|| delay + self.rng.between(0, self.timing.lease))
    }

    fn reply_delay(&mut self) -> Option<i64> {
        if self.connection_fails() {
            self.log(|_| "         a Redis reply is lost".to_owned());
            return None;
        }
        Some(self.rng.between(0, 4))
    }

    fn interrupt(&mut self, id: ActorId, when: &str, _: Option<&Decided>) {
        let index = id.coordinator;
        if !self.faults_enabled || !self.plan.faults.crash() {
            return;
        }
        if self.rng.chance(INTERRUPT_CHANCE) {
            self.log(|_| format!("coordinator {index} crashes {when}"));
            self.crash_coordinator(index);
        } else if self.rng.chance(INTERRUPT_CHANCE) {
            let length = self.rng.between(1, self.timing.lease * 2);
            self.log(|_| format!("coordinator {index} pauses {when} for {length}"));
            self.pause_coordinator(index, length);
        }
    }

    fn on_decision(&mut self, id: ActorId, decided: &Decided) {
        let Decided { base, commands, now, decision, .. } = decided;
        let coordinator = &mut self.coordinators[id.coordinator];
        let reports_loss = matches!(commands.first(), Some(Command::LostWrites { .. }));
        if reports_loss && !coordinator.reports_loss {
            coordinator.loss_detected_at = Some(self.now);
        }
        coordinator.reports_loss = reports_loss;
        let mut violations = Vec::new();
        let in_grace_period =
            coordinator.loss_detected_at.is_some_and(|at| self.now < at + self.timing.lease);
        if in_grace_period {
            violations.extend(invariants::no_expiry(decision));
        }

        let is_in_batch = |heartbeat: &&Heartbeat| {
            commands.iter().any(|command| {
                matches!(command, Command::Heartbeat { request, .. } if Arc::ptr_eq(request, &heartbeat.request))
            })
        };
        let waiting = coordinator.actor.iter().flat_map(Actor::senders).flatten();
        let heartbeats: Vec<Heartbeat> = waiting.filter(is_in_batch).cloned().collect();
        self.track_stale_heartbeats(&heartbeats);

        // Only a batch's sole heartbeat is checked, because intermediate states are not visible.
        if let [others @ .., Command::Heartbeat { request, .. }] = &commands[..]
            && let Some(reply) = decision.replies.last()
            && !others.iter().any(|other| matches!(other, Command::Heartbeat { .. }))
        {
            let has_lost = !self.losses.is_empty();
            violations.extend(invariants::heartbeat(
                &base.group,
                &decision.group,
                request,
                reply,
                *now,
                has_lost,
            ));
        }
        violations.into_iter().for_each(|message| self.report_violation(message));
    }

    fn on_commit(&mut self, id: ActorId, before: &Group, decided: &Decided) {
        self.log(|_| format_commit(id.coordinator, &decided.decision));
        let at = self.now;
        let missed_clock_jump = self.missed_clock_jump(decided.first_sample, decided.at);
        for (shard, member) in new_grants(before, &decided.decision.group) {
            self.grants.push(Grant { shard, member, at, missed_clock_jump });
        }
        if decided.decision.stats.corrections_started > 0 {
            for loss in &mut self.losses {
                loss.detected_at.get_or_insert(at);
            }
        }
        let jumps = self.jumps.iter().filter(|jump| jump.at >= decided.txn_started_at);
        let jumped_since: i64 = jumps.map(|jump| jump.by).sum();
        let started = self.redis.timestamp(decided.txn_started_at).plus(-jumped_since);
        if let Some(message) = invariants::uses_redis_time(decided.now, started, self.timing.longest_lease) {
            self.report_violation(message);
        }
    }

    fn on_reply(&mut self, _: ActorId, to: Self::Sender, reply: Option<Response>, decided: Option<&Decided>) {
        let Some(Heartbeat { request, process, .. }) = to else { return };
        let Some(Response::Heartbeat(response)) = reply else {
            self.log(|_| format!("         {} < error", request.request_id));
            return self.respond(process, &request.request_id, None, self.now);
        };
        self.log(|_| format_response(&response, decided));
        self.respond(
            process,
            &request.request_id,
            Some(*response),
            decided.map_or(self.now, |decided| decided.at),
        );
    }
}
