//! Random schedules of message faults, restarts, duplicate ids, false reports and lost writes.
//!
//! After each step, no two processes with a valid lease may read the same shard. After the faults
//! stop, the group must converge. `rsc-simulation` is the more thorough version of this test.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::*;
use proptest::prelude::*;
use rsc_group_core::Reply;
use rsc_protocol::admin::GroupState;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, MetadataVersion, Status, Timestamp};

const IDS: [&str; 3] = ["a", "b", "c"];
const SHARDS: u32 = 5;

/// A consumer process (protocol: "Client requirements").
#[derive(Debug)]
struct Process {
    id: &'static str,
    instance: Option<String>,
    sends_sequence: bool,
    /// Stops revoked shards immediately and never reports them.
    legacy: bool,
    /// The step in which each shard was last granted. It is kept while the shard drains.
    granted_in: BTreeMap<u32, u64>,
    sequence: u64,
    epoch: HeartbeatEpoch,
    version: MetadataVersion,
    token: String,
    reading: BTreeSet<u32>,
    draining: BTreeSet<u32>,
    finished: BTreeSet<u32>,
    lease_until: Timestamp,
    in_flight: Option<(String, Timestamp)>,
    leaving: bool,
    running: bool,
}

impl Process {
    fn new(id: &'static str, instance: Option<String>, kind: Kind) -> Self {
        Process {
            id,
            instance,
            sends_sequence: matches!(kind, Kind::Full),
            legacy: matches!(kind, Kind::Legacy),
            granted_in: BTreeMap::new(),
            sequence: 0,
            epoch: HeartbeatEpoch::JOIN,
            version: MetadataVersion(0),
            token: String::new(),
            reading: BTreeSet::new(),
            draining: BTreeSet::new(),
            finished: BTreeSet::new(),
            lease_until: Timestamp::MIN,
            in_flight: None,
            leaving: false,
            running: true,
        }
    }

    fn reset(&mut self) {
        self.reading.clear();
        self.draining.clear();
        self.finished.clear();
        self.epoch = HeartbeatEpoch::JOIN;
        self.leaving = false;
    }

    /// Returns the shards this process believes it may use.
    fn shards_in_use(&self, now: Timestamp) -> impl Iterator<Item = u32> + '_ {
        let alive = self.running && now < self.lease_until;
        self.reading.iter().chain(&self.draining).copied().filter(move |_| alive)
    }

    fn check_lease(&mut self, now: Timestamp) {
        if self.epoch != HeartbeatEpoch::JOIN && now >= self.lease_until {
            self.reset();
            self.in_flight = None;
        }
    }

    fn request(&mut self, fixture: &mut Fixture) -> HeartbeatRequest {
        self.sequence += 1;
        let list = |shards: &BTreeSet<u32>| shards.iter().copied().collect::<Vec<_>>();
        let epoch = if self.leaving && self.epoch > HeartbeatEpoch::JOIN {
            HeartbeatEpoch::LEAVE
        } else {
            self.epoch
        };
        let mut request = fixture
            .request(self.id)
            .epoch(epoch)
            .version(self.version)
            .owned(&list(&self.reading))
            .draining(&list(&self.draining))
            .revoked(&list(&self.finished));
        if let Some(instance) = &self.instance {
            request = request.instance(instance, self.sequence);
            request.metadata_token = Some(self.token.clone());
            request.sequence = request.sequence.filter(|_| self.sends_sequence);
        }
        self.in_flight = Some((request.request_id.clone(), fixture.now));
        request
    }

    fn receive(&mut self, response: &HeartbeatResponse, step: u64) {
        let Some((request_id, sent_at)) = &self.in_flight else {
            return;
        };
        if *request_id != response.response_to || !self.running {
            return;
        }
        let sent_at = *sent_at;
        self.in_flight = None;
        match response.status {
            Status::Ok => {
                let lease = i64::try_from(response.assignment_lease_ms).unwrap();
                self.lease_until = self.lease_until.max(sent_at.plus(lease));
                self.version = response.metadata_version;
                self.token.clone_from(&response.metadata_token);
                let assigned: BTreeSet<u32> = assigned(response).into_iter().collect();
                self.finished.clear();
                if !self.legacy {
                    self.draining.extend(self.reading.difference(&assigned));
                }
                self.granted_in.extend(assigned.difference(&self.reading).map(|shard| (*shard, step)));
                self.draining.retain(|shard| !assigned.contains(shard));
                self.reading = assigned;
                if self.leaving {
                    if self.draining.is_empty() && self.reading.is_empty() {
                        self.running = false;
                    }
                } else {
                    self.epoch = response.member_epoch;
                }
            }
            Status::Retry => {}
            Status::UnknownMemberId | Status::FencedMemberEpoch => {
                self.reset();
                self.version = response.metadata_version;
            }
            Status::InvalidRequest | Status::UnsupportedProtocol => {
                self.reset();
                self.running = false;
            }
            Status::SyncMetadata | Status::RevokePending => {
                let lease = i64::try_from(response.assignment_lease_ms).unwrap();
                self.lease_until = self.lease_until.max(sent_at.plus(lease));
                self.version = response.metadata_version;
                self.token.clone_from(&response.metadata_token);
                self.epoch = response.member_epoch;
                let assigned: BTreeSet<u32> = assigned(response).into_iter().collect();
                self.finished.clear();
                let lost: BTreeSet<u32> = self.reading.difference(&assigned).copied().collect();
                self.reading.retain(|shard| assigned.contains(shard));
                if !self.legacy {
                    self.draining.extend(lost);
                }
            }
        }
    }

    fn finish_drains(&mut self) {
        self.finished.append(&mut self.draining);
    }

    fn begin_leaving(&mut self) {
        if self.epoch > HeartbeatEpoch::JOIN {
            self.leaving = true;
            self.draining.append(&mut self.reading);
            if self.legacy {
                self.draining.clear();
            }
        }
    }
}

/// The optional protocol features that a client uses.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Legacy,
    Old,
    InstanceOnly,
    Full,
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![Just(Kind::Legacy), Just(Kind::Old), Just(Kind::InstanceOnly), Just(Kind::Full)]
}

#[derive(Clone, Debug)]
enum Action {
    /// A process sends a new request, abandoning any in flight.
    Send(usize),
    /// A request arrives. `keep` duplicates it, and `lost` drops the response.
    Deliver {
        message: usize,
        keep: bool,
        lost: bool,
    },
    /// Two messages arrive in one batch.
    DeliverTwo {
        one: usize,
        other: usize,
    },
    Advance(i64),
    FinishDrains(usize),
    /// A process dies; a new one of the same id starts.
    Restart {
        process: usize,
        kind: Kind,
    },
    /// A second process of an id that may still be running.
    Second {
        id: usize,
        kind: Kind,
    },
    Leave(usize),
    /// A client reports extra shards. Hiding shards is not modelled, as it looks the same as
    /// stopping.
    FalseReport {
        process: usize,
        shards: BTreeSet<u32>,
    },
    MayExpire(bool),
    MayGrant(bool),
    /// Redis loses its last writes.
    Rollback(usize),
    /// The coordinator detects the loss.
    DetectLoss,
    Tick,
}

fn action() -> impl Strategy<Value = Action> {
    let process = 0_usize..8;
    prop_oneof![
        30 => process.clone().prop_map(Action::Send),
        30 => (any::<prop::sample::Index>(), prop::bool::weighted(0.2), prop::bool::weighted(0.2))
            .prop_map(|(message, keep, lost)| Action::Deliver { message: message.index(64), keep, lost }),
        5 => (0_usize..64, 0_usize..64).prop_map(|(one, other)| Action::DeliverTwo { one, other }),
        12 => prop_oneof![Just(100_i64), Just(3_000), Just(7_000), Just(14_900), Just(15_100), Just(61_000)]
            .prop_map(Action::Advance),
        12 => process.clone().prop_map(Action::FinishDrains),
        3 => (process.clone(), kind()).prop_map(|(process, kind)| Action::Restart { process, kind }),
        2 => (0_usize..3, kind()).prop_map(|(id, kind)| Action::Second { id, kind }),
        3 => process.clone().prop_map(Action::Leave),
        3 => (process, prop::collection::btree_set(0_u32..SHARDS + 2, 1..4))
            .prop_map(|(process, shards)| Action::FalseReport { process, shards }),
        2 => any::<bool>().prop_map(Action::MayExpire),
        1 => any::<bool>().prop_map(Action::MayGrant),
        4 => Just(Action::Tick),
        2 => (1_usize..8).prop_map(Action::Rollback),
        1 => Just(Action::DetectLoss),
    ]
}

fn trace_request(command: &rsc_group_core::Command, now: Timestamp) -> String {
    let rsc_group_core::Command::Heartbeat { request, .. } = command else { return format!("{command:?}") };
    let owned: Vec<u32> = request.owned_shards.iter().map(|shard| shard.shard_index).collect();
    let revoking: Vec<_> =
        request.revoking_shards.iter().map(|report| (report.shard.shard_index, report.state)).collect();
    format!(
        "{:6} {} -> {}/{} seq {:?} epoch {} v{} {:?} owned {owned:?} revoking {revoking:?}",
        now.as_millis() - START,
        request.request_id,
        request.member_id,
        request.instance_id.as_deref().unwrap_or("-"),
        request.sequence,
        request.member_epoch,
        request.metadata_version,
        request.metadata_token,
    )
}

fn trace_reply(reply: &Reply, lost: bool) -> String {
    let Reply::Heartbeat(response) = reply else { return format!("       {reply:?}") };
    format!(
        "       {} <- {:?} epoch {} v{} assigned {:?} pending {:?}{} {}",
        response.response_to,
        response.status,
        response.member_epoch,
        response.metadata_version,
        assigned(response),
        pending(response),
        if lost { " (lost)" } else { "" },
        response.reason,
    )
}

/// A rollback of Redis. Steps order the events, because many share one timestamp.
struct Loss {
    at: Timestamp,
    step: u64,
    detected_in: Option<u64>,
}

struct World {
    fixture: Fixture,
    processes: Vec<Process>,
    network: Vec<HeartbeatRequest>,
    instances: u64,
    /// The number of actions so far.
    step: u64,
    losses: Vec<Loss>,
    /// Printed on failure.
    trace: Vec<String>,
}

impl World {
    fn new() -> Self {
        let mut world = World {
            fixture: Fixture::new(SHARDS),
            processes: Vec::new(),
            network: Vec::new(),
            instances: 0,
            step: 0,
            losses: Vec::new(),
            trace: Vec::new(),
        };
        world.start("a", Kind::Full);
        world.start("b", Kind::Old);
        world.start("c", Kind::Full);
        world
    }

    fn start(&mut self, id: &'static str, kind: Kind) {
        self.instances += 1;
        let instance =
            matches!(kind, Kind::InstanceOnly | Kind::Full).then(|| format!("instance-{}", self.instances));
        self.processes.push(Process::new(id, instance, kind));
    }

    fn act(&mut self, action: &Action) {
        self.step += 1;
        if !matches!(action, Action::Deliver { .. } | Action::DeliverTwo { .. } | Action::Send(_)) {
            self.trace.push(format!("{action:?}"));
        }
        match action {
            Action::Send(process) => {
                let now = self.fixture.now;
                if let Some(process) = self.processes.get_mut(*process).filter(|process| process.running) {
                    process.check_lease(now);
                    let request = process.request(&mut self.fixture);
                    self.network.push(request);
                }
            }
            Action::Deliver { message, keep, lost } => {
                if let Some(request) = self.network.get(*message % self.network.len().max(1)).cloned() {
                    if !keep {
                        self.network.remove(*message % self.network.len());
                    }
                    self.deliver(vec![request], *lost);
                }
            }
            Action::DeliverTwo { one, other } => {
                if !self.network.is_empty() {
                    let one = self.network.remove(one % self.network.len());
                    let mut batch = vec![one];
                    if !self.network.is_empty() {
                        batch.push(self.network.remove(other % self.network.len()));
                    }
                    self.deliver(batch, false);
                }
            }
            Action::Advance(millis) => {
                self.fixture.advance(*millis);
                let now = self.fixture.now;
                self.processes.iter_mut().for_each(|process| process.check_lease(now));
            }
            Action::FinishDrains(process) => {
                if let Some(process) = self.processes.get_mut(*process) {
                    process.finish_drains();
                }
            }
            Action::Restart { process, kind } => {
                if let Some(process) = self.processes.get_mut(*process).filter(|process| process.running) {
                    process.running = false;
                    let id = process.id;
                    self.start(id, *kind);
                }
            }
            Action::Second { id, kind } => {
                if self.processes.len() < 8 {
                    self.start(IDS[*id], *kind);
                }
            }
            Action::Leave(process) => {
                if let Some(process) = self.processes.get_mut(*process) {
                    process.begin_leaving();
                }
            }
            Action::FalseReport { process, shards } => {
                let joined =
                    self.processes.get_mut(*process).filter(|process| process.epoch > HeartbeatEpoch::JOIN);
                if let Some(process) = joined {
                    process.sequence += 1;
                    let draining: Vec<u32> = process.draining.difference(shards).copied().collect();
                    let owned: Vec<u32> = process.reading.union(shards).copied().collect();
                    let mut report = self
                        .fixture
                        .request(process.id)
                        .epoch(process.epoch)
                        .version(process.version)
                        .owned(&owned)
                        .draining(&draining);
                    report.instance_id.clone_from(&process.instance);
                    report.sequence = process.sends_sequence.then_some(process.sequence);
                    self.network.push(report);
                }
            }
            Action::MayExpire(may_expire) => self.fixture.may_expire = *may_expire,
            Action::MayGrant(may_grant) => self.fixture.may_grant = *may_grant,
            Action::Tick => self.fixture.tick(),
            Action::Rollback(writes) => self.roll_back(*writes),
            Action::DetectLoss => {
                if !self.losses.is_empty() {
                    self.fixture.run(&[rsc_group_core::Command::LostWrites {
                        observed_metadata_version: MetadataVersion(0),
                        longest_lease_ms: 0,
                    }]);
                }
            }
        }
        // Only a newly started correction counts as detection, not one restored with old metadata.
        let started: u64 = self.fixture.stats.drain(..).map(|counts| counts.corrections_started).sum();
        if started > 0 {
            for loss in &mut self.losses {
                loss.detected_in.get_or_insert(self.step);
            }
        }
        self.assert_single_reader(action);
    }

    fn deliver(&mut self, batch: Vec<HeartbeatRequest>, lost: bool) {
        let commands: Vec<_> = batch.into_iter().map(heartbeat).collect();
        self.trace.extend(commands.iter().map(|command| trace_request(command, self.fixture.now)));
        for reply in self.fixture.run(&commands) {
            self.trace.push(trace_reply(&reply, lost));
            if let Reply::Heartbeat(response) = reply
                && !lost
            {
                self.processes.iter_mut().for_each(|process| process.receive(&response, self.step));
            }
        }
    }

    fn assert_single_reader(&self, action: &Action) {
        let mut readers: BTreeMap<u32, Vec<&Process>> = BTreeMap::new();
        for process in &self.processes {
            for shard in process.shards_in_use(self.fixture.now) {
                let others = readers.entry(shard).or_default();
                for other in &*others {
                    assert!(
                        self.is_tolerated_overlap(process.granted_in[&shard].max(other.granted_in[&shard])),
                        "{}\nshard {shard} has two readers after {action:?}:\n{other:#?}\n{process:#?}\n{:#?}",
                        self.trace.join("\n"),
                        self.fixture.group()
                    );
                }
                others.push(process);
            }
        }
    }

    /// The protocol allows overlap for one lease if the second grant falls between a loss and its
    /// detection.
    fn is_tolerated_overlap(&self, second_grant: u64) -> bool {
        self.losses.iter().any(|loss| {
            (loss.step..=loss.detected_in.unwrap_or(u64::MAX)).contains(&second_grant)
                && self.fixture.now < loss.at.plus(LEASE)
        })
    }

    fn roll_back(&mut self, writes: usize) {
        let history = &mut self.fixture.history;
        if history.is_empty() {
            return;
        }
        let keep = history.len().saturating_sub(writes);
        if let Some(fields) = history.drain(keep..).next() {
            self.fixture.fields = fields;
            self.losses.push(Loss { at: self.fixture.now, step: self.step, detected_in: None });
        }
    }

    /// Stops all faults and requires convergence within the rebalance timeout plus four leases.
    fn heal(&mut self) {
        self.network.clear();
        self.fixture.may_expire = true;
        self.fixture.may_grant = true;
        for id in IDS {
            let mut alive: Vec<usize> = (0..self.processes.len())
                .filter(|i| self.processes[*i].id == id && self.processes[*i].running)
                .collect();
            alive.pop();
            alive.into_iter().for_each(|index| self.processes[index].running = false);
        }
        if self.processes.iter().all(|process| !process.running || process.leaving) {
            self.start("a", Kind::Full);
        }
        let bound = self.fixture.now.plus(REBALANCE + 4 * LEASE);
        loop {
            for index in 0..self.processes.len() {
                self.act(&Action::FinishDrains(index));
                if self.processes[index].running {
                    self.act(&Action::Send(index));
                    self.act(&Action::Deliver { message: 0, keep: false, lost: false });
                } else if self.processes[index].id != "stopped" && self.needs_restart(index) {
                    // An operator restarts processes that exited on INVALID_REQUEST.
                    let id = self.processes[index].id;
                    self.processes[index].id = "stopped";
                    self.start(id, Kind::Full);
                }
            }
            let group = self.fixture.group();
            let reading: BTreeSet<u32> =
                self.processes.iter().flat_map(|process| process.shards_in_use(self.fixture.now)).collect();
            if group.state == GroupState::Stable && reading.len() == SHARDS as usize {
                return;
            }
            let trace = self.trace.join("\n");
            assert!(self.fixture.now < bound, "{trace}\ndid not converge: {:#?}\n{group:#?}", self.processes);
            self.fixture.advance(1_000);
        }
    }

    fn needs_restart(&self, index: usize) -> bool {
        let id = self.processes[index].id;
        !self.processes.iter().any(|process| process.running && process.id == id)
            && self.processes.iter().rposition(|process| process.id == id) == Some(index)
    }
}

fn run(actions: &[Action]) {
    let mut world = World::new();
    for action in actions {
        world.act(action);
    }
    world.heal();
}

/// `a` is granted the shards of `b` before the loss is detected, and drains them while it leaves.
#[test]
fn tolerates_overlap_while_draining_after_undetected_loss() {
    let deliver = Action::Deliver { message: 0, keep: false, lost: false };
    let heartbeat = |process| vec![Action::Send(process), deliver.clone()];
    let loss = vec![Action::Advance(100), Action::Rollback(2)];
    run(&[heartbeat(1), heartbeat(1), loss, heartbeat(0), vec![Action::Leave(0)], heartbeat(0)].concat());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        max_shrink_iters: 20_000,
        failure_persistence: None,
        .. ProptestConfig::default()
    })]

    #[test]
    fn keeps_single_reader_and_converges(
        actions in prop::collection::vec(action(), 1..120),
    ) {
        run(&actions);
    }
}
