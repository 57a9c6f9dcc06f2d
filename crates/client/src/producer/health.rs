//! Whether a producer can publish.

use std::time::Duration;

/// Whether a producer can publish, and for how long it could if no coordinator answered from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// How many shards records are routed to; `None` without valid routing.
    pub shard_count: Option<u32>,
    /// How long the routing may be used still; zero without valid routing.
    pub valid_for: Duration,
    /// Since the request was sent that told the routing, valid or not; `None` if there has been none.
    pub routing_age: Option<Duration>,
    /// What is wrong with the last request for routing; `None` if it was answered.
    pub last_refresh_error: Option<String>,
    /// [`close`](super::Producer::close) was called.
    pub is_closed: bool,
}

impl Health {
    /// Whether a record can be routed now. Redis is not asked.
    #[must_use]
    pub fn can_route(&self) -> bool {
        !self.is_closed && self.shard_count.is_some_and(|count| count > 0)
    }
}
