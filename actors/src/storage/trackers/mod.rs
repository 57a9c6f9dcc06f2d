//! Trackers for Redis problems that a read of the metadata does not reveal.

mod orphaned_leases;
mod provision_denials;
pub(crate) mod replication;
pub mod write_errors;

pub use self::orphaned_leases::OrphanedLeases;
pub use self::provision_denials::ProvisionDenials;
pub use self::replication::ReplicationTracker;
use self::write_errors::WriteErrorTracker;

/// The trackers of one process.
#[derive(Debug, Default)]
pub struct Trackers {
    /// Groups that Redis has lost while their members may still be reading.
    pub orphaned_leases: OrphanedLeases,
    /// Groups whose shards the Redis user may not create.
    pub provision_denials: ProvisionDenials,
    /// Groups whose last commit reached too few replicas.
    pub replication: ReplicationTracker,
    /// The writes that Redis has rejected.
    pub write_errors: WriteErrorTracker,
}
