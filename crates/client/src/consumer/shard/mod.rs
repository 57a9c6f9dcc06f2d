//! Redis I/O for one shard: reading, claiming and acknowledging.

pub(crate) mod acks;
pub(crate) mod claims;
pub(crate) mod entries;
pub(crate) mod reader;
pub(crate) mod session;
