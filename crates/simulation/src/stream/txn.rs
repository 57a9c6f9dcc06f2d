//! The transaction loop of the simulated group actors. Every Redis call can fail or time out.

use std::rc::Rc;

use rsc_core::{Loaded, Reply, decide};
use rsc_protocol::Timestamp;

use super::coordinator::{Job, PendingCommit, Stage, Step, Txn};
use super::world::{Caller, Event, Op, RedisReply, StreamWorld};
use crate::common::redis::{CommitResult, LockResult};

const MAX_RETRIES: u32 = 5;

impl StreamWorld {
    pub(crate) fn connection_fails(&mut self) -> bool {
        self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.015)
            || self.faults_enabled && self.plan.faults.crash() && self.rng.chance(0.005)
    }

    /// Sends an operation to Redis and schedules its timeout. Returns the call ID.
    pub(crate) fn send_to_redis(&mut self, coordinator: usize, caller: Caller, op: Op) -> u64 {
        self.rpc_count += 1;
        let (rpc, generation) = (self.rpc_count, self.coordinators[coordinator].generation);
        let timeout = self.now + self.params.timing.redis_timeout;
        self.schedule(timeout, Event::TimedOut { caller: caller.clone(), coordinator, generation, rpc });
        let mut arrives = self.now + self.rng.between(0, self.params.latency);
        let is_deletion = matches!(op, Op::Delete { .. });
        if is_deletion && self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.15) {
            arrives += self.rng.between(0, 2 * self.params.timing.lease);
        }
        if self.connection_fails() {
            if self.rng.chance(0.5) {
                self.log(|_| "         the Redis request is lost".to_owned());
                return rpc;
            }
            arrives += self.rng.between(0, self.params.timing.lease);
        }
        self.schedule(arrives, Event::RedisRequest { caller, coordinator, generation, rpc, op });
        rpc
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

    pub(crate) fn enqueue(&mut self, coordinator: usize, group: usize, job: Job) {
        let actor = &mut self.coordinators[coordinator].actors[group];
        actor.queue.push_back(job);
        if actor.txn.is_none() {
            self.start_txn(coordinator, group);
        }
    }

    pub(crate) fn start_txn(&mut self, index: usize, group: usize) {
        let (now, acquire) = (self.now, self.params.timing.acquire_timeout);
        let actor = &mut self.coordinators[index].actors[group];
        let jobs: Vec<Job> = actor.queue.drain(..).collect();
        actor.grace.txn_started(now);
        actor.txn = Some(Txn {
            jobs,
            stage: Stage::Waiting,
            in_doubt: None,
            attempts: 0,
            deadline: now + acquire,
            rpc: 0,
            token: String::new(),
        });
        if self.crash_point(index, "before lock", 0.003) {
            self.schedule_step(index, group, 0, Step::LockAndLoad);
        }
    }

    fn schedule_step(&mut self, coordinator: usize, group: usize, after: i64, step: Step) {
        let generation = self.coordinators[coordinator].generation;
        self.schedule(self.now + after, Event::Continue { coordinator, generation, group, step });
    }

    pub(crate) fn continue_txn(&mut self, index: usize, group: usize, step: Step) {
        if self.coordinators[index].actors[group].txn.is_none() {
            return;
        }
        match step {
            Step::LockAndLoad => {
                let token = format!("c{index}.{}", self.rpc_count);
                let op = Op::LockAndLoad { group, token: token.clone() };
                let rpc = self.send_to_redis(index, Caller::Actor(group), op);
                let now = self.now;
                if let Some(txn) = &mut self.coordinators[index].actors[group].txn {
                    (txn.rpc, txn.token, txn.stage) = (rpc, token, Stage::Locking(now));
                }
            }
            Step::Commit(pending) => {
                let actor = &self.coordinators[index].actors[group];
                let token = actor.txn.as_ref().map(|txn| txn.token.clone()).unwrap_or_default();
                let rpc = self.send_to_redis(
                    index,
                    Caller::Actor(group),
                    Op::Commit { group, token, pending: pending.clone() },
                );
                if let Some(txn) = &mut self.coordinators[index].actors[group].txn {
                    (txn.rpc, txn.stage) = (rpc, Stage::Committing(pending));
                }
            }
            Step::Reply(pending) => self.reply(index, group, &pending),
        }
    }

    pub(crate) fn tick(&mut self, index: usize, group: usize, timer: u64) {
        let coordinator = &self.coordinators[index];
        let actor = &coordinator.actors[group];
        if actor.timer == timer && actor.txn.is_none() && coordinator.alive {
            self.start_txn(index, group);
        }
    }

    pub(crate) fn on_actor_reply(
        &mut self,
        index: usize,
        group: usize,
        rpc: u64,
        now: i64,
        reply: RedisReply,
    ) {
        let txn = &mut self.coordinators[index].actors[group].txn;
        let Some(txn) = txn.as_mut().filter(|txn| txn.rpc == rpc) else { return };
        txn.rpc = 0;
        match reply {
            RedisReply::GroupLocked(lock_result) => self.on_locked(index, group, now, lock_result),
            RedisReply::Committed(committed) => self.on_committed(index, group, committed),
            _ => {}
        }
    }

    fn on_locked(&mut self, index: usize, group: usize, redis_time: i64, lock_result: LockResult) {
        let (now, pause) = (self.now, 1 + self.rng.between(0, 50));
        let settings = self.params.timing.core.clone();
        let key = self.groups[group].key.clone();
        let actor = &mut self.coordinators[index].actors[group];
        let Some(txn) = &mut actor.txn else { return };
        let Stage::Locking(sent_at) = std::mem::replace(&mut txn.stage, Stage::Waiting) else { return };
        let token = txn.token.clone();
        match lock_result {
            LockResult::Busy if now + pause < txn.deadline => {
                self.schedule_step(index, group, pause, Step::LockAndLoad);
                return;
            }
            LockResult::Busy => {
                let is_known = txn.in_doubt.is_none();
                self.fail(index, group, is_known.then_some("the group mutex is held"));
                return;
            }
            _ => actor.grace.observe_clock(sent_at, now, redis_time, true),
        }
        match lock_result {
            LockResult::Missing => {
                actor.cached = None;
                actor.grace.key_missing();
                actor.grace.txn_finished();
                self.send_to_redis(index, Caller::Actor(group), Op::Release { group, token });
                self.fail(index, group, None);
                return;
            }
            LockResult::Loaded(snapshot) => match rsc_core::load(&key, &snapshot.fields, &settings) {
                Ok(found) => actor.cached = Some(found),
                Err(error) => {
                    self.report_violation(format!("storage-round-trip: {error}"));
                    return;
                }
            },
            LockResult::Unchanged | LockResult::Busy => {}
        }
        let Some(cached) = actor.cached.take() else { return };
        if actor.grace.observe_loaded(now, &cached.store_version, true) {
            actor.loss_to_report = true;
        }
        actor.seen_version = actor.seen_version.max(cached.group.metadata_version);
        self.decide(index, group, redis_time, cached);
    }

    fn decide(&mut self, index: usize, group: usize, redis_time: i64, cached: Loaded) {
        let now = self.now;
        let actor = &mut self.coordinators[index].actors[group];
        let Some(txn) = &mut actor.txn else { return };
        let token = txn.token.clone();
        if let Some(lost) = txn.in_doubt.take()
            && cached.store_version.live_revision == lost.expected.live_revision + 1
            && cached.store_version.revision == lost.decision.group.store_revision
            && cached.group == lost.decision.group
        {
            actor.grace.committed(now, &cached.store_version);
            actor.loss_to_report &= !lost.reports_loss;
            actor.cached = Some(cached);
            self.send_to_redis(index, Caller::Actor(group), Op::Release { group, token });
            self.reply(index, group, &lost);
            return;
        }
        let jobs = txn.jobs.clone();
        let (may_expire, may_grant) = (actor.grace.may_expire(now), actor.grace.may_grant(now));
        let reports_loss = actor.loss_to_report;
        let loss = reports_loss.then_some(rsc_core::Command::LostWrites {
            observed_metadata_version: actor.seen_version,
            longest_lease_ms: 0,
        });
        let mut commands: Vec<_> = loss.into_iter().chain(jobs.iter().map(Job::command)).collect();
        if commands.is_empty() {
            commands.push(rsc_core::Command::Tick);
        }
        let decided_on = Timestamp::from_millis(redis_time);
        let context = self.context(decided_on, may_expire, may_grant);
        let decision = decide(&cached, &commands, &context);
        self.counts.decisions += 1;
        let pending = Box::new(PendingCommit {
            decision: Rc::new(decision),
            expected: cached.store_version.clone(),
            now: decided_on,
            jobs,
            reports_loss,
        });
        let shard_count = cached.group.shard_count;
        self.coordinators[index].actors[group].cached = Some(cached);
        if pending.decision.write.is_none() {
            self.send_to_redis(index, Caller::Actor(group), Op::Release { group, token });
            self.schedule_step(index, group, 0, Step::Reply(pending));
            return;
        }
        let changes_count = pending.decision.group.shard_count != shard_count;
        let steps = pending.jobs.iter().any(|job| !matches!(job, Job::Heartbeat { .. }));
        let chance = if changes_count {
            0.1
        } else if steps {
            0.03
        } else {
            0.003
        };
        if self.crash_point(index, "after lock, before commit", chance) {
            self.schedule_step(index, group, 0, Step::Commit(pending));
        }
    }

    fn on_committed(&mut self, index: usize, group: usize, committed: CommitResult) {
        let now = self.now;
        let actor = &mut self.coordinators[index].actors[group];
        let Some(txn) = &mut actor.txn else { return };
        let Stage::Committing(pending) = std::mem::replace(&mut txn.stage, Stage::Waiting) else { return };
        match committed {
            CommitResult::Applied(version) => {
                actor.grace.committed(now, &version);
                actor.loss_to_report &= !pending.reports_loss;
                let decided = &pending.decision;
                actor.seen_version = actor.seen_version.max(decided.group.metadata_version);
                if let Some(cached) = &mut actor.cached {
                    cached.apply_commit(decided.group.clone(), version, decided.write.as_ref());
                }
                let steps = pending.jobs.iter().any(|job| !matches!(job, Job::Heartbeat { .. }));
                let chance = if steps { 0.03 } else { 0.003 };
                if self.crash_point(index, "after commit, before reply", chance) {
                    self.schedule_step(index, group, 0, Step::Reply(pending));
                }
            }
            CommitResult::Conflict(reason) => {
                actor.cached = None;
                txn.attempts += 1;
                let exhausted = txn.attempts > MAX_RETRIES;
                self.log(|_| format!("coordinator {index}: conflict, {reason}"));
                if exhausted {
                    self.fail(index, group, Some("too many conflicts"));
                } else {
                    self.schedule_step(index, group, 0, Step::LockAndLoad);
                }
            }
        }
    }

    pub(crate) fn on_actor_timeout(&mut self, index: usize, group: usize, rpc: u64) {
        let (now, acquire) = (self.now, self.params.timing.acquire_timeout);
        let actor = &mut self.coordinators[index].actors[group];
        let Some(txn) = actor.txn.as_mut().filter(|txn| txn.rpc == rpc) else { return };
        txn.rpc = 0;
        actor.stale_tokens.push(txn.token.clone());
        let beyond = actor.stale_tokens.len().saturating_sub(8);
        actor.stale_tokens.drain(..beyond);
        match std::mem::replace(&mut txn.stage, Stage::Waiting) {
            Stage::Locking(_) => self.fail(index, group, None),
            Stage::Committing(pending) => {
                actor.cached = None;
                txn.attempts += 1;
                txn.deadline = now + acquire;
                txn.in_doubt = Some(pending);
                if txn.attempts > MAX_RETRIES {
                    self.fail(index, group, None);
                } else {
                    self.schedule_step(index, group, 0, Step::LockAndLoad);
                }
            }
            Stage::Waiting => {}
        }
    }

    /// Fails the batch with `RETRY` if a reason is given, otherwise with an error.
    fn fail(&mut self, index: usize, group: usize, retry: Option<&str>) {
        let Some(txn) = self.coordinators[index].actors[group].txn.take() else { return };
        for job in txn.jobs {
            match job {
                Job::Heartbeat { request, process } => self.reject(process, &request, retry),
                Job::Migrate { call_id, .. } | Job::Provisioned { call_id } => {
                    self.on_step_result(index, call_id, None);
                }
            }
        }
        self.finish_txn(index, group);
    }

    fn reply(&mut self, index: usize, group: usize, pending: &PendingCommit) {
        let generation = self.coordinators[index].generation;
        let replies = &pending.decision.replies;
        let replies = replies.iter().skip(replies.len().saturating_sub(pending.jobs.len()));
        for (job, reply) in pending.jobs.iter().zip(replies) {
            match (job, reply) {
                (Job::Heartbeat { request, process }, Reply::Heartbeat(response)) => {
                    self.respond(*process, &request.request_id, Some((**response).clone()));
                }
                (Job::Heartbeat { request, process }, _) => self.respond(*process, &request.request_id, None),
                (Job::Migrate { call_id, .. } | Job::Provisioned { call_id }, reply) => {
                    self.on_step_result(index, *call_id, Some(reply.clone()));
                }
            }
        }
        let coordinator = &mut self.coordinators[index];
        if coordinator.generation == generation {
            coordinator.actors[group].grace.txn_finished();
            coordinator.actors[group].txn = None;
            self.finish_txn(index, group);
        }
    }

    fn finish_txn(&mut self, index: usize, group: usize) {
        let redis_ahead = self.groups[group].redis.time(0);
        let (now, heartbeat) = (self.now, self.params.timing.heartbeat);
        let coordinator = &mut self.coordinators[index];
        let actor = &mut coordinator.actors[group];
        if !coordinator.alive || actor.txn.is_some() {
            return;
        }
        if !actor.queue.is_empty() {
            self.start_txn(index, group);
            return;
        }
        actor.timer += 1;
        let (generation, timer) = (coordinator.generation, actor.timer);
        let deadline = |cached: &Loaded| cached.group.next_deadline(&self.params.timing.core);
        let at = match actor.cached.as_ref().map(deadline) {
            Some(Some(deadline)) => (deadline.as_millis() - redis_ahead + 2)
                .max(actor.grace.grace_period_end())
                .max(now + heartbeat / 3),
            Some(None) => return,
            None => now + heartbeat,
        };
        self.schedule(at, Event::Tick { coordinator: index, generation, group, timer });
    }
}
