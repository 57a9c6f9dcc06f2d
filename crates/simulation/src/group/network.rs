//! The network between consumers and coordinators, and the trace format of its messages.

use std::rc::Rc;

use rsc_core::Reply;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status};

use super::coordinator::{Job, PendingCommit};
use super::world::{Event, World};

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
    fn pick_coordinator(&mut self) -> usize {
        let any = self.rng.below(self.coordinators.len());
        if !self.is_sticky {
            return any;
        }
        self.coordinators.iter().position(|coordinator| coordinator.alive).unwrap_or(any)
    }

    /// Sends a heartbeat, which may be lost, delayed or duplicated.
    pub(crate) fn send(&mut self, process: usize, request: HeartbeatRequest) {
        self.log(|world| format_request(world, process, &request));
        if self.is_lost(process) {
            self.log(|_| format!("         {} is lost", request.request_id));
            return;
        }
        let request = Rc::new(request);
        for _ in 0..self.copies() {
            let coordinator = self.pick_coordinator();
            let arrives = self.now + self.network_delay();
            let request = Rc::clone(&request);
            let sent_at = self.now;
            self.schedule(arrives, Event::Request { coordinator, process, request, sent_at });
        }
    }

    pub(crate) fn receive_heartbeat(
        &mut self,
        coordinator: usize,
        process: usize,
        request: Rc<HeartbeatRequest>,
        sent_at: i64,
    ) {
        if !self.coordinators[coordinator].alive {
            self.respond(process, &request.request_id, None, self.now);
            return;
        }
        self.coordinators[coordinator].queue.push_back(Job { request, process, sent_at });
        if self.coordinators[coordinator].txn.is_none() {
            self.start_txn(coordinator);
        }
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

    pub(crate) fn reject(&mut self, jobs: Vec<Job>, reason: &str) {
        for job in jobs {
            let response =
                rsc_core::response_without_group(&job.request, Status::Retry, reason, &self.timing.core);
            self.respond(job.process, &job.request.request_id, Some(response), self.now);
        }
    }

    pub(crate) fn send_reply(&mut self, pending: &PendingCommit, job: &Job, reply: &Reply) {
        self.log(|_| format_reply(job, reply));
        let response = match reply {
            Reply::Heartbeat(response) => Some((**response).clone()),
            Reply::Rejected { .. } | Reply::Evicted(_) | Reply::Done => None,
        };
        self.respond(job.process, &job.request.request_id, response, pending.decided_at);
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

fn format_reply(job: &Job, reply: &Reply) -> String {
    let Reply::Heartbeat(response) = reply else { return format!("         {reply:?}") };
    format!(
        "         {} < {:?} epoch {} v{} {} assigned {} pending {} {}",
        response.response_to,
        response.status,
        response.member_epoch,
        response.metadata_version,
        response.metadata_token,
        format_shards(response.assignment.assigned_shards.iter().map(|shard| shard.shard_index)),
        format_shards(response.assignment.pending_shards.iter().map(|shard| shard.shard_index)),
        if response.reason.is_empty() { &job.request.member_id } else { &response.reason },
    )
}

pub(crate) fn format_commit(pending: &PendingCommit) -> String {
    let group = &pending.decision.group;
    let transitions: Vec<String> =
        pending.decision.transitions.iter().map(|one| format!("{one:?}")).collect();
    format!("committed r{} v{} {}", group.store_revision, group.metadata_version, transitions.join(", "))
}
