//! Checks whether the store is reachable and accepts this instance's writes.

pub(crate) mod access;
pub(crate) mod blocked;
mod replicas;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::Runtime;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::trackers::write_errors::Scope;
use rsc_protocol::GroupKey;
use rsc_protocol::instance::{ReplicaShortfall, StoreType};
use rsc_protocol::replicas::ReplicaWarning;
use rsc_store::StoreError;
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::access::{AccessChecker, AccessProblem};
use self::replicas::ReplicaChecker;

const PING_CACHE_TTL: Duration = Duration::from_millis(500);

/// Reports the state of the store. [`Queries::health`](crate::Queries::health) covers the groups.
pub struct Health {
    storage: Arc<Storage>,
    catalog: Arc<Catalog>,
    runtime: Arc<Runtime>,
    access: AccessChecker,
    replicas: ReplicaChecker,
    ping: Mutex<Option<Ping>>,
}

/// The result of the most recent store ping.
struct Ping {
    at: Instant,
    result: Result<(), StoreError>,
}

impl Health {
    pub(crate) fn new(catalog: Arc<Catalog>, runtime: Arc<Runtime>) -> Self {
        let storage = Arc::clone(&catalog.storage);
        let access = AccessChecker::new(Arc::clone(&storage), Arc::clone(&catalog.registry));
        Health {
            storage,
            catalog,
            runtime,
            access,
            replicas: ReplicaChecker::default(),
            ping: Mutex::default(),
        }
    }

    /// Checks that shutdown has not started and that the store replied to a ping in the last 500
    /// ms.
    ///
    /// # Errors
    /// `COORDINATOR_TERMINATING`, `REDIS_UNAVAILABLE`.
    pub async fn ready(&self) -> Result<()> {
        if self.runtime.shutdown.is_terminating() {
            return Err(CoordinatorError::terminating());
        }
        self.cached_ping().await.map_err(|error| CoordinatorError::store(&error))
    }

    /// Returns whether the process has more requests than CPU time (protocol: "Overload").
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.runtime.overload.is_overloaded()
    }

    /// Returns where the metadata is kept.
    #[must_use]
    pub fn store_kind(&self) -> StoreType {
        self.storage.store.kind()
    }

    /// Returns why a reachable store cannot be used.
    ///
    /// The error may contain addresses. Show it only to callers with monitoring access.
    pub async fn store_error(&self) -> Option<StoreError> {
        match self.cached_ping().await {
            Err(error @ (StoreError::Misconfigured(_) | StoreError::Rejected(_))) => Some(error),
            Ok(())
            | Err(
                StoreError::Unavailable(_)
                | StoreError::Unexpected(_)
                | StoreError::WrongType(_)
                | StoreError::Unreadable(_),
            ) => None,
        }
    }

    /// Checks that Redis accepts writes and grants access to the coordinator's keys and the shards
    /// of `groups`.
    ///
    /// Each call checks a bounded, rotating subset of the streams. The result is cached for one
    /// second unless `force_refresh` is set.
    pub async fn check_access(
        &self,
        groups: &BTreeSet<GroupKey>,
        force_refresh: bool,
    ) -> Option<AccessProblem> {
        self.access.check(groups, force_refresh).await
    }

    /// Returns the latest unresolved write error that Redis reported within the last lease period.
    #[must_use]
    pub fn recent_write_error(&self) -> Option<String> {
        self.storage.trackers.write_errors.recent(self.storage.settings.lease())
    }

    /// Returns why Redis rejects all writes, if it did so within the last lease period.
    #[must_use]
    pub fn global_write_error(&self) -> Option<String> {
        let error = self.storage.trackers.write_errors.get(&Scope::Global, self.storage.settings.lease());
        error.map(|error| error.to_string())
    }

    /// Returns the number of groups whose last commit reached too few replicas.
    #[must_use]
    pub fn unreplicated_groups(&self) -> usize {
        self.storage.trackers.replication.count(self.storage.settings.lease())
    }

    /// Returns the masters whose writes too few replicas confirm.
    ///
    /// The result is cached for one second.
    pub async fn replica_shortfalls(&self) -> Vec<ReplicaShortfall> {
        let missing = self.replicas.check(&self.storage).await;
        let configured = self.storage.settings.wait_replicas;
        let describe = |(node, rsc_store::ReplicaShortfall { required, confirmed, slow_replicas })| {
            ReplicaShortfall { node, required, configured, confirmed, slow_replicas }
        };
        missing.into_iter().map(describe).collect()
    }

    /// Returns the masters whose writes go on without replicas that they have or have had.
    #[must_use]
    pub fn replica_warnings(&self) -> Vec<ReplicaWarning> {
        self.storage.store.message_store().map(|messages| messages.replica_warnings()).unwrap_or_default()
    }

    async fn cached_ping(&self) -> Result<(), StoreError> {
        let mut cached = self.ping.lock().await;
        if let Some(ping) = &*cached
            && ping.at.elapsed() < PING_CACHE_TTL
        {
            return ping.result.clone();
        }
        let result = self.storage.store.ping().await.map(|_| ());
        if let Err(error) = &result {
            tracing::debug!(%error, "store ping failed");
        }
        *cached = Some(Ping { at: Instant::now(), result: result.clone() });
        result
    }
}
