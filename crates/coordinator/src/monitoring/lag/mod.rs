//! Measures lag (ADR 0011).
//!
//! The `sampler` reads every shard in the background, and keeps each group's latest sample with its
//! problems. `idle` watches quiet streams at less cost. `filling` finds what fills a Redis node, and
//! `full_shards` stops a backlog before it does. `history` keeps the last 15 minutes. Views read nothing
//! from Redis.
//!
//! Samples are not stored, and never affect assignments, the drain check or the probes. A group that
//! has not been sampled is unknown, not healthy.

pub(crate) mod filling;
pub(crate) mod full_shards;
mod growth;
mod history;
mod idle;
mod memory_holders;
pub(crate) mod sampler;
#[cfg(test)]
mod tests;
mod view;
