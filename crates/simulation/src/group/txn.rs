//! The transaction loop of the simulated group actor. Every Redis call can fail or time out.
//!
//! This models the locked path of `rsc-actors`. It does not model the lease fast path.

use std::rc::Rc;

use rsc_core::{Context, Loaded, WriteKind, decide_with_long_polls};

use super::coordinator::{Job, PendingCommit, Stage, Txn, is_stored, keep_newest_of_each_member};
use super::invariants;
use super::network::format_commit;
use super::plan::ModelMutant;
use super::single_reader::Grant;
use super::world::{Event, Step, World};
use crate::common::invariants::{check_commit, check_round_trip, new_grants};
use crate::common::redis::{CommitResult, LockResult};

const MAX_CONFLICT_RETRIES: u32 = 5;
const MAX_TIMEOUT_RETRIES: u32 = 3;

impl World {
    pub(crate) fn start_txn(&mut self, index: usize) {
        let (now, acquire) = (self.now, self.timing.acquire_timeout);
        let coordinator = &mut self.coordinators[index];
        let jobs: Vec<Job> = coordinator.queue.drain(..).collect();
        coordinator.grace.txn_started(now);
        coordinator.txn = Some(Txn {
            jobs,
            stage: Stage::Waiting,
            in_doubt: None,
            conflicts: 0,
            timeouts: 0,
            deadline: now + acquire,
            rpc: 0,
            token: String::new(),
        });
        if self.crash_point(index, "before lock") {
            self.schedule_step(index, 0, Step::LockAndLoad);
        }
    }

    fn schedule_step(&mut self, coordinator: usize, after: i64, step: Step) {
        let generation = self.coordinators[coordinator].generation;
        self.schedule(self.now + after, Event::Continue { coordinator, generation, step });
    }

    /// May crash or pause the coordinator. Returns `false` if it crashed.
    fn crash_point(&mut self, index: usize, name: &'static str) -> bool {
        if !self.faults_enabled || !self.plan.faults.crash() {
            return true;
        }
        if self.rng.chance(0.006) {
            self.log(|_| format!("coordinator {index} crashes {name}"));
            self.crash_coordinator(index);
            return false;
        }
        if self.rng.chance(0.006) {
            let max = self.timing.lease * 2;
            let length = self.rng.between(1, max);
            self.log(|_| format!("coordinator {index} pauses {name} for {length}"));
            self.pause_coordinator(index, length);
        }
        true
    }

    pub(crate) fn handle_txn_event(&mut self, event: Event) {
        match event {
            Event::LockAndLoad { coordinator, generation, rpc, token } => {
                let is_same_process = self.coordinators[coordinator].generation == generation;
                let (takeover, cached_version) = if is_same_process {
                    let coordinator = &self.coordinators[coordinator];
                    let version = coordinator.cached.as_ref().map(|cached| cached.store_version.clone());
                    (coordinator.stale_tokens.clone(), version)
                } else {
                    (Vec::new(), None)
                };
                let compare = !self.plan.has_mutant(ModelMutant::WriteIdNotCompared);
                let lock_result = self.redis.lock_and_load(
                    self.now,
                    &token,
                    &takeover,
                    cached_version.as_ref(),
                    self.timing.mutex_ttl,
                    compare,
                );
                let redis_time = self.redis.time(self.now);
                self.send_redis_reply(Event::Locked {
                    coordinator,
                    generation,
                    rpc,
                    redis_time,
                    lock_result,
                });
            }
            Event::Commit { coordinator, generation, rpc, token, pending } => {
                let committed = self.apply(&token, &pending);
                self.send_redis_reply(Event::Committed { coordinator, generation, rpc, committed });
            }
            Event::Release { token } => self.redis.release(&token),
            Event::Locked { coordinator, generation, rpc, redis_time, lock_result }
                if self.is_current(coordinator, generation, rpc) =>
            {
                self.on_locked(coordinator, redis_time, lock_result);
            }
            Event::Committed { coordinator, generation, rpc, committed }
                if self.is_current(coordinator, generation, rpc) =>
            {
                self.on_committed(coordinator, committed);
            }
            Event::TimedOut { coordinator, generation, rpc }
                if self.is_current(coordinator, generation, rpc) =>
            {
                self.on_timeout(coordinator);
            }
            Event::Continue { coordinator, generation, step }
                if self.coordinators[coordinator].generation == generation
                    && self.coordinators[coordinator].txn.is_some() =>
            {
                match step {
                    Step::LockAndLoad => self.send_lock(coordinator),
                    Step::Commit(pending) => self.send_commit(coordinator, *pending),
                    Step::Reply(pending) => self.reply(coordinator, &pending),
                }
            }
            Event::Tick { coordinator, generation, timer } => {
                let state = &self.coordinators[coordinator];
                if state.generation == generation
                    && state.timer == timer
                    && state.txn.is_none()
                    && state.alive
                {
                    self.start_txn(coordinator);
                }
            }
            Event::Poll { coordinator, generation }
                if self.coordinators[coordinator].generation == generation =>
            {
                self.poll_version(coordinator);
            }
            _ => {}
        }
    }

    /// Models the supervisor, which polls the store version even while the actor is idle.
    fn poll_version(&mut self, index: usize) {
        let (at, every) = (self.now, self.timing.lease / 3);
        let stored = self.redis.stored.as_ref().map(|stored| stored.version.clone());
        let coordinator = &mut self.coordinators[index];
        let generation = coordinator.generation;
        if !coordinator.alive {
            return;
        }
        let is_free = coordinator.txn.is_none() && coordinator.paused_until <= at;
        if let (true, Some(stored)) = (is_free, stored) {
            let cached = coordinator.cached.as_ref().map(|cached| &cached.store_version);
            let moved = cached.is_none_or(|cached| {
                cached.revision != stored.revision || !rsc_core::is_successor(&stored, cached)
            });
            coordinator.grace.observe_polled(at, &stored);
            if moved {
                self.start_txn(index);
            }
        }
        self.schedule(at + every, Event::Poll { coordinator: index, generation });
    }

    fn is_current(&self, coordinator: usize, generation: u64, rpc: u64) -> bool {
        let coordinator = &self.coordinators[coordinator];
        coordinator.generation == generation && coordinator.txn.as_ref().is_some_and(|txn| txn.rpc == rpc)
    }

    /// Decides whether a Redis request or reply is lost or delayed.
    fn connection_fails(&mut self) -> bool {
        self.faults_enabled
            && self.plan.faults != crate::common::plan::FaultMix::None
            && self.rng.chance(0.012)
    }

    fn send_redis_reply(&mut self, event: Event) {
        if self.connection_fails() {
            self.log(|_| "         the Redis reply is lost".to_owned());
            return;
        }
        let arrives = self.now + self.rng.between(0, 4);
        self.schedule(arrives, event);
    }

    /// Sends a call to Redis and schedules its timeout.
    fn send_to_redis(&mut self, coordinator: usize, event: Event) {
        let timeout = self.timing.redis_timeout;
        let state = &mut self.coordinators[coordinator];
        let (generation, rpc) = (state.generation, state.txn.as_ref().map_or(0, |txn| txn.rpc));
        self.schedule(self.now + timeout, Event::TimedOut { coordinator, generation, rpc });
        let mut arrives = self.now + self.rng.between(0, 4);
        if self.connection_fails() {
            if self.rng.chance(0.5) {
                self.log(|_| "         the Redis request is lost".to_owned());
                return;
            }
            arrives += self.rng.between(0, self.timing.lease);
        }
        self.schedule(arrives, event);
    }

    fn send_lock(&mut self, index: usize) {
        let now = self.now;
        let coordinator = &mut self.coordinators[index];
        let (generation, token, rpc) =
            (coordinator.generation, coordinator.next_token(index), coordinator.next_rpc());
        let Some(txn) = &mut coordinator.txn else { return };
        txn.rpc = rpc;
        txn.token.clone_from(&token);
        txn.stage = Stage::Locking { sent_at: now };
        self.send_to_redis(index, Event::LockAndLoad { coordinator: index, generation, rpc, token });
    }

    fn send_commit(&mut self, index: usize, pending: PendingCommit) {
        let coordinator = &mut self.coordinators[index];
        let (generation, rpc) = (coordinator.generation, coordinator.next_rpc());
        let Some(txn) = &mut coordinator.txn else { return };
        txn.rpc = rpc;
        let token = txn.token.clone();
        txn.stage = Stage::Committing(Box::new(pending.clone()));
        if self.plan.has_mutant(ModelMutant::RespondsBeforeCommit) {
            self.respond_or_park_all(index, &pending);
        }
        let pending = Box::new(pending);
        self.send_to_redis(index, Event::Commit { coordinator: index, generation, rpc, token, pending });
    }

    /// Runs the commit script and checks the invariants.
    fn apply(&mut self, token: &str, pending: &PendingCommit) -> CommitResult {
        let Some(write) = &pending.decision.write else { return CommitResult::Conflict("nothing to write") };
        let before = self.redis.stored.clone();
        let compare = !self.plan.has_mutant(ModelMutant::WriteIdNotCompared);
        let checked = !self.plan.has_mutant(ModelMutant::CommitUnchecked);
        let decided = &pending.decision.group;
        let committed =
            self.redis.commit(self.now, token, &pending.expected, write, decided, compare, checked);
        let (CommitResult::Applied(_), Some(before)) = (&committed, before) else { return committed };
        let mut violations = check_commit(&before.group, &pending.decision, pending.now, self.timing.lease);
        if (write.kind != WriteKind::LeaseOnly || self.plan.seed.is_multiple_of(8))
            && let Some(stored) = &self.redis.stored
        {
            violations.extend(check_round_trip(&pending.decision, &stored.fields, &self.timing.core));
        }
        for message in violations {
            self.report_violation(message);
        }
        for (shard, member) in new_grants(&before.group, decided) {
            self.grants.push(Grant {
                shard,
                member,
                at: self.now,
                missed_clock_jump: pending.missed_clock_jump,
            });
        }
        if pending.decision.stats.corrections_started > 0 {
            let at = self.now;
            self.losses.iter_mut().for_each(|loss| loss.detected_at = loss.detected_at.or(Some(at)));
        }
        self.log(|_| format_commit(pending));
        committed
    }

    fn on_locked(&mut self, index: usize, redis_time: i64, lock_result: LockResult) {
        let (now, pause) = (self.now, 1 + self.rng.between(0, 50));
        let settings = self.timing.core.clone();
        let detects_jumps = !self.plan.has_mutant(ModelMutant::TimeJumpUnnoticed);
        let grace_after_loss = !self.plan.has_mutant(ModelMutant::NoGracePeriodAfterLoss);
        let key = self.key.clone();
        let coordinator = &mut self.coordinators[index];
        let Some(txn) = &mut coordinator.txn else { return };
        let Stage::Locking { sent_at } = txn.stage else { return };
        txn.rpc = 0;
        let loaded = match lock_result {
            LockResult::Busy if now + pause < txn.deadline => {
                txn.stage = Stage::Waiting;
                self.schedule_step(index, pause, Step::LockAndLoad);
                return;
            }
            LockResult::Busy => {
                let response = if txn.in_doubt.is_some() { None } else { Some("the group mutex is held") };
                self.fail(index, response);
                return;
            }
            other => other,
        };
        coordinator.grace.observe_clock(sent_at, now, redis_time, detects_jumps);
        match loaded {
            LockResult::Missing => {
                coordinator.cached = None;
                coordinator.grace.key_missing();
                let token = txn.token.clone();
                self.schedule(now, Event::Release { token });
                self.log(|_| format!("coordinator {index} finds no key"));
                self.coordinators[index].grace.txn_finished();
                self.fail(index, None);
                return;
            }
            LockResult::Loaded(snapshot) => match rsc_core::load(&key, &snapshot.fields, &settings) {
                Ok(found) => (coordinator.cached, coordinator.next_member_deadline) = (Some(found), None),
                Err(error) => {
                    let message = format!("storage-round-trip: {error}");
                    self.report_violation(message);
                    return;
                }
            },
            LockResult::Unchanged | LockResult::Busy => {}
        }
        let Some(cached) = coordinator.cached.take() else { return };
        if coordinator.grace.observe_loaded(now, &cached.store_version, grace_after_loss) {
            coordinator.loss_to_report = true;
            coordinator.loss_detected_at = Some(now);
        }
        coordinator.seen_version = coordinator.seen_version.max(cached.group.metadata_version);
        self.decide(index, redis_time, cached);
    }

    fn decide(&mut self, index: usize, redis_time: i64, cached: Loaded) {
        let now = self.now;
        let coordinator = &mut self.coordinators[index];
        let Some(txn) = &mut coordinator.txn else { return };
        let mut older = Vec::new();
        if let Some(lost) = txn.in_doubt.take() {
            if is_stored(&lost, &cached.group, &cached.store_version) {
                coordinator.grace.committed(now, &cached.store_version);
                coordinator.loss_to_report &= !lost.reports_loss;
                coordinator.cached = Some(cached);
                let token = txn.token.clone();
                self.schedule(now, Event::Release { token });
                self.reply(index, &lost);
                return;
            }
            older = keep_newest_of_each_member(&mut txn.jobs);
        }
        let jobs = txn.jobs.clone();
        let token = txn.token.clone();
        let may_expire = coordinator.grace.may_expire(now);
        let may_grant = coordinator.grace.may_grant(now);
        let (reports_loss, detected_at) = (coordinator.loss_to_report, coordinator.loss_detected_at);
        let commands = coordinator.commands(&jobs);
        self.track_stale_heartbeats(&jobs);
        let coordinator = &mut self.coordinators[index];
        let first_sample = coordinator.grace.first_sample.unwrap_or(now);
        let missed_clock_jump = self.missed_clock_jump(first_sample);
        self.reject(older, "superseded by a newer heartbeat");
        let decided_on = rsc_protocol::Timestamp::from_millis(redis_time);
        let next_member_deadline = self.coordinators[index].next_member_deadline;
        let context =
            Context { idle_until: next_member_deadline, ..self.context(decided_on, may_expire, may_grant) };
        let before = cached.group.clone();
        let expected = cached.store_version.clone();
        let waits = &mut self.coordinators[index].long_polls;
        waits.mark_due(now);
        let waiting = &waits.parked;
        let decision = decide_with_long_polls(&cached, before.clone(), &commands, waiting, &context);
        self.decisions += 1;
        // Only single-heartbeat batches are checked, because intermediate states are not visible.
        let heartbeats = decision.replies.iter().skip(commands.len() - jobs.len());
        let violations: Vec<String> = match (jobs.as_slice(), heartbeats.last()) {
            ([job], Some(reply)) => {
                let has_lost = !self.losses.is_empty();
                invariants::heartbeat(&before, &decision.group, &job.request, reply, decided_on, has_lost)
            }
            _ => Vec::new(),
        };
        let in_grace_period = detected_at.is_some_and(|at| now < at + self.timing.lease);
        let violations =
            violations.into_iter().chain(in_grace_period.then(|| invariants::no_expiry(&decision)).flatten());
        for message in violations.collect::<Vec<_>>() {
            self.report_violation(message);
        }
        let decision = Rc::new(decision);
        let pending = PendingCommit {
            decision: Rc::clone(&decision),
            now: decided_on,
            decided_at: now,
            expected,
            jobs,
            reports_loss,
            missed_clock_jump,
        };
        if decision.write.is_none() {
            self.coordinators[index].cached = Some(cached);
            self.schedule(now, Event::Release { token });
            if self.crash_point(index, "after deciding, nothing to write") {
                self.schedule_step(index, 0, Step::Reply(Box::new(pending)));
            }
            return;
        }
        self.coordinators[index].cached = Some(cached);
        if self.crash_point(index, "after lock, before commit") {
            self.schedule_step(index, 0, Step::Commit(Box::new(pending)));
        }
    }

    fn on_committed(&mut self, index: usize, committed: CommitResult) {
        let coordinator = &mut self.coordinators[index];
        let Some(txn) = &mut coordinator.txn else { return };
        let Stage::Committing(pending) = std::mem::replace(&mut txn.stage, Stage::Waiting) else { return };
        txn.rpc = 0;
        match committed {
            CommitResult::Applied(version) => {
                coordinator.grace.committed(self.now, &version);
                coordinator.loss_to_report &= !pending.reports_loss;
                let group = pending.decision.group.clone();
                coordinator.seen_version = coordinator.seen_version.max(group.metadata_version);
                let write = pending.decision.write.as_ref();
                if let Some(cached) = &mut coordinator.cached {
                    cached.apply_commit(group, version, write);
                    if let Some(write) = write.filter(|write| write.kind != WriteKind::LeaseOnly) {
                        let after = |until| {
                            cached.group.idle_until_after(until, write.changed_members()?, &self.timing.core)
                        };
                        coordinator.next_member_deadline = coordinator.next_member_deadline.and_then(after);
                    }
                    if coordinator.next_member_deadline.is_none_or(|until| until <= pending.now) {
                        coordinator.next_member_deadline = cached.group.idle_until(&self.timing.core);
                    }
                }
                if self.crash_point(index, "after commit, before reply") {
                    self.schedule_step(index, 0, Step::Reply(pending));
                }
            }
            CommitResult::Conflict(reason) => {
                coordinator.cached = None;
                txn.conflicts += 1;
                let exhausted = txn.conflicts > MAX_CONFLICT_RETRIES;
                self.log(|_| format!("coordinator {index}: conflict, {reason}"));
                if exhausted {
                    self.fail(index, Some("too many conflicts"));
                } else {
                    self.schedule_step(index, 0, Step::LockAndLoad);
                }
            }
        }
    }

    fn on_timeout(&mut self, index: usize) {
        let (now, acquire) = (self.now, self.timing.acquire_timeout);
        let assume_committed = self.plan.has_mutant(ModelMutant::TimeoutTreatedAsCommitted);
        let coordinator = &mut self.coordinators[index];
        let Some(txn) = &mut coordinator.txn else { return };
        txn.rpc = 0;
        let token = txn.token.clone();
        match std::mem::replace(&mut txn.stage, Stage::Waiting) {
            Stage::Locking { .. } => {
                coordinator.mark_token_stale(token);
                self.log(|_| format!("coordinator {index}: lock call timed out"));
                self.fail(index, None);
            }
            Stage::Committing(pending) => {
                coordinator.cached = None;
                txn.timeouts += 1;
                txn.deadline = now + acquire;
                let exhausted = txn.timeouts > MAX_TIMEOUT_RETRIES;
                txn.in_doubt = Some(pending.clone());
                coordinator.mark_token_stale(token);
                self.log(|_| format!("coordinator {index}: commit timed out, reloading"));
                if assume_committed {
                    self.schedule_step(index, 0, Step::Reply(pending));
                } else if exhausted {
                    self.fail(index, None);
                } else {
                    self.schedule_step(index, 0, Step::LockAndLoad);
                }
            }
            Stage::Waiting => {}
        }
    }

    /// Fails the batch with `RETRY` if a reason is given, otherwise with an error.
    fn fail(&mut self, index: usize, retry: Option<&str>) {
        let now = self.now;
        let Some(mut txn) = self.coordinators[index].txn.take() else { return };
        txn.jobs.extend(self.coordinators[index].long_polls.take_due(now));
        match retry {
            Some(reason) => self.reject(txn.jobs, reason),
            None => txn
                .jobs
                .iter()
                .for_each(|job| self.respond(job.process, &job.request.request_id, None, self.now)),
        }
        self.finish_txn(index);
    }

    fn reply(&mut self, index: usize, pending: &PendingCommit) {
        if !self.plan.has_mutant(ModelMutant::RespondsBeforeCommit) || pending.decision.write.is_none() {
            self.respond_or_park_all(index, pending);
        }
        self.coordinators[index].grace.txn_finished();
        self.coordinators[index].txn = None;
        self.coordinators[index].evictions.clear();
        self.finish_txn(index);
    }

    fn finish_txn(&mut self, index: usize) {
        if !self.coordinators[index].queue.is_empty() {
            self.start_txn(index);
            return;
        }
        self.set_tick(index);
    }

    /// Schedules a tick for the next deadline that the actor may enforce.
    fn set_tick(&mut self, index: usize) {
        let now = self.now;
        let redis_ahead = self.redis.time(0);
        let coordinator = &mut self.coordinators[index];
        coordinator.timer += 1;
        let (generation, timer) = (coordinator.generation, coordinator.timer);
        let deadline =
            coordinator.cached.as_ref().and_then(|cached| cached.group.next_deadline(&self.timing.core));
        let at = match (&coordinator.cached, deadline) {
            (Some(_), Some(deadline)) => (deadline.as_millis() - redis_ahead + 2)
                .max(coordinator.grace.grace_period_end())
                .max(now + self.timing.heartbeat / 3),
            (Some(_), None) => i64::MAX,
            // Nothing is cached, so reload soon.
            (None, _) => now + self.timing.heartbeat,
        };
        let at = coordinator.long_polls.next_deadline().map_or(at, |end| at.min(end.max(now + 1)));
        if at == i64::MAX {
            return;
        }
        self.schedule(at, Event::Tick { coordinator: index, generation, timer });
    }
}
