//! Keeps a coordinator and the maintenance commands off another deployment's database (protocol:
//! "Deployments").

use std::sync::Arc;
use std::time::Duration;

use rsc_coordinator::quiet_delay;
use rsc_store::{GroupIndex, RedisStore, StoreError};
use tokio::time::Instant;

use crate::config::{Config, one_line};

/// Redis can come back after the startup, lose the claim, or be replaced behind its address.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows to this while Redis keeps confirming the claim.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The database belongs to a deployment that is not the configured one.
#[derive(Debug, thiserror::Error)]
#[error("the Redis database belongs to another deployment, whose store.deployment-id is \"{owner}\"")]
pub(crate) struct OtherDeployment {
    owner: String,
}

impl OtherDeployment {
    pub(crate) const HINT: &str = "give each deployment its own database, as in rediss://HOST/1, or its own \
        Redis Cluster; copy that ID only if this configuration replaces the other one";

    /// Compares the configured ID with the claim in Redis. An unclaimed database has no other deployment.
    pub(crate) fn find(id: Option<&str>, claim: Option<&str>) -> Option<Self> {
        claim.filter(|owner| Some(*owner) != id).map(|owner| OtherDeployment { owner: one_line(owner) })
    }

    pub(crate) fn with_hint(self) -> anyhow::Error {
        anyhow::anyhow!("{self}; {}", Self::HINT)
    }
}

/// A coordinator's claim on its database.
pub(crate) struct Claim {
    store: Arc<RedisStore>,
    /// `None` if the configuration has no `store.deployment-id`.
    id: Option<String>,
}

impl Claim {
    pub(crate) fn new(store: Arc<RedisStore>, config: &Config) -> Self {
        Claim { store, id: config.store.deployment_id.clone() }
    }

    /// Claims the database if it is free. A failure of Redis is left to the health check.
    ///
    /// # Errors
    /// Fails if another deployment has claimed it. Without an ID, that is only logged, because this
    /// coordinator may have been there first.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        self.compare(self.claim_if_free().await)
    }

    fn compare(&self, owner: Result<Option<String>, StoreError>) -> anyhow::Result<()> {
        let owner = owner.inspect_err(|error| tracing::debug!(%error, "failed to check the deployment"));
        match OtherDeployment::find(self.id.as_deref(), owner.unwrap_or_default().as_deref()) {
            Some(other) if self.id.is_some() => Err(other.with_hint()),
            Some(other) => {
                tracing::warn!(error = %other, hint = OtherDeployment::HINT, "store.deployment-id is not set");
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Repeats the check, and returns its first error.
    pub(super) async fn lost(&self) -> anyhow::Error {
        if self.id.is_none() {
            return std::future::pending().await;
        }
        let mut confirmed_since = Instant::now();
        loop {
            tokio::time::sleep(quiet_delay(confirmed_since.elapsed(), CHECK_INTERVAL, MAX_CHECK_INTERVAL))
                .await;
            let owner = self.claim_if_free().await;
            if owner.is_err() {
                confirmed_since = Instant::now();
            }
            if let Err(error) = self.compare(owner) {
                return error;
            }
        }
    }

    /// Returns the deployment that the database belongs to afterwards.
    async fn claim_if_free(&self) -> Result<Option<String>, StoreError> {
        let owner = self.store.deployment().await?;
        let (None, Some(id)) = (&owner, &self.id) else { return Ok(owner) };
        self.store.claim_database(id).await?;
        let groups = self.store.index().await.unwrap_or_default().len();
        if groups > 0 {
            tracing::warn!(
                groups,
                hint = "if they are another deployment's, stop this coordinator and use another database",
                "claimed a Redis database that already has groups"
            );
        }
        self.store.deployment().await
    }
}
