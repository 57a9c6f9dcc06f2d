//! The servers behind the store: one, or the nodes of a cluster. Whoever sends a command names its key and nothing else.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ::redis::{Cmd, Value};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::dial::{Dialer, Endpoint};
use super::home::{self, LocalRuntime};
use super::link::{CommandError, Connection, Deadlines, Reply, Target};
use crate::error::RedisClientError;

/// Connections for commits that wait for replicas: each is blocked while one of them waits.
const DURABLE_CONNECTIONS: usize = 8;

/// Which connection of a server a command goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRole {
    /// Critical sections and what belongs to them.
    Default,
    /// What people read: a large answer delays no commit.
    Monitoring,
    /// Commits that wait for replicas; a wait blocks its connection.
    Durable,
    /// Commands that block, such as `XREADGROUP … BLOCK`: every key has a connection of its own, made when it is first
    /// needed and closed by [`Servers::end_blocking`].
    Blocking,
}

/// The connections to one server.
#[derive(Debug)]
pub struct Node {
    pool: Vec<Arc<Connection>>,
    /// Of threads that keep connections, by their number.
    thread_local: Mutex<HashMap<usize, Arc<Connection>>>,
    monitoring: Arc<Connection>,
    durable: Vec<Arc<Connection>>,
    /// By key.
    blocking: Mutex<HashMap<String, Arc<Connection>>>,
    dialer: Arc<Dialer>,
    target: Target,
    /// The last wait for replicas of this server came short: the next ones only look whether they are back.
    replicas_lagging: AtomicBool,
}

impl Node {
    /// Connections that are made when they are first needed.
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

    /// All calls of one thread that concern one key go through one connection of a lane.
    pub fn connection(&self, role: ConnectionRole, key: &str) -> Arc<Connection> {
        let connections = match role {
            ConnectionRole::Default => match home::local_runtime() {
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

    /// Ends the command that blocks on a key's connection of [`Lane::Blocking`], if one does.
    pub(crate) async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, CommandError> {
        let blocked = self.blocking().get(key).and_then(|connection| connection.client_id());
        let Some(id) = blocked else { return Ok(false) };
        let mut command = ::redis::cmd("CLIENT");
        command.arg("UNBLOCK").arg(id);
        let reply = self.connection(ConnectionRole::Default, key).command(&command, deadline).await?;
        Ok(reply == Value::Int(1))
    }

    /// Forgets the connection of [`Lane::Blocking`] that a key has.
    pub(crate) fn close_blocking(&self, key: &str) {
        self.blocking().remove(key);
    }

    /// Whether the last wait for its replicas came short.
    pub fn replicas_lagging(&self) -> &AtomicBool {
        &self.replicas_lagging
    }

    /// All of them.
    pub fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        let mut others: Vec<_> = self.blocking().values().cloned().collect();
        others.extend(self.thread_local.lock().unwrap_or_else(PoisonError::into_inner).values().cloned());
        self.pool.iter().chain([&self.monitoring]).chain(&self.durable).cloned().chain(others)
    }
}

/// The servers behind the store.
#[derive(Debug)]
pub enum RedisClient {
    /// One server, or whichever is the master.
    Single(Arc<Node>),
    /// The nodes of a cluster.
    Cluster(Arc<Cluster>),
}

impl RedisClient {
    /// Sends commands that concern one key at once, and waits for their answers until `deadline`. One that the server
    /// refuses is in its place in the list.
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

    /// Sends commands about one key that each stand for themselves, at once; in their order, what became of each. Only what
    /// was certainly not carried out is sent again elsewhere, and never behind a later one that was carried out: the order
    /// stays.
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

    /// Sends one command and waits for its answer until `deadline`.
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

    /// Sends commands that each concern a key of their own, and waits for all answers until `deadline`; in the order
    /// of the commands. One that a server refuses is in its place in the list.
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

    /// Of `keys` one for every master that is known, and that holds it; the first one if there is one server.
    pub fn one_key_per_master(&self, keys: impl Iterator<Item = String>) -> Vec<String> {
        match self {
            RedisClient::Single(_) => keys.take(1).collect(),
            RedisClient::Cluster(cluster) => cluster.one_key_per_master(keys),
        }
    }

    /// Whether the last wait for replicas of a key's server came short.
    pub fn replicas_lagging(&self, key: &str) -> bool {
        match self {
            RedisClient::Single(node) => node.replicas_lagging().load(Ordering::Relaxed),
            RedisClient::Cluster(cluster) => {
                cluster.cached_owner(key).is_some_and(|node| node.replicas_lagging().load(Ordering::Relaxed))
            }
        }
    }

    /// Remembers what the last wait for replicas of a key's server has come to.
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

    /// Ends the command that blocks on a key's connection of [`Lane::Blocking`], as if its time were over; `false` if none
    /// does (yet: a command may be on its way).
    ///
    /// # Errors
    /// When a server does not answer, or does not let this user do it (`CLIENT|UNBLOCK`); the command ends in its own time.
    pub async fn unblock(&self, key: &str, deadline: Instant) -> Result<bool, CommandError> {
        match self {
            RedisClient::Single(node) => node.unblock(key, deadline).await,
            RedisClient::Cluster(cluster) => {
                // A node that is away must not keep the others from being asked.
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

    /// Closes the connection of [`Lane::Blocking`] that a key has, as soon as no command is under way on it.
    pub fn close_blocking(&self, key: &str) {
        match self {
            RedisClient::Single(node) => node.close_blocking(key),
            RedisClient::Cluster(cluster) => {
                cluster.cached_nodes().iter().for_each(|node| node.close_blocking(key))
            }
        }
    }

    /// Failures to connect no longer stand for the next requests.
    pub fn reset_backoff(&self) {
        if let RedisClient::Single(node) = self {
            node.connections().for_each(|connection| connection.reset_backoff());
        }
    }

    /// Connects to every master, or says what keeps it from that.
    pub async fn connect(&self, deadline: Instant) -> Result<(), RedisClientError> {
        match self {
            RedisClient::Single(node) => node.connection(ConnectionRole::Default, "").connect(deadline).await,
            RedisClient::Cluster(cluster) => cluster.connect(deadline).await,
        }
    }
}

/// The answers to so many commands; those that lack are unknown.
pub(crate) fn pad_replies(replies: Vec<Reply>, count: usize) -> Vec<Result<Value, CommandError>> {
    let missing =
        || Err(CommandError::Unknown(RedisClientError::Unexpected("fewer answers than commands".to_owned())));
    let replies = replies.into_iter().map(|reply| reply.map_err(CommandError::Rejected));
    replies.chain(std::iter::repeat_with(missing)).take(count).collect()
}

/// The answer to the only command of a pipeline.
fn single_reply(replies: Vec<Reply>) -> Result<Value, CommandError> {
    match replies.into_iter().next() {
        Some(Ok(value)) => Ok(value),
        Some(Err(server_error)) => Err(CommandError::Rejected(server_error)),
        None => {
            Err(CommandError::Unknown(RedisClientError::Unexpected("fewer answers than commands".to_owned())))
        }
    }
}

/// The node of a fixed address.
pub(crate) fn fixed(dialer: &Arc<Dialer>, endpoint: Endpoint, connections: usize) -> Node {
    Node::new(dialer, &Target::Server(endpoint), connections)
}
