//! Connections to the coordinator and Redis.

pub(crate) mod redis;
#[cfg(feature = "https")]
pub(crate) mod crypto;
pub(crate) mod coordinator;
