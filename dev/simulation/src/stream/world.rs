//! The state and event loop of the stream world.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use rsc_client::state::{Batch, BatchOutcome};
use rsc_group_core::resize::{DrainCheck, next_epoch};
use rsc_group_core::{KeyOrder, Migration, ScanReply, ScanRequest, ShardFence, ShardSet};
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, HeartbeatRequest, MetadataVersion};

use super::consumer::{Arrival, Consumer, ConsumerEvent, Process};
use super::coordinators::Coordinator;
use super::handling::Handling;
use super::key_status::StatusCheck;
use super::ledger::Ledger;
use super::order::OrderCheck;
use super::plan::{Parameters, StreamModelMutant, StreamPlan};
use super::producers::ProducerProcess;
use super::streams::{DrainCheckRules, Streams};
use crate::common::actor::{ActorEvent, ActorId, ActorWorld};
use crate::common::queue::EventQueue;
use crate::common::redis::{Redis, Snapshot};
use crate::common::rng::Rng;

/// The stream's groups. The last one is created during the run.
pub(crate) const GROUPS: [&str; 3] = ["billing", "audit", "search"];
/// The IDs of each group's first members.
const MEMBERS: [&str; 3] = ["a", "b", "c"];
/// The number of members in the first group of a large run.
const MANY_MEMBERS: usize = 100;
/// The highest shard count that an operator requests.
pub(crate) const MAX_SHARDS: u32 = 7;
/// More events than this within one millisecond mean that something loops without waiting.
const MAX_SIMULTANEOUS_EVENTS: usize = 20_000;

pub(crate) fn member_id(index: usize) -> String {
    MEMBERS.get(index).map_or_else(|| format!("m{index}"), |id| (*id).to_owned())
}

/// One group's state in Redis.
#[derive(Debug)]
pub(crate) struct GroupStorage {
    pub(crate) key: GroupKey,
    pub(crate) redis: Redis,
    /// When each entry of `redis.history` was replaced.
    pub(crate) replaced_at: Vec<i64>,
    /// Whether the group is in the index.
    pub(crate) exists: bool,
    /// Whether provisioning has finished, so that members can join.
    pub(crate) is_admitted: bool,
    /// The state to restore while the key is missing.
    pub(crate) restored_with: Option<Rc<Snapshot>>,
}

/// The sender of a Redis operation, other than a group actor.
#[derive(Clone, Debug)]
pub(crate) enum Caller {
    Driver,
    /// A task of this group's actor.
    Task {
        group: usize,
    },
    /// A producer's request for routing.
    Routing {
        producer: usize,
        request: u64,
        tag: Option<String>,
        sent_at: i64,
    },
}

/// An atomic Redis operation. `Lock`, `Renew` and `Unlock` act on the stream mutex.
#[derive(Debug)]
pub(crate) enum Op {
    Read {
        group: usize,
    },
    Lock {
        token: String,
    },
    Renew {
        token: String,
    },
    Unlock {
        token: String,
    },
    Create {
        group: usize,
        count: u32,
        ordering: KeyOrder,
        migration: Option<Box<Migration>>,
    },
    /// Reads the routing state of all groups. Fails if that of `group` is missing.
    ReadRouting {
        group: usize,
    },
    /// Raises and reads a shard fence, and finds the oldest unacknowledged message of `group`.
    Fence {
        shard: u32,
        layout: ShardLayout,
        group: Option<usize>,
    },
    /// Reads shard fences without raising them.
    ReadFences(ShardSet),
    Scan {
        shard: u32,
        group: usize,
        request: ScanRequest,
    },
    /// Runs only if Redis time is earlier than `before`.
    MoveCursor {
        group: usize,
        shard: u32,
        cursor: u64,
        before: i64,
    },
    PollRetained {
        group: usize,
        shard: u32,
        expired: Vec<ExpiredRecord>,
    },
    Provision {
        group: usize,
        shard: u32,
    },
    CheckDrained {
        shard: u32,
        coordinated: Vec<(usize, String)>,
    },
    /// Runs only if Redis time is earlier than `before`, when the stream mutex may expire.
    Delete {
        shard: u32,
        coordinated: Vec<(usize, String)>,
        before: i64,
    },
}

#[derive(Debug)]
pub(crate) enum RedisReply {
    Read(Option<Rc<Snapshot>>),
    StreamLocked(bool),
    DrainCheck(u32, DrainCheck),
    Routing(Option<Box<ProducerRouting>>),
    Fence(u32, ShardFence),
    Fences(BTreeMap<u32, ShardFence>),
    Scan(u32, ScanRequest, ScanReply),
    Retained(u32, RetainedKeys),
    /// The operation missed its deadline.
    TooLate,
    Done,
}

/// A coordinator's response to a producer's request for routing.
#[derive(Debug)]
pub(crate) enum RoutingReply {
    Failed,
    /// The producer's cached routing is current.
    Unchanged,
    Changed(Box<ProducerRouting>),
}

#[derive(Debug)]
pub(crate) enum Event {
    RedisRequest { caller: Caller, coordinator: usize, generation: u64, rpc: u64, op: Op },
    RedisReply { caller: Caller, coordinator: usize, generation: u64, rpc: u64, now: i64, reply: RedisReply },
    TimedOut { caller: Caller, coordinator: usize, generation: u64, rpc: u64 },
    Actor(ActorId, ActorEvent),
    Request { coordinator: usize, consumer: usize, request: Arc<HeartbeatRequest> },
    Drive { coordinator: usize, generation: u64, timer: u64 },
    RunTasks { coordinator: usize, generation: u64 },
    Consumer(usize, ConsumerEvent),
    Arrival(Arrival),
    Publish { producer: usize },
    PublishOne { producer: usize, key: usize },
    ProducerWakes { producer: usize, timer: u64 },
    Route { coordinator: usize, producer: usize, request: u64, tag: Option<String>, sent_at: i64 },
    Routed { producer: usize, request: u64, reply: RoutingReply, sent_at: i64 },
    SendBatch { producer: usize, batch: Batch },
    Append { producer: usize, batch: Batch, is_awaited: bool },
    Appended { producer: usize, batch: Batch, outcome: BatchOutcome },
    StartCoordinator { coordinator: usize },
    StartMember { group: usize, member: usize },
    Will { consumer: usize },
    Restore { group: usize },
    Disrupt,
    Failover,
    Operate,
    CreateGroup,
    ScaleOut,
}

pub(crate) struct StreamWorld {
    pub(crate) plan: StreamPlan,
    pub(crate) params: Parameters,
    pub(crate) rng: Rng,
    /// Simulated time in milliseconds.
    pub(crate) now: i64,
    events: EventQueue<Event>,
    /// Indexed like [`GROUPS`].
    pub(crate) groups: Vec<GroupStorage>,
    pub(crate) streams: Streams,
    pub(crate) ledger: Ledger,
    pub(crate) order: OrderCheck,
    /// Every layout that was ever committed, by epoch.
    pub(crate) layouts: BTreeMap<u64, ShardLayout>,
    /// Every state of key order that was ever committed, by group, metadata version and token.
    pub(crate) orderings: BTreeMap<(usize, MetadataVersion, String), KeyOrder>,
    /// The stream mutex: token and expiry.
    pub(crate) lock: Option<(String, i64)>,
    pub(crate) coordinators: Vec<Coordinator>,
    /// The processes of all consumers, including those that have ended.
    pub(crate) processes: Vec<Process>,
    pub(crate) consumers: Vec<Consumer>,
    pub(crate) handling: Handling,
    pub(crate) statuses: StatusCheck,
    pub(crate) producers: Vec<ProducerProcess>,
    /// When migrations were first activated.
    pub(crate) activated_at: BTreeMap<String, i64>,
    /// Shards whose deletion was lost from every group's metadata.
    pub(crate) lost_deletions: Vec<u32>,
    /// The groups and the deadline of each shard's last deletion, of which a copy may still be on its way.
    pub(crate) deletions: BTreeMap<u32, (Vec<(usize, String)>, i64)>,
    /// The (shard, group) pairs whose Redis consumer group was destroyed.
    pub(crate) destroyed: Vec<(u32, usize)>,
    /// The message that fails in every group, until the other keys have finished.
    pub(crate) failing_message: Option<u64>,
    /// The message that crashes the process of its handler.
    pub(crate) poison_message: Option<u64>,
    /// Number of times Redis lost metadata writes.
    pub(crate) losses: usize,
    pub(crate) faults_enabled: bool,
    /// The first invariant violation.
    pub(crate) violation: Option<String>,
    /// `None` unless tracing is enabled.
    pub(crate) trace: Option<Vec<String>>,
    pub(crate) counts: super::run::Counters,
    pub(crate) generations: u64,
    pub(crate) rpc_count: u64,
}

impl StreamWorld {
    #[must_use]
    pub(crate) fn new(plan: StreamPlan, with_trace: bool) -> Self {
        let mut rng = plan.rng();
        let params = Parameters::random(&mut rng, &plan);
        let mut world = StreamWorld {
            plan,
            params,
            rng,
            now: 0,
            events: EventQueue::new(),
            groups: Vec::new(),
            streams: Streams::default(),
            ledger: Ledger::default(),
            order: OrderCheck::default(),
            layouts: BTreeMap::new(),
            orderings: BTreeMap::new(),
            lock: None,
            coordinators: Vec::new(),
            processes: Vec::new(),
            consumers: Vec::new(),
            handling: Handling::default(),
            statuses: StatusCheck::default(),
            producers: Vec::new(),
            activated_at: BTreeMap::new(),
            lost_deletions: Vec::new(),
            deletions: BTreeMap::new(),
            destroyed: Vec::new(),
            failing_message: None,
            poison_message: None,
            losses: 0,
            faults_enabled: true,
            violation: None,
            trace: with_trace.then(Vec::new),
            counts: super::run::Counters::default(),
            generations: 0,
            rpc_count: 0,
        };
        world.create_groups();
        world.populate();
        world
    }

    fn create_groups(&mut self) {
        for name in GROUPS {
            #[expect(clippy::expect_used, reason = "constant names")]
            let key = GroupKey::new("orders", name).expect("the names are valid");
            self.groups.push(GroupStorage {
                key,
                redis: Redis::default(),
                replaced_at: Vec::new(),
                exists: false,
                is_admitted: false,
                restored_with: None,
            });
        }
        let count = u32::try_from(self.rng.between(1, 5)).unwrap_or(1);
        let epoch = next_epoch(&[], &BTreeMap::new(), self.groups[0].redis.timestamp(0));
        let layout = ShardLayout { epoch, shard_count: count, previous_shard_count: count };
        let ordering = match self.params.is_adopted {
            true => KeyOrder::adopted(count, true),
            false => KeyOrder::starting_at(layout),
        };
        for group in 0..self.params.groups {
            self.create_group(group, count, ordering.clone(), None);
            (0..count).for_each(|shard| self.streams.create_group(shard, group));
            self.groups[group].redis.finish_provisioning(&self.params.timing.core);
            self.admit(group);
        }
    }

    /// Stores a new group's metadata, with provisioning still pending.
    pub(crate) fn create_group(
        &mut self,
        group: usize,
        count: u32,
        ordering: KeyOrder,
        migration: Option<Migration>,
    ) {
        let storage = &mut self.groups[group];
        storage.redis.create(self.now, &storage.key, count, ordering, migration, &self.params.timing.core);
        storage.exists = true;
    }

    /// Marks a group as provisioned. It must read every message published from now on.
    pub(crate) fn admit(&mut self, group: usize) {
        let Some(stored) = self.groups[group].redis.stored.clone() else { return };
        self.groups[group].is_admitted = true;
        self.ledger.add_group(group, &stored.group.read_set().to_set(), &self.streams);
        if self.params.plain_group == Some(group) {
            self.order.disable(group);
        }
        self.order.restart(group);
    }

    /// Returns the number of member IDs that a group's consumers use.
    pub(crate) fn max_members(&self, group: usize) -> usize {
        if self.plan.is_large() && group == 0 { MANY_MEMBERS } else { MEMBERS.len() }
    }

    fn populate(&mut self) {
        for index in 0..2 + self.rng.below(2) {
            self.coordinators.push(Coordinator::default());
            self.start_coordinator(index);
        }
        for group in 0..self.params.groups {
            let limit = self.max_members(group);
            let members = if limit == MANY_MEMBERS { limit } else { self.rng.below(limit + 1) };
            for member in 0..members {
                let at = self.rng.between(0, self.params.timing.heartbeat);
                self.schedule(at, Event::StartMember { group, member });
            }
        }
        self.start_producers();
        let first = self.rng.between(0, self.params.timing.lease);
        self.schedule(first, Event::Disrupt);
        let first = self.rng.between(self.params.timing.heartbeat, self.params.timing.lease);
        self.schedule(first, Event::Operate);
    }

    pub(crate) fn schedule(&mut self, at: i64, event: Event) {
        self.events.push(at.max(self.now), event);
    }

    /// Adds a line to the trace.
    pub(crate) fn log(&mut self, line: impl FnOnce(&Self) -> String) {
        if self.trace.is_some() {
            let line = format!("{:8} {}", self.now, line(self));
            if let Some(trace) = &mut self.trace {
                trace.push(line);
            }
        }
    }

    pub(crate) fn drain_check_rules(&self) -> DrainCheckRules {
        DrainCheckRules {
            requires_all_groups: !self.plan.has_mutant(StreamModelMutant::MissingGroupIsDone),
            by_lag: self.plan.has_mutant(StreamModelMutant::LagInsteadOfRange),
            counts_dangling: self.plan.has_mutant(StreamModelMutant::DanglingEntriesCounted),
        }
    }

    /// Cancels scheduled member starts, operator requests, faults and publishing.
    pub(crate) fn cancel_starts(&mut self) {
        self.events.retain(|event| {
            !matches!(
                event,
                Event::StartMember { .. } | Event::Operate | Event::Disrupt | Event::Publish { .. }
            )
        });
    }

    /// Processes all events before `until`, stopping at the first violation.
    pub(crate) fn run_until(&mut self, until: i64) {
        let mut simultaneous = 0;
        while self.violation.is_none()
            && let Some((at, event)) = self.events.pop_before(until)
        {
            simultaneous = if at == self.now { simultaneous + 1 } else { 0 };
            if simultaneous > MAX_SIMULTANEOUS_EVENTS {
                self.report_violation(format!("time-passes: a loop keeps scheduling {event:?}"));
            }
            self.now = at;
            self.check_key_statuses();
            match self.resume_time(&event) {
                Some(later) => self.schedule(later, event),
                None => self.dispatch(event),
            }
        }
    }

    /// If the event's target is paused, returns when it resumes.
    fn resume_time(&self, event: &Event) -> Option<i64> {
        let paused_until = match event {
            Event::Consumer(consumer, _) => self.process_of(*consumer).paused_until,
            Event::RedisReply { coordinator, .. }
            | Event::TimedOut { coordinator, .. }
            | Event::Request { coordinator, .. }
            | Event::Drive { coordinator, .. }
            | Event::RunTasks { coordinator, .. }
            | Event::Route { coordinator, .. } => self.coordinators[*coordinator].paused_until,
            Event::Actor(id, event) if event.is_local() => self.coordinators[id.coordinator].paused_until,
            Event::Publish { producer }
            | Event::PublishOne { producer, .. }
            | Event::ProducerWakes { producer, .. }
            | Event::Routed { producer, .. }
            | Event::SendBatch { producer, .. }
            | Event::Appended { producer, .. } => self.producers[*producer].paused_until,
            _ => 0,
        };
        (paused_until > self.now).then_some(paused_until)
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::RedisRequest { coordinator, .. }
            | Event::Actor(ActorId { coordinator, .. }, ActorEvent::Execute(_))
                if self.is_partitioned(coordinator) => {}
            Event::Actor(id, ActorEvent::Poll) if self.is_partitioned(id.coordinator) => {
                self.schedule_actor(self.now + self.params.tick, id, ActorEvent::Poll);
            }
            Event::RedisRequest { caller, coordinator, generation, rpc, op } => {
                let reply = self.execute(op);
                let now = self.groups[0].redis.time(self.now);
                if let Some(delay) = self.reply_delay() {
                    self.schedule(
                        self.now + delay,
                        Event::RedisReply { caller, coordinator, generation, rpc, now, reply },
                    );
                }
            }
            Event::RedisReply { coordinator, generation, .. }
            | Event::TimedOut { coordinator, generation, .. }
            | Event::Drive { coordinator, generation, .. }
            | Event::RunTasks { coordinator, generation }
                if self.coordinators[coordinator].generation != generation => {}
            Event::RedisReply { caller: Caller::Driver, coordinator, rpc, now, reply, .. } => {
                self.on_driver_reply(coordinator, rpc, now, reply);
            }
            Event::TimedOut { caller: Caller::Driver, coordinator, rpc, .. } => {
                self.on_driver_timeout(coordinator, rpc);
            }
            Event::RedisReply {
                caller: Caller::Routing { producer, request, tag, sent_at }, reply, ..
            } => self.respond_with_routing(producer, request, tag.as_deref(), sent_at, reply),
            Event::TimedOut { caller: Caller::Routing { .. }, .. } => {}
            Event::RedisReply { caller: Caller::Task { group }, coordinator, rpc, reply, .. } => {
                self.on_task_reply(coordinator, group, rpc, Some(reply));
            }
            Event::TimedOut { caller: Caller::Task { group }, coordinator, rpc, .. } => {
                self.on_task_reply(coordinator, group, rpc, None);
            }
            Event::RunTasks { coordinator, .. } => self.run_tasks(coordinator),
            Event::Actor(id, event) => self.handle_actor_event(id, event),
            Event::Drive { coordinator, timer, .. } => self.drive(coordinator, timer),
            Event::Request { coordinator, consumer, request } => {
                self.receive_heartbeat(coordinator, consumer, request)
            }
            Event::StartCoordinator { coordinator } => self.start_coordinator(coordinator),
            Event::Restore { group } => self.restore(group),
            Event::StartMember { group, member } => self.start_consumer(group, member),
            Event::Will { consumer } => self.execute_will(consumer),
            Event::Consumer(consumer, event) => self.consumer_event(consumer, event),
            Event::Arrival(arrival) => self.on_arrival(arrival),
            Event::Disrupt => self.disrupt(),
            Event::Failover => self.fail_over(),
            Event::Operate => self.operate(),
            Event::CreateGroup => self.request_group(),
            Event::ScaleOut => self.scale_out(),
            Event::Publish { .. }
            | Event::PublishOne { .. }
            | Event::ProducerWakes { .. }
            | Event::Route { .. }
            | Event::Routed { .. }
            | Event::SendBatch { .. }
            | Event::Append { .. }
            | Event::Appended { .. } => self.producer_event(event),
        }
    }
}
