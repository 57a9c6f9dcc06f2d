//! Trackers for Redis problems that a read of the metadata does not reveal.

pub(crate) mod access;
mod orphaned_leases;
pub(crate) mod replication;
pub(crate) mod write_errors;

use std::sync::Arc;

use rsc_store::GroupStore;

use self::access::AccessChecker;
use self::orphaned_leases::OrphanedLeases;
use self::replication::ReplicationTracker;
use self::write_errors::WriteErrorTracker;
use crate::config::CoordinatorSettings;
use crate::handle::registry::Registry;

pub(crate) struct Health {
    pub(crate) access: AccessChecker,
    pub(crate) orphaned_leases: OrphanedLeases,
    pub(crate) replication: ReplicationTracker,
    pub(crate) write_errors: Arc<WriteErrorTracker>,
}

impl Health {
    pub(crate) fn new(
        settings: &CoordinatorSettings,
        store: Arc<dyn GroupStore>,
        registry: Arc<Registry>,
    ) -> Self {
        let write_errors = Arc::<WriteErrorTracker>::default();
        Self {
            access: AccessChecker::new(settings, store, registry, Arc::clone(&write_errors)),
            orphaned_leases: OrphanedLeases::default(),
            replication: ReplicationTracker::default(),
            write_errors,
        }
    }
}
