//! Connections to the coordinator and Redis.

pub(crate) mod coordinator;
pub(crate) mod redis;
mod tokens;
