//! Measures lag and detects stalled shards (protocol: "Lag and message flow", ADR 0034).
//!
//! The `sampler` reads every shard in the background, `shard` compares consecutive samples, and
//! `problems` describes the result. `ordering` adds the wait for key order, `drains` that of a
//! scale-in, `reports` and `retained` that for a handler, and `rates` the throughput. `idle` watches quiet
//! streams at less cost. `filling` finds what fills a Redis node, and `history` keeps the last 15 minutes.
//! Views read nothing from Redis.

mod drains;
pub(crate) mod filling;
mod history;
mod idle;
mod memory_holders;
mod ordering;
mod problems;
mod rates;
mod reports;
mod retained;
pub(crate) mod sampler;
mod shard;
#[cfg(test)]
mod tests;
mod view;
