//! Trackers for Redis problems that a read of the metadata does not reveal.

mod lost_writes;
mod orphaned_leases;
mod provision_denials;
pub(crate) mod replication;
mod unreadable_settings;
pub mod write_errors;

pub use self::lost_writes::LostWritesTracker;
pub use self::orphaned_leases::OrphanedLeases;
pub use self::provision_denials::ProvisionDenials;
pub use self::replication::ReplicationTracker;
pub use self::unreadable_settings::UnreadableSettings;
use self::write_errors::WriteErrorTracker;

/// The trackers of one process.
#[derive(Debug, Default)]
pub struct Trackers {
    /// The latest loss of metadata.
    pub lost_writes: LostWritesTracker,
    /// Groups that Redis has lost while their members may still be reading.
    pub orphaned_leases: OrphanedLeases,
    /// Groups whose shards the Redis user may not create.
    pub provision_denials: ProvisionDenials,
    /// Groups whose last commit reached too few replicas.
    pub replication: ReplicationTracker,
    /// Streams whose settings are damaged, or from a newer version.
    pub unreadable_settings: UnreadableSettings,
    /// The writes that Redis has rejected.
    pub write_errors: WriteErrorTracker,
}
