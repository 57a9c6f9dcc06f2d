//! Checks that the servers are usable, at startup and periodically afterwards.

pub(crate) mod acl_probe;
pub(crate) mod commands;
pub(crate) mod key_acl;

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use rsc_protocol::instance::StoreType;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail, RedisClient, ServerError, text};
use tokio::time::Instant;

use super::RedisStore;
use super::replication::unconfirmed;
use super::reply::parse_time;
use crate::api::traits::HealthCheck;
use crate::api::types::{AccessCheck, StoreError};

#[derive(Debug, thiserror::Error)]
#[error("the redis user may not run WAIT, which redis.wait-replicas requires: {0}")]
struct WaitDenied(ServerError);

#[async_trait]
impl HealthCheck for RedisStore {
    async fn ping(&self) -> Result<Timestamp, StoreError> {
        parse_time(self.run_command("ping", &self.keys.groups(), &redis::cmd("TIME")).await?)
    }

    /// Connects to every master and checks its commands and permissions.
    ///
    /// Shard permissions depend on stream names, so only [`Self::check_access`] covers them.
    async fn preflight(&self) -> Result<(), StoreError> {
        self.suppress_warnings.store(true, Ordering::Relaxed);
        let result = run_preflight(self).await;
        self.suppress_warnings.store(false, Ordering::Relaxed);
        // The first real request must not fail with an error cached during startup.
        self.client.reset_backoff();
        result
    }

    /// Finds revoked permissions, many of which are used too rarely for a failed command to show them.
    async fn check_access(&self, groups: &[GroupKey]) -> Result<AccessCheck, StoreError> {
        // The probes must tell a missing permission from missing replicas.
        unconfirmed(self.probe_access(groups)).await
    }

    fn kind(&self) -> StoreType {
        StoreType::Redis
    }
}

impl RedisStore {
    async fn probe_access(&self, groups: &[GroupKey]) -> Result<AccessCheck, StoreError> {
        let mut check = AccessCheck {
            missing_permissions: Vec::new(),
            write_error: self.missing_commands().await?,
            all_masters_affected: true,
            out_of_memory: None,
        };
        if check.write_error.is_some() {
            return Ok(check);
        }
        for key in self.probe_keys() {
            let probe = self.probe_acl(&key).await?;
            let write_error = probe.write_error();
            check.all_masters_affected &= write_error.is_some();
            check.write_error = check.write_error.or(write_error);
            check.out_of_memory = check.out_of_memory.or_else(|| probe.out_of_memory().cloned());
            if let Some(missing) = probe.missing_permissions(self.keys.prefix()) {
                check.missing_permissions.push(missing);
                break;
            }
        }
        // Commands denied on the whole prefix would only be reported again for each key.
        if check.missing_permissions.is_empty() {
            check.missing_permissions = self.missing_metadata_permissions(groups).await?;
        }
        let streams = groups.iter().map(GroupKey::stream_prefix).collect();
        check.missing_permissions.extend(self.missing_shard_permissions(&streams).await?);
        Ok(check)
    }
}

async fn run_preflight(store: &RedisStore) -> Result<(), StoreError> {
    let deadline = Instant::now() + store.connect_timeout + store.command_timeout;
    store.client.connect(deadline).await?;
    if let Some(error) = store.missing_commands().await? {
        return Err(error);
    }
    for key in store.probe_keys() {
        let probe = store.probe_acl(&key).await?;
        if let Some(missing) = probe.missing_permissions(store.keys.prefix()) {
            return Err(ErrorDetail::other(missing).misconfigured());
        }
        if let Some(error) = probe.write_error() {
            return Err(error);
        }
        check_wait_permission(store, &key, deadline).await?;
    }
    if let Some(missing) = store.missing_metadata_permissions(&[]).await?.into_iter().next() {
        return Err(ErrorDetail::other(missing).misconfigured());
    }
    warn_if_replica(store, deadline).await;
    store.discover_replicas(deadline).await;
    Ok(())
}

async fn check_wait_permission(store: &RedisStore, key: &str, deadline: Instant) -> Result<(), StoreError> {
    if store.replication.policy.minimum() == 0 {
        return Ok(());
    }
    match store.client.command(ConnectionRole::Default, key, redis::cmd("WAIT").arg(0).arg(1), deadline).await
    {
        Err(CommandError::Rejected(error)) if error.is_command_unavailable() => {
            Err(ErrorDetail::other(WaitDenied(error)).misconfigured())
        }
        reply => reply.map(|_| ()).map_err(CommandError::into_error),
    }
}

/// A writable replica passes all other checks. Best effort, because `ROLE` may be denied.
async fn warn_if_replica(store: &RedisStore, deadline: Instant) {
    if store.uses_sentinel || matches!(store.client, RedisClient::Cluster(_)) {
        return;
    }
    let reply = store.client.command(ConnectionRole::Default, "", &redis::cmd("ROLE"), deadline).await;
    let role = reply.ok().and_then(|reply| text(reply.into_sequence().ok()?.into_iter().next()?).ok());
    if role.as_deref() == Some("slave") {
        tracing::warn!(
            hint = "its next sync discards all writes; point redis.urls to the master",
            "redis is a writable replica (replica-read-only no)"
        );
    }
}
