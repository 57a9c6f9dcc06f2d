//! The storage traits and the types that they exchange.

pub(crate) mod audit;
pub(crate) mod cursors;
pub(crate) mod drain;
pub(crate) mod fences;
pub(crate) mod manifest;
pub(crate) mod node_memory;
pub(crate) mod pending;
pub(crate) mod sample;
pub(crate) mod shard_usage;
pub(crate) mod stream_data;
pub(crate) mod stream_reads;
pub(crate) mod traits;
pub(crate) mod trim;
pub(crate) mod types;
