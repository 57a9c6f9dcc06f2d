//! Inspects and modifies a [`RedisServer`] directly. Each call opens a new connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Connection, FromRedisValue, RedisResult, Value};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;

use super::server::RedisServer;
use crate::wait::DEADLINE;

/// Short, because topology checks also query servers that are paused.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Blocking access.
impl RedisServer {
    /// Opens a connection with a two-second timeout, for a server that may be down.
    pub fn try_connect(&self) -> RedisResult<Connection> {
        self.connect(PROBE_TIMEOUT)
    }

    /// Opens a blocking connection.
    pub fn blocking_connection(&self) -> Connection {
        self.connect(DEADLINE).unwrap()
    }

    fn connect(&self, timeout: Duration) -> RedisResult<Connection> {
        let credentials = self.password().map(|password| format!(":{password}@")).unwrap_or_default();
        let client = Client::open(format!("redis://{credentials}127.0.0.1:{}", self.port()))?;
        let connection = client.get_connection_with_timeout(timeout)?;
        connection.set_read_timeout(Some(timeout))?;
        connection.set_write_timeout(Some(timeout))?;
        Ok(connection)
    }

    /// Runs a command with a two-second timeout. Cluster redirections are returned as errors.
    pub fn try_query<T: FromRedisValue>(&self, args: &[&str]) -> RedisResult<T> {
        build(args).query(&mut self.try_connect()?)
    }

    /// Runs a command and returns its reply.
    pub fn query<T: FromRedisValue>(&self, args: &[&str]) -> T {
        let reply = build(args).query(&mut self.blocking_connection());
        reply.unwrap_or_else(|error| panic!("{args:?} on port {}: {error}", self.port()))
    }

    /// Runs a command and ignores its reply.
    pub fn exec(&self, args: &[&str]) {
        self.query::<Value>(args);
    }

    /// Turns retention off for the existing streams.
    ///
    /// Default retention would trim an acknowledged message with an ID such as `1-0`, which is from 1970.
    pub fn remove_retention(&self) {
        let keys = Keys::default();
        let prefixes: Vec<String> = self.query(&["HKEYS", &keys.streams()]);
        self.exec(&["DEL", &keys.streams()]);
        // A pass that has already read the setting goes on trimming until it releases the mutex.
        crate::wait_for("no stream is being trimmed", || {
            let locked = prefixes.iter().find(|prefix| self.exists(&keys.stream_mutex(prefix)));
            locked.map_or(Ok(()), |prefix| Err(format!("{prefix} is locked")))
        });
    }

    /// Runs a write command and waits until `replicas` replicas have applied it.
    pub fn write_replicated(&self, args: &[&str], replicas: usize) {
        // `WAIT` covers only the writes of its own connection.
        let mut connection = self.blocking_connection();
        build(args).exec(&mut connection).unwrap();
        redis::cmd("WAIT").arg(replicas).arg(0).exec(&mut connection).unwrap();
    }

    /// Returns whether `key` exists.
    pub fn exists(&self, key: &str) -> bool {
        self.query(&["EXISTS", key])
    }

    /// Returns the fields of an `INFO` section, or an error if the server is unreachable.
    pub fn info(&self, section: &str) -> RedisResult<BTreeMap<String, String>> {
        Ok(parse_info(&self.try_query::<String>(&["INFO", section])?))
    }

    /// Counts the calls of `command` (lower case) since the last `CONFIG RESETSTAT`.
    pub fn call_count(&self, command: &str) -> u64 {
        let stats = self.info("commandstats").unwrap().remove(&format!("cmdstat_{command}"));
        stats.map_or(0, |stats| stats.split(['=', ',']).nth(1).unwrap().parse().unwrap())
    }

    /// Returns whether `XINFO GROUPS` has a `lag` field. `key` must have a consumer group.
    pub fn reports_lag(&self, key: &str) -> bool {
        self.query::<Vec<BTreeMap<String, Value>>>(&["XINFO", "GROUPS", key])[0].contains_key("lag")
    }

    /// Returns whether the server is reachable and reports the master role.
    pub fn is_master(&self) -> bool {
        self.info("replication").is_ok_and(|info| info.get("role").is_some_and(|role| role == "master"))
    }

    /// Succeeds if the server is a replica that has completed its initial sync.
    pub(super) fn check_synced(&self) -> Result<(), String> {
        let info = self.info("replication").map_err(|error| error.to_string())?;
        let is = |field: &str, value: &str| info.get(field).is_some_and(|found| found == value);
        let synced =
            is("role", "slave") && is("master_link_status", "up") && is("master_sync_in_progress", "0");
        if synced { Ok(()) } else { Err(format!("port {}: {info:?}", self.port())) }
    }

    /// Checks `/proc` for bytes from `client_port` that the server has not read yet.
    pub fn has_unread_bytes(&self, client_port: u16) -> bool {
        let (local, remote) = (format!(":{:04X}", self.port()), format!(":{client_port:04X}"));
        std::fs::read_to_string("/proc/net/tcp").unwrap().lines().any(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            fields.len() > 4
                && fields[1].ends_with(&local)
                && fields[2].ends_with(&remote)
                && !fields[4].ends_with(":00000000")
        })
    }
}

/// Asynchronous access.
impl RedisServer {
    /// Opens an asynchronous connection.
    pub async fn connection(&self) -> MultiplexedConnection {
        let client = Client::open(self.url()).unwrap();
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(DEADLINE))
            .set_response_timeout(Some(DEADLINE));
        client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
    }

    /// Runs a command and returns its reply.
    pub async fn command<T: FromRedisValue>(&self, args: &[&str]) -> T {
        build(args).query_async(&mut self.connection().await).await.unwrap()
    }

    /// Returns the product name and version, such as `Redis 7.0.15`.
    pub async fn version(&self) -> String {
        let info = parse_info(&self.command::<String>(&["INFO", "server"]).await);
        match info.get("valkey_version") {
            Some(version) => format!("Valkey {version}"),
            None => format!("Redis {}", info["redis_version"]),
        }
    }

    /// Returns whether the server supports `command`.
    pub async fn has_command(&self, command: &str) -> bool {
        let info: Vec<Value> = self.command(&["COMMAND", "INFO", command]).await;
        info.first().is_some_and(|info| *info != Value::Nil)
    }

    /// Returns the source ports of the connections with the given client name.
    pub async fn client_ports(&self, name: &str) -> Vec<u16> {
        let clients: String = self.command(&["CLIENT", "LIST"]).await;
        let port =
            |line: &str| line.split(" addr=").nth(1)?.split(' ').next()?.rsplit(':').next()?.parse().ok();
        clients.lines().filter(|line| line.contains(&format!(" name={name} "))).filter_map(port).collect()
    }

    /// Returns one field of a group's metadata hash.
    pub async fn metadata_field(&self, group: &GroupKey, field: &str) -> Option<String> {
        self.command(&["HGET", &Keys::default().metadata(group), field]).await
    }

    /// Returns a group's stored JSON snapshot.
    pub async fn snapshot(&self, group: &GroupKey) -> Option<serde_json::Value> {
        Some(serde_json::from_str(&self.metadata_field(group, "aggregate").await?).unwrap())
    }

    /// Serializes `key` with `DUMP`. Returns `None` if it does not exist.
    pub async fn dump(&self, key: &str) -> Option<Vec<u8>> {
        self.command(&["DUMP", key]).await
    }

    /// Replaces `key` with an earlier [`Self::dump`], which simulates lost writes.
    pub async fn restore(&self, key: &str, dump: &[u8]) {
        let mut command = build(&["RESTORE", key, "0"]);
        command.arg(dump).arg("REPLACE").exec_async(&mut self.connection().await).await.unwrap();
    }

    /// Like [`Self::dump_all`], but for comparisons: the dump of a hash or a set depends on the order of
    /// Redis's table, which a read can change.
    pub async fn contents(&self) -> BTreeMap<String, String> {
        let mut contents = BTreeMap::new();
        for (key, dump) in self.dump_all().await {
            let content = match self.command::<String>(&["TYPE", &key]).await.as_str() {
                "hash" => format!("{:?}", self.command::<BTreeMap<String, String>>(&["HGETALL", &key]).await),
                "set" => format!("{:?}", self.command::<BTreeSet<String>>(&["SMEMBERS", &key]).await),
                _ => dump.escape_ascii().to_string(),
            };
            contents.insert(key, content);
        }
        contents
    }

    /// Dumps every key except the short-lived mutexes.
    pub async fn dump_all(&self) -> BTreeMap<String, Vec<u8>> {
        let mut dumps = BTreeMap::new();
        for key in self.command::<Vec<String>>(&["KEYS", "*"]).await {
            if !key.ends_with("mutex") {
                dumps.insert(key.clone(), self.dump(&key).await.unwrap());
            }
        }
        dumps
    }
}

fn build(args: &[&str]) -> redis::Cmd {
    let mut command = redis::cmd(args[0]);
    command.arg(&args[1..]);
    command
}

/// Parses the `field:value` lines of `INFO` or `CLUSTER INFO`.
pub(super) fn parse_info(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.map(|(field, value)| (field.to_owned(), value.to_owned())).collect()
}
