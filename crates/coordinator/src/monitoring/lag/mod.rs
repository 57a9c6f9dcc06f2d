//! Measures lag (ADR 0011).
//!
//! The `sampler` reads every shard in the background, and keeps each group's latest sample with its
//! problems. `idle` watches quiet streams at less cost. `history` keeps the last 15 minutes. Views read
//! nothing from Redis.
//!
//! Samples are not stored, and never affect assignments, the drain check or the probes. A group that
//! has not been sampled is unknown, not healthy.

mod history;
mod idle;
pub(crate) mod sampler;
#[cfg(test)]
mod tests;
mod view;
