//! Waits until the replicas have what a command wrote or read (protocol: "Replicas").
//!
//! Reads need this too. An operation that is repeated after a shortfall finds its work done and writes
//! nothing, and a drain or a watermark rests on the acknowledgements of other clients. `WAIT` covers only
//! the writes of its own connection, so a *marker* write precedes it. Replication is ordered: a replica
//! that has the marker has everything that the command saw.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use redis::{Cmd, Value};
use rsc_protocol::keys::Keys;
use rsc_redis::{
    CommandError, ConnectionRole, ErrorDetail, RedisClient, ReplicaPolicy, ReplicaWait, Replicated,
    ReplicationError, Reply,
};
use tokio::time::Instant;

use super::settings::RedisSettings;
use super::{RedisStore, script_call};
use crate::api::types::ReplicaShortfall;

/// `WAIT` timeout of a commit while the replicas are known to lag.
const LAGGING_WAIT_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the replicas are known to lag. After that, commits find out whether they are merely slow.
const LAGGING_FOR: Duration = Duration::from_secs(3);
/// A replica that is up to 2 s behind stays in sync. With a shorter wait, it would never confirm a grant.
const MIN_WAIT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Health requests wait for a probe.
const MAX_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// They also wait while the replica is found that has made it slow.
const MAX_EXPLANATION_TIME: Duration = Duration::from_millis(1_200);

tokio::task_local! {
    static IS_CONFIRMED: bool;
}

/// Runs `work` so that its calls to a Redis store succeed only once the replicas have their effects and
/// everything that they have read.
///
/// A shortfall is a lost reply: [`StoreError::Unavailable`](crate::StoreError::Unavailable), or
/// [`WriteOutcome::Unknown`](crate::WriteOutcome::Unknown). This does not apply to tasks that `work`
/// spawns, to the stream mutex, or to monitoring reads. It costs nothing on a master without replicas.
pub fn confirmed<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_CONFIRMED.scope(true, work)
}

/// Exempts `work` from an enclosing [`confirmed`].
pub(super) fn unconfirmed<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_CONFIRMED.scope(false, work)
}

/// Sends commands, and follows them with `WAIT` where that is required.
#[derive(Debug)]
pub(super) struct Replication {
    pub(super) policy: ReplicaPolicy,
    wait_timeout: Duration,
    keys: Keys,
}

impl Replication {
    pub(super) fn new(settings: &RedisSettings) -> Self {
        Replication {
            policy: ReplicaPolicy::configured(settings.wait_replicas),
            // The rest of a long command timeout is for the master's own reply.
            wait_timeout: MIN_WAIT_TIMEOUT.max(settings.command_timeout * 2 / 3),
            keys: settings.keys.clone(),
        }
    }

    fn must_confirm(&self, client: &RedisClient, key: &str) -> bool {
        IS_CONFIRMED.try_with(|is_confirmed| *is_confirmed).unwrap_or(false)
            && client.waits_for_replicas(key, &self.policy)
    }

    /// Like [`RedisClient::command`], but obeys [`confirmed`].
    pub(super) async fn command(
        &self,
        client: &RedisClient,
        role: ConnectionRole,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Value, CommandError> {
        if !self.must_confirm(client, key) {
            return client.command(role, key, command, deadline).await;
        }
        let reply = Box::pin(self.send_one_confirmed(client, key, command, deadline)).await?;
        reply.map_err(CommandError::Rejected)
    }

    /// Like [`RedisClient::pipeline`], but obeys [`confirmed`].
    pub(super) async fn pipeline(
        &self,
        client: &RedisClient,
        key: &str,
        commands: &[Cmd],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        if !self.must_confirm(client, key) {
            return client.pipeline(ConnectionRole::Default, key, commands, deadline).await;
        }
        Box::pin(self.send_confirmed(client, key, commands, deadline)).await
    }

    /// Like [`RedisClient::multi_key_pipeline`], but obeys [`confirmed`].
    pub(super) async fn multi_key_pipeline(
        &self,
        client: &RedisClient,
        commands: &[(String, Cmd)],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        if !commands.iter().any(|(key, _)| self.must_confirm(client, key)) {
            return client.multi_key_pipeline(ConnectionRole::Default, commands, deadline).await;
        }
        // The commands for one server share a round, and so one `WAIT`.
        let sends =
            commands.iter().map(|(key, command)| self.send_one_confirmed(client, key, command, deadline));
        join_all(sends).await.into_iter().collect()
    }

    /// Sends a commit, and returns its reply even after a shortfall, because it also renews leases.
    pub(super) async fn commit(
        &self,
        client: &RedisClient,
        key: &str,
        script: Cmd,
        max_wait: Duration,
        deadline: Instant,
    ) -> Result<(Value, Option<ReplicaShortfall>), CommandError> {
        // Heartbeats must not each wait in full for replicas that are away.
        let is_lagging = client.replicas_lagged_ago(key).is_some_and(|ago| ago < LAGGING_FOR);
        let limit = if is_lagging { LAGGING_WAIT_TIMEOUT } else { max_wait };
        let Replicated { mut replies, unconfirmed } =
            self.send(client, key, &[script], limit, deadline).await;
        let value = replies.pop().ok_or_else(CommandError::missing_reply)??;
        Ok((value, unconfirmed.map(|error| self.shortfall(error))))
    }

    async fn send_one_confirmed(
        &self,
        client: &RedisClient,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Reply, CommandError> {
        let mut replies = self.send_confirmed(client, key, std::slice::from_ref(command), deadline).await?;
        replies.pop().ok_or_else(CommandError::missing_reply)
    }

    /// Sends `commands`, the marker and `WAIT` in one pipeline, so that no failover can come between them.
    async fn send_confirmed(
        &self,
        client: &RedisClient,
        key: &str,
        commands: &[Cmd],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        let commands = [commands, &[self.marker(key)]].concat();
        let Replicated { replies: mut results, unconfirmed } =
            self.send(client, key, &commands, Duration::MAX, deadline).await;
        let marker = results.pop().ok_or_else(CommandError::missing_reply)?;
        let mut replies = Vec::with_capacity(results.len());
        for result in results {
            replies.push(match result {
                Ok(value) => Ok(value),
                Err(CommandError::Rejected(error)) => Err(error),
                Err(failure) => return Err(failure),
            });
        }
        match (marker, unconfirmed) {
            (Ok(_), None) => Ok(replies),
            (Ok(_), Some(error)) => Err(CommandError::Unknown(error.into())),
            // The server rejects every write, and the commands' own errors say why.
            (Err(_), _) if replies.iter().all(Result::is_err) => Ok(replies),
            (Err(failure), _) => {
                Err(CommandError::Unknown(ErrorDetail::other(failure.into_error()).unavailable()))
            }
        }
    }

    /// Sends `commands`, waits for the replicas for at most `limit`, and records whether they lag.
    async fn send(
        &self,
        client: &RedisClient,
        key: &str,
        commands: &[Cmd],
        limit: Duration,
        deadline: Instant,
    ) -> Replicated {
        let wait = ReplicaWait { policy: &self.policy, timeout: self.wait_timeout.min(limit) };
        let sent =
            client.send_replicated(ConnectionRole::Default, key, commands, wait, deadline.into()).await;
        // Replicas that miss a shortened wait may still be quick enough for a full one.
        let is_conclusive = sent.unconfirmed.is_none() || wait.timeout > MAX_PROBE_TIMEOUT;
        if is_conclusive && sent.replies.last().is_some_and(Result::is_ok) {
            client.set_replicas_lagging(key, sent.unconfirmed.is_some());
        }
        sent
    }

    /// Returns a write to the server that owns `key`.
    pub(super) fn marker(&self, key: &str) -> Cmd {
        let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map_or(key, |(tag, _)| tag);
        let marker = format!("{}:{{{tag}}}:marker", self.keys.prefix());
        script_call::<&str>("EVAL", include_str!("lua/marker.lua"), &[&marker], &[])
    }

    fn shortfall(&self, error: ReplicationError) -> ReplicaShortfall {
        match error {
            ReplicationError::Shortfall { required, confirmed, slow_replicas, .. } => {
                ReplicaShortfall { required, confirmed, slow_replicas }
            }
            ReplicationError::WaitUnavailable(error) => {
                tracing::warn!(error = error.message, "WAIT was rejected; redis.wait-replicas requires it");
                ReplicaShortfall::unknown(self.policy.minimum())
            }
        }
    }
}

impl RedisStore {
    /// Asks every master for its replicas, so that the first responses name the right masters.
    pub(super) async fn discover_replicas(&self, deadline: Instant) {
        let wait = ReplicaWait { policy: &self.replication.policy, timeout: Duration::ZERO };
        if *wait.policy == ReplicaPolicy::Never {
            return;
        }
        let rounds = self.probe_keys().into_iter().map(|key| async move {
            let role = ConnectionRole::Default;
            self.client.send_replicated(role, &key, &[], wait, deadline.into()).await;
            if self.client.waits_for_replicas(&key, wait.policy) {
                // Where the master reports no offsets, only a write shows whether its replicas confirm any.
                let marker = [self.replication.marker(&key)];
                self.client.send_replicated(role, &key, &marker, wait, deadline.into()).await;
            }
        });
        join_all(rounds).await;
    }

    /// See [`RedisNodes::missing_replicas`](crate::RedisNodes::missing_replicas).
    pub(super) async fn probe_replicas(&self) -> BTreeMap<String, Option<ReplicaShortfall>> {
        let replication = &self.replication;
        if replication.policy == ReplicaPolicy::Never {
            return BTreeMap::new();
        }
        let deadline = Instant::now() + self.command_timeout;
        let probes = self.probe_keys().into_iter().map(|key| async move {
            if !self.client.waits_for_replicas(&key, &replication.policy) {
                return Some((self.client.owner_name(&key)?, None));
            }
            let marker = [replication.marker(&key)];
            let started = Instant::now();
            let sent = replication.send(&self.client, &key, &marker, MAX_PROBE_TIMEOUT, deadline).await;
            sent.replies.first()?.as_ref().ok()?;
            // A shortfall names the slow replicas by itself.
            let duration = if sent.unconfirmed.is_none() { started.elapsed() } else { Duration::ZERO };
            let explain_by = Instant::now() + MAX_EXPLANATION_TIME;
            self.client.explain_write_duration(&key, &marker[0], duration, explain_by).await;
            let shortfall = sent.unconfirmed.map(|error| replication.shortfall(error));
            Some((self.client.owner_name(&key)?, shortfall))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}
