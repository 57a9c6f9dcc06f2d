//! Connections to a single server.

pub(crate) mod claim;
pub(crate) mod dial;
pub(crate) mod in_sync;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod reconnect;
mod replica_watch;
pub(crate) mod replication;
pub(crate) mod runtime;
pub(crate) mod socket;
