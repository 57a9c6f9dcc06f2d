//! Connections to the coordinator and Redis.

pub(crate) mod coordinator;
#[cfg(feature = "https")]
pub(crate) mod crypto;
pub(crate) mod redis;
