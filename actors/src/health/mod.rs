//! Trackers for Redis problems that a read of the metadata does not reveal.

pub(crate) mod access;
pub(crate) mod orphaned_leases;
pub(crate) mod replication;
pub(crate) mod write_errors;
