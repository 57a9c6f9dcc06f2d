//! The network between clients and coordinators, and the heartbeats that it carries.

use std::sync::Arc;

use rsc_group_core::Command;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};

use super::consumer::ConsumerEvent;
use super::coordinators::Sender;
use super::world::{Event, StreamWorld};
use crate::common::actor::ActorWorld;

impl StreamWorld {
    pub(crate) fn has_bad_network(&self) -> bool {
        self.faults_enabled && self.plan.faults.network()
    }

    pub(crate) fn network_delay(&mut self) -> i64 {
        if !self.has_bad_network() {
            return self.rng.between(1, 20);
        }
        match self.rng.between(0, 20) {
            0..=15 => self.rng.between(1, 30),
            16..=18 => self.rng.between(1, self.params.timing.heartbeat),
            _ => self.rng.between(1, 2 * self.params.timing.lease),
        }
    }

    pub(crate) fn is_lost(&mut self) -> bool {
        self.has_bad_network() && self.rng.chance(0.06)
    }

    pub(super) fn send_heartbeat(&mut self, consumer: usize, request: HeartbeatRequest) {
        if self.process_of(consumer).partitioned_until > self.now || self.is_lost() {
            return;
        }
        let request = Arc::new(request);
        let copies = if self.has_bad_network() && self.rng.chance(0.03) { 2 } else { 1 };
        for _ in 0..copies {
            let sticky =
                self.coordinators.iter().position(|coordinator| self.params.is_sticky && coordinator.alive);
            let coordinator = sticky.unwrap_or_else(|| self.rng.below(self.coordinators.len()));
            let arrives = self.now + self.network_delay();
            self.schedule(arrives, Event::Request { coordinator, consumer, request: Arc::clone(&request) });
        }
    }

    pub(crate) fn receive_heartbeat(
        &mut self,
        coordinator: usize,
        consumer: usize,
        request: Arc<HeartbeatRequest>,
    ) {
        if self.coordinators[coordinator].alive {
            let id = self.actor_id(coordinator, self.consumers[consumer].group);
            let command = Command::Heartbeat {
                path_member_id: request.member_id.clone(),
                request: Arc::clone(&request),
            };
            self.submit(id, Sender::Consumer { consumer, request }, command);
        } else {
            self.respond(consumer, &request.request_id, None);
        }
    }

    pub(crate) fn respond(&mut self, consumer: usize, request_id: &str, response: Option<HeartbeatResponse>) {
        if self.process_of(consumer).partitioned_until > self.now || self.is_lost() {
            return;
        }
        let delay = self.network_delay();
        let request_id = request_id.to_owned();
        let response = response.map(Box::new);
        self.schedule_for(consumer, delay, ConsumerEvent::Response { request_id, response });
    }
}
