//! Injects random faults and repairs them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::plan::{DOWN_AFTER, LEASE, MUTEX_TTL, Plan};
use super::recovery::Recovery;
use super::world::World;
use crate::role_monitor::RoleMonitor;
use rsc_testkit::{RedisSentinel, monotonic_us};

/// Recovery deadline after any fault. Allows for several leases, a failover and a slow machine.
const RECOVERS_WITHIN: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    DaemonKilled,
    AllDaemonsKilled,
    DaemonPaused,
    AllDaemonsPaused,
    ReplicaKilled,
    ReplicaPaused,
    SentinelKilled,
    /// Too short to trigger a failover.
    MasterPausedBriefly,
    ClientKilled,
    /// Killed and restarted immediately.
    ClientRestarted,
    ClientPartitioned,
    ClientLeft,
    ClientStarted,
    MasterKilled,
    /// Replication stops, the membership changes, and then the master is killed.
    MasterKilledWritesLost,
    /// Paused until it is replaced. It resumes still believing that it is the master.
    MasterPaused,
    ManualFailover,
}

const MINOR_FAULTS: [Fault; 12] = [
    Fault::DaemonKilled,
    Fault::DaemonKilled,
    Fault::AllDaemonsKilled,
    Fault::DaemonPaused,
    Fault::AllDaemonsPaused,
    Fault::ReplicaKilled,
    Fault::ReplicaPaused,
    Fault::SentinelKilled,
    Fault::MasterPausedBriefly,
    Fault::ClientKilled,
    Fault::ClientRestarted,
    Fault::ClientPartitioned,
];

/// Every run starts with the first entry.
const FAILOVERS: [Fault; 7] = [
    Fault::MasterKilledWritesLost,
    Fault::MasterKilledWritesLost,
    Fault::MasterKilledWritesLost,
    Fault::MasterKilled,
    Fault::MasterKilled,
    Fault::MasterPaused,
    Fault::ManualFailover,
];

/// An injected fault. Times are monotonic microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Injection {
    pub(crate) fault: Fault,
    pub(crate) at_us: u64,
    /// When the fault took effect. Later than `at_us` for a manual failover.
    pub(crate) effective_us: u64,
}

/// All faults injected during a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultLog {
    pub(crate) injections: Vec<Injection>,
    /// Processes that got `SIGKILL`.
    pub(crate) kills: usize,
    /// Processes that got `SIGSTOP`.
    pub(crate) pauses: usize,
    /// Client tasks that were killed.
    pub(crate) client_kills: usize,
    /// When a master was killed, by the monotonic clock in microseconds.
    pub(crate) master_kills_us: Vec<u64>,
}

pub(crate) struct FaultInjector {
    world: Arc<World>,
    recovery: Recovery,
    roles: RoleMonitor,
    rng: StdRng,
    fault_log: Arc<Mutex<FaultLog>>,
    /// Tasks that restart or resume Redis servers and sentinels.
    redis_repairs: JoinSet<()>,
    /// Tasks that restart or resume coordinators and clients.
    repairs: JoinSet<()>,
}

impl FaultInjector {
    pub(crate) fn new(world: &Arc<World>, seed: u64) -> Self {
        FaultInjector {
            world: Arc::clone(world),
            recovery: Recovery::watch(world),
            roles: RoleMonitor::watch(&world.redis),
            rng: StdRng::seed_from_u64(seed),
            fault_log: Arc::default(),
            redis_repairs: JoinSet::new(),
            repairs: JoinSet::new(),
        }
    }

    /// Injects faults until the plan's targets are met, then repairs everything.
    ///
    /// Panics if the time limit is exceeded or the group fails to recover.
    pub(crate) async fn run(mut self, plan: &Plan) -> (FaultLog, Recovery, RoleMonitor) {
        let started_at = Instant::now();
        self.recover(monotonic_us(), "the start").await;
        loop {
            let (kills, failovers) = self.achieved();
            if kills >= plan.kills && failovers >= plan.failovers {
                break;
            }
            let elapsed = started_at.elapsed();
            assert!(
                elapsed < plan.time_limit,
                "{kills} kills and {failovers} failovers in {elapsed:?}: too slow"
            );
            for _ in 0..self.rng.random_range(1..=3) {
                let fault = *MINOR_FAULTS.choose(&mut self.rng).unwrap();
                self.inject_minor(fault).await;
                self.pause_or_recover().await;
            }
            if failovers < plan.failovers {
                let fault =
                    if failovers == 0 { FAILOVERS[0] } else { *FAILOVERS.choose(&mut self.rng).unwrap() };
                self.fail_over(fault, plan).await;
                self.pause_or_recover().await;
            }
        }
        self.repair_all().await;
        let fault_log = self.fault_log.lock().unwrap().clone();
        self.recovery.stop();
        (fault_log, self.recovery, self.roles)
    }

    fn achieved(&self) -> (usize, usize) {
        (self.fault_log.lock().unwrap().kills, self.roles.promotions())
    }

    async fn repair_all(&mut self) {
        while let Some(repaired) = self.redis_repairs.join_next().await {
            repaired.unwrap();
        }
        while let Some(repaired) = self.repairs.join_next().await {
            repaired.unwrap();
        }
        for index in self.world.clients.absent() {
            self.world.clients.start(index);
        }
        self.redis(RedisSentinel::wait_until_healthy).await;
        self.recover(monotonic_us(), "the final repair").await;
    }

    async fn redis<T: Send + 'static>(&self, call: impl FnOnce(&RedisSentinel) -> T + Send + 'static) -> T {
        let redis = Arc::clone(&self.world.redis);
        spawn_blocking(move || call(&redis)).await.unwrap()
    }

    fn ms(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn log_fault(&self, fault: Fault) -> u64 {
        log_fault(&self.fault_log, fault)
    }

    fn count(&self, kills: usize, pauses: usize) {
        let mut fault_log = self.fault_log.lock().unwrap();
        fault_log.kills += kills;
        fault_log.pauses += pauses;
    }

    /// Usually waits for recovery, but sometimes lets the next fault interrupt it.
    async fn pause_or_recover(&mut self) {
        if self.rng.random_bool(0.3) {
            sleep(self.ms(0..1_500)).await;
            return;
        }
        self.recover(monotonic_us(), "the last fault").await;
    }

    async fn recover(&self, at_us: u64, description: &str) {
        if self.recovery.wait(at_us, RECOVERS_WITHIN).await.is_none() {
            let last: Vec<Injection> =
                self.fault_log.lock().unwrap().injections.iter().rev().take(5).cloned().collect();
            let state = self.world.describe().await;
            panic!("not healthy {RECOVERS_WITHIN:?} after {description}; latest faults: {last:?}; {state}");
        }
    }

    async fn inject_minor(&mut self, fault: Fault) {
        match fault {
            Fault::DaemonKilled => self.kill_daemons(1, fault),
            Fault::AllDaemonsKilled => self.kill_daemons(usize::MAX, fault),
            Fault::DaemonPaused => self.pause_daemons(1, fault),
            Fault::AllDaemonsPaused => self.pause_daemons(usize::MAX, fault),
            Fault::ReplicaKilled | Fault::ReplicaPaused => self.disrupt_replica(fault).await,
            Fault::SentinelKilled => self.kill_sentinel().await,
            Fault::MasterPausedBriefly => {
                self.wait_for_redis().await;
                self.log_fault(fault);
                self.count(0, 1);
                let time = self.ms(100..u64::try_from(DOWN_AFTER.as_millis()).unwrap() / 2);
                let master = self.redis(RedisSentinel::master).await;
                self.world.redis.pause(master);
                sleep(time).await;
                self.world.redis.resume(master);
            }
            Fault::ClientKilled | Fault::ClientRestarted => self.kill_client(fault),
            Fault::ClientPartitioned => self.partition_client(),
            _ => unreachable!("{fault:?} is not a minor fault"),
        }
    }

    fn kill_daemons(&mut self, max: usize, fault: Fault) {
        let victims = self.some_daemons(max);
        if victims.is_empty() {
            return;
        }
        self.log_fault(fault);
        for index in victims {
            self.count(1, 0);
            self.world.kill_daemon(index);
            let (world, delay) = (Arc::clone(&self.world), self.ms(0..2_500));
            self.repairs.spawn(async move {
                sleep(delay).await;
                world.replace_daemon(index).await;
            });
        }
    }

    /// Pauses coordinators briefly, beyond the mutex TTL, or beyond a lease.
    fn pause_daemons(&mut self, max: usize, fault: Fault) {
        let victims = self.some_daemons(max);
        if victims.is_empty() {
            return;
        }
        self.log_fault(fault);
        let max = *[MUTEX_TTL / 2, MUTEX_TTL * 2, LEASE * 3 / 2].choose(&mut self.rng).unwrap();
        for index in victims {
            self.count(0, 1);
            self.world.pause_daemon(index);
            let (world, time) =
                (Arc::clone(&self.world), self.ms(50..u64::try_from(max.as_millis()).unwrap()));
            self.repairs.spawn(async move {
                sleep(time).await;
                world.resume_daemon(index);
            });
        }
    }

    fn some_daemons(&mut self, max: usize) -> Vec<usize> {
        let serving = self.world.serving();
        serving.sample(&mut self.rng, max.min(serving.len())).copied().collect()
    }

    async fn disrupt_replica(&mut self, fault: Fault) {
        self.wait_for_redis().await;
        let replicas = self.redis(RedisSentinel::replicas).await;
        let index = *replicas.choose(&mut self.rng).unwrap();
        self.log_fault(fault);
        let (world, delay) = (Arc::clone(&self.world), self.ms(0..2_000));
        if fault == Fault::ReplicaKilled {
            self.count(1, 0);
            self.world.redis.kill(index);
            self.redis_repairs.spawn_blocking(move || {
                std::thread::sleep(delay);
                world.redis.restart_as_replica(index);
            });
        } else {
            self.count(0, 1);
            self.world.redis.pause(index);
            self.redis_repairs.spawn_blocking(move || {
                std::thread::sleep(delay);
                world.redis.resume(index);
            });
        }
    }

    async fn kill_sentinel(&mut self) {
        self.wait_for_redis().await;
        self.log_fault(Fault::SentinelKilled);
        self.count(1, 0);
        let index = self.rng.random_range(self.world.redis.sentinels());
        self.world.redis.sentinel(index).kill();
        let (world, delay) = (Arc::clone(&self.world), self.ms(0..2_000));
        self.redis_repairs.spawn_blocking(move || {
            std::thread::sleep(delay);
            world.redis.sentinel(index).start_again();
        });
    }

    fn kill_client(&mut self, fault: Fault) {
        let Some(&index) = self.world.clients.connected().choose(&mut self.rng) else { return };
        self.log_fault(fault);
        self.fault_log.lock().unwrap().client_kills += 1;
        self.world.clients.kill(index);
        let delay = if fault == Fault::ClientKilled { self.ms(500..8_000) } else { Duration::ZERO };
        self.start_client_after(index, delay, fault == Fault::ClientKilled);
    }

    fn start_client_after(&mut self, index: usize, delay: Duration, should_log: bool) {
        let (world, fault_log) = (Arc::clone(&self.world), Arc::clone(&self.fault_log));
        self.repairs.spawn(async move {
            sleep(delay).await;
            if should_log {
                log_fault(&fault_log, Fault::ClientStarted);
            }
            world.clients.start(index);
        });
    }

    fn partition_client(&mut self) {
        let Some(&index) = self.world.clients.connected().choose(&mut self.rng) else { return };
        self.log_fault(Fault::ClientPartitioned);
        self.world.clients.partition(index);
        let (world, time) = (Arc::clone(&self.world), self.ms(200..6_000));
        self.repairs.spawn(async move {
            sleep(time).await;
            world.clients.reconnect(index);
        });
    }

    /// Waits until all servers and sentinels are up, which a failover requires.
    async fn wait_for_redis(&mut self) {
        while let Some(repaired) = self.redis_repairs.join_next().await {
            repaired.unwrap();
        }
        self.redis(RedisSentinel::wait_until_healthy).await;
    }

    async fn fail_over(&mut self, fault: Fault, plan: &Plan) {
        self.wait_for_redis().await;
        let master = self.redis(RedisSentinel::master).await;
        if fault == Fault::MasterKilledWritesLost {
            self.ensure_absent_client().await;
        }
        if fault == Fault::MasterKilledWritesLost {
            // The following joins are written to the master only.
            self.count(0, 2);
            self.redis(RedisSentinel::cut_replication).await;
            for index in self.world.clients.absent() {
                self.start_client_after(index, Duration::ZERO, false);
            }
            if self.rng.random_bool(0.5) {
                self.kill_client(Fault::ClientRestarted);
            }
            if plan.allows_loss() {
                self.wait_for_acks().await;
            }
            // Long enough for shards to be handed over. After three seconds, the defaults would let
            // the master go on alone, and its crash may then lose writes.
            let time = self.ms(if plan.allows_loss() { 0..2_500 } else { 500..2_000 });
            sleep(time).await;
        }
        self.log_fault(fault);
        match fault {
            Fault::MasterKilled | Fault::MasterKilledWritesLost => {
                self.count(1, 0);
                self.world.redis.kill(master);
                self.fault_log.lock().unwrap().master_kills_us.push(monotonic_us());
                for index in self.world.redis.servers().filter(|index| *index != master) {
                    self.world.redis.resume(index);
                }
            }
            Fault::MasterPaused => {
                self.count(0, 1);
                self.world.redis.pause(master);
            }
            _ => {}
        }
        // Sometimes inject a second fault during the failover.
        match self.rng.random_range(0..10) {
            0 | 1 => self.kill_daemons(1, Fault::DaemonKilled),
            2 | 3 => self.kill_daemons(usize::MAX, Fault::AllDaemonsKilled),
            4 => self.pause_daemons(1, Fault::DaemonPaused),
            5 => self.kill_client(Fault::ClientKilled),
            6 => self.partition_client(),
            _ => {}
        }
        if fault == Fault::ManualFailover {
            self.redis(RedisSentinel::fail_over).await;
            let mut fault_log = self.fault_log.lock().unwrap();
            let manual = fault_log.injections.iter_mut().rev().find(|injection| injection.fault == fault);
            manual.unwrap().effective_us = monotonic_us();
        } else {
            self.redis(move |redis| redis.wait_for_promotion(master)).await;
        }
        let (world, delay) = (Arc::clone(&self.world), self.ms(0..1_500));
        self.redis_repairs.spawn_blocking(move || {
            std::thread::sleep(delay);
            match fault {
                Fault::MasterKilled | Fault::MasterKilledWritesLost => world.redis.restart_as_replica(master),
                Fault::MasterPaused => world.redis.resume(master),
                _ => {}
            }
        });
    }

    /// Waits until clients have seen two more transitions: the join and the resulting rebalance.
    async fn wait_for_acks(&self) {
        let acknowledged = || self.world.log.observations().acknowledged.len();
        let (before, started) = (acknowledged(), Instant::now());
        while acknowledged() < before + 2 && started.elapsed() < LEASE {
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Ensures that a stopped client exists, to join while replication is down.
    async fn ensure_absent_client(&mut self) {
        if !self.world.clients.absent().is_empty() {
            return;
        }
        let Some(&index) = self.world.clients.connected().choose(&mut self.rng) else { return };
        let at_us = self.log_fault(Fault::ClientLeft);
        self.world.clients.leave(index);
        self.recover(at_us, "a client has left").await;
    }
}

fn log_fault(fault_log: &Mutex<FaultLog>, fault: Fault) -> u64 {
    let at_us = monotonic_us();
    fault_log.lock().unwrap().injections.push(Injection { fault, at_us, effective_us: at_us });
    at_us
}
