//! Simulated producers, which drive the production state machine.

use std::time::Duration;

use rsc_client::state::{
    Batch, BatchOutcome, ProducerAction, ProducerEvent, ProducerSettings, ProducerState, Submission,
};
use rsc_protocol::routing::ProducerRouting;

use super::plan::StreamModelMutant;
use super::world::{Caller, Event, Op, RedisReply, StreamWorld};
use crate::common::actor::ActorWorld;

#[derive(Debug)]
pub(crate) struct ProducerProcess {
    machine: ProducerState,
    /// The group whose routing the producer uses.
    pub(crate) group: usize,
    /// Set for a producer that never fetches routing.
    static_shard_count: Option<u32>,
    pub(crate) paused_until: i64,
    /// Coordinators are unreachable until this time.
    pub(crate) partitioned_until: i64,
    /// Clock drift in parts per million.
    fast_ppm: i64,
    timer: u64,
    last_publish_id: u64,
}

impl ProducerProcess {
    fn clock(&self, at: i64) -> Duration {
        Duration::from_micros(u64::try_from(at * (1_000_000 + self.fast_ppm) / 1_000).unwrap_or(0))
    }
}

impl StreamWorld {
    pub(crate) fn start_producers(&mut self) {
        let millis = |millis: i64| Duration::from_millis(u64::try_from(millis).unwrap_or(0));
        let settings = ProducerSettings {
            request_timeout: millis(self.params.producer_timeout),
            retry_backoff: millis(self.params.timing.heartbeat / 4),
            max_backoff: millis(self.params.timing.heartbeat),
            assumed_ttl: millis(self.params.routing_ttl),
            publish_timeout: millis(4 * self.params.timing.lease),
            seed: 0,
        };
        let producer_count = if self.params.has_static_producer { 3 } else { 2 };
        for producer in 0..producer_count {
            let static_shard_count = (producer == 2).then(|| {
                let storage = self.groups[0].redis.stored.as_ref();
                storage.map_or(1, |stored| stored.group.shard_count)
            });
            let seed = self.rng.below(usize::MAX) as u64;
            let fast_ppm = if self.rng.chance(0.3) { self.rng.between(0, 2_000) } else { 0 };
            self.producers.push(ProducerProcess {
                machine: ProducerState::new(ProducerSettings { seed, ..settings }),
                group: producer % self.params.groups,
                static_shard_count,
                paused_until: 0,
                partitioned_until: 0,
                fast_ppm,
                timer: 0,
                last_publish_id: 0,
            });
            let at = self.rng.between(1, self.params.timing.heartbeat);
            self.schedule(at, Event::Publish { producer });
            self.schedule(0, Event::ProducerWakes { producer, timer: 0 });
        }
    }

    pub(crate) fn producer_event(&mut self, event: Event) {
        match event {
            Event::Publish { producer } => self.publish(producer),
            Event::PublishOne { producer } => self.publish_one(producer),
            Event::ProducerWakes { producer, timer } if self.producers[producer].timer == timer => {
                self.notify_producer(producer, ProducerEvent::Tick);
            }
            Event::Route { coordinator, producer, request, tag, sent_at } => {
                if self.coordinators[coordinator].alive {
                    self.route(coordinator, producer, request, tag, sent_at);
                } else {
                    self.send_routing(producer, request, None, sent_at);
                }
            }
            Event::Routed { producer, request, routing, sent_at } => {
                let event = match routing {
                    None => ProducerEvent::Failed { request, retry_after: None },
                    Some(None) => ProducerEvent::Unchanged { request },
                    Some(Some(mut routing)) => {
                        if self.plan.has_mutant(StreamModelMutant::ProducerLeaseFromReceipt) {
                            let late = u64::try_from(self.now - sent_at).unwrap_or(0);
                            routing.routing_cache_ttl_ms += late;
                        }
                        let tag = Some(tag_of(&routing));
                        ProducerEvent::Routing { request, routing, etag: tag }
                    }
                };
                self.notify_producer(producer, event);
            }
            Event::SendAdd { producer, publish_ids, shard, before } => {
                let now = self.producers[producer].clock(self.now);
                let is_late = i64::try_from(now.as_micros()).unwrap_or(i64::MAX) >= before;
                if is_late && !self.plan.has_mutant(StreamModelMutant::PublishedAfterLease) {
                    let (unsent, outcome) = (publish_ids, BatchOutcome::Retry);
                    self.notify_producer(producer, ProducerEvent::Replied { shard, unsent, outcome });
                } else {
                    let flight = if self.faults_enabled && self.rng.chance(0.5) {
                        self.params.max_publish_delay
                    } else {
                        5
                    };
                    let arrives = self.now + self.rng.between(0, flight);
                    self.schedule(arrives, Event::Add { producer, publish_ids, shard });
                }
            }
            Event::Add { producer, publish_ids, shard } => self.add(producer, publish_ids, shard),
            Event::Added { producer, shard, unsent, outcome } => {
                self.notify_producer(producer, ProducerEvent::Replied { shard, unsent, outcome });
            }
            _ => {}
        }
    }

    fn publish(&mut self, producer: usize) {
        let is_static = self.producers[producer].static_shard_count.is_some();
        let timing = &self.params.timing;
        // The static producer publishes rarely, so that drains can finish.
        let max = if is_static { 3 * timing.lease } else { timing.heartbeat * 2 / 3 };
        let pause = self.rng.between(10, max);
        self.schedule(self.now + pause, Event::Publish { producer });
        self.publish_one(producer);
    }

    /// Publishes one message with a random key.
    fn publish_one(&mut self, producer: usize) {
        let process = &mut self.producers[producer];
        process.last_publish_id += 1;
        let publish_id = process.last_publish_id;
        match process.static_shard_count {
            None => {
                let key = format!("key-{}", self.rng.below(64)).into_bytes();
                self.notify_producer(
                    producer,
                    ProducerEvent::Publish(vec![Submission { publish_id, key, size: 1 }]),
                );
            }
            Some(0) => {}
            Some(count) => {
                let shard = u32::try_from(self.rng.between(0, i64::from(count))).unwrap_or(0);
                self.schedule(self.now, Event::Add { producer, publish_ids: vec![publish_id], shard });
            }
        }
    }

    fn notify_producer(&mut self, producer: usize, event: ProducerEvent) {
        if self.producers[producer].static_shard_count.is_some() {
            return;
        }
        let now = self.producers[producer].clock(self.now);
        for action in self.producers[producer].machine.handle(now, event) {
            match action {
                ProducerAction::Fetch { request, etag: tag } => {
                    if self.producers[producer].partitioned_until <= self.now && !self.is_lost() {
                        let coordinator = self.rng.below(self.coordinators.len());
                        let (sent_at, arrives) = (self.now, self.now + self.network_delay());
                        self.schedule(arrives, Event::Route { coordinator, producer, request, tag, sent_at });
                    }
                }
                ProducerAction::Send(Batch { publish_ids, shard, valid_until: before, .. }) => {
                    let before = i64::try_from(before.as_micros()).unwrap_or(i64::MAX);
                    // A message may have to wait for a connection.
                    let waits = self.faults_enabled && self.rng.chance(0.2);
                    let delay = self.rng.between(0, if waits { self.params.timing.lease } else { 3 });
                    self.schedule(self.now + delay, Event::SendAdd { producer, publish_ids, shard, before });
                    self.publish_near_lease_end(producer, before);
                }
                ProducerAction::Fail { .. } => self.counts.not_published += 1,
            }
        }
        let process = &mut self.producers[producer];
        process.timer += 1;
        let timer = process.timer;
        let micros = i64::try_from(process.machine.next_wakeup().as_micros()).unwrap_or(i64::MAX / 2_000);
        let at = micros * 1_000 / (1_000_000 + process.fast_ppm) + 1;
        self.schedule(at.max(self.now + 1), Event::ProducerWakes { producer, timer });
    }

    /// Sometimes makes a partitioned producer publish just before its routing expires.
    fn publish_near_lease_end(&mut self, producer: usize, before: i64) {
        let process = &self.producers[producer];
        let ends_at = before * 1_000 / (1_000_000 + process.fast_ppm);
        if process.partitioned_until > ends_at && self.rng.chance(0.1) {
            let at = ends_at - self.rng.between(0, self.params.max_publish_delay / 4);
            self.schedule(at, Event::PublishOne { producer });
        }
    }

    /// Serves routing from metadata read after the request arrived (protocol: "Producer routing").
    fn route(
        &mut self,
        coordinator: usize,
        producer: usize,
        request: u64,
        tag: Option<String>,
        sent_at: i64,
    ) {
        let group = self.producers[producer].group;
        if self.plan.has_mutant(StreamModelMutant::RoutingFromMemory)
            && let Some(cached) = self.coordinators[coordinator].actors[group].inner.cached()
        {
            let routing = Box::new(cached.group.routing(self.params.timing.core.routing_cache_ttl_ms));
            self.send_routing(producer, request, Some(Some(routing)), sent_at);
            return;
        }
        let caller = Caller::Routing { producer, request, tag, sent_at };
        self.send_to_redis(coordinator, caller, Op::Read { group });
    }

    pub(crate) fn respond_with_routing(
        &mut self,
        producer: usize,
        request: u64,
        tag: Option<&str>,
        sent_at: i64,
        reply: RedisReply,
    ) {
        let ttl = self.params.timing.core.routing_cache_ttl_ms;
        let routing = match reply {
            RedisReply::Read(Some(stored)) if !stored.group.provisioning_pending => {
                let routing = stored.group.routing(ttl);
                let is_known = tag == Some(tag_of(&routing).as_str());
                Some((!is_known).then(|| Box::new(routing)))
            }
            _ => None,
        };
        self.send_routing(producer, request, routing, sent_at);
    }

    fn send_routing(
        &mut self,
        producer: usize,
        request: u64,
        routing: Option<Option<Box<ProducerRouting>>>,
        sent_at: i64,
    ) {
        if self.producers[producer].partitioned_until <= self.now && !self.is_lost() {
            let is_slow = self.faults_enabled && self.plan.faults.network() && self.rng.chance(0.3);
            let delay = self.network_delay();
            let delay = if is_slow { self.rng.between(0, self.params.producer_timeout) } else { delay };
            let arrives = self.now + delay;
            self.schedule(arrives, Event::Routed { producer, request, routing, sent_at });
        }
    }

    /// Executes `XADD NOMKSTREAM`.
    fn add(&mut self, producer: usize, mut unsent: Vec<u64>, shard: u32) {
        unsent.retain(|_| {
            let Some(id) = self.streams.add(shard) else { return true };
            self.ledger.added(id, shard, producer, self.now);
            self.log(|_| format!("producer {producer} adds message {id} to shard {shard}"));
            self.check_no_late_publish(producer, shard);
            false
        });
        let mut outcome = if unsent.is_empty() { BatchOutcome::Done } else { BatchOutcome::NoStream };
        let mut arrives = self.now + self.rng.between(0, 5);
        if self.is_lost() {
            (unsent, outcome) = (Vec::new(), BatchOutcome::Failed);
            arrives += self.params.max_publish_delay;
        }
        self.schedule(arrives, Event::Added { producer, shard, unsent, outcome });
    }

    /// Sometimes makes the static producer write to a shard that was just found drained.
    pub(crate) fn write_after_drain_check(&mut self, shard: u32) {
        let writer = self
            .producers
            .iter()
            .position(|producer| producer.static_shard_count.is_some_and(|count| shard < count));
        if let Some(producer) = writer
            && self.faults_enabled
            && self.rng.chance(0.2)
        {
            let at = self.now + self.rng.between(0, 4 * self.params.latency);
            self.schedule(at, Event::Add { producer, publish_ids: vec![0], shard });
        }
    }

    /// Checks that no producer writes to a removed shard once any group has started draining it
    /// (protocol: "Resharding").
    fn check_no_late_publish(&mut self, producer: usize, shard: u32) {
        if self.losses > 0 || self.producers[producer].static_shard_count.is_some() {
            return;
        }
        let late = self.stored().iter().find_map(|stored| {
            let running = stored.group.active_migration()?;
            let drains = running.draining_since.is_some() && !running.state.is_rollback();
            let is_removed = shard >= stored.group.shard_count;
            let is_late = is_removed && (drains || running.retired.contains(shard));
            is_late.then(|| running.resharding_id.clone())
        });
        if let Some(id) = late {
            self.report_violation(format!(
                "published-in-time: producer {producer} adds to shard {shard}, which {id} drains"
            ));
        }
    }
}

fn tag_of(routing: &ProducerRouting) -> String {
    let (version, count, ttl) = (routing.metadata_version, routing.shard_count, routing.routing_cache_ttl_ms);
    format!("{version}-{count}-{ttl}-{}", routing.metadata_token)
}
