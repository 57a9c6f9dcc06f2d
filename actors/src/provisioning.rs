//! Creating the streams and consumer groups of a group's shards (protocol 6, *Provision*), and keeping mutexes
//! alive meanwhile.

use std::time::{Duration, Instant};

use rsc_core::ShardSet;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MutexToken, ProvisionError, StoreError};

use crate::meter;
use crate::refusal::CoordinatorError;
use crate::shared::Services;

/// What fails within this time is tried once more.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(500);

/// Creates what is not there yet; safe to repeat. Does nothing where nothing is provisioned.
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
        // A connection that broke, and no Redis that is silent: the next one is there already.
        result = provision().await;
    }
    meter::provisioned(1, result.is_ok());
    result.map_err(|error| {
        tracing::warn!(%group, %error, "could not create the streams of the group's shards");
        let mut code = ErrorCode::ProvisioningFailed;
        let message = match &error {
            // Names the key and what to do about it.
            ProvisionError::WrongType { .. } => format!("group {group}: {error}"),
            ProvisionError::Store(StoreError::Rejected(said)) if said.starts_with("NOPERM") => {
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
                format!("the streams of group {group} could not all be created: {what}")
            }
        };
        CoordinatorError::new(code, message)
    })
}

/// Mutexes that are held over a long piece of work.
pub(crate) struct MutexKeepAlive<'m> {
    /// The stream prefix whose mutex is held, and its token.
    pub(crate) stream: (&'m str, &'m MutexToken),
    /// Groups whose mutexes are held, and their tokens.
    pub(crate) groups: Vec<(GroupKey, MutexToken)>,
}

impl MutexKeepAlive<'_> {
    /// Runs `work` and renews every mutex each third of its TTL until it ends. A mutex that could not be
    /// renewed shows when something is committed under it.
    pub(crate) async fn run<T>(&self, services: &Services, work: impl Future<Output = T>) -> T {
        let interval = (services.settings.mutex_ttl / 3).max(Duration::from_millis(1));
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(interval, &mut work).await {
                Ok(result) => return result,
                Err(_) => {
                    // Both at once: the work must not wait for an answer about a mutex.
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
            tracing::debug!(prefix, "the stream's mutex could not be renewed");
        }
        for (group, token) in &self.groups {
            if !matches!(services.store.extend_lock(group, token).await, Ok(true)) {
                tracing::debug!(%group, "the group's mutex could not be renewed");
            }
        }
    }
}
