//! Key order across changes of the shard count (protocol: "Ordered streams").

use serde::{Deserialize, Serialize};

use crate::heartbeat::MAX_COUNTER;

/// The highest shard count that stored data may contain. It is above any configurable limit, but
/// small enough to allocate.
pub const MAX_SHARD_COUNT: u32 = 1 << 20;

/// Lua source that defines `raise_fence`, for the scripts of producers and coordinators.
pub const RAISE_FENCE_LUA: &str = include_str!("raise_fence.lua");

/// The script that appends a batch of messages to a shard. `publish.lua` describes its interface.
pub const PUBLISH_LUA: &str = concat!(include_str!("raise_fence.lua"), include_str!("publish.lua"));

/// How an ordered stream maps keys to shards between two resizes.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardLayout {
    /// The routing epoch. Every later layout of the stream has a higher one.
    pub epoch: u64,
    /// The number of shards that producers route to.
    pub shard_count: u32,
    /// The shard count of the preceding layout.
    pub previous_shard_count: u32,
}

impl ShardLayout {
    /// Returns whether the numbers are in range. Check this for every layout read from Redis.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (1..=MAX_COUNTER).contains(&self.epoch)
            && self.shard_count.max(self.previous_shard_count) <= MAX_SHARD_COUNT
    }
}
