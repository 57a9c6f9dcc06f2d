//! Redis commands with the client's timeouts and send deadlines.

use std::sync::Arc;
use std::time::Duration;

use ::redis::{Cmd, Value};
use futures_util::future::select_ok;
use parking_lot::Mutex;
use rsc_redis::{
    Cause, Claim, CommandError, ConnectionRole, Deadlines, ErrorDetail, RedisClient, RedisClientError,
    ReplicaWait, Replicated,
};
use tokio::time::Instant;

use super::connections::Connections;
use crate::error::StartError;

/// The number of shards in which a new client looks for its stream.
const PROBED_SHARDS: u32 = 16;

/// Returns the reason why a client is not ready, until its first look for the stream has a result.
pub(crate) fn unchecked() -> RedisClientError {
    ErrorDetail::other("the stream has not been found in Redis yet").unavailable()
}

/// Returns the text of an error that keeps a client from becoming ready.
///
/// Errors that the client detects itself, such as a mistyped stream or group, do not get the usual prefix
/// "redis cannot be used".
pub(crate) fn describe_error(error: &RedisClientError) -> String {
    match error {
        RedisClientError::Misconfigured(detail) if matches!(detail.cause, Cause::Other(_)) => {
            detail.to_string()
        }
        error => error.to_string(),
    }
}

/// Succeeds if `probe` does for one of a stream's first shards. Otherwise returns the error of shard 0.
///
/// One shard is enough, because the first one can be on a cluster node that is down.
pub(crate) async fn probe_any_shard<E, R>(probe: impl Fn(u32) -> R) -> Result<(), E>
where
    R: Future<Output = Result<(), E>>,
{
    let Err(error) = probe(0).await else { return Ok(()) };
    let others = (1..PROBED_SHARDS).map(|shard| Box::pin(probe(shard)));
    select_ok(others).await.map(drop).map_err(|_| error)
}

/// A Redis client that routes each command by its key.
#[derive(Debug)]
pub(crate) struct Redis {
    client: Arc<RedisClient>,
    command_timeout: Duration,
    connect_timeout: Duration,
    /// How long a connection may stay silent while a reply is due. Only consumers have a limit.
    max_silence: Mutex<Option<Duration>>,
}

impl Redis {
    /// Creates a client that works for as long as the caller keeps `connections`. Tasks on their runtime
    /// can thus refer to the client without keeping that runtime alive.
    pub(crate) fn new(connections: &Connections, command_timeout: Duration) -> Result<Self, StartError> {
        if command_timeout.is_zero() {
            return Err(StartError::invalid_setting("command_timeout", "must be greater than zero"));
        }
        Ok(Redis {
            client: Arc::clone(&connections.client),
            command_timeout,
            connect_timeout: connections.connect_timeout,
            max_silence: Mutex::default(),
        })
    }

    /// Returns the client that is shared within the process.
    pub(crate) fn shared_client(&self) -> Arc<RedisClient> {
        Arc::clone(&self.client)
    }

    /// Gives up on a connection after half of `lease` without data, whatever the command timeout.
    ///
    /// A consumer then replaces dropped connections before it has to release its shards.
    pub(crate) fn set_lease(&self, lease: Duration) {
        *self.max_silence.lock() = Some(lease / 2);
    }

    fn max_silence(&self) -> Option<Duration> {
        *self.max_silence.lock()
    }

    pub(crate) fn command_timeout(&self) -> Duration {
        self.command_timeout
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.command_timeout
    }

    /// Connects to every master.
    pub(crate) async fn connect(&self) -> Result<(), RedisClientError> {
        let result = self.client.connect(Instant::now() + self.connect_timeout + self.command_timeout).await;
        self.client.reset_backoff();
        result
    }

    pub(crate) async fn command(&self, key: &str, command: &Cmd) -> Result<Value, CommandError> {
        self.client.command(ConnectionRole::Default, key, command, self.deadline()).await
    }

    /// Pipelines independent commands and returns one result each.
    ///
    /// `send_within` returns the time left for sending. Nothing is sent once it returns zero.
    pub(crate) async fn send_independent(
        &self,
        key: &str,
        commands: &[Cmd],
        send_within: &(dyn Fn() -> Duration + Send + Sync),
    ) -> Vec<Result<Value, CommandError>> {
        self.send_on(ConnectionRole::Default, key, commands, send_within, Duration::ZERO).await
    }

    /// Like [`Self::send_independent`], with a choice of connection and `extra_time` for the replies.
    pub(crate) async fn send_on(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        send_within: &(dyn Fn() -> Duration + Send + Sync),
        extra_time: Duration,
    ) -> Vec<Result<Value, CommandError>> {
        self.send_replicated(role, key, commands, ReplicaWait::NONE, send_within, extra_time).await.replies
    }

    /// Like [`Self::send_on`], followed by a wait for replicas.
    pub(crate) async fn send_replicated(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        wait: ReplicaWait<'_>,
        send_within: &(dyn Fn() -> Duration + Send + Sync),
        extra_time: Duration,
    ) -> Replicated {
        let deadlines = Deadlines::with_send_budget(send_within, self.deadline() + extra_time);
        let deadlines = deadlines.with_max_silence(self.max_silence());
        self.client.send_replicated(role, key, commands, wait, deadlines).await
    }

    /// Pipelines independent commands with a `timeout` of their own.
    ///
    /// Unlike cancelling the call, reaching the timeout also discards the connection.
    pub(crate) async fn send_with_timeout(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        timeout: Duration,
    ) -> Vec<Result<Value, CommandError>> {
        self.send_replicated_with_timeout(role, key, commands, ReplicaWait::NONE, timeout).await.replies
    }

    /// Like [`Self::send_with_timeout`], followed by a wait for replicas.
    pub(crate) async fn send_replicated_with_timeout(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        wait: ReplicaWait<'_>,
        timeout: Duration,
    ) -> Replicated {
        self.client.send_replicated(role, key, commands, wait, (Instant::now() + timeout).into()).await
    }

    /// Returns the name of the server that has `key`, or `None` if its cluster slot has no known master.
    pub(crate) fn server_of(&self, key: &str) -> Option<String> {
        self.client.owner_name(key)
    }

    /// See [`RedisClient::expect_claim`].
    pub(crate) fn expect_claim(&self, claim: Option<Claim>) {
        self.client.expect_claim(claim);
    }

    /// See [`RedisClient::end_of_pause`].
    pub(crate) async fn end_of_pause(&self, key: &str) {
        self.client.end_of_pause(key).await;
    }

    pub(crate) fn is_cluster(&self) -> bool {
        matches!(*self.client, RedisClient::Cluster(_))
    }

    /// See [`RedisClient::reserve_blocking`].
    pub(crate) fn reserve_blocking(&self, key: &str, max_connections: usize) -> bool {
        self.client.reserve_blocking(key, max_connections)
    }

    /// Shortens `block`, because a blocked connection cannot be told from a dropped one.
    pub(crate) fn limit_block(&self, block: Duration) -> Duration {
        self.max_silence().map_or(block, |max_silence| block.min(max_silence))
    }

    /// Sends a command that blocks for up to `block` on the key's dedicated connection.
    pub(crate) async fn blocking(
        &self,
        key: &str,
        command: &Cmd,
        block: Duration,
    ) -> Result<Value, CommandError> {
        let max_silence = self.max_silence().map(|max_silence| max_silence + block);
        // After a slow connect, the reply would come too late, and its timeout would close the new connection.
        let send_by = self.deadline();
        let send_within = || send_by.saturating_duration_since(Instant::now());
        let deadlines = Deadlines::with_send_budget(&send_within, send_by + self.command_timeout + block);
        let deadlines = deadlines.with_max_silence(max_silence);
        let commands = std::slice::from_ref(command);
        let mut replies =
            self.client.send_independent(ConnectionRole::Blocking, key, commands, deadlines).await;
        replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
    }

    /// Closes the key's dedicated connection.
    pub(crate) fn close_blocking(&self, key: &str) {
        self.client.close_blocking(key);
    }

    /// Returns whether all masters have `command`. Probes only `key` if the masters are unknown.
    pub(crate) async fn supports(&self, command: &'static str, key: &str) -> Result<bool, CommandError> {
        let mut keys = self.one_key_per_master();
        if keys.is_empty() {
            keys.push(key.to_owned());
        }
        for key in keys {
            if !self.client.unknown_commands(&key, &[command], self.deadline()).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether every master reports that `database` has no keys. `INFO` is optional, so an error
    /// counts as no.
    pub(crate) async fn is_empty(&self, database: i64) -> bool {
        let mut command = ::redis::cmd("INFO");
        command.arg("keyspace");
        let line_start = format!("db{database}:");
        let keys = self.one_key_per_master();
        for key in &keys {
            let info = self.command(key, &command).await.ok().and_then(|reply| rsc_redis::text(reply).ok());
            let lacks_database = |info: String| info.starts_with("# Keyspace") && !info.contains(&line_start);
            if !info.is_some_and(lacks_database) {
                return false;
            }
        }
        !keys.is_empty()
    }

    fn one_key_per_master(&self) -> Vec<String> {
        self.client.one_key_per_master((0..MAX_PROBES).map(|number| format!("probe:{number}")))
    }
}

/// The number of candidate keys tried to find one on each master.
const MAX_PROBES: u32 = 1_000;
