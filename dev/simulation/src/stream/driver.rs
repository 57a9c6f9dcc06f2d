//! The resize driver of one coordinator.
//!
//! Each pass takes the stream mutex, reads all groups, asks the planner in `rsc-group-core` for the next
//! actions, runs them in order, and repeats until none is left.

use std::collections::{BTreeMap, VecDeque};

use rsc_group_core::resize::{self, Action, DrainCheck, Plan, StreamView};
use rsc_group_core::{Command, Group, MigrationStep, ShardFence};
use rsc_protocol::Timestamp;

use super::coordinators::Sender;
use super::operator::Request;
use super::plan::StreamModelMutant;
use super::world::{Caller, Event, Op, RedisReply, StreamWorld};
use crate::common::actor::ActorWorld;

/// One call to Redis or a group actor. A planner action consists of one or more calls.
#[derive(Debug)]
enum Call {
    Redis(Op),
    Actor { group: usize, command: Command },
}

#[derive(Debug, Default)]
pub(crate) enum Phase {
    #[default]
    Idle,
    Locking,
    /// Reading each group's metadata.
    Reading,
    /// Extending the stream mutex before an action.
    Renewing,
    /// Waiting for Redis or an actor.
    Executing,
}

#[derive(Debug, Default)]
pub(crate) struct Driver {
    pub(crate) phase: Phase,
    token: String,
    /// ID of the in-flight call, or 0.
    pending_call: u64,
    groups_to_read: VecDeque<usize>,
    groups: Vec<Group>,
    now: i64,
    drain_checks: BTreeMap<u32, DrainCheck>,
    fences: BTreeMap<u32, ShardFence>,
    actions: VecDeque<Action>,
    calls: VecDeque<Call>,
    /// Queued operator requests.
    pub(crate) requests: VecDeque<Request>,
    /// The actions prepare a new migration, which must succeed in all groups or none.
    is_preparing: bool,
    prepared_id: String,
    /// No action has started. The pass aborts if the mutex is lost before the first action; later
    /// renewals are best effort.
    is_first: bool,
    /// A failed preparation is being rolled back. Failures are left to the next pass.
    is_aborting: bool,
    /// The action only compares the fences, as every pass does. It is neither traced nor interrupted.
    is_routine: bool,
    pub(crate) timer: u64,
}

impl StreamWorld {
    fn driver(&mut self, index: usize) -> &mut Driver {
        &mut self.coordinators[index].driver
    }

    /// Schedules the next pass, replacing any earlier timer.
    pub(crate) fn schedule_drive(&mut self, index: usize, after: i64) {
        let driver = self.driver(index);
        driver.timer += 1;
        let timer = driver.timer;
        let generation = self.coordinators[index].generation;
        self.schedule(self.now + after, Event::Drive { coordinator: index, generation, timer });
    }

    /// Starts a pass.
    pub(crate) fn drive(&mut self, index: usize, timer: u64) {
        let coordinator = &self.coordinators[index];
        let is_idle = matches!(coordinator.driver.phase, Phase::Idle);
        if coordinator.driver.timer != timer || !is_idle || !coordinator.alive {
            return;
        }
        if !self.crash_point(index, "before a pass", 0.002) {
            return;
        }
        let token = format!("d{index}.{}", self.rpc_count);
        self.driver(index).drain_checks.clear();
        self.driver(index).fences.clear();
        self.driver(index).token.clone_from(&token);
        self.driver_send(index, Phase::Locking, Op::Lock { token });
    }

    fn driver_send(&mut self, index: usize, phase: Phase, op: Op) {
        let rpc = self.send_to_redis(index, Caller::Driver, op);
        let driver = self.driver(index);
        driver.phase = phase;
        driver.pending_call = rpc;
    }

    pub(crate) fn on_driver_timeout(&mut self, index: usize, rpc: u64) {
        if self.driver(index).pending_call == rpc {
            // The mutex is left to expire.
            self.end_pass(index, self.params.tick);
        }
    }

    /// Ends the pass, dropping any remaining actions.
    fn end_pass(&mut self, index: usize, again_after: i64) {
        let driver = self.driver(index);
        driver.phase = Phase::Idle;
        driver.pending_call = 0;
        driver.actions.clear();
        driver.calls.clear();
        driver.is_preparing = false;
        driver.is_aborting = false;
        self.schedule_drive(index, again_after.max(1));
    }

    fn unlock(&mut self, index: usize) {
        let token = self.driver(index).token.clone();
        self.send_to_redis(index, Caller::Driver, Op::Unlock { token });
    }

    pub(crate) fn on_driver_reply(&mut self, index: usize, rpc: u64, now: i64, reply: RedisReply) {
        let driver = self.driver(index);
        if driver.pending_call != rpc {
            return;
        }
        driver.pending_call = 0;
        match (&driver.phase, reply) {
            (Phase::Locking, RedisReply::StreamLocked(true)) => self.read_all(index),
            (Phase::Renewing, RedisReply::StreamLocked(holds)) if holds || !driver.is_first => {
                self.start_action(index)
            }
            (Phase::Locking | Phase::Renewing, _) => {
                let pause = self.rng.between(1, self.params.tick);
                self.end_pass(index, pause);
            }
            (Phase::Reading, RedisReply::Read(found)) => {
                match found {
                    Some(snapshot) => {
                        driver.now = now;
                        driver.groups.push(snapshot.group.clone());
                    }
                    None if self.plan.has_mutant(StreamModelMutant::MissingMetadataIgnored) => {}
                    None => {
                        // Without this group's metadata, it is unknown which shards its members
                        // read.
                        self.unlock(index);
                        self.end_pass(index, self.params.tick);
                        return;
                    }
                }
                self.read_next(index);
            }
            (Phase::Executing, RedisReply::TooLate) => {
                self.log(|_| format!("driver {index}: the deletion missed its deadline"));
                self.end_pass(index, self.params.tick);
            }
            (Phase::Executing, reply) => {
                match reply {
                    RedisReply::DrainCheck(shard, check) => {
                        driver.drain_checks.insert(shard, check);
                    }
                    RedisReply::Fence(shard, fence) => {
                        driver.fences.insert(shard, fence);
                    }
                    RedisReply::Fences(fences) => driver.fences.extend(fences),
                    _ => {}
                }
                self.next_call(index);
            }
            _ => {}
        }
    }

    fn read_all(&mut self, index: usize) {
        let groups_to_read = (0..self.groups.len()).filter(|group| self.groups[*group].exists).collect();
        let driver = self.driver(index);
        driver.groups_to_read = groups_to_read;
        driver.groups.clear();
        self.read_next(index);
    }

    fn read_next(&mut self, index: usize) {
        match self.driver(index).groups_to_read.pop_front() {
            Some(group) => self.driver_send(index, Phase::Reading, Op::Read { group }),
            None => self.plan_pass(index),
        }
    }

    /// Calls the resize planner.
    pub(crate) fn plan_next(
        &self,
        groups: &[Group],
        now: i64,
        drain_checks: &BTreeMap<u32, DrainCheck>,
        fences: &BTreeMap<u32, ShardFence>,
    ) -> Plan {
        resize::plan_next(&StreamView {
            groups,
            now: Timestamp::from_millis(now),
            settings: &self.params.timing.core,
            checks: drain_checks,
            fences,
            fresh_id: &format!("repair-{}", self.rpc_count),
        })
    }

    /// Chooses the next actions once all groups are read. An operator request precedes the
    /// planner's actions.
    fn plan_pass(&mut self, index: usize) {
        let driver = self.driver(index);
        let groups = std::mem::take(&mut driver.groups);
        let drain_checks = std::mem::take(&mut driver.drain_checks);
        let now = driver.now;
        let next = self.plan_next(&groups, now, &drain_checks, &self.coordinators[index].driver.fences);
        // Only the shard fences show whether the stream is settled. A rollback does not need to know.
        let reads_fences =
            matches!(next.actions.first(), Some(Action::RaiseFences { .. } | Action::ReadFences(_)));
        let requests = &mut self.driver(index).requests;
        let is_due = !reads_fences || matches!(requests.front(), Some(Request::Rollback));
        let request = if is_due { requests.pop_front() } else { None };
        let pending = groups.iter().find(|group| group.provisioning_pending).map(|group| {
            let shards = group.read_set().to_set();
            Action::Provision { group: group.key.clone(), shards }
        });
        let mut actions = VecDeque::from(next.actions.clone());
        let mut wake_at = next.wake_at;
        if let Some(request) = request {
            match self.plan_request(&request, &groups, now, &next) {
                Ok(of_request) => {
                    actions = of_request.into();
                    if let Request::CreateGroup = request {
                        let group = super::world::GROUPS.len() - 1;
                        let count = groups[0].shard_count;
                        let create = Call::Redis(Op::Create {
                            group,
                            count,
                            ordering: self.new_ordering(&groups[0], &groups),
                            migration: resize::migration_to_join(&groups).ok().flatten().map(Box::new),
                        });
                        self.driver(index).calls.push_back(create);
                        self.next_call(index);
                        return;
                    }
                    let is_new = matches!(
                        actions.front(),
                        Some(Action::Step { step: MigrationStep::Prepare { catch_up: false, .. }, .. })
                    );
                    let id = super::operator::migration_id(&actions);
                    let driver = self.driver(index);
                    driver.is_preparing = is_new;
                    driver.prepared_id = id;
                }
                Err(reason) => {
                    self.counts.rejected += 1;
                    self.log(|_| format!("operator: {request:?} is rejected: {reason}"));
                }
            }
        }
        if let Some(provision) = pending {
            actions = VecDeque::from([provision]);
            wake_at = None;
        }
        if actions.is_empty() {
            self.log(|_| {
                if next.waits_for.is_empty() {
                    String::new()
                } else {
                    format!("driver {index}: {}", next.waits_for)
                }
            });
            self.unlock(index);
            let due = wake_at.map_or(i64::MAX, |at| at.as_millis() - now);
            let tick = self.rng.between(self.params.tick / 2, self.params.tick * 2);
            self.end_pass(index, due.min(tick));
            return;
        }
        let driver = self.driver(index);
        driver.groups = groups;
        driver.drain_checks = drain_checks;
        driver.actions = actions;
        driver.is_first = true;
        self.renew_before_action(index);
    }

    fn renew_before_action(&mut self, index: usize) {
        let token = self.driver(index).token.clone();
        self.driver_send(index, Phase::Renewing, Op::Renew { token });
    }

    /// Splits the next action into calls and starts the first. Plans again if no action is left.
    fn start_action(&mut self, index: usize) {
        self.driver(index).is_first = false;
        let Some(action) = self.driver(index).actions.pop_front() else {
            let driver = self.driver(index);
            driver.is_preparing = false;
            if std::mem::take(&mut driver.is_aborting) {
                self.unlock(index);
                self.end_pass(index, self.params.tick);
            } else {
                self.read_all(index);
            }
            return;
        };
        let driver = self.driver(index);
        let raises_fences = matches!(action, Action::RaiseFences { .. });
        let is_fenced = driver.groups.iter().all(|group| group.ordering.fenced);
        driver.is_routine = matches!(action, Action::ReadFences(_)) || (raises_fences && is_fenced);
        if !driver.is_routine {
            // Interrupt the time between a layout and its fences most often.
            if !self.crash_point(index, "before a driver action", if raises_fences { 0.15 } else { 0.02 }) {
                return;
            }
            self.log(|_| format!("driver {index}: {}", format_action(&action)));
        }
        let coordinated: Vec<(usize, String)> = self
            .driver(index)
            .groups
            .iter()
            .map(|group| (group_index(group), group.key.consumer_group().to_owned()))
            .collect();
        let keeps_checks = matches!(action, Action::CheckDrained(_))
            || self.plan.has_mutant(StreamModelMutant::StaleDrainCheckUsed);
        let mutex = self.params.timing.mutex_ttl;
        let is_creation = self.driver(index).groups.iter().any(|group| group.provisioning_pending);
        let driver = self.driver(index);
        if !keeps_checks {
            driver.drain_checks.clear();
        }
        match action {
            Action::Provision { group, shards } => {
                let Some(group) = index_of(group.consumer_group()) else { return };
                driver.calls.extend(shards.iter().map(|shard| Call::Redis(Op::Provision { group, shard })));
                driver.fences.clear();
                if is_creation {
                    driver.calls.push_back(Call::Actor { group, command: Command::Provisioned });
                }
            }
            Action::Step { group, resharding_id, step } => {
                let Some(group) = index_of(group.consumer_group()) else { return };
                let command = Command::Migrate { resharding_id, step };
                driver.calls.push_back(Call::Actor { group, command });
            }
            Action::RaiseFences { layout, shards } => {
                let raise = |shard| Call::Redis(Op::Fence { shard, layout, group: None });
                driver.calls.extend(shards.iter().map(raise));
            }
            Action::ReadFences(shards) => driver.calls.push_back(Call::Redis(Op::ReadFences(shards))),
            Action::CheckDrained(shards) => {
                let check_drained =
                    |shard| Call::Redis(Op::CheckDrained { shard, coordinated: coordinated.clone() });
                driver.calls.extend(shards.iter().map(check_drained));
            }
            Action::Delete(shards) => {
                let before = driver.now + mutex;
                let delete =
                    |shard| Call::Redis(Op::Delete { shard, coordinated: coordinated.clone(), before });
                driver.calls.extend(shards.iter().map(delete));
            }
        }
        self.next_call(index);
    }

    fn next_call(&mut self, index: usize) {
        if !self.driver(index).is_routine && !self.crash_point(index, "between two driver calls", 0.01) {
            return;
        }
        match self.driver(index).calls.pop_front() {
            None => self.renew_before_action(index),
            Some(Call::Redis(op)) => self.driver_send(index, Phase::Executing, op),
            Some(Call::Actor { group, command }) => {
                self.rpc_count += 1;
                let call_id = self.rpc_count;
                let driver = self.driver(index);
                driver.phase = Phase::Executing;
                driver.pending_call = call_id;
                self.submit(self.actor_id(index, group), Sender::Driver { call_id }, command);
            }
        }
    }

    /// Handles an actor's reply.
    pub(crate) fn on_step_result(&mut self, index: usize, call_id: u64, succeeded: bool) {
        if self.driver(index).pending_call != call_id {
            return;
        }
        self.driver(index).pending_call = 0;
        if !succeeded {
            self.step_failed(index);
        } else if self.crash_point(index, "after a migration step", 0.02) {
            self.next_call(index);
        }
    }

    /// Ends the pass after a failed step.
    ///
    /// A failed preparation is first rolled back in every group, because it may have been
    /// committed.
    fn step_failed(&mut self, index: usize) {
        self.log(|_| format!("driver {index}: step failed"));
        let driver = self.driver(index);
        if driver.is_aborting {
            self.next_call(index);
            return;
        }
        if std::mem::take(&mut driver.is_preparing) {
            let id = driver.prepared_id.clone();
            let rollback_note = super::operator::rollback_note(driver.now);
            let rollback_step = |group: &Group| Action::Step {
                group: group.key.clone(),
                resharding_id: id.clone(),
                step: MigrationStep::Rollback {
                    note: Box::new(rollback_note.clone()),
                    published: false,
                    catch_up: false,
                },
            };
            driver.actions = driver.groups.iter().map(rollback_step).collect();
            driver.is_aborting = true;
            self.counts.rejected += 1;
            self.renew_before_action(index);
            return;
        }
        self.unlock(index);
        self.end_pass(index, self.params.tick);
    }
}

fn group_index(group: &Group) -> usize {
    index_of(group.key.consumer_group()).unwrap_or(0)
}

fn index_of(name: &str) -> Option<usize> {
    super::world::GROUPS.iter().position(|one| *one == name)
}

fn format_action(action: &Action) -> String {
    match action {
        Action::Provision { group, shards } => {
            format!("provision {} on {:?}", group.consumer_group(), shards.iter().collect::<Vec<_>>())
        }
        Action::Step { group, resharding_id, step } => {
            format!("{} {resharding_id} {}", group.consumer_group(), step.name())
        }
        Action::RaiseFences { layout, shards } => {
            format!("raise the fences of {} to {layout:?}", shards.describe())
        }
        Action::ReadFences(shards) => format!("read the fences of {}", shards.describe()),
        Action::CheckDrained(shards) => format!("check drained {:?}", shards.iter().collect::<Vec<_>>()),
        Action::Delete(shards) => format!("delete {:?}", shards.iter().collect::<Vec<_>>()),
    }
}
