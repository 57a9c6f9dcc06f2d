//! Measures lag and detects stalled shards (protocol: "Lag and message flow", ADR 0011).
//!
//! The `sampler` reads every shard in the background, and `shard` compares consecutive samples.
//! `ordering` adds the wait for key order, `drains` that of a scale-in, `reports` and `retained` what
//! the handlers are doing, and `rates` the throughput. `failing`, `handlers`, `problems` and `delays`
//! describe the result. `idle` watches quiet streams at less cost. `filling` finds what fills a Redis node, and
//! `history` keeps the last 15 minutes. Views read nothing from Redis.

mod delays;
mod drains;
mod failing;
pub(crate) mod filling;
mod growth;
mod handlers;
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
