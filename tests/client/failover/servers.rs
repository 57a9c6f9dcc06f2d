//! The Redis deployments, and the ways in which their master is replaced.

use std::process::Command;
use std::thread::sleep;

use rsc_client::{ConnectionSettings, RedisMode};
use rsc_testkit::{
    Daemon, DaemonBuilder, RedisCluster, RedisSentinel, RedisServer, SentinelSettings, wait_until_blocking,
};

use super::REPLICA_LAG;

const RUNBOOK: &str = include_str!("../../../docs/runbooks/redis-maintenance.md");

/// On a cluster, the master of this shard fails.
const SHARD_KEY: &str = "orders:0";

/// How the master is replaced. Every server is back afterwards.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// `SENTINEL FAILOVER` on healthy servers.
    Forced,
    /// The commands of the maintenance runbook.
    Runbook,
    /// The master dies while its replicas are connected but behind.
    Crash,
    /// The master loses the other servers, but not its clients.
    Partition,
}

pub(super) enum Servers {
    Sentinel(RedisSentinel),
    Cluster(RedisCluster),
}

impl Servers {
    pub(super) fn sentinel() -> Self {
        // Long enough that a busy machine causes no failover of its own.
        let settings = SentinelSettings { down_after_ms: 3_000, ..SentinelSettings::default() };
        Servers::Sentinel(RedisSentinel::start_with(settings))
    }

    pub(super) fn cluster() -> Self {
        Servers::Cluster(RedisCluster::start())
    }

    pub(super) fn daemon(&self) -> DaemonBuilder {
        let builder = match self {
            Servers::Sentinel(redis) => {
                Daemon::builder(&["--redis-mode", "sentinel"]).set("redis", "sentinel-master", redis.name())
            }
            Servers::Cluster(_) => Daemon::builder(&["--redis-mode", "cluster"]),
        };
        builder.set("redis", "urls", &self.settings().urls.join(","))
    }

    pub(super) fn settings(&self) -> ConnectionSettings {
        let (mode, urls) = match self {
            Servers::Sentinel(redis) => {
                (RedisMode::Sentinel { master: redis.name().to_owned() }, redis.sentinel_urls())
            }
            Servers::Cluster(cluster) => (RedisMode::Cluster, cluster.urls()),
        };
        ConnectionSettings { mode, urls, ..ConnectionSettings::new("") }
    }

    /// Replaces the master, and blocks until the new one has all of its replicas.
    pub(super) fn inject(&self, fault: Fault) {
        match self {
            Servers::Sentinel(redis) => inject_into_sentinel(redis, fault),
            Servers::Cluster(cluster) => inject_into_cluster(cluster, fault),
        }
    }
}

fn inject_into_sentinel(redis: &RedisSentinel, fault: Fault) {
    let index = redis.master();
    let master = redis.server(index);
    match fault {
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
            let replicas: Vec<_> = redis.replicas().into_iter().map(|index| redis.server(index)).collect();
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
    }
    wait_until_blocking("the new master has both replicas", || {
        let info = redis.server(redis.master()).info("replication").ok()?;
        (info.values().filter(|value| value.contains("state=online")).count() == 2).then_some(())
    });
}

fn inject_into_cluster(cluster: &RedisCluster, fault: Fault) {
    let slot = cluster.slot_of(SHARD_KEY);
    let index = cluster.master_of_slot(slot);
    let master = cluster.node(index);
    let replica = cluster.node(cluster.replica_of(index));
    match fault {
        Fault::Forced => panic!("a cluster's manual failover is that of the runbook"),
        Fault::Runbook => follow_runbook("## With Cluster", &[("REPLICA", replica.url())]),
        Fault::Crash => {
            crash_ahead_of(master, &[replica]);
            cluster.wait_for_failover(slot, index);
            cluster.restart(index);
        }
        Fault::Partition => {
            // The cluster bus cannot be cut on loopback. A paused master misses the election too,
            // and then runs the commands that its clients have sent meanwhile.
            refuse_replicas(master);
            sleep(REPLICA_LAG);
            master.pause();
            cluster.wait_for_failover(slot, index);
            master.resume();
            master.exec(&["ACL", "SETUSER", "default", "+@all"]);
        }
    }
    cluster.wait_until_healthy();
    assert!(replica.is_master());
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

fn refuse_replicas(master: &RedisServer) {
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
