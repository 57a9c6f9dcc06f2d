//! Operations on a stream's messages and shard keys (protocol: "Stream data").
//!
//! Each change runs under the stream mutex, which keeps the stream's groups and shards fixed.

pub(crate) mod dead_letters;
pub(crate) mod deletion;
pub(crate) mod list;
mod pending;
pub(crate) mod repair;
pub(crate) mod retention;
mod stream;
pub(crate) mod worker;
