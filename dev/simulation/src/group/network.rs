//! The network between consumers and coordinators, and the trace format of its messages.

use std::sync::Arc;

use rsc_group_core::{Command, Decision};
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};

use super::coordinators::{Coordinator, Heartbeat};
use super::world::{Event, World};
use crate::common::actor::ActorWorld;
use crate::common::host::Decided;

/// Processes have wills in the runs whose seed has this remainder modulo 4.
const WILL_SEEDS: u64 = 2;

impl World {
    fn network_delay(&mut self) -> i64 {
        if !self.faults_enabled || !self.plan.faults.network() {
            return self.rng.between(1, 20);
        }
        match self.rng.between(0, 20) {
            0..=13 => self.rng.between(1, 30),
            14..=17 => self.rng.between(1, self.timing.heartbeat),
            _ => self.rng.between(1, 2 * self.timing.lease),
        }
    }

    fn is_lost(&mut self, process: usize) -> bool {
        let partitioned = self.processes[process].partitioned_until > self.now;
        partitioned || (self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.08))
    }

    fn copies(&mut self) -> usize {
        if self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.06) { 2 } else { 1 }
    }

    /// Models the load balancer: random, or sticky to the first running coordinator.
    ///
    /// With mixed leases, each process prefers one coordinator. Otherwise nearly every member would
    /// have the longest lease.
    fn pick_coordinator(&mut self, process: usize) -> usize {
        let any = self.rng.below(self.coordinators.len());
        if !self.is_sticky {
            let own = process % self.coordinators.len();
            let mixes_leases = self.timing.longest_lease > self.timing.lease;
            return if mixes_leases && self.coordinators[own].is_alive() { own } else { any };
        }
        self.coordinators.iter().position(Coordinator::is_alive).unwrap_or(any)
    }

    /// Sends a heartbeat, which may be lost, delayed or duplicated.
    pub(crate) fn send(&mut self, process: usize, request: HeartbeatRequest) {
        self.log(|world| format_request(world, process, &request));
        if self.is_lost(process) {
            self.log(|_| format!("         {} is lost", request.request_id));
            return;
        }
        let heartbeat = Heartbeat { request: Arc::new(request), process, sent_at: self.now };
        for _ in 0..self.copies() {
            let coordinator = self.pick_coordinator(process);
            let arrives = self.now + self.network_delay();
            self.schedule(arrives, Event::Request { coordinator, heartbeat: heartbeat.clone() });
        }
    }

    pub(crate) fn receive_heartbeat(&mut self, coordinator: usize, heartbeat: Heartbeat) {
        let request = Arc::clone(&heartbeat.request);
        if !self.coordinators[coordinator].is_alive() {
            return self.respond(heartbeat.process, &request.request_id, None, self.now);
        }
        let command = Command::Heartbeat { path_member_id: request.member_id.clone(), request };
        self.submit(self.actor_id(coordinator), Some(heartbeat), command);
    }

    /// Reports a crash, unless the process has no will. The report may be lost, delayed or repeated.
    pub(crate) fn send_will(&mut self, process: usize) {
        // The other seeds keep exercising the lease.
        let has_will = self.plan.seed % 4 == WILL_SEEDS && self.processes[process].kind.has_instance();
        if !has_will || self.is_lost(process) {
            return;
        }
        let coordinator = self.pick_coordinator(process);
        let arrives = self.now + self.network_delay();
        self.schedule(arrives, Event::Will { coordinator, process });
        // A coordinator retries for one lease if it cannot tell whether its commit succeeded.
        if self.rng.chance(0.5) {
            let retry = arrives + self.rng.between(1, self.timing.lease);
            self.schedule(retry, Event::Will { coordinator, process });
        }
    }

    pub(crate) fn receive_will(&mut self, coordinator: usize, process: usize) {
        let member_id = self.processes[process].member.to_owned();
        let instance_id = self.processes[process].instance.clone();
        self.log(|_| format!("the will of {member_id} ({instance_id}) reaches coordinator {coordinator}"));
        self.submit(self.actor_id(coordinator), None, Command::ProcessEnded { member_id, instance_id });
    }

    /// Sends a response. `None` stands for an HTTP or connection error.
    pub(crate) fn respond(
        &mut self,
        process: usize,
        request_id: &str,
        response: Option<HeartbeatResponse>,
        decided_at: i64,
    ) {
        if self.is_lost(process) {
            self.log(|_| format!("         the response to {request_id} is lost"));
            return;
        }
        for _ in 0..self.copies() {
            let arrives = self.now + self.network_delay();
            let response = response.clone().map(Box::new);
            let request_id = request_id.to_owned();
            self.schedule(arrives, Event::Response { process, request_id, response, decided_at });
        }
    }
}

fn format_shards(list: impl Iterator<Item = u32>) -> String {
    let texts: Vec<String> = list.map(|shard| shard.to_string()).collect();
    format!("[{}]", texts.join(" "))
}

fn format_request(world: &World, process: usize, request: &HeartbeatRequest) -> String {
    let revoking: Vec<String> = request
        .revoking_shards
        .iter()
        .map(|report| format!("{}:{:?}", report.shard.shard_index, report.state))
        .collect();
    format!(
        "{} ({}) > {} epoch {} v{} {} seq {} owns {} revoking [{}]",
        request.member_id,
        world.processes[process].instance,
        request.request_id,
        request.member_epoch,
        request.metadata_version,
        request.metadata_token.as_deref().unwrap_or("-"),
        request.sequence.map_or("-".to_owned(), |sequence| sequence.to_string()),
        format_shards(request.owned_shards.iter().map(|shard| shard.shard_index)),
        revoking.join(" "),
    )
}

pub(crate) fn format_response(response: &HeartbeatResponse, decided: Option<&Decided>) -> String {
    let was_parked = decided.is_some_and(|decided| decided.decision.long_poll_responses.contains(response));
    format!(
        "         {} < {:?} epoch {} v{} {} assigned {} pending {} {}{}",
        response.response_to,
        response.status,
        response.member_epoch,
        response.metadata_version,
        response.metadata_token,
        format_shards(response.assignment.assigned_shards.iter().map(|shard| shard.shard_index)),
        format_shards(response.assignment.pending_shards.iter().map(|shard| shard.shard_index)),
        if response.reason.is_empty() { &response.member_id } else { &response.reason },
        if was_parked { " (long poll)" } else { "" },
    )
}

pub(crate) fn format_commit(coordinator: usize, Decision { group, transitions, .. }: &Decision) -> String {
    format!(
        "coordinator {coordinator} commits r{} v{} {transitions:?}",
        group.store_revision, group.metadata_version
    )
}
