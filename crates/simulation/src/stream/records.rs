//! A model of the scripts for the records of retained keys, and of a consumer's connection to them
//! (protocol: "Retained keys").
//!
//! A failover that undoes an unconfirmed call is the same as a lost request, because no client acts on
//! an unconfirmed reply.

use std::time::Duration;

use rsc_protocol::retained::{ExpiredRecord, RetainedKey, RetainedKeys};

use super::plan::StreamModelMutant;
use super::retained::RetainedEvent;
use super::world::{Event, StreamWorld};

/// The probability that a process loses its connection to Redis just after a call that finds records.
const OUTAGE_CHANCE: f64 = 0.15;

/// One run of a script.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) process: usize,
    pub(crate) shard: u32,
    /// The time on the process's clock.
    pub(crate) sent_at: Duration,
    pub(crate) script: Script,
}

#[derive(Debug)]
pub(crate) enum Script {
    /// Adds the job's record, if `session` still has the shard's fence.
    Store {
        job: u64,
        session: u64,
        record: RetainedKey,
    },
    Renew {
        job: u64,
        stamp: String,
    },
    /// Removes the job's record, and acknowledges its message if it has succeeded.
    Finish {
        job: u64,
        succeeded: Option<u64>,
    },
    Poll {
        session: u64,
        expired: Vec<ExpiredRecord>,
    },
}

impl StreamWorld {
    pub(super) fn call_script(&mut self, process: usize, shard: u32, script: Script) {
        if self.faults_enabled && (self.readers[process].offline_until > self.now || self.is_lost()) {
            return;
        }
        let call = Call { process, shard, sent_at: self.processes[process].duration(self.now), script };
        let arrives = self.now + self.network_delay();
        self.schedule(arrives, Event::Retained(RetainedEvent::Call(call)));
    }

    /// Runs a script, and replies with the remaining records. Nothing is sent if the group is missing.
    pub(super) fn run_script(&mut self, call: Call) {
        let group = self.readers[call.process].group;
        if !self.streams.has_group(call.shard, group) {
            return;
        }
        let records = self.apply_script(group, call.shard, &call.script);
        let mut delay = self.network_delay();
        // A run cuts off either new or old owners, because an outage of one hides a mistake of the other.
        let is_target = matches!(call.script, Script::Poll { .. }) == self.plan.seed.is_multiple_of(2);
        let may_fail = self.faults_enabled && self.plan.faults.network() && is_target && !records.is_empty();
        if may_fail && self.rng.chance(OUTAGE_CHANCE) {
            let lease = self.params.timing.lease;
            delay = self.rng.between(1, lease / 2);
            self.readers[call.process].offline_until = self.now + self.rng.between(lease / 2, 2 * lease);
            self.log(|_| format!("process {} cannot reach the records", call.process));
        }
        if !self.is_lost() {
            self.schedule(self.now + delay, Event::Retained(RetainedEvent::Reply(call, records)));
        }
    }

    fn apply_script(&mut self, group: usize, shard: u32, script: &Script) -> RetainedKeys {
        let Some(stream) = self.streams.keys.get_mut(&shard) else { return RetainedKeys::default() };
        let records = &mut stream.retained.entry(group).or_default().0;
        let mut expired: &[ExpiredRecord] = &[];
        match script {
            Script::Store { job, session, record } => {
                if stream.owners.get(&group) == Some(session) {
                    records.insert(job.to_string(), record.clone());
                }
            }
            Script::Renew { job, stamp } => {
                if let Some(record) = records.get_mut(&job.to_string()) {
                    record.stamp.clone_from(stamp);
                }
            }
            Script::Finish { job, succeeded } => {
                if records.remove(&job.to_string()).is_some()
                    && let Some(id) = *succeeded
                {
                    self.streams.ack(shard, group, id);
                    self.ledger.acknowledged(id, group);
                    self.counts.retained_acks += 1;
                }
            }
            Script::Poll { expired: seen, .. } => expired = seen,
        }
        self.poll_records(group, shard, expired)
    }

    /// Runs `poll_retained.lua`.
    pub(super) fn poll_records(
        &mut self,
        group: usize,
        shard: u32,
        expired: &[ExpiredRecord],
    ) -> RetainedKeys {
        let stored = self.streams.keys.get_mut(&shard).and_then(|stream| stream.retained.get_mut(&group));
        let Some(records) = stored else { return RetainedKeys::default() };
        let ignores_stamp = self.plan.has_mutant(StreamModelMutant::ExpiryIgnoresStamp);
        for ExpiredRecord { record_id, stamp } in expired {
            if records.0.get(record_id).is_some_and(|record| record.stamp == *stamp || ignores_stamp) {
                records.0.remove(record_id);
                self.counts.expired_records += 1;
            }
        }
        records.clone()
    }
}
