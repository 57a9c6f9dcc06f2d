//! Creates the Redis streams and consumer groups for a group's shards (protocol: "Resharding").

use std::time::{Duration, Instant};

use rsc_core::ShardSet;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MutexToken, ProvisionError, StoreError};

use crate::meter;
use crate::refusal::CoordinatorError;
use crate::shared::Services;

/// An attempt that fails faster than this is retried once.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(500);

/// Creates missing streams and consumer groups. Idempotent; a no-op if provisioning is disabled.
pub(crate) async fn provision(
    services: &Services,
    group: &GroupKey,
    shards: &ShardSet,
) -> Result<(), CoordinatorError> {
    if !services.settings.provisioning_enabled || services.store.kind() == "memory" || shards.is_empty() {
        return Ok(());
    }

    let provision = || services.store.provision(group.stream_prefix(), group.consumer_group(), shards);
    let started = Instant::now();
    let mut result = provision().await;
    if matches!(result, Err(ProvisionError::Store(StoreError::Unavailable(_))))
        && started.elapsed() < FAST_FAILURE_THRESHOLD
    {
        // A fast failure means a broken connection rather than a timeout, so a retry is cheap.
        result = provision().await;
    }
    meter::provisioned(1, result.is_ok());
    result.map_err(|error| {
        tracing::warn!(%group, %error, "failed to provision shard streams");
        let mut code = ErrorCode::ProvisioningFailed;
        let message = match &error {
            ProvisionError::WrongType { .. } => format!("group {group}: {error}"),
            ProvisionError::Store(error) if error.is_permission_denied() => {
                services.access.record_provision_denial(group);
                format!(
                    "the redis user may not create the streams of group {group} (XGROUP CREATE … MKSTREAM on {}): give it this \
                     right; GET /coord/v1/monitoring/health has the command",
                    rsc_protocol::shell_quote(&format!("{}:*", group.stream_prefix()))
                )
            }
            ProvisionError::Store(error) => {
                let CoordinatorError { message: what, code: of_store, .. } = CoordinatorError::store(error);
                if matches!(error, StoreError::Unavailable(_)) {
                    code = of_store;
                }
                format!("failed to create the streams of group {group}: {what}")
            }
        };
        CoordinatorError::new(code, message)
    })
}

/// Keeps mutexes from expiring during a long operation.
pub(crate) struct MutexKeepAlive<'m> {
    /// The stream prefix and its mutex token.
    pub(crate) stream: (&'m str, &'m MutexToken),
    pub(crate) groups: Vec<(GroupKey, MutexToken)>,
}

impl MutexKeepAlive<'_> {
    /// Runs `work`, renewing the mutexes every third of their TTL.
    ///
    /// Renewal failures are only logged: the next write under a lost mutex fails.
    pub(crate) async fn run<T>(&self, services: &Services, work: impl Future<Output = T>) -> T {
        let interval = (services.settings.mutex_ttl / 3).max(Duration::from_millis(1));
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(interval, &mut work).await {
                Ok(result) => return result,
                Err(_) => {
                    // Keep polling `work` so that a slow renewal does not delay it.
                    tokio::select! {
                        biased;
                        result = &mut work => return result,
                        () = self.renew(services) => {}
                    }
                }
            }
        }
    }

    async fn renew(&self, services: &Services) {
        let (prefix, token) = self.stream;
        if !matches!(services.store.extend_stream_lock(prefix, token).await, Ok(true)) {
            tracing::debug!(prefix, "failed to renew stream mutex");
        }
        for (group, token) in &self.groups {
            if !matches!(services.store.extend_lock(group, token).await, Ok(true)) {
                tracing::debug!(%group, "failed to renew group mutex");
            }
        }
    }
}
