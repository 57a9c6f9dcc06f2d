//! Producer health reports.

use std::time::Duration;

use crate::error::RequestError;

/// The state of a producer's routing.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Health {
    /// The number of shards, or `None` without valid routing.
    pub shard_count: Option<u32>,
    /// Time until the routing expires; zero without valid routing.
    pub valid_for: Duration,
    /// Time since the cached routing was requested, even if it has expired.
    pub routing_age: Option<Duration>,
    /// The error from the last routing request, if it failed.
    pub last_refresh_error: Option<RequestError>,
    /// Whether [`close`](super::Producer::close) was called.
    pub is_closed: bool,
}

impl Health {
    /// Returns whether a message can be routed now. Does not check Redis.
    #[must_use]
    pub fn can_route(&self) -> bool {
        !self.is_closed && self.shard_count.is_some_and(|count| count > 0)
    }
}
