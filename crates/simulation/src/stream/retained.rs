//! The old and the new owner of a shard whose keys are retained (protocol: "Retained keys").
//!
//! Only runs with [`StreamPlan::retains_keys`](super::plan::StreamPlan::retains_keys) use this module.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_protocol::retained::{ExpiryWatch, RetainedKey, RetainedKeys};

use super::fences::entry_id;
use super::plan::StreamModelMutant;
use super::records::{Call, Script};
use super::world::{Event, StreamWorld};
use crate::common::actor::ActorWorld;

/// The longest job, in member leases.
pub(super) const MAX_JOB_LENGTH: i64 = 3;
const LONG_JOB_CHANCE: f64 = 0.15;
const FAILURE_CHANCE: f64 = 0.2;
/// The renewals of a record within its lease.
const RENEWALS_PER_LEASE: i64 = 4;

#[derive(Debug)]
pub(crate) enum RetainedEvent {
    /// The `handoff_wait` of a draining shard is over.
    HandoffDue {
        process: usize,
        shard: u32,
        session: u64,
    },
    /// A job sends its next script.
    Tick {
        process: usize,
        job: u64,
    },
    Call(Call),
    Reply(Call, RetainedKeys),
}

impl RetainedEvent {
    /// Returns the process whose freeze delays the event.
    pub(super) fn process(&self) -> Option<usize> {
        match self {
            Self::HandoffDue { process, .. } | Self::Tick { process, .. } => Some(*process),
            Self::Reply(call, _) => Some(call.process),
            Self::Call(_) => None,
        }
    }
}

/// One period in which a process owns a shard.
#[derive(Debug, Default)]
pub(crate) struct Session {
    id: u64,
    has_fence: bool,
    /// `None` until the first reply.
    records: Option<RetainedKeys>,
    expiry: ExpiryWatch,
    /// The messages of records that are gone, which only a mutant has yet to claim.
    unclaimed: BTreeSet<u64>,
}

/// The keys and messages that a shard's owner must leave alone.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    pub(super) key_hashes: BTreeSet<u32>,
    pub(super) ids: BTreeSet<u64>,
}

/// A running handler that is detached from its shard.
#[derive(Debug)]
pub(crate) struct Job {
    process: usize,
    shard: u32,
    /// The session that has started it.
    session: u64,
    message: u64,
    key_hash: u32,
    lease_ms: i64,
    lease: Lease,
    handler: Handler,
    /// Redis has lost or deleted the record, so nothing protects the key.
    is_record_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    /// The record is not confirmed yet.
    OfMember,
    /// The end of the record's lease, on the process's clock.
    Until(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handler {
    Running,
    Succeeded,
    Failed,
}

/// The jobs of all processes.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    by_id: BTreeMap<u64, Job>,
    /// The source of session IDs, record IDs and stamps.
    last_id: u64,
}

impl Jobs {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns whether the process must still store a record before it releases the shard.
    pub(super) fn is_storing(&self, process: usize, shard: u32) -> bool {
        self.by_id
            .values()
            .any(|job| (job.process, job.shard, job.lease) == (process, shard, Lease::OfMember))
    }

    pub(super) fn lose_records(&mut self, shard: u32) {
        for job in self.by_id.values_mut().filter(|job| job.shard == shard) {
            job.is_record_lost = true;
        }
    }
}

impl Job {
    fn lease_from(&self, start: Duration) -> Duration {
        start + Duration::from_millis(self.lease_ms.unsigned_abs() * 9 / 10)
    }
}

impl StreamWorld {
    pub(super) fn retained_event(&mut self, event: RetainedEvent) {
        match event {
            RetainedEvent::HandoffDue { process, shard, session } => self.retain(process, shard, session),
            RetainedEvent::Tick { process, job } => self.tick(process, job),
            RetainedEvent::Call(call) => self.run_script(call),
            RetainedEvent::Reply(call, records) => match call.script {
                Script::Poll { session, .. } => self.on_records(call.process, call.shard, session, records),
                Script::Store { job, .. } | Script::Renew { job, .. } | Script::Finish { job, .. } => {
                    self.on_job_reply(job, call.sent_at, records.0.contains_key(&job.to_string()));
                }
            },
        }
    }

    /// Sometimes returns the duration of a long job.
    pub(super) fn long_job_ms(&mut self) -> Option<i64> {
        let is_long = self.plan.retains_keys() && self.faults_enabled && self.rng.chance(LONG_JOB_CHANCE);
        is_long.then(|| self.rng.between(1, MAX_JOB_LENGTH * self.params.timing.lease))
    }

    pub(super) fn start_session(&mut self, process: usize, shard: u32) {
        if self.plan.retains_keys() {
            let session = Session { id: self.jobs.next_id(), ..Session::default() };
            self.readers[process].sessions.insert(shard, session);
        }
    }

    /// Takes over the fence and polls the records. Returns `None` until the owner may claim.
    pub(super) fn reserved(&mut self, process: usize, shard: u32) -> Option<Reserved> {
        let now = self.processes[process].duration(self.now);
        let reader = &mut self.readers[process];
        let Some(session) = reader.sessions.get_mut(&shard) else { return Some(Reserved::default()) };
        if !session.has_fence {
            let stream = self.streams.keys.get_mut(&shard)?;
            stream.groups.get(&reader.group)?;
            stream.owners.insert(reader.group, session.id);
            session.has_fence = true;
        }
        if self.plan.has_mutant(StreamModelMutant::RecordsIgnored) {
            return Some(Reserved::default());
        }
        let unclaimed = std::mem::take(&mut session.unclaimed);
        let reserved = session.records.as_ref().map(|records| Reserved {
            key_hashes: records.0.values().map(|record| record.key_hash).collect(),
            ids: messages_of(records).chain(unclaimed).collect(),
        });
        if !session.records.as_ref().is_some_and(RetainedKeys::is_empty) {
            let poll = Script::Poll { session: session.id, expired: session.expiry.expired(now) };
            self.call_script(process, shard, poll);
        }
        reserved
    }

    fn on_records(&mut self, process: usize, shard: u32, session_id: u64, records: RetainedKeys) {
        let now = self.processes[process].duration(self.now);
        let session = self.readers[process].sessions.get_mut(&shard);
        let Some(session) = session.filter(|session| session.id == session_id) else { return };
        if self.plan.has_mutant(StreamModelMutant::KeyFreedBeforeClaim) {
            session.unclaimed.extend(session.records.iter().flat_map(messages_of));
        }
        session.expiry.observe(&records, now);
        session.records = Some(records);
    }

    /// Starts the `handoff_wait` of a shard that has begun to drain.
    pub(super) fn schedule_handoff(&mut self, process: usize, shard: u32) {
        let reader = &self.readers[process];
        if let Some((wait, session)) = reader.handoff_wait.zip(reader.sessions.get(&shard)) {
            let due = RetainedEvent::HandoffDue { process, shard, session: session.id };
            self.schedule(self.now + wait, Event::Retained(due));
        }
    }

    /// Detaches the running handlers of a draining shard, and gives up its other messages.
    fn retain(&mut self, process: usize, shard: u32, session: u64) {
        self.drop_abandoned(process);
        let reader = &self.readers[process];
        if !reader.draining.contains(&shard) || !self.is_current(process, shard, session) {
            return;
        }
        let mut keys = BTreeSet::new();
        let in_flight = reader.in_flight.get(&shard).into_iter().flatten().copied();
        let running = in_flight.filter(|id| keys.insert(self.order.key_of(*id)));
        let with_hash = |id| {
            let key_hash =
                self.streams.key_hashes.get(&id).filter(|_| !reader.acknowledging.contains(&id))?;
            Some((id, *key_hash))
        };
        // A message without a key and an acknowledgement under way must end first.
        let Some(running) = running.map(with_hash).collect::<Option<Vec<(u64, u32)>>>() else {
            let due = RetainedEvent::HandoffDue { process, shard, session };
            return self.schedule(self.now + 50, Event::Retained(due));
        };
        self.readers[process].in_flight.remove(&shard);
        for (message, key_hash) in running {
            let id = self.jobs.next_id();
            let lease_ms = self.rng.between(self.params.timing.lease / 5, self.params.timing.lease);
            let job = Job {
                process,
                shard,
                session,
                message,
                key_hash,
                lease_ms,
                lease: Lease::OfMember,
                handler: Handler::Running,
                is_record_lost: false,
            };
            self.log(|_| format!("process {process} retains message {message} of shard {shard} as job {id}"));
            self.counts.retained_jobs += 1;
            self.jobs.by_id.insert(id, job);
            self.tick(process, id);
            if self.plan.has_mutant(StreamModelMutant::ReleasedBeforeStore) {
                self.on_job_reply(id, self.processes[process].duration(self.now), true);
            }
        }
        self.finish_drain_if_idle(process, shard);
    }

    fn is_current(&self, process: usize, shard: u32, session: u64) -> bool {
        self.readers[process].sessions.get(&shard).is_some_and(|current| current.id == session)
            && self.processes[process].active_shards(self.now).iter().any(|(active, _)| *active == shard)
    }

    fn has_lease(&self, job: &Job) -> bool {
        let process = &self.processes[job.process];
        match job.lease {
            Lease::OfMember => self.is_current(job.process, job.shard, job.session),
            Lease::Until(end) => process.alive && process.duration(self.now) < end,
        }
    }

    /// Sends the script that a job needs next, and repeats that while its lease lasts.
    fn tick(&mut self, process: usize, id: u64) {
        // Other faults choose only among members.
        let may_crash =
            self.faults_enabled && self.plan.faults.crash() && self.processes[process].is_stopped();
        if may_crash && self.rng.chance(0.05) {
            self.log(|_| format!("process {process} crashes after leaving"));
            self.processes[process].alive = false;
        }
        let stamp = self.jobs.next_id().to_string();
        let Some(job) = self.jobs.by_id.get(&id).filter(|job| self.has_lease(job)) else {
            return self.end_job(id);
        };
        let script = match (job.lease, job.handler) {
            (Lease::OfMember, _) => {
                let record = RetainedKey {
                    key_hash: job.key_hash,
                    ids: vec![entry_id(job.message)],
                    member_id: self.processes[process].member.to_owned(),
                    lease_ms: job.lease_ms.unsigned_abs(),
                    stamp,
                };
                Script::Store { job: id, session: job.session, record }
            }
            (_, Handler::Running) => Script::Renew { job: id, stamp },
            (_, Handler::Succeeded) => Script::Finish { job: id, succeeded: Some(job.message) },
            (_, Handler::Failed) => Script::Finish { job: id, succeeded: None },
        };
        let next = self.now + job.lease_ms / RENEWALS_PER_LEASE;
        self.call_script(process, job.shard, script);
        self.schedule(next, Event::Retained(RetainedEvent::Tick { process, job: id }));
    }

    /// Extends a job's lease if it has its record. No reply revives a lease that has ended.
    fn on_job_reply(&mut self, id: u64, sent_at: Duration, has_record: bool) {
        let Some(job) = self.jobs.by_id.get(&id).filter(|job| has_record && self.has_lease(job)) else {
            return self.end_job(id);
        };
        let Job { process, shard, .. } = *job;
        let start = match self.plan.has_mutant(StreamModelMutant::RecordLeaseFromReply) {
            true => self.processes[process].duration(self.now),
            false => sent_at,
        };
        let end = match job.lease {
            Lease::OfMember => job.lease_from(start),
            Lease::Until(end) => end.max(job.lease_from(start)),
        };
        self.jobs.by_id.entry(id).and_modify(|job| job.lease = Lease::Until(end));
        self.finish_drain_if_idle(process, shard);
    }

    fn end_job(&mut self, id: u64) {
        let Some(Job { process, shard, handler, .. }) = self.jobs.by_id.remove(&id) else { return };
        self.log(|_| format!("job {id} of process {process} ends as {handler:?}"));
        self.finish_drain_if_idle(process, shard);
    }

    /// Ends the handler of a retained message. Returns `false` if the message is not retained.
    pub(super) fn finish_job(&mut self, process: usize, shard: u32, message: u64) -> bool {
        let group = self.readers[process].group;
        let found =
            self.running_jobs(group, shard).find(|(_, job)| (job.process, job.message) == (process, message));
        let Some((id, _)) = found else { return false };
        let handler = if self.rng.chance(FAILURE_CHANCE) { Handler::Failed } else { Handler::Succeeded };
        self.jobs.by_id.entry(id).and_modify(|job| job.handler = handler);
        self.log(|_| format!("the handler of job {id} has {handler:?}"));
        if handler == Handler::Succeeded {
            self.order.processed(group, message, self.streams.stamps.get(&message).copied());
        }
        true
    }

    fn running_jobs(&self, group: usize, shard: u32) -> impl Iterator<Item = (u64, &Job)> {
        self.jobs.by_id.iter().map(|(id, job)| (*id, job)).filter(move |(_, job)| {
            (self.readers[job.process].group, job.shard, job.handler) == (group, shard, Handler::Running)
                && self.has_lease(job)
        })
    }

    /// Returns a running job with this key, or with any key if that is `None`.
    ///
    /// Finds none after lost metadata writes, when a shard can have two owners.
    fn protected_job(&self, group: usize, shard: u32, key_hash: Option<u32>) -> Option<u64> {
        let is_protected = |job: &Job| self.losses == 0 && !job.is_record_lost;
        self.running_jobs(group, shard)
            .find(|(_, job)| is_protected(job) && key_hash.is_none_or(|hash| hash == job.key_hash))
            .map(|(id, _)| id)
    }

    /// Checks that a message does not start beside a retained job of its key.
    pub(super) fn check_one_handler(&mut self, process: usize, shard: u32, message: u64) {
        let key_hash = self.streams.key_hashes.get(&message).copied();
        if let Some(job) = self.protected_job(self.readers[process].group, shard, key_hash) {
            self.report_violation(format!(
                "one-handler: process {process} starts message {message} of shard {shard} while job {job} runs"
            ));
        }
    }

    /// Checks that a seek moves no cursor beside a retained job.
    pub(super) fn check_free(&mut self, group: usize, shard: u32) {
        if let Some(job) = self.protected_job(group, shard, None) {
            self.report_violation(format!(
                "seek-when-free: the cursor of shard {shard} moves while job {job} runs"
            ));
        }
    }
}

fn messages_of(records: &RetainedKeys) -> impl Iterator<Item = u64> + '_ {
    records.0.values().flat_map(|record| &record.ids).map(|id| id.milliseconds)
}
