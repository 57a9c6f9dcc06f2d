//! Producer health reports.

use std::time::Duration;

use rsc_redis::RedisClientError;

use crate::error::RequestError;
use crate::transport::redis::describe_error;

/// The state of a producer's routing, Redis permissions and replicas.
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
    /// Names the required commands that Redis denies or lacks, if any. Nothing is published meanwhile.
    pub permission_error: Option<RedisClientError>,
    /// Why a recent write was not confirmed as `redis.wait-replicas` requires. Publishes wait meanwhile.
    pub replication_error: Option<RedisClientError>,
    /// Whether the producer has ever found its stream in Redis, with every permission that it needs.
    pub has_used_stream: bool,
    /// Why the stream has not been found, until it is.
    pub(super) stream_error: Option<RedisClientError>,
    /// Whether [`close`](super::Producer::close) was called, or the background task has panicked.
    pub is_closed: bool,
}

impl Health {
    /// Returns why a readiness probe should fail, or `None` if the producer is ready.
    ///
    /// A producer is ready from the time it has received routing and found its stream in Redis until it
    /// is closed. So a rollout with a wrong setting halts, while a later outage, which affects every
    /// replica, makes none unready.
    #[must_use]
    pub fn not_ready_reason(&self) -> Option<String> {
        if self.is_closed {
            Some("the producer is closed".to_owned())
        } else if self.routing_age.is_none() {
            let error = self.last_refresh_error.as_ref().map(RequestError::to_string);
            Some(error.unwrap_or_else(|| "no routing response yet".to_owned()))
        } else {
            self.stream_error.as_ref().map(describe_error)
        }
    }

    /// Returns whether a message can be routed now, and no Redis command is known to be missing.
    ///
    /// It does not check whether Redis is reachable.
    #[must_use]
    pub fn can_route(&self) -> bool {
        !self.is_closed && self.permission_error.is_none() && self.shard_count.is_some_and(|count| count > 0)
    }
}
