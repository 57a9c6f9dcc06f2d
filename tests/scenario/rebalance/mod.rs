//! Group membership and shard handoff.

pub(crate) mod group_lifecycle;
pub(crate) mod handoff;
pub(crate) mod long_poll;
pub(crate) mod partial_writes;
pub(crate) mod redis_cost;
