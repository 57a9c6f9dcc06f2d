//! Finds the right server in Cluster and Sentinel deployments.

pub(crate) mod cluster;
pub(crate) mod sentinel;
pub(crate) mod slots;
mod votes;
