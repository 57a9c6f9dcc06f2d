//! The connections to one server, separated by role so that slow commands do not delay fast ones.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Cmd;
use rsc_protocol::replicas::{ReplicaWarning, ReplicatedMaster};
use tokio::time::Instant;

use super::dial::{Dialer, ServerKind};
use super::hello::Listener;
use super::reconnect::{Connection, Deadlines, Target};
use super::replica_policy::{OnlyMaster, Placement, ReplicaPolicy, ReplicaWait};
use super::replication::{NodeReplies, Rounds};
use super::runtime::{self, LocalRuntime};
use super::witness::Witness;
use crate::error::CommandError;

/// Selects which of a server's connections carries a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRole {
    /// Short, latency-sensitive commands.
    Default,
    /// Reads whose large replies must not delay other commands.
    Bulk,
    /// Blocking commands such as `XREAD BLOCK`. Each key has its own connection until
    /// [`close_blocking`](crate::RedisClient::close_blocking) is called.
    Blocking,
}

/// The connections to one server.
#[derive(Debug)]
pub struct Node {
    pool: Vec<Arc<Connection>>,
    /// Indexed by thread ID.
    thread_local: Mutex<HashMap<usize, Arc<Connection>>>,
    bulk: Arc<Connection>,
    rounds: Arc<Rounds>,
    /// Indexed by Redis key.
    blocking: Mutex<HashMap<String, Arc<Connection>>>,
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) target: Target,
    /// When this server's replicas were last found to lag, unless they have caught up since.
    pub(crate) replicas_lagged_at: Mutex<Option<Instant>>,
}

impl Node {
    /// Creates a pool whose connections open on first use.
    pub fn new(dialer: &Arc<Dialer>, target: &Target, connections: usize) -> Self {
        let connection = || Arc::new(Connection::new(Arc::clone(dialer), target.clone()));
        let bulk = connection();
        let witness = match target {
            Target::Master(sentinels) => Witness::Sentinels(Arc::clone(sentinels)),
            Target::Server(_) if dialer.kind == ServerKind::ClusterNode => {
                Witness::Cluster(Arc::clone(&bulk), Mutex::default())
            }
            Target::Server(_) => Witness::None,
        };
        Node {
            pool: (0..connections).map(|_| connection()).collect(),
            thread_local: Mutex::default(),
            bulk,
            rounds: Arc::new(Rounds::new(Connection::leading(Arc::clone(dialer), target.clone()), witness)),
            blocking: Mutex::default(),
            dialer: Arc::clone(dialer),
            target: target.clone(),
            replicas_lagged_at: Mutex::default(),
        }
    }

    /// Picks a connection. The choice is stable for a given thread, role and key.
    pub fn connection(&self, role: ConnectionRole, key: &str) -> Arc<Connection> {
        let connections = match role {
            ConnectionRole::Default => match runtime::local_runtime() {
                Some(local_runtime) => return self.thread_local_connection(local_runtime),
                None => &self.pool,
            },
            ConnectionRole::Bulk => return Arc::clone(&self.bulk),
            ConnectionRole::Blocking => {
                let mut blocking = self.blocking.lock();
                let create = || Arc::new(Connection::quiet(Arc::clone(&self.dialer), self.target.clone()));
                return Arc::clone(blocking.entry(key.to_owned()).or_insert_with(create));
            }
        };
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let index = usize::try_from(hasher.finish() % connections.len() as u64).unwrap_or_default();
        Arc::clone(&connections[index])
    }

    /// Sends a pipeline: in a round if it waits for replicas, and otherwise on the connection for `role`.
    pub(crate) async fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        wait: ReplicaWait<'_>,
        placement: &impl Placement,
        deadlines: Deadlines<'_>,
    ) -> NodeReplies {
        if !self.rounds.engage(wait.policy, placement) {
            return self.connection(role, key).pipeline(commands, deadlines).await.into();
        }
        Box::pin(self.rounds.send(commands.to_vec(), wait, deadlines)).await
    }

    /// See [`RedisClient::waits_for_replicas`](crate::RedisClient::waits_for_replicas).
    pub(crate) fn waits_for_replicas(&self, policy: &ReplicaPolicy) -> bool {
        self.rounds.engage(policy, &OnlyMaster)
    }

    /// See [`RedisClient::end_of_pause`](crate::RedisClient::end_of_pause).
    pub(crate) async fn end_of_pause(&self) {
        self.rounds.end_of_pause().await;
    }

    /// Describes this master, which owns `slot`, for clients. `None` if they need not watch it.
    pub(crate) fn announcement(&self, policy: &ReplicaPolicy, slot: u16) -> Option<ReplicatedMaster> {
        self.rounds.engage(policy, &OnlyMaster);
        self.rounds.watch.announcement(slot)
    }

    /// Returns whether there is an [`Self::announcement`].
    pub(crate) fn is_announced(&self, policy: &ReplicaPolicy) -> bool {
        self.rounds.engage(policy, &OnlyMaster);
        self.rounds.watch.is_announced()
    }

    pub(crate) fn replica_warnings(&self) -> Vec<ReplicaWarning> {
        let risks = self.rounds.watch.risks();
        risks.iter().map(|risk| risk.warning(self.target.to_string())).collect()
    }

    /// See [`RedisClient::explain_write_duration`](crate::RedisClient::explain_write_duration).
    pub(crate) async fn explain_write_duration(&self, duration: Duration, write: &Cmd, deadline: Instant) {
        // `WAIT` blocks its connection, so it gets one of its own. That opens only if it is used.
        let connection = Arc::new(Connection::quiet(Arc::clone(&self.dialer), self.target.clone()));
        self.rounds.watch.explain_duration(duration, write, &connection, deadline).await;
    }

    /// See [`RedisClient::denied_sentinel_command`](crate::RedisClient::denied_sentinel_command).
    pub(crate) async fn denied_sentinel_command(&self) -> Option<&'static str> {
        let is_denied = |error: &CommandError| matches!(error, CommandError::Rejected(error) if error.is_permission_denied());
        match Listener::subscribe(&self.bulk).await {
            Err(error) if is_denied(&error) => Some("SUBSCRIBE"),
            Ok(listener) if listener.server_address.as_ref().is_err_and(is_denied) => Some("CLIENT|INFO"),
            Ok(_) | Err(_) => None,
        }
    }

    pub(crate) fn has_lost_replicas(&self) -> bool {
        self.rounds.watch.has_lost_replicas()
    }

    fn thread_local_connection(&self, local_runtime: LocalRuntime) -> Arc<Connection> {
        let mut thread_local = self.thread_local.lock();
        let create = || {
            Arc::new(Connection::on_runtime(
                local_runtime.runtime,
                Arc::clone(&self.dialer),
                self.target.clone(),
            ))
        };
        Arc::clone(thread_local.entry(local_runtime.thread_id).or_insert_with(create))
    }

    /// See [`RedisClient::reserve_blocking`](crate::RedisClient::reserve_blocking).
    pub(crate) fn reserve_blocking(&self, key: &str, max_connections: usize) -> bool {
        self.connection(ConnectionRole::Blocking, key);
        let mut blocking = self.blocking.lock();
        // The bulk connection counts too, and that of the rounds while the master has replicas.
        let others = self.pool.len() + 1 + usize::from(self.rounds.watch.is_running());
        let fits = blocking.len() + others <= max_connections;
        if !fits {
            blocking.remove(key);
        }
        fits
    }

    pub(crate) fn close_blocking(&self, key: &str) {
        self.blocking.lock().remove(key);
    }

    /// Returns the connections of all roles.
    pub fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        let mut others: Vec<_> = self.blocking.lock().values().cloned().collect();
        others.extend(self.thread_local.lock().values().cloned());
        self.pool.iter().chain([&self.bulk, &self.rounds.connection]).cloned().chain(others)
    }
}
