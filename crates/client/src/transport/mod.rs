//! Connections to the coordinator and Redis.

mod affinity;
pub(crate) mod connections;
pub(crate) mod coordinator;
pub(crate) mod defaults;
pub(crate) mod deployment;
pub(crate) mod permissions;
pub(crate) mod redis;
pub(crate) mod replicas;
mod tokens;
pub(crate) mod will;
pub(crate) mod will_socket;
