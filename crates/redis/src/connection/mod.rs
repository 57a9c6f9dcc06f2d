//! Connections to a single server.

pub(crate) mod dial;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod reconnect;
pub(crate) mod replication;
pub(crate) mod runtime;
pub(crate) mod socket;
