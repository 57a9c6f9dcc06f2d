//! Tests of the library consumer.

mod connections;
mod erasure;
mod exactly_once;
mod failed_tasks;
mod failover;
mod full_redis;
mod handoff;
mod key_operations;
mod lease;
mod lifecycle;
mod long_poll;
mod network;
mod ordering;
mod parking;
mod pull;
mod races;
mod reading;
mod redis_failures;
mod regrant;
mod resizes;
mod resources;
mod retries;
mod skip;
mod stop;
mod suspension;
mod topologies;
#[cfg(target_os = "linux")]
mod will;
