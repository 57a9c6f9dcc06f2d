//! Derives the problems that the API, metrics, logs, commands and console show, except those of `memory`.
//!
//! The sampler calls `sampled` once per sample, which collects what `shards`, `failing`, `handlers` and
//! `delays` find. For each request, `metadata` and `ownership` add what the group's current metadata shows.
//! Nothing here performs I/O.

mod delays;
mod failing;
mod handlers;
pub(crate) mod isolation;
mod metadata;
mod ownership;
mod sampled;
mod shards;

pub use metadata::{correction, problems, unavailable};
pub(crate) use sampled::{add_to_sample, dead_letters, stale_sample, unreadable_settings};
