//! Generates a deployment and its faults from a seed.

use std::ops::Range;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

pub(super) const STEP_MS: u64 = 100;

/// The time from one fault of the master to the next. A former master has been demoted by then.
const EPISODE_MS: u64 = 55_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deployment {
    Sentinel,
    Cluster,
    /// Sentinels fail over, and a proxy sends each new connection to any server that calls itself a master.
    RoundRobinProxy,
    /// The same, but the proxy prefers its first such server.
    FirstServerProxy,
    /// A provider fails over, and moves a name. Open connections stay where they are.
    MovedName,
    /// The same, with a master that reports no offsets.
    MovedNameWithoutOffsets,
}

impl Deployment {
    pub(super) fn is_one_address(self) -> bool {
        !matches!(self, Deployment::Sentinel | Deployment::Cluster)
    }

    pub(super) fn has_proxy(self) -> bool {
        matches!(self, Deployment::RoundRobinProxy | Deployment::FirstServerProxy)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Its connections close. A snapshot, unlike an append-only file, remembers the replication ID.
    Crash {
        has_snapshot: bool,
    },
    Freeze,
    /// Only the clients still reach it.
    Partition,
    /// A failover is requested.
    Handover,
    /// A replica gets the writes this late.
    Delay {
        milliseconds: u64,
    },
    /// A replica loses its master, but not the sentinels.
    BrokenLink,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Master,
    /// The replica at this position among the servers that are not the master.
    Replica(usize),
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) victim: Victim,
    pub(super) fault: Fault,
    pub(super) time_ms: Range<u64>,
}

/// A rule that a run leaves out, to show that the simulation needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mistake {
    /// Any new replication ID empties the set.
    TrustsAnyNewMaster,
    /// A master that restarts from its snapshot passes for a promoted replica.
    IgnoresUptime,
    /// A process that starts ignores an announcement for another master than its own.
    IgnoresAnnouncement,
    OpensNoFreshConnections,
    DoesNotListen,
    BelievesGossip,
    IgnoresWitness,
    IgnoresPriorities,
    /// A write counts once the replicas are at the master's offset, even if that is 0.
    ConfirmsByOffsetZero,
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) deployment: Deployment,
    /// One for each server. The first starts as the master.
    pub(super) priorities: Vec<u32>,
    pub(super) events: Vec<Event>,
    /// How long the master is silent before a failover starts.
    pub(super) down_after_ms: u64,
    /// From there to the promotion, and from that to each of the next three.
    pub(super) promotion_ms: u64,
    pub(super) naming_ms: u64,
    pub(super) repointing_ms: u64,
    /// How long a former master is reachable before it becomes a replica.
    pub(super) demotion_ms: u64,
    pub(super) copy_ms: u64,
    pub(super) write_interval_ms: u64,
    /// When clients that have been idle so far write for the first time.
    pub(super) wakeups_ms: Vec<u64>,
    /// Whether a client starts every second, writes once, and ends.
    pub(super) has_short_lived_clients: bool,
    pub(super) coordinator_restarts_ms: Vec<u64>,
    pub(super) end_ms: u64,
    pub(super) mistake: Option<Mistake>,
}

fn time(random: &mut StdRng, range: Range<u64>) -> u64 {
    random.random_range(range) / STEP_MS * STEP_MS
}

impl Plan {
    /// Returns a plan without faults.
    pub(super) fn calm(seed: u64, deployment: Deployment, servers: usize, end_ms: u64) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        // Behind one address, a failover must end within the time without a witness. That is a stated limit.
        let (down_after, promotion, demotion) = match deployment {
            Deployment::Sentinel => (1_000..15_000, 100..8_000, 10_000..12_000),
            Deployment::Cluster => (2_000..15_000, 500..1_000, 100..500),
            _ => (1_000..2_500, 100..1_500, 10_000..15_000),
        };
        Plan {
            seed,
            deployment,
            priorities: vec![100; servers],
            events: Vec::new(),
            down_after_ms: time(random, down_after),
            promotion_ms: time(random, promotion),
            naming_ms: time(random, 100..1_100),
            repointing_ms: time(random, 100..2_500),
            demotion_ms: time(random, demotion),
            copy_ms: time(random, 200..5_000),
            write_interval_ms: time(random, 100..1_500),
            wakeups_ms: Vec::new(),
            has_short_lived_clients: false,
            coordinator_restarts_ms: Vec::new(),
            end_ms,
            mistake: None,
        }
    }

    pub(super) fn generate(seed: u64) -> Self {
        use Deployment::*;
        let random = &mut StdRng::seed_from_u64(!seed);
        let deployments = [
            Sentinel,
            Sentinel,
            Cluster,
            RoundRobinProxy,
            FirstServerProxy,
            MovedName,
            MovedNameWithoutOffsets,
        ];
        let deployment = *deployments.choose(random).unwrap();
        let servers = if deployment == MovedNameWithoutOffsets { 2 } else { random.random_range(2..=3) };
        let episodes = random.random_range(1..=2);
        let mut plan = Plan::calm(seed, deployment, servers, episodes * EPISODE_MS + 25_000);
        plan.has_short_lived_clients = true;
        if deployment == Sentinel && servers == 3 {
            plan.priorities[1] = *[0, 10, 10, 100].choose(random).unwrap();
        }
        for episode in 0..episodes {
            let at_ms = episode * EPISODE_MS + time(random, 15_000..18_000);
            plan.add_master_fault(random, at_ms);
            if random.random() {
                plan.add_replica_fault(random, at_ms);
            }
            plan.wakeups_ms.extend([0; 3].map(|_| at_ms + time(random, 0..25_000)));
            // Without sentinels, a coordinator that starts during a failover cannot know of it: a stated limit.
            let restart =
                if deployment == Sentinel { at_ms..at_ms + 20_000 } else { at_ms - 3_000..at_ms - 1_000 };
            if random.random_ratio(1, 3) {
                plan.coordinator_restarts_ms.push(time(random, restart));
            }
        }
        plan
    }

    fn add_master_fault(&mut self, random: &mut StdRng, at_ms: u64) {
        let crash = Fault::Crash { has_snapshot: random.random() };
        let fault =
            match *[crash, crash, Fault::Freeze, Fault::Partition, Fault::Handover].choose(random).unwrap() {
                // Such a proxy would never lead to the new master, and no sentinel is heard: a stated limit.
                Fault::Partition if self.deployment == Deployment::FirstServerProxy => Fault::Freeze,
                fault => fault,
            };
        // Half of them end just while the master is being replaced.
        let replaced_ms = self.down_after_ms + self.promotion_ms + self.naming_ms;
        let duration = if random.random() { self.down_after_ms..replaced_ms + 1_000 } else { 100..22_000 };
        let time_ms = at_ms..at_ms + time(random, duration).min(22_000);
        self.events.push(Event { victim: Victim::Master, fault, time_ms });
    }

    /// Adds a fault that begins around `at_ms`, and may recur.
    fn add_replica_fault(&mut self, random: &mut StdRng, at_ms: u64) {
        let victim = Victim::Replica(random.random_range(0..self.priorities.len() - 1));
        let delay = Fault::Delay { milliseconds: time(random, 200..6_000) };
        let faults = [Fault::Crash { has_snapshot: false }, Fault::Freeze, Fault::BrokenLink, delay, delay];
        let fault = *faults.choose(random).unwrap();
        let mut start_ms = at_ms - 12_000 + time(random, 0..16_000);
        let (duration, repeats) =
            if random.random_ratio(2, 3) { (5_000..22_000, 1) } else { (500..5_000, 3) };
        for _ in 0..repeats {
            let end_ms = start_ms + time(random, duration.clone());
            self.events.push(Event { victim, fault, time_ms: start_ms..end_ms });
            start_ms = end_ms + time(random, 500..4_000);
        }
    }
}
