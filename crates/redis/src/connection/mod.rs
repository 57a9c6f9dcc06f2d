//! Connections to a single server.

pub(crate) mod claim;
pub(crate) mod dial;
mod distance;
pub(crate) mod hello;
pub(crate) mod in_sync;
pub(crate) mod lost_writes;
pub(crate) mod master_info;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod reconnect;
pub(crate) mod replica_policy;
mod replica_watch;
pub(crate) mod replication;
pub(crate) mod runtime;
pub(crate) mod socket;
pub(crate) mod witness;
