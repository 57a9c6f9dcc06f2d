//! The client, which routes commands by key in any deployment mode.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ::redis::{Cmd, Value};
use tokio::time::Instant;

use crate::connection::dial::{Dialer, Endpoint};
use crate::connection::reconnect::{Connection, Deadlines, Reply, Target};
use crate::connection::runtime;
use crate::connection::runtime::LocalRuntime;
use crate::error::{CommandError, RedisClientError};
use crate::topology::cluster::Cluster;

/// Minimum pool size for [`ConnectionRole::Durable`].
const DURABLE_CONNECTIONS: usize = 8;

/// Selects which of a server's connections carries a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRole {
    /// Short, latency-sensitive commands.
    Default,
    /// Reads whose large replies must not delay other commands.
    Monitoring,
    /// Writes followed by `WAIT`, which blocks the connection.
    Durable,
    /// Blocking commands such as `XREADGROUP BLOCK`. Each key has its own connection until
    /// [`close_blocking`](crate::RedisClient::close_blocking) is called.
    Blocking,
}

/// The connections to one server.
#[derive(Debug)]
pub struct Node {
    pool: Vec<Arc<Connection>>,
    /// Indexed by thread ID.
    thread_local: Mutex<HashMap<usize, Arc<Connection>>>,
    monitoring: Arc<Connection>,
    durable: Vec<Arc<Connection>>,
    /// Indexed by Redis key.
    blocking: Mutex<HashMap<String, Arc<Connection>>>,
    dialer: Arc<Dialer>,
    target: Target,
    replicas_lagging: AtomicBool,
}

impl Node {
    /// Creates a pool whose connections open on first use.
    pub fn new(dialer: &Arc<Dialer>, target: &Target, connections: usize) -> Self {
        let connection = || Arc::new(Connection::new(Arc::clone(dialer), target.clone()));
        let create_pool = |count| (0..count).map(|_| connection()).collect();
        Node {
            pool: create_pool(connections),
            thread_local: Mutex::default(),
            monitoring: connection(),
            durable: create_pool(connections.max(DURABLE_CONNECTIONS)),
            blocking: Mutex::default(),
            dialer: Arc::clone(dialer),
            target: target.clone(),
            replicas_lagging: AtomicBool::new(false),
        }
    }

    /// Picks a connection. The choice is stable for a given thread, role and key.
    pub fn connection(&self, role: ConnectionRole, key: &str) -> Arc<Connection> {
        let connections = match role {
            ConnectionRole::Default => match runtime::local_runtime() {
                Some(local_runtime) => return self.thread_local_connection(local_runtime),
                None => &self.pool,
            },
            ConnectionRole::Durable => &self.durable,
            ConnectionRole::Monitoring => return Arc::clone(&self.monitoring),
            ConnectionRole::Blocking => {
                let mut blocking = self.blocking();
                let create = || Arc::new(Connection::new(Arc::clone(&self.dialer), self.target.clone()));
                return Arc::clone(blocking.entry(key.to_owned()).or_insert_with(create));
            }
        };
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let index = usize::try_from(hasher.finish() % connections.len() as u64).unwrap_or_default();
        Arc::clone(&connections[index])
    }

    fn thread_local_connection(&self, local_runtime: LocalRuntime) -> Arc<Connection> {
        let mut thread_local = self.thread_local.lock().unwrap_or_else(PoisonError::into_inner);
        let create = || {
            Arc::new(Connection::on_runtime(
                local_runtime.runtime,
                Arc::clone(&self.dialer),
                self.target.clone(),
            ))
        };
        Arc::clone(thread_local.entry(local_runtime.thread_id).or_insert_with(create))
    }

    fn blocking(&self) -> MutexGuard<'_, HashMap<String, Arc<Connection>>> {
        self.blocking.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Interrupts the blocking command on `key`. Returns whether there was one.
    pub(crate) async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, CommandError> {
        let blocked = self.blocking().get(key).and_then(|connection| connection.client_id());
        let Some(id) = blocked else { return Ok(false) };
        let mut command = ::redis::cmd("CLIENT");
        command.arg("UNBLOCK").arg(id);
        let reply = self.connection(ConnectionRole::Default, key).command(&command, deadline).await?;
        Ok(reply == Value::Int(1))
    }

    pub(crate) fn close_blocking(&self, key: &str) {
        self.blocking().remove(key);
    }

    /// Whether too few replicas confirmed the last `WAIT` on this server.
    pub fn replicas_lagging(&self) -> &AtomicBool {
        &self.replicas_lagging
    }

    /// Returns the connections of all roles.
    pub fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        let mut others: Vec<_> = self.blocking().values().cloned().collect();
        others.extend(self.thread_local.lock().unwrap_or_else(PoisonError::into_inner).values().cloned());
        self.pool.iter().chain([&self.monitoring]).chain(&self.durable).cloned().chain(others)
    }
}

/// Sends commands to the server that owns their key.
#[derive(Debug)]
pub enum RedisClient {
    /// A standalone server or the master behind sentinels.
    Single(Arc<Node>),
    /// The nodes of a cluster.
    Cluster(Arc<Cluster>),
}

impl RedisClient {
    /// Sends a pipeline on one key and returns one reply or server error per command.
    pub async fn pipeline(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        match self {
            RedisClient::Single(node) => node.connection(role, key).pipeline(commands, deadline).await,
            RedisClient::Cluster(cluster) => cluster.pipeline(role, key, commands, deadline).await,
        }
    }

    /// Pipelines independent commands on one key and returns the result of each.
    ///
    /// A command is resent only if it and all later ones were certainly not executed, so the
    /// execution order is preserved.
    pub async fn send_independent(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        deadlines: Deadlines<'_>,
    ) -> Vec<Result<Value, CommandError>> {
        match self {
            RedisClient::Single(node) => match node.connection(role, key).pipeline(commands, deadlines).await
            {
                Ok(replies) => pad_replies(replies, commands.len()),
                Err(failure) => vec![Err(failure); commands.len()],
            },
            RedisClient::Cluster(cluster) => cluster.send_independent(role, key, commands, deadlines).await,
        }
    }

    /// Sends one command and awaits its reply until `deadline`.
    pub async fn command(
        &self,
        role: ConnectionRole,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Value, CommandError> {
        match self {
            RedisClient::Single(node) => node.connection(role, key).command(command, deadline).await,
            RedisClient::Cluster(cluster) => {
                let replies =
                    Box::pin(cluster.pipeline(role, key, std::slice::from_ref(command), deadline)).await?;
                single_reply(replies)
            }
        }
    }

    /// Pipelines `(key, command)` pairs and returns the replies in the same order.
    pub async fn multi_key_pipeline(
        &self,
        role: ConnectionRole,
        commands: &[(String, Cmd)],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        match self {
            RedisClient::Single(node) => {
                let Some((key, _)) = commands.first() else { return Ok(Vec::new()) };
                let all: Vec<Cmd> = commands.iter().map(|(_, command)| command.clone()).collect();
                node.connection(role, key).pipeline(&all, deadline).await
            }
            RedisClient::Cluster(cluster) => cluster.multi_key_pipeline(role, commands, deadline).await,
        }
    }

    /// Picks one of `keys` for each known master.
    pub fn one_key_per_master(&self, keys: impl Iterator<Item = String>) -> Vec<String> {
        match self {
            RedisClient::Single(_) => keys.take(1).collect(),
            RedisClient::Cluster(cluster) => cluster.one_key_per_master(keys),
        }
    }

    /// Returns whether too few replicas confirmed the last `WAIT` on the server that owns `key`.
    pub fn replicas_lagging(&self, key: &str) -> bool {
        match self {
            RedisClient::Single(node) => node.replicas_lagging().load(Ordering::Relaxed),
            RedisClient::Cluster(cluster) => {
                cluster.cached_owner(key).is_some_and(|node| node.replicas_lagging().load(Ordering::Relaxed))
            }
        }
    }

    /// Records the result of a `WAIT` on the server that owns `key`.
    pub fn set_replicas_lagging(&self, key: &str, lagging: bool) {
        match self {
            RedisClient::Single(node) => node.replicas_lagging().store(lagging, Ordering::Relaxed),
            RedisClient::Cluster(cluster) => {
                if let Some(node) = cluster.cached_owner(key) {
                    node.replicas_lagging().store(lagging, Ordering::Relaxed);
                }
            }
        }
    }

    /// Interrupts the blocking command on `key` as if it had timed out.
    ///
    /// Returns `false` if no command is blocked, which includes one that is still in transit.
    ///
    /// # Errors
    /// Fails if the server is unavailable or denies `CLIENT UNBLOCK`.
    pub async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, CommandError> {
        match self {
            RedisClient::Single(node) => node.unblock(key, deadline).await,
            RedisClient::Cluster(cluster) => {
                // Try every node even if one is down.
                let (mut unblocked, mut last_error) = (false, None);
                for node in cluster.cached_nodes() {
                    match node.unblock(key, deadline).await {
                        Ok(ended) => unblocked |= ended,
                        Err(failure) => last_error = Some(failure),
                    }
                }
                if let Some(failure) = last_error.filter(|_| !unblocked) {
                    return Err(failure);
                }
                Ok(unblocked)
            }
        }
    }

    /// Closes the blocking connection for `key` once its in-flight command completes.
    pub fn close_blocking(&self, key: &str) {
        match self {
            RedisClient::Single(node) => node.close_blocking(key),
            RedisClient::Cluster(cluster) => {
                cluster.cached_nodes().iter().for_each(|node| node.close_blocking(key))
            }
        }
    }

    /// Lets the next requests reconnect immediately after failed attempts.
    pub fn reset_backoff(&self) {
        if let RedisClient::Single(node) = self {
            node.connections().for_each(|connection| connection.reset_backoff());
        }
    }

    /// Connects to every master.
    pub async fn connect(&self, deadline: Instant) -> Result<(), RedisClientError> {
        match self {
            RedisClient::Single(node) => node.connection(ConnectionRole::Default, "").connect(deadline).await,
            RedisClient::Cluster(cluster) => cluster.connect(deadline).await,
        }
    }
}

/// Returns exactly `count` results, treating missing replies as unknown outcomes.
pub(crate) fn pad_replies(replies: Vec<Reply>, count: usize) -> Vec<Result<Value, CommandError>> {
    let missing = || Err(CommandError::missing_reply());
    let replies = replies.into_iter().map(|reply| reply.map_err(CommandError::Rejected));
    replies.chain(std::iter::repeat_with(missing)).take(count).collect()
}

fn single_reply(replies: Vec<Reply>) -> Result<Value, CommandError> {
    match replies.into_iter().next() {
        Some(Ok(value)) => Ok(value),
        Some(Err(server_error)) => Err(CommandError::Rejected(server_error)),
        None => Err(CommandError::missing_reply()),
    }
}

/// Creates the pool for a fixed endpoint.
pub(crate) fn fixed(dialer: &Arc<Dialer>, endpoint: Endpoint, connections: usize) -> Node {
    Node::new(dialer, &Target::Server(endpoint), connections)
}
