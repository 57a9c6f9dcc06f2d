//! Injects the faults, and models the failovers of the sentinels, a cluster or a provider.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::time::Instant;

use super::plan::{Deployment, Fault, Mistake, Plan, Victim};
use super::servers::{HOST, Servers};
use crate::connection::hello::Hello;
use crate::connection::in_sync::Ranking;

/// A replica may be outside the set for this long after a fault: the probation after three of them.
const RECOVERY_MS: u64 = 45_000;

/// How long it takes until every client knows of a replica that has connected.
const DISCOVERY_MS: u64 = 12_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failover {
    Selecting { promote_at_ms: u64 },
    Promoted { server: usize, name_at_ms: u64 },
}

/// The moment at which a replica became the master.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    pub(super) at_ms: u64,
    /// Whether it was a replica that writes need not have waited for, which is a stated limit.
    pub(super) was_out_of_sync: bool,
}

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) servers: Servers,
    pub(super) now_ms: u64,
    /// The master to which clients are sent.
    pub(super) named: usize,
    pub(super) promotions: Vec<Promotion>,
    start: Instant,
    random: StdRng,
    named_at_ms: u64,
    failover: Option<Failover>,
    /// For each server: when it last answered a ping, since when it has answered, and its latest fault as a
    /// replica, with the last time that it had it.
    pinged_at_ms: Vec<u64>,
    reachable_since_ms: Vec<u64>,
    replica_faults: Vec<Option<(Fault, u64)>>,
    /// The server that each running event has struck.
    victims: HashMap<usize, usize>,
}

impl World {
    pub(super) fn new(plan: Plan) -> Self {
        let count = plan.priorities.len();
        World {
            servers: Servers::new(count),
            now_ms: 0,
            named: 0,
            promotions: Vec::new(),
            start: Instant::now() + Duration::from_mins(1),
            random: StdRng::seed_from_u64(plan.seed),
            named_at_ms: 0,
            failover: None,
            pinged_at_ms: vec![0; count],
            reachable_since_ms: vec![0; count],
            replica_faults: vec![None; count],
            victims: HashMap::new(),
            plan,
        }
    }

    pub(super) fn instant(&self, milliseconds: u64) -> Instant {
        self.start + Duration::from_millis(milliseconds)
    }

    pub(super) fn makes(&self, mistake: Mistake) -> bool {
        self.plan.mistake == Some(mistake)
    }

    pub(super) fn step(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.inject_faults();
        for (index, server) in self.servers.0.iter_mut().enumerate() {
            if !server.answers_peers() {
                self.reachable_since_ms[index] = now_ms;
            } else if now_ms % 1_000 == 300 {
                self.pinged_at_ms[index] = now_ms;
            }
            if server.is_serving_master() && now_ms % 1_000 == 700 {
                server.append(None, now_ms);
            }
            if let (Some(fault), Some(_)) = (server.fault, server.master) {
                self.replica_faults[index] = Some((fault, now_ms));
            }
        }
        self.servers.replicate(self.plan.copy_ms, now_ms);
        self.fail_over();
        self.repoint();
    }

    fn inject_faults(&mut self) {
        let now_ms = self.now_ms;
        for (number, event) in self.plan.events.iter().enumerate() {
            if event.time_ms.end == now_ms
                && let Some(victim) = self.victims.remove(&number)
            {
                self.servers.0[victim].set_fault(None, now_ms);
            }
            if event.time_ms.start != now_ms {
                continue;
            }
            let victim = match event.victim {
                Victim::Master => self.named,
                Victim::Replica(position) => position + usize::from(position >= self.named),
            };
            let server = &mut self.servers.0[victim];
            if event.fault == Fault::Handover {
                self.failover
                    .get_or_insert(Failover::Selecting { promote_at_ms: now_ms + self.plan.promotion_ms });
            } else if server.fault.is_none() && server.master.is_none() == (event.victim == Victim::Master) {
                server.set_fault(Some(event.fault), now_ms);
                self.victims.insert(number, victim);
            }
        }
    }

    fn is_down(&self, index: usize) -> bool {
        !self.servers.0[index].answers_peers()
            && self.pinged_at_ms[index] + self.plan.down_after_ms <= self.now_ms
    }

    fn is_eligible(&self, index: usize) -> bool {
        let server = &self.servers.0[index];
        let silence_ms = self.now_ms - self.pinged_at_ms[self.named];
        let has_recent_data = self.now_ms <= server.linked_at_ms + 10 * self.plan.down_after_ms + silence_ms;
        server.master.is_some()
            && server.answers_peers()
            && self.plan.priorities[index] != 0
            && has_recent_data
    }

    fn fail_over(&mut self) {
        let now_ms = self.now_ms;
        match self.failover {
            None if self.is_down(self.named) => {
                self.failover = Some(Failover::Selecting { promote_at_ms: now_ms + self.plan.promotion_ms });
            }
            Some(Failover::Selecting { promote_at_ms }) if promote_at_ms <= now_ms => {
                let rank =
                    |index: &usize| (self.plan.priorities[*index], Reverse(self.servers.0[*index].offset()));
                let best =
                    (0..self.servers.0.len()).filter(|index| self.is_eligible(*index)).min_by_key(rank);
                let name_at_ms = now_ms + self.plan.naming_ms;
                self.failover = best.map(|server| Failover::Promoted { server, name_at_ms });
                if let Some(best) = best {
                    self.promotions
                        .push(Promotion { at_ms: now_ms, was_out_of_sync: self.is_out_of_sync(best) });
                    self.servers.0[best].promote(now_ms);
                }
            }
            Some(Failover::Promoted { server, name_at_ms }) if name_at_ms <= now_ms => {
                self.named = server;
                self.named_at_ms = now_ms;
                self.failover = None;
            }
            _ => {}
        }
    }

    /// Returns whether the documented rules let a write succeed without the replica at `index`.
    fn is_out_of_sync(&self, index: usize) -> bool {
        // Writes since the master's fault are at stake, so earlier trouble counts from that time.
        let faults = self.plan.events.iter().filter(|event| event.victim == Victim::Master);
        let fault_ms =
            faults.map(|event| event.time_ms.start).filter(|at| *at <= self.now_ms).max().unwrap_or(0);
        let recovered_at_ms = self.servers.0[index].recovered_at_ms;
        let is_new = recovered_at_ms.is_some_and(|at| at <= fault_ms && fault_ms < at + DISCOVERY_MS);
        let has_missed_earlier_failover =
            self.promotions.iter().any(|earlier| fault_ms < earlier.at_ms + DISCOVERY_MS);
        let is_troubled = match self.replica_faults[index] {
            Some((_, at_ms)) if at_ms + RECOVERY_MS < fault_ms => false,
            // The sentinels tell who would be promoted, so lateness alone excuses nothing.
            Some((Fault::Delay { .. }, _)) => self.plan.deployment != Deployment::Sentinel,
            fault => fault.is_some(),
        };
        is_new || has_missed_earlier_failover || is_troubled
    }

    /// Makes the other servers follow the named master.
    fn repoint(&mut self) {
        for (index, server) in self.servers.0.iter_mut().enumerate() {
            let delay_ms =
                if server.master.is_some() { self.plan.repointing_ms } else { self.plan.demotion_ms };
            let is_due = self.named_at_ms.max(self.reachable_since_ms[index]) + delay_ms <= self.now_ms;
            let is_promoted =
                matches!(self.failover, Some(Failover::Promoted { server, .. }) if server == index);
            if is_due && index != self.named && !is_promoted && server.master != Some(self.named) {
                server.follow(self.named);
            }
        }
    }

    /// Returns the master that a new connection reaches, if any answers.
    pub(super) fn dial(&mut self) -> Option<usize> {
        let mut masters =
            (0..self.servers.0.len()).filter(|index| self.servers.0[*index].is_serving_master());
        match self.plan.deployment {
            Deployment::RoundRobinProxy => masters.choose(&mut self.random),
            Deployment::FirstServerProxy => masters.next(),
            _ => masters.find(|index| *index == self.named),
        }
    }

    /// Returns when the sentinels last heard from the master at `index`, unless they are replacing it or have.
    pub(super) fn heard_by_sentinels(&self, index: usize) -> Option<Instant> {
        (index == self.named && self.failover.is_none()).then(|| self.instant(self.pinged_at_ms[index]))
    }

    /// Returns the `CLUSTER NODES` of the master at `index`, in which gossip goes on through any partition.
    pub(super) fn cluster_nodes(&self, index: usize) -> String {
        let gossip_ms = self.now_ms / 1_000 * 1_000 + u64::from(self.makes(Mistake::BelievesGossip));
        let pong_ms = self.pinged_at_ms[index].max(gossip_ms);
        let ping_ms =
            Some(self.pinged_at_ms[index] + 1_000).filter(|sent_ms| *sent_ms < self.now_ms).unwrap_or(0);
        format!("a :1@2 myself,master - 0 0 1 connected 0\nb :1@2 master - {ping_ms} {pong_ms} 2 connected 1")
    }

    /// Returns what a subscriber at the server at `index` receives now.
    pub(super) fn hello(&self, index: usize) -> Option<Hello> {
        let is_heard = self.plan.deployment.has_proxy() && self.servers.0[index].answers_peers();
        let hello = || Hello { epoch: self.named_at_ms, master: self.servers.0[self.named].address() };
        (is_heard && self.now_ms % 2_000 < 300).then(hello)
    }

    pub(super) fn ranking(&self) -> Ranking {
        let row = |index: usize| {
            let server = &self.servers.0[index];
            let flags = match () {
                () if self.is_down(index) => "s_down",
                () if server.is_down() => "disconnected",
                () => "slave",
            };
            let priority =
                if self.makes(Mistake::IgnoresPriorities) { 100 } else { self.plan.priorities[index] };
            let fields = [
                ("ip", HOST.to_owned()),
                ("port", server.port.clone()),
                ("flags", flags.to_owned()),
                ("slave-priority", priority.to_string()),
                ("last-ok-ping-reply", (self.now_ms - self.pinged_at_ms[index]).to_string()),
                ("master-link-down-time", (self.now_ms - server.linked_at_ms).to_string()),
                ("down-after-milliseconds", self.plan.down_after_ms.to_string()),
            ];
            HashMap::from(fields.map(|(name, value)| (name.to_owned(), value)))
        };
        let replicas = (0..self.servers.0.len()).filter(|index| *index != self.named);
        Ranking::from_rows(&Vec::from_iter(replicas.map(row)))
    }
}
