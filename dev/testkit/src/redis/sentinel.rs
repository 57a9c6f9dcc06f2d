//! A master, replicas, and sentinels that watch them.

use std::collections::BTreeMap;
use std::time::Duration;

use redis::RedisResult;

use super::server::{Options, RedisServer};
use crate::wait::wait_for;

/// A sentinel's description of one instance.
type Fields = BTreeMap<String, String>;

const MASTER_NAME: &str = "primary";
const SENTINELS: usize = 3;
const FAILOVER_TIMEOUT_MS: u64 = 3_000;

/// Options of a [`RedisSentinel`].
#[derive(Clone, Debug)]
pub struct SentinelSettings {
    /// Number of replicas.
    pub replicas: usize,
    /// Sentinel's `down-after-milliseconds`.
    pub down_after_ms: u64,
    /// `requirepass` of the servers. The sentinels have none.
    pub password: Option<String>,
    /// Whether the servers have an append-only file.
    pub is_persistent: bool,
}

impl Default for SentinelSettings {
    fn default() -> Self {
        SentinelSettings { replicas: 2, down_after_ms: 1_000, password: None, is_persistent: false }
    }
}

/// A running Sentinel deployment, killed on drop. Server 0 is the initial master.
///
/// Without persistence, a master that restarts before failover comes back empty and empties its
/// replicas. If server 0 restarts after failover, it accepts writes for about ten seconds, until
/// the sentinels demote it.
pub struct RedisSentinel {
    // Declared first so that the sentinels are dropped before they can start a failover.
    sentinels: Vec<RedisServer>,
    servers: Vec<RedisServer>,
    settings: SentinelSettings,
}

impl RedisSentinel {
    /// Starts a master, two replicas and three sentinels, and waits until they are healthy.
    pub fn start() -> Self {
        Self::start_with(SentinelSettings::default())
    }

    /// Like [`Self::start`], with custom settings.
    pub fn start_with(settings: SentinelSettings) -> Self {
        let mut servers = vec![start_server(&settings, None)];
        for _ in 0..settings.replicas {
            servers.push(start_server(&settings, Some(servers[0].port())));
        }
        // Sentinels discover replicas only every ten seconds, so attach the replicas first.
        wait_for("the replicas are in sync", || {
            servers[1..].iter().map(RedisServer::check_synced).collect::<Result<Vec<_>, _>>()?;
            let info = servers[0].info("replication").map_err(|error| error.to_string())?;
            let count = info.get("connected_slaves").and_then(|count| count.parse::<usize>().ok());
            if count == Some(settings.replicas) { Ok(()) } else { Err(format!("{info:?}")) }
        });
        let sentinels = (0..SENTINELS).map(|_| start_sentinel(&settings, servers[0].port())).collect();
        let topology = RedisSentinel { sentinels, servers, settings };
        topology.wait_until_healthy();
        topology
    }

    /// The name of the master.
    pub fn name(&self) -> &str {
        MASTER_NAME
    }

    /// The password of the servers.
    pub fn password(&self) -> Option<&str> {
        self.settings.password.as_deref()
    }

    /// Returns the URLs of the sentinels.
    pub fn sentinel_urls(&self) -> Vec<String> {
        self.sentinels.iter().map(RedisServer::url).collect()
    }

    /// Returns the URLs of the servers, without credentials.
    pub fn server_urls(&self) -> Vec<String> {
        self.servers.iter().map(RedisServer::url).collect()
    }

    /// Returns the server at `index`.
    pub fn server(&self, index: usize) -> &RedisServer {
        &self.servers[index]
    }

    /// Indices of the servers.
    pub fn servers(&self) -> std::ops::Range<usize> {
        0..self.servers.len()
    }

    /// Returns the sentinel at `index`.
    pub fn sentinel(&self, index: usize) -> &RedisServer {
        &self.sentinels[index]
    }

    /// Indices of the sentinels.
    pub fn sentinels(&self) -> std::ops::Range<usize> {
        0..self.sentinels.len()
    }

    /// Returns the master according to the first reachable sentinel. It may be down.
    pub fn master(&self) -> usize {
        wait_for("a sentinel reports the master", || {
            let reported = self.sentinels.iter().find_map(|sentinel| self.master_reported_by(sentinel).ok());
            reported.ok_or_else(|| "no sentinel is reachable".into())
        })
    }

    /// Returns all servers except the master, including those that are down.
    pub fn replicas(&self) -> Vec<usize> {
        let master = self.master();
        self.servers().filter(|&index| index != master).collect()
    }

    /// Kills a server.
    pub fn kill(&self, index: usize) {
        self.servers[index].kill();
    }

    /// Restarts a killed server in its initial role.
    pub fn restart(&self, index: usize) {
        self.servers[index].start_again();
    }

    /// Restarts a killed server as a replica of the current master.
    pub fn restart_as_replica(&self, index: usize) {
        let port = self.servers[self.master()].port().to_string();
        self.servers[index].start_again_with(&["--replicaof", "127.0.0.1", &port]);
    }

    /// Sends SIGSTOP to a server.
    pub fn pause(&self, index: usize) {
        self.servers[index].pause();
    }

    /// Sends SIGCONT to a server. A former master keeps its role until the sentinels demote it.
    pub fn resume(&self, index: usize) {
        self.servers[index].resume();
    }

    /// Sets the `failover-timeout` of all sentinels.
    pub fn set_failover_timeout(&self, timeout: Duration) {
        let milliseconds = timeout.as_millis().to_string();
        for sentinel in &self.sentinels {
            sentinel.exec(&["SENTINEL", "SET", self.name(), "failover-timeout", &milliseconds]);
        }
    }

    /// Pauses and disconnects all replicas. Later writes are lost if the master is killed before
    /// they resume.
    pub fn cut_replication(&self) {
        let master = self.master();
        for replica in self.replicas() {
            self.pause(replica);
        }
        // Otherwise a replica would receive the buffered writes when it resumes.
        self.servers[master].query::<i64>(&["CLIENT", "KILL", "TYPE", "replica"]);
    }

    /// Forces a failover (`SENTINEL FAILOVER`) and returns the new master. Unreplicated writes are
    /// lost.
    pub fn fail_over(&self) -> usize {
        let from = self.master();
        wait_for(&format!("the forced failover from server {from} completes"), || {
            // A sentinel silently aborts a failover that times out, so retry. Retrying during or
            // after a successful one would start a second.
            let first = &self.sentinels[0];
            let watched: RedisResult<Fields> = first.try_query(&["SENTINEL", "MASTER", self.name()]);
            let watched = watched.map_err(|error| error.to_string())?;
            let field_value = |field: &str| watched.get(field).map_or("", String::as_str);
            if field_value("port") == self.servers[from].port().to_string()
                && !field_value("flags").contains("failover_in_progress")
            {
                let requested = first.try_query::<()>(&["SENTINEL", "FAILOVER", self.name()]);
                requested.map_err(|error| error.to_string())?;
            }
            self.promoted(from)
        })
    }

    /// Waits for an automatic failover from the server `from`, and returns the new master.
    pub fn wait_for_promotion(&self, from: usize) -> usize {
        wait_for(&format!("server {from} fails over"), || self.promoted(from))
    }

    /// Returns the new master if all running sentinels and the server itself agree.
    fn promoted(&self, from: usize) -> Result<usize, String> {
        let running = self.sentinels.iter().filter(|sentinel| sentinel.is_running());
        let mut reported =
            running.map(|sentinel| self.master_reported_by(sentinel)).collect::<Result<Vec<_>, _>>()?;
        reported.dedup();
        match reported[..] {
            [master] if master == from => Err("master is unchanged".into()),
            [master] if self.servers[master].is_master() => Ok(master),
            _ => Err(format!("the sentinels report {reported:?}")),
        }
    }

    /// Waits until the sentinels have discovered all instances and all replicas are in sync.
    /// Failover needs this state.
    pub fn wait_until_healthy(&self) {
        wait_for("servers and sentinels agree", || {
            let master = self.master();
            for sentinel in &self.sentinels {
                self.check_discovery(sentinel, master)?;
            }
            for (index, server) in self.servers.iter().enumerate() {
                if index == master {
                    let info = server.info("replication").map_err(|error| error.to_string())?;
                    let count = info.get("connected_slaves").and_then(|count| count.parse::<usize>().ok());
                    if !server.is_master() || count != Some(self.settings.replicas) {
                        return Err(format!("{info:?}"));
                    }
                } else {
                    server.check_synced()?;
                }
            }
            Ok(())
        });
    }

    fn master_reported_by(&self, sentinel: &RedisServer) -> Result<usize, String> {
        let reported: RedisResult<(String, u16)> =
            sentinel.try_query(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name()]);
        let (_, port) = reported.map_err(|error| format!("sentinel on port {}: {error}", sentinel.port()))?;
        let server = self.servers.iter().position(|server| server.port() == port);
        server.ok_or_else(|| format!("unexpected port {port}"))
    }

    fn check_discovery(&self, sentinel: &RedisServer, master: usize) -> Result<(), String> {
        let describe = |error: redis::RedisError| format!("sentinel on port {}: {error}", sentinel.port());
        if self.master_reported_by(sentinel)? != master {
            return Err(format!("the sentinel on port {} reports another master", sentinel.port()));
        }
        let rows = |subcommand: &str| {
            let rows: RedisResult<Vec<Fields>> = sentinel.try_query(&["SENTINEL", subcommand, self.name()]);
            rows.map_err(describe)
        };
        let (replicas, sentinels) = (rows("REPLICAS")?, rows("SENTINELS")?);
        let count_with_flags = |rows: &[Fields], flags: &str| {
            // Valkey keeps a sentinel's `master_down` flag after the failover.
            let found = rows.iter().filter_map(|row| row.get("flags"));
            found.filter(|found| found.trim_end_matches(",master_down") == flags).count()
        };
        let expected = (self.settings.replicas, SENTINELS - 1);
        if (count_with_flags(&replicas, "slave"), count_with_flags(&sentinels, "sentinel")) != expected {
            return Err(format!(
                "the sentinel on port {} knows {replicas:?} and {sentinels:?}",
                sentinel.port()
            ));
        }
        let watched: Fields = sentinel.try_query(&["SENTINEL", "MASTER", self.name()]).map_err(describe)?;
        if watched.get("flags").is_some_and(|flags| flags == "master") {
            Ok(())
        } else {
            Err(format!("{watched:?}"))
        }
    }
}

fn start_server(settings: &SentinelSettings, replica_of: Option<u16>) -> RedisServer {
    let mut arguments = Vec::new();
    if settings.is_persistent {
        arguments.extend(["--appendonly", "yes"].map(str::to_owned));
    }
    if let Some(port) = replica_of {
        arguments.extend(["--replicaof", "127.0.0.1", &port.to_string()].map(str::to_owned));
    }
    let options = Options { arguments, password: settings.password.clone(), ..Options::default() };
    RedisServer::launch(|_| options.clone())
}

fn start_sentinel(settings: &SentinelSettings, master: u16) -> RedisServer {
    let (name, quorum) = (MASTER_NAME, SENTINELS / 2 + 1);
    RedisServer::launch(|_| {
        let mut text = format!(
            "sentinel monitor {name} 127.0.0.1 {master} {quorum}\n\
             sentinel down-after-milliseconds {name} {}\n\
             sentinel failover-timeout {name} {}\n\
             sentinel parallel-syncs {name} {}\n",
            settings.down_after_ms,
            FAILOVER_TIMEOUT_MS,
            settings.replicas.max(1)
        );
        if let Some(password) = &settings.password {
            text.push_str(&format!("sentinel auth-pass {name} {password}\n"));
        }
        Options { sentinel_config: Some(text), ..Options::default() }
    })
}
