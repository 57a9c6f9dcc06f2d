//! Simulated producers, which drive the production state machine.

use std::ops::Range;
use std::time::Duration;

use rsc_client::state::{Batch, ProducerAction, ProducerEvent, ProducerSettings, ProducerState, Submission};
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::routing::ProducerRouting;

use super::plan::StreamModelMutant;
use super::world::{Caller, Event, Op, RedisReply, RoutingReply, StreamWorld};

/// The number of partition keys.
const KEYS: usize = 24;
/// The key of the message that keeps failing.
pub(crate) const BLOCKED_KEY: usize = 0;
/// More keys that fail for as long as that message does. Only large runs publish them.
pub(crate) const MORE_BLOCKED_KEYS: Range<usize> = KEYS..KEYS + 300;
/// The first producers, which publish throughout a run.
pub(crate) const MAIN_PRODUCERS: usize = 2;
const MAX_PRODUCERS: usize = 10;

pub(crate) fn partition_key(key: usize) -> Vec<u8> {
    format!("key-{key}").into_bytes()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProducerKind {
    /// Follows the rules for key order.
    Ordered,
    /// Follows the routing, but knows no epochs.
    Plain,
    /// Never fetches routing, and uses this shard count.
    Static(u32),
}

#[derive(Debug)]
pub(crate) struct ProducerProcess {
    machine: ProducerState,
    /// The group whose routing the producer uses.
    pub(crate) group: usize,
    kind: ProducerKind,
    pub(crate) paused_until: i64,
    /// Coordinators are unreachable until this time.
    pub(crate) partitioned_until: i64,
    /// Clock drift in parts per million.
    fast_ppm: i64,
    timer: u64,
    /// The epoch of the last confirmed batch.
    pub(crate) last_epoch: Option<u64>,
}

impl ProducerProcess {
    pub(crate) fn static_shard_count(&self) -> Option<u32> {
        if let ProducerKind::Static(count) = self.kind { Some(count) } else { None }
    }

    /// Returns the layout with which the producer appends `batch`, or `None` if it uses plain `XADD`.
    pub(crate) fn layout_of(&self, batch: &Batch) -> Option<ShardLayout> {
        (self.kind == ProducerKind::Ordered).then_some(batch.layout)
    }

    pub(crate) fn clock(&self, at: i64) -> Duration {
        Duration::from_micros(u64::try_from(at * (1_000_000 + self.fast_ppm) / 1_000).unwrap_or(0))
    }
}

impl StreamWorld {
    pub(crate) fn start_producers(&mut self) {
        let count = self.groups[0].redis.stored.as_ref().map_or(1, |stored| stored.group.shard_count);
        let plain = self.params.has_plain_producer.then_some(ProducerKind::Plain);
        let fixed = self.params.has_static_producer.then_some(ProducerKind::Static(count));
        for kind in [self.main_producer_kind(); MAIN_PRODUCERS].into_iter().chain(plain).chain(fixed) {
            let producer = self.start_producer(kind);
            let at = self.rng.between(1, self.params.timing.heartbeat);
            self.schedule(at, Event::Publish { producer });
        }
        if self.plan.is_large() {
            for key in std::iter::once(BLOCKED_KEY).chain(MORE_BLOCKED_KEYS) {
                self.schedule(1, Event::PublishOne { producer: 0, key });
            }
        }
    }

    /// Returns whether a message has one of [`MORE_BLOCKED_KEYS`], and these have not recovered yet.
    pub(crate) fn fails_with_blocked_key(&self, id: u64) -> bool {
        let key = self.order.key_of(id);
        self.failing_message.is_some() && key.is_some_and(|key| MORE_BLOCKED_KEYS.contains(&key))
    }

    fn main_producer_kind(&self) -> ProducerKind {
        if self.params.has_only_plain_producers { ProducerKind::Plain } else { ProducerKind::Ordered }
    }

    /// Starts a producer that publishes a few messages, and thus gets a new layout before the others.
    pub(crate) fn start_early_adopter(&mut self) {
        if self.faults_enabled && self.producers.len() < MAX_PRODUCERS {
            let producer = self.start_producer(self.main_producer_kind());
            for _ in 0..6 {
                let at = self.now + self.rng.between(0, 300);
                let key = self.rng.below(KEYS);
                self.schedule(at, Event::PublishOne { producer, key });
            }
        }
    }

    fn start_producer(&mut self, kind: ProducerKind) -> usize {
        let millis = |millis: i64| Duration::from_millis(u64::try_from(millis).unwrap_or(0));
        let settings = ProducerSettings {
            request_timeout: millis(self.params.producer_timeout),
            retry_backoff: millis(self.params.timing.heartbeat / 4),
            max_backoff: millis(self.params.timing.heartbeat),
            assumed_ttl: millis(self.params.routing_ttl),
            publish_timeout: millis(4 * self.params.timing.lease),
            seed: self.rng.below(usize::MAX) as u64,
        };
        let producer = self.producers.len();
        let fast_ppm = if self.rng.chance(0.3) { self.rng.between(0, 2_000) } else { 0 };
        self.producers.push(ProducerProcess {
            machine: ProducerState::new(settings),
            group: producer % self.params.groups,
            kind,
            paused_until: 0,
            partitioned_until: 0,
            fast_ppm,
            timer: 0,
            last_epoch: None,
        });
        self.schedule(self.now, Event::ProducerWakes { producer, timer: 0 });
        producer
    }

    pub(crate) fn producer_event(&mut self, event: Event) {
        match event {
            Event::Publish { producer } => self.publish(producer),
            Event::PublishOne { producer, key } => self.publish_one(producer, key),
            Event::ProducerWakes { producer, timer } if self.producers[producer].timer == timer => {
                self.notify_producer(producer, ProducerEvent::Tick);
            }
            Event::Route { coordinator, producer, request, tag, sent_at } => {
                if self.coordinators[coordinator].alive {
                    self.route(coordinator, producer, request, tag, sent_at);
                } else {
                    self.send_routing(producer, request, RoutingReply::Failed, sent_at);
                }
            }
            Event::Routed { producer, request, reply, sent_at } => {
                let event = match reply {
                    RoutingReply::Failed => ProducerEvent::Failed { request, retry_after: None },
                    RoutingReply::Unchanged => ProducerEvent::Unchanged { request },
                    RoutingReply::Changed(mut routing) => {
                        if self.plan.has_mutant(StreamModelMutant::ProducerLeaseFromReceipt) {
                            let late = u64::try_from(self.now - sent_at).unwrap_or(0);
                            routing.routing_cache_ttl_ms += late;
                        }
                        let tag = Some(tag_of(&routing));
                        if self.producers[producer].kind == ProducerKind::Plain {
                            // The state machine then follows only the count, and raises no fences.
                            routing.layout = ShardLayout::initial(routing.shard_count);
                        }
                        routing.fenced |= self.plan.has_mutant(StreamModelMutant::PreviousFenceNotRaised);
                        ProducerEvent::Routing { request, routing, etag: tag }
                    }
                };
                self.notify_producer(producer, event);
            }
            Event::SendBatch { producer, batch } => self.send_batch(producer, batch),
            Event::Append { producer, batch, is_awaited } => self.append(producer, batch, is_awaited),
            Event::Appended { producer, batch, outcome } => self.on_batch_reply(producer, batch, outcome),
            _ => {}
        }
    }

    fn publish(&mut self, producer: usize) {
        let is_static = self.producers[producer].static_shard_count().is_some();
        let timing = &self.params.timing;
        // The static producer publishes rarely, so that drains can finish.
        let max = if is_static { 3 * timing.lease } else { timing.heartbeat * 2 / 3 };
        let pause = self.rng.between(10, max);
        self.schedule(self.now + pause, Event::Publish { producer });
        let is_blocked_key = self.params.blocked_from.is_some() && self.rng.chance(0.2);
        let key = if is_blocked_key { BLOCKED_KEY } else { self.rng.below(KEYS) };
        self.publish_one(producer, key);
    }

    fn publish_one(&mut self, producer: usize, key: usize) {
        match self.producers[producer].static_shard_count() {
            None => {
                let publish_id = self.order.submitted(producer, key);
                self.log(|_| format!("producer {producer} submits #{publish_id} with key {key}"));
                self.submit_message(producer, publish_id, key);
            }
            Some(0) => {}
            Some(count) => {
                let shard = u32::try_from(self.rng.between(0, i64::from(count))).unwrap_or(0);
                self.schedule_static_append(self.now, producer, shard);
            }
        }
    }

    pub(crate) fn submit_message(&mut self, producer: usize, publish_id: u64, key: usize) {
        let message = Submission { publish_id, key: partition_key(key), size: 1 };
        self.notify_producer(producer, ProducerEvent::Publish(vec![message]));
    }

    pub(crate) fn notify_producer(&mut self, producer: usize, event: ProducerEvent) {
        if self.producers[producer].static_shard_count().is_some() {
            return;
        }
        let now = self.producers[producer].clock(self.now);
        for action in self.producers[producer].machine.handle(now, event) {
            match action {
                ProducerAction::Fetch { request, etag: tag } => {
                    if self.producers[producer].partitioned_until <= self.now && !self.is_lost() {
                        let coordinator = self
                            .partitioned_coordinator()
                            .unwrap_or_else(|| self.rng.below(self.coordinators.len()));
                        let sent_at = self.now;
                        let arrives = self.now + self.network_delay();
                        self.schedule(arrives, Event::Route { coordinator, producer, request, tag, sent_at });
                    }
                }
                ProducerAction::Send(batch) => {
                    // A batch may have to wait for a connection. It delays all later ones of its shard.
                    let waits = self.faults_enabled && self.rng.chance(self.params.lease_fault(0.05, 0.1));
                    let delay = self.rng.between(0, if waits { self.params.timing.lease } else { 3 });
                    self.publish_near_lease_end(producer, batch.valid_until);
                    self.schedule(self.now + delay, Event::SendBatch { producer, batch });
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
    fn publish_near_lease_end(&mut self, producer: usize, valid_until: Duration) {
        let process = &self.producers[producer];
        let before = i64::try_from(valid_until.as_micros()).unwrap_or(i64::MAX / 2_000);
        let ends_at = before * 1_000 / (1_000_000 + process.fast_ppm);
        if process.partitioned_until > ends_at && self.rng.chance(self.params.lease_fault(0.1, 0.6)) {
            let at = ends_at - self.rng.between(0, self.params.max_publish_delay / 4);
            let key = self.rng.below(KEYS);
            self.schedule(at, Event::PublishOne { producer, key });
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
            self.send_routing(producer, request, RoutingReply::Changed(routing), sent_at);
            return;
        }
        let caller = Caller::Routing { producer, request, tag, sent_at };
        self.send_to_redis(coordinator, caller, Op::ReadRouting { group });
    }

    pub(crate) fn respond_with_routing(
        &mut self,
        producer: usize,
        request: u64,
        tag: Option<&str>,
        sent_at: i64,
        reply: RedisReply,
    ) {
        let reply = match reply {
            RedisReply::Routing(Some(routing)) if tag == Some(tag_of(&routing).as_str()) => {
                RoutingReply::Unchanged
            }
            RedisReply::Routing(Some(routing)) => RoutingReply::Changed(routing),
            _ => RoutingReply::Failed,
        };
        self.send_routing(producer, request, reply, sent_at);
    }

    fn send_routing(&mut self, producer: usize, request: u64, reply: RoutingReply, sent_at: i64) {
        if self.producers[producer].partitioned_until <= self.now && !self.is_lost() {
            let is_slow = self.faults_enabled
                && self.plan.faults.network()
                && self.rng.chance(self.params.lease_fault(0.3, 0.5));
            let delay = self.network_delay();
            let delay = if is_slow { self.rng.between(0, self.params.producer_timeout) } else { delay };
            let arrives = self.now + delay;
            self.schedule(arrives, Event::Routed { producer, request, reply, sent_at });
        }
    }
}

fn tag_of(routing: &ProducerRouting) -> String {
    let version = routing.metadata_version;
    let count = routing.shard_count;
    let ttl = routing.routing_cache_ttl_ms;
    format!("{version}-{count}-{ttl}-{}-{:?}-{}", routing.metadata_token, routing.layout, routing.fenced)
}
