//! The Redis deployments, and the ways in which their master is replaced.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use rsc_client::{ConnectionSettings, RedisMode};
use rsc_testkit::{
    Balance, ClusterSettings, Daemon, DaemonBuilder, Haproxy, Proxy, RedisCluster, RedisSentinel,
    RedisServer, SentinelSettings, SlowLink, wait_until_blocking,
};

use super::REPLICA_LAG;

const RUNBOOK: &str = include_str!("../../../docs/runbooks/redis-maintenance.md");

/// On a cluster, the master of this shard fails.
const SHARD_KEY: &str = "orders:0";

/// How far behind the replica is that the sentinels prefer.
const FAVOURITE_LAG: Duration = Duration::from_secs(4);

/// Lets a slow promotion complete. A tied election is repeated after twice this time.
const PATIENT_FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How the master is replaced, or how it loses its replicas.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A healthy replica is promoted: by `SENTINEL FAILOVER`, or by a provider that then moves the address.
    Forced,
    /// The commands of the maintenance runbook.
    Runbook,
    /// The master dies while its replicas are connected but behind.
    Crash,
    /// The master loses the other servers, but not its clients.
    Partition,
    /// The master dies a second after its replicas have lost their connections to it.
    CrashAfterLinkBreak,
    /// The master dies, and is back with its append-only file before the sentinels announce its successor.
    RestartDuringPromotion,
    /// The master stops responding, and wakes as a master when it has been replaced.
    FreezeUntilReplaced,
    /// The master dies after the replica with the best `replica-priority` has been late for a while.
    CrashWithLateFavourite,
    /// A cluster's master loses its replica and the other masters, but still reaches their replicas.
    PartialPartition,
    /// The master stays, and its replicas are killed.
    ReplicaDies,
    /// The master stays, and its replicas stop responding on open connections.
    ReplicaFreezes,
}

pub(super) enum Servers {
    Sentinel(RedisSentinel),
    Cluster(RedisCluster),
    OneAddress(Box<OneAddress>),
    /// The clients know only the proxy, and the sentinels replace the master behind it.
    Haproxy(Haproxy, RedisSentinel),
}

/// A master and two replicas behind an address that follows the master, as at a provider.
pub(super) struct OneAddress {
    address: Proxy,
    master: RedisServer,
    replicas: [RedisServer; 2],
}

impl Servers {
    pub(super) fn sentinel() -> Self {
        Servers::Sentinel(start_sentinels(2))
    }

    pub(super) fn sentinel_pair() -> Self {
        Servers::Sentinel(start_sentinels(1))
    }

    pub(super) fn haproxy_round_robin() -> Self {
        Self::haproxy(Balance::RoundRobin)
    }

    pub(super) fn haproxy_first() -> Self {
        Self::haproxy(Balance::First)
    }

    fn haproxy(balance: Balance) -> Self {
        let redis = start_sentinels(2);
        Servers::Haproxy(Haproxy::start(&redis, balance), redis)
    }

    pub(super) fn cluster() -> Self {
        Servers::Cluster(RedisCluster::start())
    }

    /// A cluster for [`Fault::PartialPartition`], whose election takes longer than a lost replica
    /// stays required.
    pub(super) fn cuttable_cluster() -> Self {
        let arguments = ["--cluster-node-timeout", "8000"].map(str::to_owned).to_vec();
        let settings = ClusterSettings { arguments, has_cuttable_bus: true, ..ClusterSettings::default() };
        Servers::Cluster(RedisCluster::start_with(settings))
    }

    pub(super) fn one_address() -> Self {
        let master = RedisServer::start();
        let replicas = [master.start_replica(), master.start_replica()];
        (0..2).for_each(|_| master.write_replicated(&["INCR", "marker"], 2));
        Servers::OneAddress(Box::new(OneAddress { address: Proxy::start(master.port()), master, replicas }))
    }

    pub(super) fn daemon(&self) -> DaemonBuilder {
        let builder = match self {
            Servers::Sentinel(redis) => {
                Daemon::builder(&["--redis-mode", "sentinel"]).set("redis", "sentinel-master", redis.name())
            }
            Servers::Cluster(_) => Daemon::builder(&["--redis-mode", "cluster"]),
            Servers::OneAddress(_) | Servers::Haproxy(..) => Daemon::builder(&[]),
        };
        builder.set("redis", "urls", &self.settings().urls.join(","))
    }

    pub(super) fn settings(&self) -> ConnectionSettings {
        let (mode, urls) = match self {
            Servers::Sentinel(redis) => {
                (RedisMode::Sentinel { master: redis.name().to_owned() }, redis.sentinel_urls())
            }
            Servers::Cluster(cluster) => (RedisMode::Cluster, cluster.urls()),
            Servers::OneAddress(servers) => (RedisMode::Standalone, vec![servers.address.redis_url()]),
            Servers::Haproxy(proxy, _) => (RedisMode::Standalone, vec![proxy.redis_url()]),
        };
        ConnectionSettings { mode, urls, ..ConnectionSettings::new("") }
    }

    /// Injects the fault. If it replaces the master, blocks until there is a new one.
    pub(super) fn inject(&self, fault: Fault) {
        match self {
            Servers::Sentinel(redis) | Servers::Haproxy(_, redis) => inject_into_sentinel(redis, fault),
            Servers::Cluster(cluster) => inject_into_cluster(cluster, fault),
            Servers::OneAddress(servers) => inject_behind_address(servers, fault),
        }
    }

    /// Blocks until all other servers, including the former master, are replicas of the new one.
    pub(super) fn wait_until_repaired(&self) {
        match self {
            Servers::Sentinel(redis) | Servers::Haproxy(_, redis) => {
                wait_until_blocking("the new master has all replicas", || {
                    let info = redis.server(redis.master()).info("replication").ok()?;
                    let online = info.values().filter(|value| value.contains("state=online")).count();
                    (online == redis.replicas().len()).then_some(())
                });
            }
            Servers::Cluster(cluster) => cluster.wait_until_healthy(),
            Servers::OneAddress(servers) => servers.replicas[0].write_replicated(&["INCR", "marker"], 2),
        }
    }
}

fn start_sentinels(replicas: usize) -> RedisSentinel {
    RedisSentinel::start_with(SentinelSettings {
        replicas,
        // Long enough that a busy machine causes no failover of its own.
        down_after_ms: 3_000,
        is_persistent: true,
        ..SentinelSettings::default()
    })
}

fn inject_into_sentinel(redis: &RedisSentinel, fault: Fault) {
    let index = redis.master();
    let master = redis.server(index);
    let replicas: Vec<_> = redis.replicas().into_iter().map(|index| redis.server(index)).collect();
    match fault {
        Fault::ReplicaDies => replicas.iter().for_each(|replica| replica.kill()),
        Fault::ReplicaFreezes => replicas.iter().for_each(|replica| replica.pause()),
        Fault::CrashAfterLinkBreak => {
            crash_after_link_break(master);
            redis.wait_for_promotion(index);
            redis.restart_as_replica(index);
        }
        Fault::Forced => {
            redis.fail_over();
        }
        Fault::Runbook => {
            let variables = [
                ("SENTINEL", redis.sentinel(0).url()),
                ("MASTER", master.url()),
                ("NAME", redis.name().to_owned()),
            ];
            follow_runbook("## With Sentinel", &variables);
            redis.wait_for_promotion(index);
            // The maintenance itself.
            redis.kill(index);
            redis.restart_as_replica(index);
        }
        Fault::Crash => {
            crash_ahead_of(master, &replicas);
            redis.wait_for_promotion(index);
            redis.restart_as_replica(index);
        }
        Fault::Partition => {
            // Only sentinels need `PING`, and only replicas need `PSYNC`.
            master.exec(&["ACL", "SETUSER", "default", "-ping", "-publish"]);
            refuse_replicas(master);
            let promoted = redis.server(redis.wait_for_promotion(index));
            sleep(REPLICA_LAG);
            master.exec(&["REPLICAOF", "127.0.0.1", &promoted.port().to_string()]);
            master.exec(&["ACL", "SETUSER", "default", "+@all"]);
        }
        Fault::RestartDuringPromotion => restart_during_promotion(redis, index, &replicas),
        Fault::FreezeUntilReplaced => {
            master.pause();
            redis.wait_for_promotion(index);
            master.resume();
        }
        Fault::CrashWithLateFavourite => crash_with_late_favourite(redis, index),
        Fault::PartialPartition => panic!("{fault:?} needs a cluster"),
    }
}

fn inject_into_cluster(cluster: &RedisCluster, fault: Fault) {
    let slot = cluster.slot_of(SHARD_KEY);
    let index = cluster.master_of_slot(slot);
    let master = cluster.node(index);
    let replica = cluster.node(cluster.replica_of(index));
    match fault {
        Fault::ReplicaDies => return replica.kill(),
        Fault::ReplicaFreezes => return replica.pause(),
        Fault::CrashAfterLinkBreak => {
            crash_after_link_break(master);
            cluster.wait_for_failover(slot, index);
            cluster.restart(index);
        }
        Fault::Forced => panic!("a cluster's manual failover is that of the runbook"),
        Fault::Runbook => follow_runbook("## With Cluster", &[("REPLICA", replica.url())]),
        Fault::Crash => {
            crash_ahead_of(master, &[replica]);
            cluster.wait_for_failover(slot, index);
            cluster.restart(index);
        }
        Fault::Partition => {
            // A paused master misses the election, and then runs the commands that its clients have
            // sent meanwhile.
            refuse_replicas(master);
            sleep(REPLICA_LAG);
            master.pause();
            cluster.wait_for_failover(slot, index);
            master.resume();
            master.exec(&["ACL", "SETUSER", "default", "+@all"]);
        }
        Fault::PartialPartition => {
            cut_while_gossip_misleads(cluster, index);
            cluster.wait_for_failover(slot, index);
            repair_partial_partition(cluster, index);
        }
        Fault::RestartDuringPromotion | Fault::FreezeUntilReplaced | Fault::CrashWithLateFavourite => {
            panic!("{fault:?} needs sentinels")
        }
    }
    cluster.wait_until_healthy();
    assert!(replica.is_master());
}

fn inject_behind_address(OneAddress { address, master, replicas }: &OneAddress, fault: Fault) {
    match fault {
        Fault::ReplicaDies => replicas.iter().for_each(RedisServer::kill),
        Fault::ReplicaFreezes => replicas.iter().for_each(RedisServer::pause),
        Fault::Forced => {
            let [promoted, other] = replicas;
            promoted.exec(&["REPLICAOF", "NO", "ONE"]);
            sleep(REPLICA_LAG);
            address.set_upstream(Some(promoted.port()));
            for server in [master, other] {
                server.exec(&["REPLICAOF", "127.0.0.1", &promoted.port().to_string()]);
            }
        }
        _ => panic!("only a provider's own failover can be imitated"),
    }
}

fn restart_during_promotion(redis: &RedisSentinel, index: usize, replicas: &[&RedisServer]) {
    redis.set_failover_timeout(PATIENT_FAILOVER_TIMEOUT);
    redis.kill(index);
    let promoted =
        wait_until_blocking("a replica is promoted", || replicas.iter().find(|replica| replica.is_master()));
    // The sentinels name the old master until the new one has answered their next `INFO`.
    promoted.pause();
    redis.restart(index);
    sleep(REPLICA_LAG);
    promoted.resume();
    redis.wait_for_promotion(index);
}

fn crash_with_late_favourite(redis: &RedisSentinel, index: usize) {
    let master = redis.server(index);
    let favourite_index = redis.replicas()[0];
    let favourite = redis.server(favourite_index);
    // After this timeout, the sentinels would connect the replica directly to the master again.
    redis.set_failover_timeout(Duration::from_mins(3));
    let link = SlowLink::start(master);
    favourite.exec(&["CONFIG", "SET", "replica-priority", "1"]);
    favourite.exec(&["REPLICAOF", "127.0.0.1", &link.port().to_string()]);
    redis.wait_until_healthy();

    link.delay_data(FAVOURITE_LAG);
    // Long enough for a slow replica to leave the in-sync set, if it may.
    sleep(FAVOURITE_LAG * 4);
    master.kill();
    redis.set_failover_timeout(PATIENT_FAILOVER_TIMEOUT);
    assert_eq!(redis.wait_for_promotion(index), favourite_index);
    redis.restart_as_replica(index);
}

/// Cuts the master `index` off from its replica and the other masters.
///
/// Gossip raises the `pong-recv` of another master only until this one happens to ping it. So the cut
/// is repeated until gossip has done so for a while, or has had enough chances.
fn cut_while_gossip_misleads(cluster: &RedisCluster, index: usize) {
    const ATTEMPTS: usize = 10;
    const MISLEADS_FOR: Duration = Duration::from_secs(2);
    let other_masters: Vec<usize> = cluster.masters().into_iter().filter(|other| *other != index).collect();
    let unreachable = [other_masters.as_slice(), &[cluster.replica_of(index)]].concat();
    // A short timeout makes a node ping more often, so that the gossip is as lively as in a large cluster.
    for other in &other_masters {
        cluster.node(cluster.replica_of(*other)).exec(&["CONFIG", "SET", "cluster-node-timeout", "1000"]);
    }
    for attempt in 1..=ATTEMPTS {
        let cut_at = SystemTime::now();
        cluster.cut_bus(index, &unreachable);
        refuse_replicas(cluster.node(index));
        sleep(MISLEADS_FOR * 2);
        let seems_reachable = |other: &usize| cluster.pong_received(index, *other) >= cut_at + MISLEADS_FOR;
        let is_misled = other_masters.iter().any(seems_reachable);
        if is_misled || attempt == ATTEMPTS {
            return println!("cut {attempt} stays; misled by gossip: {is_misled}");
        }
        repair_partial_partition(cluster, index);
        cluster.wait_until_healthy();
        sleep(REPLICA_LAG);
    }
}

fn repair_partial_partition(cluster: &RedisCluster, index: usize) {
    cluster.repair_bus();
    cluster.node(index).exec(&["ACL", "SETUSER", "default", "+@all"]);
}

fn crash_after_link_break(master: &RedisServer) {
    refuse_replicas(master);
    sleep(Duration::from_secs(1));
    master.kill();
}

/// Kills `master` after its replicas have stayed connected but missed its latest writes.
fn crash_ahead_of(master: &RedisServer, replicas: &[&RedisServer]) {
    replicas.iter().for_each(|replica| replica.pause());
    // This value fills the sockets' buffers, so that later writes never leave the master.
    let fill = "redis.call('SET', KEYS[1], string.rep('x', 24 * 1024 * 1024))";
    master.exec(&["EVAL", fill, "1", &format!("filler:{{{SHARD_KEY}}}")]);
    sleep(REPLICA_LAG / 2);
    // On a new connection, the replicas confirm a retry at once unless it writes.
    master.exec(&["CLIENT", "KILL", "TYPE", "normal"]);
    sleep(REPLICA_LAG / 2);
    master.kill();
    replicas.iter().for_each(|replica| replica.resume());
}

pub(super) fn refuse_replicas(master: &RedisServer) {
    master.exec(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    master.exec(&["CLIENT", "KILL", "TYPE", "replica"]);
}

/// Runs the first shell block after `heading` in the runbook.
fn follow_runbook(heading: &str, variables: &[(&str, String)]) {
    let (_, section) = RUNBOOK.split_once(heading).unwrap();
    let (_, block) = section.split_once("```sh\n").unwrap();
    let (script, _) = block.split_once("```").unwrap();
    let output =
        Command::new("bash").args(["-euc", script]).envs(variables.iter().cloned()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
