//! The state and event loop of the group world.

use std::rc::Rc;

use rsc_group_core::KeyOrder;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{GroupKey, HeartbeatResponse};

use super::coordinators::{Coordinator, Heartbeat};
use super::plan::{ClientMix, ModelMutant, Mutant, Plan};
use super::single_reader::{AllowedOverlap, ClockJump, Grant, WriteLoss};
use crate::common::actor::{ActorEvent, ActorId, ActorWorld, TxnCounts};
use crate::common::consumer::{ClientKind, Effect, Process};
use crate::common::legacy_client::ClientMutants;
use crate::common::plan::Timing;
use crate::common::queue::EventQueue;
use crate::common::redis::{Redis, Snapshot};
use crate::common::rng::Rng;

pub(crate) const MEMBERS: [&str; 4] = ["a", "b", "c", "d"];
pub(crate) const SHARDS: u32 = 4;

#[derive(Debug)]
pub(crate) enum Event {
    /// A heartbeat reaches a coordinator.
    Request { coordinator: usize, heartbeat: Heartbeat },
    /// A response reaches a process. `None` means that the request failed.
    Response { process: usize, request_id: String, response: Option<Box<HeartbeatResponse>>, decided_at: i64 },
    /// A coordinator notices that the connection with a crashed process's will has ended.
    Will { coordinator: usize, process: usize },
    /// A process's timer fires.
    Wake { process: usize, timer: u64 },
    /// A process finishes its in-flight work on a shard.
    Drained { process: usize, shard: u32 },
    /// A step of a group actor or of one of its Redis calls.
    Actor(ActorId, ActorEvent),
    /// A coordinator restarts after a crash.
    StartCoordinator { coordinator: usize },
    /// A consumer process starts.
    StartProcess { member: usize, kind: ClientKind },
    /// The next fault is injected.
    Disrupt,
    /// The lost metadata key is restored.
    Restore { snapshot: Rc<Snapshot> },
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) timing: Timing,
    pub(crate) rng: Rng,
    /// Simulated time in milliseconds.
    pub(crate) now: i64,
    events: EventQueue<Event>,
    pub(crate) key: GroupKey,
    pub(crate) redis: Redis,
    pub(crate) coordinators: Vec<Coordinator>,
    /// All consumer processes, including stopped ones.
    pub(crate) processes: Vec<Process>,
    pub(crate) losses: Vec<WriteLoss>,
    pub(crate) jumps: Vec<ClockJump>,
    /// The member and processing time of each undetectably stale heartbeat.
    pub(crate) stale_heartbeats: Vec<(&'static str, i64)>,
    pub(crate) grants: Vec<Grant>,
    /// Allowed overlaps that are still ongoing.
    pub(crate) allowed_overlaps: Vec<AllowedOverlap>,
    pub(crate) allowed_overlap_count: u64,
    /// Whether all heartbeats go to the first running coordinator.
    pub(crate) is_sticky: bool,
    /// Off in some runs, because the grace period after a loss hides the effects of clock jumps.
    pub(crate) loses_writes: bool,
    /// Off in most runs, because a damaged lease field disables the storage checks.
    pub(crate) damages_leases: bool,
    pub(crate) faults_enabled: bool,
    /// The first invariant violation.
    pub(crate) violation: Option<String>,
    /// `None` unless tracing is enabled.
    pub(crate) trace: Option<Vec<String>>,
    pub(crate) txns: TxnCounts,
    pub(crate) generations: u64,
}

impl World {
    #[must_use]
    pub(crate) fn new(plan: Plan, with_trace: bool) -> Self {
        let mut rng = Rng::new(plan.seed);
        let mut plan = plan;
        if plan.mix == ClientMix::All {
            plan.mix = rng
                .weighted(&[(3, ClientMix::Modern), (3, ClientMix::Old), (4, ClientMix::Mixed)])
                .unwrap_or(ClientMix::Mixed);
        }
        let mut timing = Timing::random(&mut rng);
        timing.configure_partial_writes(plan.seed);
        if plan.faults.rollback() && rng.chance(0.25) {
            timing.mix_leases(rng.between(2, 4));
        }
        let loses_writes = plan.faults.rollback() && rng.chance(0.75);
        let damages_leases = plan.faults.rollback() && rng.chance(0.25);
        #[expect(clippy::expect_used, reason = "constant names")]
        let key = GroupKey::new("orders", "billing").expect("the names are valid");
        let mut world = World {
            plan,
            timing,
            rng,
            now: 0,
            events: EventQueue::new(),
            key,
            redis: Redis::default(),
            coordinators: Vec::new(),
            processes: Vec::new(),
            losses: Vec::new(),
            jumps: Vec::new(),
            stale_heartbeats: Vec::new(),
            grants: Vec::new(),
            allowed_overlaps: Vec::new(),
            allowed_overlap_count: 0,
            is_sticky: false,
            loses_writes,
            damages_leases,
            faults_enabled: true,
            violation: None,
            trace: with_trace.then(Vec::new),
            txns: TxnCounts::default(),
            generations: 0,
        };
        if let Some(Mutant::Script(mutant)) = plan.mutant {
            world.redis.mutant = Some(mutant);
        }
        let ordering = KeyOrder::starting_at(ShardLayout::initial(SHARDS));
        world.redis.create(0, &world.key, SHARDS, ordering, None, &world.timing.core);
        world.redis.finish_provisioning(&world.timing.core);
        world.populate();
        world
    }

    fn populate(&mut self) {
        self.is_sticky = self.rng.chance(0.3);
        let coordinators = usize::try_from(self.rng.between(2, 4)).unwrap_or(2);
        for index in 0..coordinators {
            self.coordinators.push(Coordinator::default());
            self.start_coordinator(index);
        }
        for member in 0..3 {
            let at = self.rng.between(0, self.timing.heartbeat);
            let kind = self.random_kind();
            self.schedule(at, Event::StartProcess { member, kind });
        }
        let first = self.rng.between(self.timing.heartbeat, 3 * self.timing.heartbeat);
        self.schedule(first, Event::Disrupt);
    }

    pub(crate) fn random_kind(&mut self) -> ClientKind {
        let weights: &[(u32, ClientKind)] = match self.plan.mix {
            ClientMix::Modern => &[(4, ClientKind::Full), (1, ClientKind::NoSequence)],
            ClientMix::Old => &[(3, ClientKind::Old), (1, ClientKind::Bare)],
            ClientMix::Mixed | ClientMix::All => &[
                (8, ClientKind::Full),
                (3, ClientKind::NoSequence),
                (3, ClientKind::Bare),
                (5, ClientKind::Old),
                (1, ClientKind::Broken),
            ],
        };
        self.rng.weighted(weights).unwrap_or(ClientKind::Full)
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

    pub(crate) fn cancel_starts(&mut self) {
        self.events.retain(|event| !matches!(event, Event::StartProcess { .. }));
    }

    /// Processes all events before `until`, stopping at the first violation.
    pub(crate) fn run_until(&mut self, until: i64) {
        while self.violation.is_none()
            && let Some((at, event)) = self.events.pop_before(until)
        {
            self.now = at;
            self.check_overlap_deadlines();
            match self.resume_time(&event) {
                Some(later) => self.schedule(later, event),
                None => self.dispatch(event),
            }
        }
    }

    /// If the event's target is paused, returns when it resumes.
    fn resume_time(&self, event: &Event) -> Option<i64> {
        let paused_until = match event {
            Event::Response { process, .. }
            | Event::Wake { process, .. }
            | Event::Drained { process, .. } => self.processes[*process].paused_until,
            Event::Request { coordinator, .. } | Event::Will { coordinator, .. } => {
                self.coordinators[*coordinator].paused_until
            }
            Event::Actor(id, event) if event.is_local() => self.coordinators[id.coordinator].paused_until,
            _ => 0,
        };
        (paused_until > self.now).then_some(paused_until)
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Request { coordinator, heartbeat } => self.receive_heartbeat(coordinator, heartbeat),
            Event::Response { process, request_id, response, decided_at } => {
                if !self.processes[process].is_stopped() {
                    let effects =
                        self.processes[process].on_response(self.now, &request_id, response.as_deref());
                    self.apply_effects_decided_at(process, effects, decided_at);
                }
            }
            Event::Will { coordinator, process } => self.receive_will(coordinator, process),
            Event::Wake { process, timer } => {
                if self.processes[process].timer == timer && !self.processes[process].is_stopped() {
                    let effects = self.processes[process].on_timer(self.now);
                    self.apply_effects(process, effects);
                }
            }
            Event::Drained { process, shard } => {
                if !self.processes[process].is_stopped() {
                    let effects = self.processes[process].drained(self.now, shard);
                    self.apply_effects(process, effects);
                }
            }
            Event::StartProcess { member, kind } => self.start_process(member, kind),
            Event::StartCoordinator { coordinator } => self.start_coordinator(coordinator),
            Event::Disrupt => self.disrupt(),
            Event::Restore { snapshot } => self.restore(snapshot),
            Event::Actor(id, event) => self.handle_actor_event(id, event),
        }
    }

    fn start_process(&mut self, member: usize, kind: ClientKind) {
        let number = self.processes.len();
        let wall_ahead = self.rng.between(-60_000, 60_000);
        // The protocol's guarantees do not cover clocks that run much slower.
        let fast_ppm = if self.rng.chance(0.3) { self.rng.between(-50, 5_000) } else { 0 };
        let mutants = ClientMutants {
            lease_from_receipt: self.plan.has_mutant(ModelMutant::LeaseFromReceipt),
            ignores_lease_end: self.plan.has_mutant(ModelMutant::OldClientIgnoresLeaseEnd),
        };
        let mut process = Process::new(
            MEMBERS[member],
            kind,
            number,
            self.now,
            wall_ahead,
            fast_ppm,
            &self.timing,
            mutants,
        );
        process.never_drains = self.faults_enabled && self.rng.chance(0.1);
        self.log(|_| format!("process {number} of {} starts, {kind:?}", MEMBERS[member]));
        self.processes.push(process);
        let effects = self.processes[number].on_timer(self.now);
        self.apply_effects(number, effects);
    }

    /// Applies a process's effects and resets its timer.
    pub(crate) fn apply_effects(&mut self, process: usize, effects: Vec<Effect>) {
        self.apply_effects_decided_at(process, effects, self.now);
    }

    fn apply_effects_decided_at(&mut self, process: usize, effects: Vec<Effect>, decided_at: i64) {
        let mut has_started = false;
        for effect in effects {
            match effect {
                Effect::Send(request) => self.send(process, *request),
                Effect::Drain(shard) => {
                    let delay = self.drain_time(process);
                    self.schedule(self.now + delay, Event::Drained { process, shard });
                }
                Effect::Started(shard) => {
                    has_started = true;
                    self.log(|_| format!("process {process} reads shard {shard}"));
                    self.processes[process].started.insert(shard, decided_at);
                    let member = self.processes[process].member;
                    if !self.grants.iter().any(|grant| grant.shard == shard && grant.member == member) {
                        self.report_violation(format!(
                            "commit-before-response: {member} reads shard {shard}"
                        ));
                    }
                }
            }
        }
        if has_started {
            self.check_single_reader();
        }
        let state = &mut self.processes[process];
        if let Some(at) = state.wakes_at() {
            state.timer += 1;
            let timer = state.timer;
            self.schedule(at, Event::Wake { process, timer });
        } else if state.is_stopped() {
            self.log(|_| format!("process {process} has ended"));
        }
    }

    fn drain_time(&mut self, process: usize) -> i64 {
        if self.faults_enabled && self.processes[process].never_drains {
            return 3 * self.timing.rebalance;
        }
        match self.rng.between(0, 10) {
            0..=3 => 0,
            4..=7 => self.rng.between(0, self.timing.heartbeat * 2),
            _ if self.faults_enabled => self.rng.between(0, self.timing.rebalance),
            _ => self.timing.heartbeat,
        }
    }
}
