//! Group membership and shard handoff.

mod handoff;
mod long_poll;
mod partial_writes;
mod redis_cost;
