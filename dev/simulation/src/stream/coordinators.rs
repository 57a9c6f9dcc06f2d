//! The coordinators of the stream world: their faults, and their connections to Redis.

use std::collections::BTreeMap;
use std::sync::Arc;

use rsc_actors::manual::Response;
use rsc_group_core::{Command, Group, KeyScan};
use rsc_protocol::HeartbeatRequest;
use rsc_protocol::retained::ExpiryWatch;

use super::driver::Driver;
use super::tasks::Task;
use super::world::{Caller, Event, Op, StreamWorld};
use crate::common::actor::{Actor, ActorEvent, ActorId, ActorWorld, TxnCounts};
use crate::common::host::Decided;
use crate::common::plan::Timing;
use crate::common::redis::Redis;

/// The sender of a request to a group actor.
#[derive(Debug)]
pub(crate) enum Sender {
    Consumer {
        consumer: usize,
        request: Arc<HeartbeatRequest>,
    },
    Driver {
        call_id: u64,
    },
    /// A sender that ignores the reply.
    Detached,
}

/// A coordinator process.
#[derive(Default)]
pub(crate) struct Coordinator {
    /// Changes on every crash and restart. Events for older generations are dropped.
    pub(crate) generation: u64,
    pub(crate) alive: bool,
    pub(crate) paused_until: i64,
    /// Redis is unreachable until this time.
    pub(crate) partitioned_until: i64,
    /// Indexed by group. Empty after a crash.
    pub(crate) actors: Vec<Actor<Sender>>,
    pub(crate) driver: Driver,
    /// The running task of each group's actor.
    pub(crate) tasks: BTreeMap<usize, Task>,
    /// The scan of each waiting group, which outlives its tasks.
    pub(crate) scans: BTreeMap<usize, KeyScan>,
    /// The records that seeks wait for, by group and shard.
    pub(crate) expiry: BTreeMap<(usize, u32), ExpiryWatch>,
}

impl StreamWorld {
    pub(crate) fn actor_id(&self, coordinator: usize, group: usize) -> ActorId {
        ActorId { coordinator, generation: self.coordinators[coordinator].generation, group }
    }

    pub(crate) fn start_coordinator(&mut self, index: usize) {
        if self.coordinators[index].alive {
            return;
        }
        self.generations += 1;
        self.log(|_| format!("coordinator {index} starts"));
        self.coordinators[index] =
            Coordinator { generation: self.generations, alive: true, ..Coordinator::default() };
        for group in 0..self.groups.len() {
            let id = self.actor_id(index, group);
            let actor = Actor::new(id, &self.groups[group].key, &self.params.timing, self.now, &mut self.rng);
            self.coordinators[index].actors.push(actor);
            self.schedule_actor(self.now, id, ActorEvent::Poll);
        }
        self.schedule_drive(index, 1);
        self.schedule(self.now, Event::RunTasks { coordinator: index, generation: self.generations });
    }

    /// Crashes a coordinator, dropping its work, and schedules its restart.
    pub(crate) fn crash_coordinator(&mut self, index: usize) {
        self.generations += 1;
        self.coordinators[index] = Coordinator { generation: self.generations, ..Coordinator::default() };
        self.counts.crashes += 1;
        let delay = self.rng.between(1, self.params.timing.lease * 2);
        self.schedule(self.now + delay, Event::StartCoordinator { coordinator: index });
    }

    pub(crate) fn pause_coordinator(&mut self, index: usize, length: i64) {
        let until = self.now + length;
        let coordinator = &mut self.coordinators[index];
        coordinator.paused_until = coordinator.paused_until.max(until);
        coordinator.actors.iter().for_each(|actor| actor.on_pause(length, until));
    }

    /// Returns whether the coordinator cannot reach Redis.
    pub(crate) fn is_partitioned(&self, index: usize) -> bool {
        self.faults_enabled && self.coordinators[index].partitioned_until > self.now
    }

    /// Returns the coordinator that cannot reach Redis. There is at most one.
    pub(crate) fn partitioned_coordinator(&self) -> Option<usize> {
        (0..self.coordinators.len()).find(|index| self.is_partitioned(*index))
    }

    /// May crash or pause the coordinator. Returns `false` if it crashed.
    pub(crate) fn crash_point(&mut self, index: usize, name: &str, chance: f64) -> bool {
        if !self.faults_enabled || !self.plan.faults.crash() {
            return true;
        }
        if self.rng.chance(chance) {
            self.log(|_| format!("coordinator {index} crashes {name}"));
            self.crash_coordinator(index);
            return false;
        }
        if self.rng.chance(chance) {
            let timing = &self.params.timing;
            // Pause either within the mutex TTL, so that the commit still succeeds, or much longer.
            let (min, max) = if self.rng.chance(0.5) {
                (timing.mutex_ttl / 2, timing.mutex_ttl)
            } else {
                (1, timing.lease * 2)
            };
            let length = self.rng.between(min, max);
            self.log(|_| format!("coordinator {index} pauses {name} for {length}"));
            self.pause_coordinator(index, length);
        }
        true
    }

    fn connection_fails(&mut self) -> bool {
        self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.015)
            || self.faults_enabled && self.plan.faults.crash() && self.rng.chance(0.005)
    }

    /// Sends an operation to Redis and schedules its timeout. Returns the call ID.
    pub(crate) fn send_to_redis(&mut self, coordinator: usize, caller: Caller, op: Op) -> u64 {
        self.rpc_count += 1;
        let rpc = self.rpc_count;
        let generation = self.coordinators[coordinator].generation;
        let timeout = self.now + self.params.timing.redis_timeout;
        self.schedule(timeout, Event::TimedOut { caller: caller.clone(), coordinator, generation, rpc });
        let Some(mut delay) = self.request_delay() else { return rpc };
        let is_deletion = matches!(op, Op::Delete { .. });
        if is_deletion
            && self.faults_enabled
            && self.plan.faults.network()
            && self.rng.chance(self.params.lease_fault(0.15, 0.3))
        {
            delay += self.rng.between(0, 2 * self.params.timing.lease);
        }
        self.schedule(self.now + delay, Event::RedisRequest { caller, coordinator, generation, rpc, op });
        rpc
    }
}

impl ActorWorld for StreamWorld {
    type Sender = Sender;

    fn now(&self) -> i64 {
        self.now
    }

    fn timing(&self) -> &Timing {
        &self.params.timing
    }

    fn actor(&mut self, id: ActorId) -> Option<&mut Actor<Sender>> {
        let coordinator = &mut self.coordinators[id.coordinator];
        coordinator.actors.get_mut(id.group).filter(|_| coordinator.generation == id.generation)
    }

    fn redis(&mut self, group: usize) -> &mut Redis {
        &mut self.groups[group].redis
    }

    fn txn_counts(&mut self) -> &mut TxnCounts {
        &mut self.counts.txns
    }

    fn schedule_actor(&mut self, at: i64, id: ActorId, event: ActorEvent) {
        self.schedule(at, Event::Actor(id, event));
    }

    fn report_violation(&mut self, message: String) {
        self.log(|_| format!("VIOLATION {message}"));
        self.violation.get_or_insert(message);
    }

    fn request_delay(&mut self) -> Option<i64> {
        let delay = self.rng.between(0, self.params.latency);
        if !self.connection_fails() {
            return Some(delay);
        }
        self.log(|_| "         a Redis request is lost or delayed".to_owned());
        self.rng.chance(0.5).then(|| delay + self.rng.between(0, self.params.timing.lease))
    }

    fn reply_delay(&mut self) -> Option<i64> {
        if self.connection_fails() {
            self.log(|_| "         a Redis reply is lost".to_owned());
            return None;
        }
        Some(self.rng.between(0, self.params.latency))
    }

    /// Interrupts migration steps much more often than heartbeats.
    fn interrupt(&mut self, id: ActorId, when: &str, decided: Option<&Decided>) {
        let is_step = |command: &Command| matches!(command, Command::Migrate { .. } | Command::Provisioned);
        let chance = match decided {
            Some(decided) if decided.decision.group.shard_count != decided.base.group.shard_count => 0.07,
            Some(decided) if decided.commands.iter().any(is_step) => 0.03,
            _ => 0.002,
        };
        self.crash_point(id.coordinator, when, chance);
    }

    fn on_decision(&mut self, _: ActorId, _: &Decided) {}

    fn on_commit(&mut self, id: ActorId, before: &Group, decided: &Decided) {
        let group = id.group;
        let after = &decided.decision.group;
        self.groups[group].replaced_at.push(self.now);
        self.log(|world| {
            format!(
                "{} commits r{} v{} count {} {:?}",
                world.name(group),
                after.store_revision,
                after.metadata_version,
                after.shard_count,
                decided.decision.transitions
            )
        });
        for message in self.check_steps(group, before, after) {
            self.report_violation(message);
        }
        if after.shard_count < before.shard_count {
            self.partition_other_coordinator(id.coordinator);
        }
        self.check_drains_end(after);
        self.observe_ordering(group, before, after);
        if !after.provisioning_pending && !self.groups[group].is_admitted {
            self.admit(group);
        }
    }

    fn on_reply(&mut self, id: ActorId, to: Sender, reply: Option<Response>, _: Option<&Decided>) {
        match (to, reply) {
            (Sender::Consumer { consumer, request }, Some(Response::Heartbeat(response))) => {
                self.respond(consumer, &request.request_id, Some(*response));
            }
            (Sender::Consumer { consumer, request }, _) => self.respond(consumer, &request.request_id, None),
            (Sender::Detached, _) => {}
            (Sender::Driver { call_id }, reply) => {
                self.on_step_result(id.coordinator, call_id, reply.is_some())
            }
        }
    }
}
