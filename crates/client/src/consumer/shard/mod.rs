//! Redis I/O for one shard: reading, claiming and acknowledging.

pub(crate) mod session;
pub(crate) mod reader;
pub(crate) mod entries;
pub(crate) mod claims;
pub(crate) mod acks;
