//! The Redis store.
//!
//! A failed write is [`WriteOutcome::NotApplied`] if it was never sent or the server rejected it,
//! because scripts cannot fail after their first write. It is [`WriteOutcome::Unknown`] if the
//! connection broke after sending, or the reply was late or malformed.
//!
//! The store retries a command only after `NOSCRIPT` or `OOM`. After `NOSCRIPT` it uses `EVAL`, so a
//! concurrent `SCRIPT FLUSH` cannot make it fail again.

mod admin;
mod audit;
mod cursors;
mod deployment;
mod distance;
mod fences;
mod idle;
mod index;
mod large;
mod metadata;
mod node_memory;
mod pending;
mod preflight;
mod provision;
mod replication;
mod reply;
mod revoked_tokens;
mod sample;
mod scripts;
mod settings;
mod shard_batches;
mod shard_usage;
mod stream_admin;
mod stream_data;
mod stream_metadata;
mod stream_reads;
mod tombstones;
mod trim;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use redis::{Cmd, ToRedisArgs, Value};
use rsc_group_core::StoreVersion;
use rsc_protocol::keys::Keys;
use rsc_redis::{
    CommandError, Connection, ConnectionRole, Deployment, IoRuntime, RedisClient, SettingsError,
};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument;

pub use self::admin::{NodeRole, RedisAdmin, RedisNode};
pub use self::preflight::acl_probe::AclProbe;
pub use self::preflight::commands::REQUIRED_COMMANDS;
use self::replication::Replication;
pub use self::replication::confirmed;
use self::replication::unconfirmed;
use self::reply::{ScriptReply, WriteReply};
use self::scripts::{SCRIPTS, Script};
pub use self::settings::RedisSettings;
use crate::api::traits::{GroupStore, MessageStore};
use crate::api::types::{MutexToken, StoreError, WriteOutcome};
use crate::metrics;
use crate::progress::report_progress;

/// Group metadata in Redis.
#[derive(Debug)]
pub struct RedisStore {
    keys: Keys,
    client: RedisClient,
    /// `None` if that is the store's own database.
    database_0: Option<Arc<Connection>>,
    mutex_ttl: String,
    max_metadata_bytes: String,
    page_permits: Semaphore,
    oldest_messages: fences::OldestMessages,
    large_messages: large::LargeMessageCache,
    distance: distance::Distance,
    command_timeout: Duration,
    connect_timeout: Duration,
    replication: Replication,
    audit_enabled: bool,
    suppress_warnings: Arc<AtomicBool>,
    command_info_denied: AtomicBool,
    /// Whether a cluster's node has the command `CONFIG`. Each is asked once, because the probe counts as an
    /// error in its statistics.
    has_config_by_node: Mutex<HashMap<String, bool>>,
    uses_sentinel: bool,
    _io_runtime: IoRuntime,
}

impl RedisStore {
    /// Creates a store that connects on first use, so the process can start while Redis is down.
    ///
    /// It can be called from any tokio runtime with timers enabled.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn new(settings: &RedisSettings) -> Result<Self, SettingsError> {
        let Deployment { client, io_runtime, suppress_warnings, sentinels, .. } =
            Deployment::new(&settings.validated_connection()?)?;
        Ok(RedisStore {
            keys: settings.keys.clone(),
            database_0: client.connection_to_database_0(),
            client,
            mutex_ttl: settings.mutex_ttl.as_millis().to_string(),
            max_metadata_bytes: settings.max_metadata_bytes.to_string(),
            page_permits: Semaphore::new(stream_reads::MAX_CONCURRENT_PAGES),
            oldest_messages: fences::OldestMessages::default(),
            large_messages: large::LargeMessageCache::default(),
            distance: distance::Distance::default(),
            command_timeout: settings.command_timeout,
            connect_timeout: settings.connection.connect_timeout,
            replication: Replication::new(settings),
            audit_enabled: settings.audit_enabled,
            suppress_warnings,
            command_info_denied: AtomicBool::new(false),
            has_config_by_node: Mutex::default(),
            uses_sentinel: sentinels.is_some(),
            _io_runtime: io_runtime,
        })
    }

    /// Sends one command. Within [`confirmed`], also waits for the replicas.
    async fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Value, CommandError> {
        let sent = Instant::now();
        let reply = self.replication.command(&self.client, role, key, command, deadline).await;
        if reply.is_ok() {
            self.distance.record(sent);
            report_progress();
        }
        reply
    }

    /// Runs a script on the default connection for `keys[0]`.
    async fn run<A: ToRedisArgs + Sync>(
        &self,
        script: &'static Script,
        keys: &[&str],
        arguments: &[A],
    ) -> Result<Value, CommandError> {
        self.run_on(ConnectionRole::Default, script, keys, arguments).await
    }

    /// Runs a script on the bulk connection, so that it does not delay commits.
    async fn run_bulk<A: ToRedisArgs + Sync>(
        &self,
        script: &'static Script,
        keys: &[&str],
        arguments: &[A],
    ) -> Result<Value, StoreError> {
        self.run_on(ConnectionRole::Bulk, script, keys, arguments).await.map_err(CommandError::into_error)
    }

    /// Runs a script on the connection with the given role, and diagnoses ACL errors.
    async fn run_on<A: ToRedisArgs + Sync>(
        &self,
        role: ConnectionRole,
        script: &'static Script,
        keys: &[&str],
        arguments: &[A],
    ) -> Result<Value, CommandError> {
        let key = keys.first().copied().unwrap_or_default();
        match self.run_script(role, script, keys, arguments).instrument(metrics::span(script.name, key)).await
        {
            Ok(reply) => Ok(reply),
            Err(error) => Err(Box::pin(self.diagnose(error, keys)).await),
        }
    }

    async fn run_script<A: ToRedisArgs + Sync>(
        &self,
        role: ConnectionRole,
        script: &'static Script,
        keys: &[&str],
        arguments: &[A],
    ) -> Result<Value, CommandError> {
        let started = Instant::now();
        let deadline = started + self.command_timeout;
        let key = keys.first().copied().unwrap_or_default();
        let command = script_call("EVALSHA", &script.sha, keys, arguments);
        let mut reply = self.send(role, key, &command, deadline).await;
        if matches!(&reply, Err(CommandError::Rejected(server_error)) if server_error.code == "NOSCRIPT") {
            tracing::debug!(script = script.name, "script not cached; retrying with EVAL");
            metrics::script_resent(script.name);
            let command = script_call("EVAL", script.source, keys, arguments);
            reply = Box::pin(self.send(role, key, &command, deadline)).await;
        }
        metrics::record_latency(script.name, started.elapsed());
        reply
    }

    /// Runs a plain command. `name` labels its metric and span.
    async fn run_command(&self, name: &'static str, key: &str, command: &Cmd) -> Result<Value, StoreError> {
        let started = Instant::now();
        let request = self.send(ConnectionRole::Default, key, command, started + self.command_timeout);
        let reply = request.instrument(metrics::span(name, key)).await;
        metrics::record_latency(name, started.elapsed());
        reply.map_err(|failure| failure.with_key(key).into_error())
    }

    /// Repeats a command that Redis rejected with `OOM`. Only for keys whose size is bounded.
    ///
    /// `command` is the command's name and the arguments that follow `key`.
    async fn write_when_full(&self, key: &str, command: &[&str]) -> Result<(), StoreError> {
        let reply = self.run(&SCRIPTS.write_when_full, &[key], command).await;
        reply.map(|_| ()).map_err(CommandError::into_error)
    }

    /// Classifies the result of a write script.
    fn write_outcome(
        &self,
        reply: Result<Value, CommandError>,
        mutex: &str,
        version: StoreVersion,
    ) -> WriteOutcome {
        let value = match reply {
            Ok(value) => value,
            Err(CommandError::Unknown(error)) => return WriteOutcome::Unknown(error),
            Err(failure) => return WriteOutcome::NotApplied(failure.into_error()),
        };
        match reply::parse_write(value, mutex) {
            Ok(WriteReply::Applied { ttl_removed, history_error }) => {
                if ttl_removed {
                    tracing::warn!(mutex, "removed an unexpected TTL from the metadata key");
                    metrics::ttl_removed();
                }
                if !history_error.is_empty() {
                    tracing::warn!(mutex, error = history_error, "failed to append to the group history");
                    metrics::history_failed();
                }
                WriteOutcome::Applied(version)
            }
            Ok(WriteReply::Conflict(conflict)) => WriteOutcome::Conflict(conflict),
            // Scripts check key types before they write.
            Err(error @ StoreError::WrongType(_)) => WriteOutcome::NotApplied(error),
            Err(error) => WriteOutcome::Unknown(error),
        }
    }

    async fn run_mutex_script(
        &self,
        script: &'static Script,
        mutex: &str,
        arguments: &[&str],
    ) -> Result<String, StoreError> {
        // A mutex must be renewed and released while replicas are missing.
        let reply = unconfirmed(self.run(script, &[mutex], arguments)).await;
        Ok(ScriptReply::parse(reply.map_err(CommandError::into_error)?, mutex)?.0)
    }

    async fn renew_mutex(&self, mutex: &str, token: &MutexToken) -> Result<bool, StoreError> {
        Ok(self.run_mutex_script(&SCRIPTS.extend_lock, mutex, &[token.as_str(), &self.mutex_ttl]).await?
            == "held")
    }

    async fn release_mutex(&self, mutex: &str, token: &MutexToken) -> Result<(), StoreError> {
        self.run_mutex_script(&SCRIPTS.unlock, mutex, &[token.as_str()]).await.map(|_| ())
    }
}

/// Builds an `EVAL` or `EVALSHA` command.
fn script_call<A: ToRedisArgs>(command: &str, script: &str, keys: &[&str], arguments: &[A]) -> Cmd {
    // A lease field and its value take about 300 bytes together.
    let count = 3 + keys.len() + arguments.len();
    let mut call = Cmd::with_capacity(count, count * 160);
    call.arg(command).arg(script).arg(keys.len()).arg(keys).arg(arguments);
    call
}

/// Encodes a version as script arguments.
fn version_args(version: &StoreVersion) -> [String; 3] {
    [version.revision.to_string(), version.live_revision.to_string(), version.write_id.clone()]
}

impl GroupStore for RedisStore {
    fn message_store(&self) -> Option<&dyn MessageStore> {
        Some(self)
    }
}

impl MessageStore for RedisStore {
    fn round_trip(&self) -> Duration {
        self.distance.round_trip()
    }
}
