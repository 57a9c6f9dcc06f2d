//! The client, which routes commands by key in any deployment mode.

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use rsc_protocol::replicas::{ReplicaWarning, ReplicatedMaster};
use tokio::time::Instant;

use crate::connection::claim::Claim;
use crate::connection::pool::{ConnectionRole, Node};
use crate::connection::reconnect::{Connection, Deadlines, Reply, pad_replies};
use crate::connection::replica_policy::{OnlyMaster, ReplicaPolicy, ReplicaWait};
use crate::connection::replication::{NodeReplies, Replicated};
use crate::error::{CommandError, RedisClientError, ServerError};
use crate::topology::cluster::Cluster;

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
        let wait = ReplicaWait::NONE;
        self.send_replicated(role, key, commands, wait, deadlines).await.replies
    }

    /// Like [`Self::send_independent`], followed by `WAIT` in the same pipeline (ADR 0018).
    ///
    /// Concurrent calls for one server share a pipeline and its `WAIT`, on a connection that carries
    /// nothing else, so `commands` must not block. `role` applies only if no replica is waited for.
    ///
    /// `WAIT` covers only what its connection wrote. To confirm an earlier attempt, a command must
    /// write again. After `NOSCRIPT`, which is returned as usual, send the `EVAL` through this method.
    pub async fn send_replicated(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        wait: ReplicaWait<'_>,
        deadlines: Deadlines<'_>,
    ) -> Replicated {
        match self {
            RedisClient::Single(node) => {
                let NodeReplies { replies, unconfirmed } =
                    node.send(role, key, commands, wait, &OnlyMaster, deadlines).await;
                let replies = match replies {
                    Ok(replies) => pad_replies(replies, commands.len()),
                    Err(failure) => vec![Err(failure); commands.len()],
                };
                Replicated { replies, unconfirmed }
            }
            RedisClient::Cluster(cluster) => {
                cluster.send_replicated(role, key, commands, wait, deadlines).await
            }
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
                node.connection(role, key).pipeline(all, deadline).await
            }
            RedisClient::Cluster(cluster) => cluster.multi_key_pipeline(role, commands, deadline).await,
        }
    }

    /// Returns those of `commands` that the server owning `key` lacks, without `COMMAND INFO`.
    pub async fn unknown_commands<'c>(
        &self,
        key: &str,
        commands: &[&'c str],
        deadline: Instant,
    ) -> Result<Vec<&'c str>, CommandError> {
        let probe = CommandProbe::new(commands);
        Ok(probe.unknown(&self.pipeline(ConnectionRole::Default, key, &probe.calls, deadline).await?))
    }

    /// Picks one of `keys` for each known master.
    pub fn one_key_per_master(&self, keys: impl Iterator<Item = String>) -> Vec<String> {
        match self {
            RedisClient::Single(_) => keys.take(1).collect(),
            RedisClient::Cluster(cluster) => cluster.one_key_per_master(keys),
        }
    }

    /// Returns whether a coordinator's write to `key` would now wait for replicas, or have to ask for them.
    pub fn waits_for_replicas(&self, key: &str, policy: &ReplicaPolicy) -> bool {
        *policy != ReplicaPolicy::Never
            && self.cached_owner(key).is_none_or(|node| node.waits_for_replicas(policy))
    }

    /// Waits for the last moment at which a [replicated](Self::send_replicated) write to `key` joins the next
    /// round, if one has just ended. That takes about a millisecond at most.
    ///
    /// A caller that collects writes into batches should form its next one then.
    pub async fn end_of_pause(&self, key: &str) {
        if let Some(node) = self.cached_owner(key) {
            node.end_of_pause().await;
        }
    }

    /// Returns whether the master of `key` is among the [`Self::replicated_masters`], or is unknown.
    pub fn is_replicated(&self, key: &str, policy: &ReplicaPolicy) -> bool {
        *policy != ReplicaPolicy::Never && self.cached_owner(key).is_none_or(|node| node.is_announced(policy))
    }

    /// Returns the masters whose replicas the clients of a coordinator with `policy` must watch.
    pub fn replicated_masters(&self, policy: &ReplicaPolicy) -> Vec<ReplicatedMaster> {
        if *policy == ReplicaPolicy::Never {
            return Vec::new();
        }
        if let RedisClient::Cluster(cluster) = self {
            cluster.refresh_if_old();
        }
        self.cached_masters().iter().filter_map(|(slot, node)| node.announcement(policy, *slot)).collect()
    }

    /// Returns what an operator should know about the replicas of the watched masters.
    pub fn replica_warnings(&self) -> Vec<ReplicaWarning> {
        self.cached_masters().iter().flat_map(|(_, node)| node.replica_warnings()).collect()
    }

    /// Finds out whether distant replicas have made a confirmed `write` to `key` take `duration`, so that
    /// [`Self::replica_warnings`] can name them. If that was long, `write` is repeated a few times.
    pub async fn explain_write_duration(
        &self,
        key: &str,
        write: &Cmd,
        duration: Duration,
        deadline: Instant,
    ) {
        if let Some(node) = self.cached_owner(key) {
            node.explain_write_duration(duration, write, deadline).await;
        }
    }

    /// Returns a command that this user is denied, of those that overhear sentinels behind one address.
    pub async fn denied_sentinel_command(&self) -> Option<&'static str> {
        match self {
            RedisClient::Single(node) => node.denied_sentinel_command().await,
            RedisClient::Cluster(_) => None,
        }
    }

    /// Returns the names of the watched masters that have had in-sync replicas, and have none now.
    pub fn masters_without_replicas(&self) -> Vec<String> {
        let masters = self.cached_masters();
        let unprotected = masters.iter().filter(|(_, node)| node.has_lost_replicas());
        unprotected.map(|(_, node)| node.target.to_string()).collect()
    }

    /// Returns each known master with one of its cluster slots.
    fn cached_masters(&self) -> Vec<(u16, Arc<Node>)> {
        match self {
            RedisClient::Single(node) => vec![(0, Arc::clone(node))],
            RedisClient::Cluster(cluster) => cluster.cached_masters(),
        }
    }

    /// Returns how long ago the replicas of the server that owns `key` were found to lag, unless they have
    /// caught up since.
    pub fn replicas_lagged_ago(&self, key: &str) -> Option<Duration> {
        let lagged_at = *self.cached_owner(key)?.replicas_lagged_at.lock();
        lagged_at.map(|at| at.elapsed())
    }

    /// Records whether the replicas of the server that owns `key` lag.
    pub fn set_replicas_lagging(&self, key: &str, lagging: bool) {
        if let Some(node) = self.cached_owner(key) {
            *node.replicas_lagged_at.lock() = lagging.then(Instant::now);
        }
    }

    /// Makes every later connection fail if its database has another claim than `claim`.
    ///
    /// A database without a claim passes. In a cluster, only the node that has the key can tell.
    pub fn expect_claim(&self, claim: Option<Claim>) {
        let dialer = match self {
            RedisClient::Single(node) => &node.dialer,
            RedisClient::Cluster(cluster) => &cluster.dialer,
        };
        *dialer.expected_claim.lock() = claim;
    }

    /// Creates a connection with the same login that stays in database 0, unless that is this client's database.
    ///
    /// It opens on first use.
    #[must_use]
    pub fn connection_to_database_0(&self) -> Option<Arc<Connection>> {
        let RedisClient::Single(node) = self else { return None };
        let connection = || Connection::quiet(Arc::new(node.dialer.for_database_0()), node.target.clone());
        (node.dialer.login.database != 0).then(|| Arc::new(connection()))
    }

    /// Returns the name of the server that owns `key`: its address, or its name at the sentinels.
    pub fn owner_name(&self, key: &str) -> Option<String> {
        self.cached_owner(key).map(|node| node.target.to_string())
    }

    fn cached_owner(&self, key: &str) -> Option<Arc<Node>> {
        match self {
            RedisClient::Single(node) => Some(Arc::clone(node)),
            RedisClient::Cluster(cluster) => cluster.cached_owner(key),
        }
    }

    /// Reserves a blocking connection for `key` on the server that owns it.
    ///
    /// Returns `false` if the owner is unknown, or would then have more than `max_connections`
    /// connections.
    pub fn reserve_blocking(&self, key: &str, max_connections: usize) -> bool {
        let owner = self.cached_owner(key);
        // The key's slot may have moved.
        if let RedisClient::Cluster(cluster) = self {
            let is_former = |node: &Arc<Node>| owner.as_ref().is_none_or(|owner| !Arc::ptr_eq(owner, node));
            cluster.cached_nodes().into_iter().filter(is_former).for_each(|node| node.close_blocking(key));
        }
        owner.is_some_and(|owner| owner.reserve_blocking(key, max_connections))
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

/// Finds unsupported commands by sending each one without arguments.
///
/// Redis checks the name and the number of arguments before the user's permissions, so this needs
/// none. Every command must either require arguments or be harmless.
#[derive(Debug)]
pub struct CommandProbe<'c> {
    names: Vec<&'c str>,
    /// The pipeline to send.
    pub calls: Vec<Cmd>,
}

impl<'c> CommandProbe<'c> {
    /// Creates a probe for the commands with these names.
    #[must_use]
    pub fn new(names: &[&'c str]) -> Self {
        CommandProbe { names: names.to_vec(), calls: names.iter().map(|name| redis::cmd(name)).collect() }
    }

    /// Returns the names that the server does not know, given its replies.
    #[must_use]
    pub fn unknown(&self, replies: &[Reply]) -> Vec<&'c str> {
        let is_unknown = |reply: &Reply| reply.as_ref().is_err_and(ServerError::is_unknown_command);
        self.names.iter().zip(replies).filter(|(_, reply)| is_unknown(reply)).map(|(name, _)| *name).collect()
    }
}

fn single_reply(replies: Vec<Reply>) -> Result<Value, CommandError> {
    match replies.into_iter().next() {
        Some(Ok(value)) => Ok(value),
        Some(Err(server_error)) => Err(CommandError::Rejected(server_error)),
        None => Err(CommandError::missing_reply()),
    }
}
