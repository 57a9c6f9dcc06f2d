//! Creates the Redis streams and consumer groups for a group's shards (protocol: "Resizing").

use std::time::{Duration, Instant};

use rsc_core::ShardSet;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{ProvisionError, StoreError};

use super::{Storage, fences};
use crate::error::{CoordinatorError, Result};
use crate::metrics;

/// An attempt that fails faster than this is retried once.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(500);

/// Creates missing streams and consumer groups, unless provisioning is disabled. Idempotent.
///
/// A group in the memory store has none.
///
/// With a `layout`, it also raises the shard fences of the streams that exist afterwards.
pub async fn provision(
    storage: &Storage,
    group: &GroupKey,
    shards: &ShardSet,
    layout: Option<ShardLayout>,
) -> Result<()> {
    if storage.store.message_store().is_none() || shards.is_empty() {
        return Ok(());
    }
    if storage.settings.provisioning_enabled {
        return create_streams(storage, group, shards, layout).await;
    }
    if layout.is_some() {
        fences::read(storage, group.stream_prefix(), shards, layout, None).await?;
    }
    Ok(())
}

/// Like [`provision`], but regardless of the settings. New consumer groups start at ID 0.
pub async fn create_streams(
    storage: &Storage,
    group: &GroupKey,
    shards: &ShardSet,
    layout: Option<ShardLayout>,
) -> Result<()> {
    let messages = storage.messages()?;
    let provision = async || {
        if let Some(layout) = layout {
            let created = messages.create_fenced(group, shards, layout).await;
            created.map_err(ProvisionError::Store)?;
        }
        messages.provision(group.stream_prefix(), group.consumer_group(), shards).await
    };
    let started = Instant::now();
    let mut result = provision().await;
    if matches!(result, Err(ProvisionError::Store(StoreError::Unavailable(_))))
        && started.elapsed() < FAST_FAILURE_THRESHOLD
    {
        // A fast failure means a broken connection rather than a timeout, so a retry is cheap.
        result = provision().await;
    }
    metrics::provisioned(result.is_ok());
    result.map_err(|error| {
        tracing::warn!(%group, %error, "failed to provision shard streams");
        provisioning_error(storage, group, layout, error)
    })
}

/// Checks the shard keys as [`provision`] does and fails with the same error, but creates nothing.
///
/// It cannot tell whether Redis would allow the write of a shard fence.
pub async fn check_provision(
    storage: &Storage,
    group: &GroupKey,
    shards: &ShardSet,
    layout: Option<ShardLayout>,
) -> Result<()> {
    let Some(messages) = storage.store.message_store() else { return Ok(()) };
    if !storage.settings.provisioning_enabled {
        return Ok(());
    }
    let checked = messages.check_provision(group.stream_prefix(), group.consumer_group(), shards).await;
    checked.map_err(|error| provisioning_error(storage, group, layout, error))
}

fn provisioning_error(
    storage: &Storage,
    group: &GroupKey,
    layout: Option<ShardLayout>,
    error: ProvisionError,
) -> CoordinatorError {
    let code = ErrorCode::ProvisioningFailed;
    let context = format!("failed to create the streams of group {group}");
    match &error {
        ProvisionError::WrongType { .. } => {
            CoordinatorError::new(code, format!("{context}: {error}")).with_source(error)
        }
        ProvisionError::Store(cause) if cause.is_permission_denied() => {
            let commands = if layout.is_some() { "XGROUP CREATE or HSET" } else { "XGROUP CREATE" };
            denied(storage, group, commands).with_source(error)
        }
        ProvisionError::Store(cause)
            if cause.server_error().is_some_and(|reply| reply.is_out_of_memory()) =>
        {
            CoordinatorError::new(code, format!("{context}: Redis is out of memory"))
                .with_hint("free memory or raise maxmemory")
                .with_source(error)
        }
        ProvisionError::Store(cause @ StoreError::Unavailable(_)) => {
            CoordinatorError::store(cause).context(ErrorCode::RedisUnavailable, &context)
        }
        ProvisionError::Store(cause) => CoordinatorError::store(cause).context(code, &context),
    }
}

/// Records that the Redis user may not run `commands` on the stream's keys, and returns the error.
pub fn denied(storage: &Storage, group: &GroupKey, commands: &str) -> CoordinatorError {
    storage.trackers.provision_denials.record(group);
    let keys = rsc_protocol::shell_quote(&format!("{}:*", group.stream_prefix()));
    let message = format!(
        "failed to create the streams of group {group}: the Redis user may not run {commands} on {keys}"
    );
    CoordinatorError::new(ErrorCode::ProvisioningFailed, message)
        .with_hint("the health report shows the command that grants this permission")
}
