//! Checks that precede a producer, for `rsc sidecar`, whose callers choose the streams.

use std::time::Duration;

use rsc_protocol::ErrorCode;
use rsc_redis::{ConnectionSettings, RedisClientError};

use super::builder::ProducerBuilder;
use crate::error::{RequestError, StartError};
use crate::transport::coordinator::CoordinatorClient;

/// The stream that is looked up to check a coordinator. It need not exist.
const ANY_STREAM: &str = "rsc-connection-check";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const EMPTY_DATABASE: &str = "the Redis database is empty; create a stream with `rsc create`, or check that \
    the Redis server and database are those of the coordinator";

/// Creates producers that differ only in their stream.
pub struct ProducerFactory {
    builder: ProducerBuilder,
    redis: ConnectionSettings,
    /// All lookups share its connections and token.
    coordinator: CoordinatorClient,
}

impl ProducerFactory {
    /// Checks every setting of `builder` but the stream, without connecting.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn new(builder: ProducerBuilder) -> Result<Self, StartError> {
        let (coordinator, redis) = builder.check_settings()?;
        let coordinator = CoordinatorClient::new(&coordinator, ANY_STREAM, None)?;
        builder.share_connections(&redis)?;
        Ok(ProducerFactory { builder, redis, coordinator })
    }

    /// Returns the builder for `stream`.
    pub fn builder(&self, stream: &str) -> ProducerBuilder {
        self.builder.clone().stream(stream)
    }

    /// Asks a coordinator for the routing of `stream`, which creates no thread and no metric.
    ///
    /// # Errors
    /// Fails if the stream does not exist, is forbidden, or no coordinator answers.
    pub async fn look_up(&self, stream: &str) -> Result<(), RequestError> {
        self.coordinator.resolve().await;
        self.coordinator.for_stream(stream).routing(None, LOOKUP_TIMEOUT).await.map(drop)
    }

    /// Connects to Redis and to a coordinator, and returns why one of them cannot be used yet.
    ///
    /// No stream is known that could be looked for, so only an empty database reveals a wrong Redis.
    ///
    /// # Errors
    /// Fails if one of them rejects the settings, such as a password.
    pub async fn unreachable_reason(&self) -> Result<Option<String>, StartError> {
        let (redis, _connections) = self.builder.share_connections(&self.redis)?;
        match redis.connect().await {
            Ok(()) => {}
            Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
            Err(error) => return Ok(Some(error.to_string())),
        }
        match self.look_up(ANY_STREAM).await {
            Ok(()) => {}
            Err(error) if matches!(error.code(), Some(ErrorCode::StreamNotFound | ErrorCode::Forbidden)) => {}
            Err(error) if error.is_fatal() => return Err(StartError::Rejected(error)),
            Err(error) => return Ok(Some(error.to_string())),
        }
        let is_empty = redis.is_empty(self.redis.selected_database()).await;
        Ok(is_empty.then(|| EMPTY_DATABASE.to_owned()))
    }
}
