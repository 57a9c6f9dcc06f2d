//! Simulated consumers, which read, process and acknowledge the messages of their shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_client::state::{Admission, Watermarks};
use rsc_core::Command;
use rsc_protocol::ordering::HeldKey;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};

use super::coordinators::Sender;
use super::plan::StreamModelMutant;
use super::retained::{Reserved, Session};
use super::world::{Event, MEMBERS, StreamWorld};
use crate::common::actor::ActorWorld;
use crate::common::consumer::{ClientKind, Effect, Process};
use crate::common::legacy_client::ClientMutants;

/// Maximum in-flight messages per shard.
const MAX_IN_FLIGHT: usize = 4;
/// Maximum in-flight messages of all shards.
const MAX_BUFFERED: usize = 8;
/// Maximum processing time per message for a healthy consumer.
const NORMAL_PROCESSING_MS: i64 = 300;

/// The message processing state of a consumer process.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) group: usize,
    /// Unacknowledged message IDs by shard.
    pub(crate) in_flight: BTreeMap<u32, BTreeSet<u64>>,
    /// The messages in flight whose handler has ended.
    pub(super) acknowledging: BTreeSet<u64>,
    pub(super) draining: BTreeSet<u32>,
    /// By shard. Empty unless the run retains keys.
    pub(super) sessions: BTreeMap<u32, Session>,
    /// The consumer option, in milliseconds.
    pub(super) handoff_wait: Option<i64>,
    /// Until then, its calls for the records of retained keys are lost.
    pub(super) offline_until: i64,
    max_processing_ms: i64,
    /// The held keys of the last response, which only a mutant has yet to adopt.
    late_held_keys: Vec<HeldKey>,
}

/// The result of going through a shard's messages in ID order.
#[derive(Default)]
struct Selection {
    /// The messages that can start.
    ids: Vec<u64>,
    /// The keys that have a failing or held message, behind which their other messages wait.
    parked_keys: BTreeSet<Option<usize>>,
    is_shard_waiting: bool,
}

impl StreamWorld {
    pub(crate) fn network_delay(&mut self) -> i64 {
        if !self.faults_enabled || !self.plan.faults.network() {
            return self.rng.between(1, 20);
        }
        match self.rng.between(0, 20) {
            0..=15 => self.rng.between(1, 30),
            16..=18 => self.rng.between(1, self.params.timing.heartbeat),
            _ => self.rng.between(1, 2 * self.params.timing.lease),
        }
    }

    pub(crate) fn is_lost(&mut self) -> bool {
        self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.06)
    }

    pub(crate) fn reader_event(&mut self, event: Event) {
        match event {
            Event::StartMember { group, member } => self.start_member(group, member),
            Event::Response { process, request_id, mut response } if self.is_running(process) => {
                if self.plan.has_mutant(StreamModelMutant::EpochAdoptedFirst)
                    && let Some(by_key) =
                        response.as_mut().and_then(|response| response.key_watermark.as_mut())
                {
                    std::mem::swap(&mut by_key.held_keys, &mut self.readers[process].late_held_keys);
                }
                let effects = self.processes[process].on_response(self.now, &request_id, response.as_deref());
                self.apply_effects(process, effects);
            }
            Event::Wake { process, timer }
                if self.is_running(process) && self.processes[process].timer == timer =>
            {
                let effects = self.processes[process].on_timer(self.now);
                self.apply_effects(process, effects);
            }
            Event::Drained { process, shard } if self.is_running(process) => {
                let effects = self.processes[process].drained(self.now, shard);
                self.apply_effects(process, effects);
            }
            Event::Poll { process } if self.is_running(process) => self.poll(process),
            Event::Processed { process, shard, id } => {
                let was_job = self.finish_job(process, shard, id);
                if !was_job && self.is_running(process) {
                    self.process(process, shard, id);
                }
            }
            Event::Acknowledge { process, shard, id } => self.acknowledge(process, shard, id),
            _ => {}
        }
    }

    fn is_running(&self, process: usize) -> bool {
        !self.processes[process].is_stopped()
    }

    fn start_member(&mut self, group: usize, member: usize) {
        let number = self.processes.len();
        let wall_ahead = self.rng.between(-60_000, 60_000);
        let fast_ppm = if self.rng.chance(0.3) { self.rng.between(-50, 5_000) } else { 0 };
        let mutants = ClientMutants::default();
        let at = self.now;
        let timing = &self.params.timing;
        let mut process = Process::new(
            MEMBERS[member],
            ClientKind::Full,
            number,
            at,
            wall_ahead,
            fast_ppm,
            timing,
            mutants,
        );
        process.never_drains = self.faults_enabled && self.rng.chance(0.05);
        let max_processing_ms =
            if self.rng.chance(0.2) { self.params.timing.rebalance / 2 } else { NORMAL_PROCESSING_MS };
        self.log(|world| format!("process {number} of {}/{} starts", world.name(group), MEMBERS[member]));
        let handoff_wait = (self.plan.retains_keys() && self.rng.chance(0.85))
            .then(|| self.rng.between(0, self.params.timing.heartbeat / 2));
        self.processes.push(process);
        self.readers.push(Reader {
            group,
            in_flight: BTreeMap::new(),
            acknowledging: BTreeSet::new(),
            draining: BTreeSet::new(),
            sessions: BTreeMap::new(),
            handoff_wait,
            offline_until: 0,
            max_processing_ms,
            late_held_keys: Vec::new(),
        });
        let effects = self.processes[number].on_timer(self.now);
        self.apply_effects(number, effects);
        self.schedule(self.now + 1, Event::Poll { process: number });
    }

    /// Applies a process's effects and resets its timer.
    pub(crate) fn apply_effects(&mut self, process: usize, effects: Vec<Effect>) {
        self.drop_abandoned(process);
        let mut has_started = false;
        for effect in effects {
            match effect {
                Effect::Send(request) => self.send(process, *request),
                Effect::Drain(shard) => {
                    self.readers[process].draining.insert(shard);
                    self.log(|_| format!("process {process} drains shard {shard}"));
                    self.schedule_handoff(process, shard);
                    self.finish_drain_if_idle(process, shard);
                }
                Effect::Started(shard) => {
                    has_started = true;
                    self.start_session(process, shard);
                    self.readers[process].draining.remove(&shard);
                    self.log(|_| format!("process {process} reads shard {shard}"));
                }
            }
        }
        if has_started {
            self.check_single_reader(process);
        }
        let state = &mut self.processes[process];
        if let Some(at) = state.wakes_at() {
            state.timer += 1;
            let timer = state.timer;
            self.schedule(at, Event::Wake { process, timer });
        }
    }

    /// Drops in-flight work on shards lost to lease expiry or fencing.
    pub(super) fn drop_abandoned(&mut self, process: usize) {
        let active = self.processes[process].active_shards(self.now);
        let is_active = |shard: &u32| active.iter().any(|(index, _)| index == shard);
        let reader = &mut self.readers[process];
        reader.in_flight.retain(|shard, _| is_active(shard));
        reader.draining.retain(is_active);
    }

    pub(super) fn finish_drain_if_idle(&mut self, process: usize, shard: u32) {
        let reader = &self.readers[process];
        let is_done = reader.in_flight.get(&shard).is_none_or(BTreeSet::is_empty)
            && !self.jobs.is_storing(process, shard);
        if reader.draining.contains(&shard) && is_done && !self.processes[process].never_drains {
            self.readers[process].draining.remove(&shard);
            self.schedule(self.now, Event::Drained { process, shard });
        }
    }

    /// Claims pending messages, then reads new ones.
    fn poll(&mut self, process: usize) {
        let group = self.readers[process].group;
        let max_processing_ms =
            if self.faults_enabled { self.readers[process].max_processing_ms } else { NORMAL_PROCESSING_MS };
        let mut shards = self.processes[process].active_shards(self.now);
        let first = self.rng.below(shards.len());
        shards.rotate_left(first);
        for (shard, is_reading) in shards {
            let Some(mut reserved) = self.reserved(process, shard) else { continue };
            let in_flight = &self.readers[process].in_flight;
            let local = in_flight.get(&shard);
            let buffered = in_flight.values().map(BTreeSet::len).sum::<usize>();
            let capacity = (MAX_IN_FLIGHT - local.map_or(0, BTreeSet::len)).min(MAX_BUFFERED - buffered);
            if !is_reading || capacity == 0 {
                continue;
            }
            let is_buffered = self.plan.has_mutant(StreamModelMutant::WaitingMessagesBuffered);
            let watermarks = if is_buffered { Watermarks::default() } else { self.watermarks(process) };
            let mut selection = Selection::default();
            reserved.ids.extend(local.into_iter().flatten());
            let claimed =
                self.streams.claim(shard, group, process, Some(&reserved.ids), self.params.drops_dangling);
            self.select(&mut selection, shard, &claimed, &watermarks, &reserved);
            if !selection.is_shard_waiting && selection.ids.len() < capacity {
                let read = self.streams.read(shard, group, process, capacity - selection.ids.len());
                self.select(&mut selection, shard, &read, &watermarks, &reserved);
            }
            let mut ids = selection.ids;
            ids.truncate(capacity);
            for id in ids {
                self.readers[process].in_flight.entry(shard).or_default().insert(id);
                self.check_one_handler(process, shard, id);
                let delay = self.long_job_ms().unwrap_or_else(|| self.rng.between(1, max_processing_ms));
                self.schedule(self.now + delay, Event::Processed { process, shard, id });
            }
        }
        let delay = self.rng.between(50, self.params.timing.heartbeat / 2);
        self.schedule(self.now + delay, Event::Poll { process });
    }

    /// Adds those of `ids` that can start. The others stay pending in Redis.
    fn select(
        &self,
        selection: &mut Selection,
        shard: u32,
        ids: &[u64],
        watermarks: &Watermarks,
        reserved: &Reserved,
    ) {
        for id in ids {
            let key = self.order.key_of(*id);
            let admission =
                match (self.streams.admit(shard, *id, watermarks), self.streams.key_hashes.get(id)) {
                    (_, None) if !reserved.key_hashes.is_empty() => Admission::ShardWaits,
                    (Admission::Start, Some(hash)) if reserved.key_hashes.contains(hash) => {
                        Admission::KeyHeld
                    }
                    (admission, _) => admission,
                };
            if admission == Admission::ShardWaits {
                selection.is_shard_waiting = true;
                return;
            }
            if admission == Admission::KeyHeld || self.failing_message == Some(*id) {
                selection.parked_keys.insert(key);
            }
            if !selection.parked_keys.contains(&key) {
                selection.ids.push(*id);
            }
        }
    }

    /// Returns the watermarks that the process follows.
    fn watermarks(&self, process: usize) -> Watermarks {
        let is_ignored = self.params.plain_group == Some(self.readers[process].group)
            || self.plan.has_mutant(StreamModelMutant::WatermarkIgnored);
        if is_ignored { Watermarks::default() } else { self.processes[process].watermarks() }
    }

    /// Finishes a message, unless an earlier one of its key and shard is still in flight.
    fn process(&mut self, process: usize, shard: u32, id: u64) {
        self.drop_abandoned(process);
        let Reader { group, in_flight, .. } = &self.readers[process];
        let Some(ids) = in_flight.get(&shard).filter(|ids| ids.contains(&id)) else { return };
        let waits = self.plan.has_mutant(StreamModelMutant::WaitingMessagesBuffered)
            && self.streams.admit(shard, id, &self.watermarks(process)) != Admission::Start;
        if waits || ids.range(..id).any(|other| self.order.key_of(*other) == self.order.key_of(id)) {
            let delay = self.rng.between(1, NORMAL_PROCESSING_MS);
            return self.schedule(self.now + delay, Event::Processed { process, shard, id });
        }
        let group = *group;
        self.log(|world| format!("process {process} of {} processes message {id}", world.name(group)));
        self.order.processed(group, id, self.streams.stamps.get(&id).copied());
        self.readers[process].acknowledging.insert(id);
        let delay = self.rng.between(0, 4);
        self.schedule(self.now + delay, Event::Acknowledge { process, shard, id });
    }

    fn acknowledge(&mut self, process: usize, shard: u32, id: u64) {
        let group = self.readers[process].group;
        self.streams.ack(shard, group, id);
        self.ledger.acknowledged(id, group);
        self.readers[process].acknowledging.remove(&id);
        if self.is_running(process) {
            if let Some(ids) = self.readers[process].in_flight.get_mut(&shard) {
                ids.remove(&id);
            }
            self.finish_drain_if_idle(process, shard);
        }
    }

    fn send(&mut self, process: usize, request: HeartbeatRequest) {
        if self.processes[process].partitioned_until > self.now || self.is_lost() {
            return;
        }
        let request = Arc::new(request);
        let copies =
            if self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.03) { 2 } else { 1 };
        for _ in 0..copies {
            let sticky =
                self.coordinators.iter().position(|coordinator| self.params.is_sticky && coordinator.alive);
            let coordinator = sticky.unwrap_or_else(|| self.rng.below(self.coordinators.len()));
            let arrives = self.now + self.network_delay();
            self.schedule(arrives, Event::Request { coordinator, process, request: Arc::clone(&request) });
        }
    }

    pub(crate) fn receive_heartbeat(
        &mut self,
        coordinator: usize,
        process: usize,
        request: Arc<HeartbeatRequest>,
    ) {
        if self.coordinators[coordinator].alive {
            let id = self.actor_id(coordinator, self.readers[process].group);
            let command = Command::Heartbeat {
                path_member_id: request.member_id.clone(),
                request: Arc::clone(&request),
            };
            self.submit(id, Sender::Consumer { process, request }, command);
        } else {
            self.respond(process, &request.request_id, None);
        }
    }

    pub(crate) fn respond(&mut self, process: usize, request_id: &str, response: Option<HeartbeatResponse>) {
        if self.processes[process].partitioned_until > self.now || self.is_lost() {
            return;
        }
        let arrives = self.now + self.network_delay();
        let request_id = request_id.to_owned();
        let response = response.map(Box::new);
        self.schedule(arrives, Event::Response { process, request_id, response });
    }

    /// Checks that no other process of the group uses this process's shards.
    ///
    /// Skipped after lost writes; the simulation in [`crate::group`] covers that case.
    fn check_single_reader(&mut self, process: usize) {
        if self.losses > 0 {
            return;
        }
        let group = self.readers[process].group;
        let shards = self.processes[process].active_shards(self.now);
        for other in 0..self.processes.len() {
            if other == process || self.readers[other].group != group {
                continue;
            }
            let other_shards = self.processes[other].active_shards(self.now);
            let shared =
                shards.iter().find(|(shard, _)| other_shards.iter().any(|(index, _)| index == shard));
            if let Some((shard, _)) = shared {
                self.report_violation(format!(
                    "one-reader: shard {shard} of {} is read by processes {process} and {other}",
                    self.name(group)
                ));
            }
        }
    }
}
