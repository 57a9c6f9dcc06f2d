//! Starts, suspends and stops consumers, and crashes their processes.

use std::collections::BTreeMap;

use rsc_consumer_core::{self as core, ConsumerCore, Event};

use super::handlers::Workers;
use super::membership::{Command, Member, Suspension};
use super::{Consumer, ConsumerEvent, Process};
use crate::common::clock::{Clock, millis, to_millis};
use crate::common::redis::EPOCH;
use crate::stream::world::{self, StreamWorld, member_id};

impl StreamWorld {
    pub(crate) fn start_consumer(&mut self, group: usize, member_index: usize) {
        let consumer = self.consumers.len();
        let process = self.process_for_new_consumer();
        let options = self.random_options(group, member_index);
        self.log(|world| {
            let member = format!("{}/{}", world.name(group), member_id(member_index));
            format!("consumer {consumer} of {member} starts in process {process} with {options:?}")
        });
        let instance_id = format!("i{consumer}");
        let wall_ahead = self.rng.between(-60_000, 60_000);
        let first_sequence = (1_000_000 + self.now + wall_ahead).unsigned_abs();
        let clock_origin = millis(EPOCH + self.processes[process].clock.started_at + wall_ahead);
        let concurrency = options.core.concurrency;
        self.consumers.push(Consumer {
            process,
            group,
            member_index,
            core: ConsumerCore::new(options.core.clone(), &mut self.processes[process].shared),
            options,
            member: Member::new(instance_id.clone(), first_sequence, clock_origin),
            sessions: BTreeMap::new(),
            removed_sessions: BTreeMap::new(),
            calls: BTreeMap::new(),
            workers: Workers::default(),
            requests: BTreeMap::new(),
            timer: 0,
            has_stopped: false,
        });
        self.tell_core(consumer, Event::Started { instance_id: &instance_id });
        self.command(consumer, Command::Rejoin);
        (0..concurrency).for_each(|_| self.start_worker(consumer));
    }

    /// Starts a process, or sometimes returns one that has had only one consumer.
    fn process_for_new_consumer(&mut self) -> usize {
        let is_single =
            |process: &usize| self.consumers.iter().filter(|other| other.process == *process).count() == 1;
        let shared = self.members().map(|(_, consumer)| consumer.process).filter(is_single).last();
        if let Some(process) = shared.filter(|_| self.faults_enabled && self.rng.chance(0.25)) {
            return process;
        }
        let fast_ppm = if self.rng.chance(0.3) { self.rng.between(-50, 5_000) } else { 0 };
        self.processes.push(Process {
            shared: core::Process::default(),
            clock: Clock { started_at: self.now, fast_ppm },
            is_alive: true,
            paused_until: 0,
            partitioned_until: 0,
            offline_until: 0,
        });
        self.processes.len() - 1
    }

    pub(super) fn deploy(&mut self, consumer: usize) {
        if self.faults_enabled
            && (!self.start_missing_member(self.consumers[consumer].group) || self.rng.chance(0.3))
        {
            self.begin_stop(consumer);
        }
    }

    pub(crate) fn begin_stop(&mut self, consumer: usize) {
        if self.consumers[consumer].core.is_closed() {
            return;
        }
        self.log(|_| format!("consumer {consumer} begins to stop"));
        self.tell_core(consumer, Event::StopRequested);
        self.wake_all_workers(consumer);
        self.command(consumer, Command::Leave);
        let limit =
            to_millis(self.consumers[consumer].options.core.drain_timeout()) + self.params.timing.lease;
        self.schedule_for(consumer, limit, ConsumerEvent::StopTimesOut);
    }

    /// Ends whatever work is left. The process exits once all of its consumers have stopped.
    pub(super) fn finish_stop(&mut self, consumer: usize) {
        if std::mem::replace(&mut self.consumers[consumer].has_stopped, true) {
            return;
        }
        self.log(|_| format!("consumer {consumer} has stopped"));
        self.tell_core(consumer, Event::Aborted);
        self.wake_all_workers(consumer);
        let process = self.consumers[consumer].process;
        if self.consumers.iter().all(|other| other.process != process || other.has_stopped) {
            self.end_process(process);
        }
    }

    /// Every second process has wills. The records of the others have to expire.
    fn end_process(&mut self, process: usize) {
        self.processes[process].is_alive = false;
        for consumer in 0..self.consumers.len() {
            if self.consumers[consumer].process == process && process.is_multiple_of(2) {
                self.schedule(self.now + self.params.latency, world::Event::Will { consumer });
            }
        }
    }

    /// Frees only retained keys. The simulation in [`crate::group`] covers what a will does to shards.
    pub(crate) fn execute_will(&mut self, consumer: usize) {
        let group = self.consumers[consumer].group;
        let shards: Vec<u32> = self.streams.keys.keys().copied().collect();
        for shard in shards {
            let records = self.streams.poll_records(shard, group, &[]);
            let left =
                records.left_by(|instance_id| instance_id == self.consumers[consumer].member.instance_id);
            if !left.is_empty() {
                self.log(|_| format!("the will of consumer {consumer} removes {left:?} from shard {shard}"));
                self.streams.poll_records(shard, group, &left);
            }
        }
    }

    /// Keeps the consumer out of its group for `length`.
    pub(crate) fn suspend_consumer(&mut self, consumer: usize, length: i64) {
        let suspension =
            if self.rng.chance(0.5) { Suspension::CancelsHandlers } else { Suspension::DrainsHandlers };
        self.log(|_| format!("consumer {consumer} is suspended for {length}: {suspension:?}"));
        self.consumers[consumer].member.suspension = Some(suspension);
        if suspension == Suspension::CancelsHandlers {
            self.consumers[consumer].sessions.values_mut().for_each(|session| session.was_suspended = true);
            self.tell_core(consumer, Event::Suspended);
        }
        self.command(consumer, Command::Leave);
        self.schedule_for(consumer, length, ConsumerEvent::SuspensionEnds);
    }

    pub(super) fn resume_consumer(&mut self, consumer: usize) {
        self.consumers[consumer].member.suspension = None;
        self.command(consumer, Command::Rejoin);
    }

    /// Ends the process of `consumer` at once. While faults last, its members often start again.
    pub(crate) fn crash_process(&mut self, consumer: usize) {
        let process = self.consumers[consumer].process;
        self.log(|_| format!("process {process} crashes"));
        let members = self.members().filter(|(_, member)| member.process == process);
        let members: Vec<_> = members.map(|(_, member)| (member.group, member.member_index)).collect();
        self.end_process(process);
        for (group, member) in members {
            if self.faults_enabled && self.rng.chance(0.6) {
                let at = self.now + self.rng.between(0, self.params.timing.lease);
                self.schedule(at, world::Event::StartMember { group, member });
            }
        }
    }
}
