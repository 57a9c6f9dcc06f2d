//! What every part of one coordinator holds in common.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_store::GroupStore;

use crate::config::CoordinatorSettings;
use crate::handle::registry::Registry;
use crate::health::access::AccessChecker;
use crate::health::orphaned_leases::OrphanedLeases;
use crate::health::replication::ReplicationTracker;
use crate::health::write_errors::WriteErrorTracker;
use crate::query::streams::StreamReader;
use crate::resharding::Resharder;
use crate::runtime::arbiters::ArbiterPool;
use crate::runtime::shutdown::Shutdown;
use crate::runtime::watchdog::Watchdog;
use crate::supervisor::actor::SupervisorLink;

/// One coordinator's insides.
pub(crate) struct Services {
    pub(crate) settings: CoordinatorSettings,
    pub(crate) store: Arc<dyn GroupStore>,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) registry: Registry,
    pub(crate) arbiters: ArbiterPool,
    pub(crate) watchdog: Arc<Watchdog>,
    pub(crate) supervisor: SupervisorLink,
    pub(crate) resharding: Resharder,
    pub(crate) stream_reads: StreamReader,
    pub(crate) replication: ReplicationTracker,
    pub(crate) write_errors: WriteErrorTracker,
    pub(crate) orphaned_leases: OrphanedLeases,
    pub(crate) access: AccessChecker,
    pub(crate) started: Instant,
    /// Lets tests make a decision or an actor panic.
    #[cfg(test)]
    pub(crate) hooks: crate::tests::Hooks,
}

impl Services {
    /// How long this instance has used its present routing cache lease (protocol 7): it comes from the
    /// configuration, so since the start.
    pub(crate) fn routing_ttl_age_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The member lease.
    pub(crate) fn lease(&self) -> Duration {
        self.settings.lease()
    }

    /// A fresh random `metadataToken`.
    pub(crate) fn new_metadata_token() -> String {
        uuid::Uuid::new_v4().simple().to_string()
    }
}
