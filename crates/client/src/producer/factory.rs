//! Checks that precede a producer, for `rsc sidecar`, whose callers choose the streams.

use std::time::Duration;

use rsc_redis::{ConnectionSettings, RedisClientError};

use super::builder::ProducerBuilder;
use crate::error::{RequestError, StartError};
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::redis::Redis;

/// The stream that is looked up to check a coordinator. It need not exist.
const ANY_STREAM: &str = "rsc-connection-check";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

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
        let redis = builder.check_settings()?;
        let coordinator = CoordinatorClient::new(&builder.coordinator, ANY_STREAM, None)?;
        Redis::with_runtime(&redis, builder.command_timeout)?;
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
        self.coordinator.for_stream(stream).routing(None, LOOKUP_TIMEOUT).await.map(drop)
    }

    /// Connects to Redis and to a coordinator, and returns why one of them did not answer.
    ///
    /// # Errors
    /// Fails if one of them rejects the settings, such as a password.
    pub async fn unreachable_reason(&self) -> Result<Option<String>, StartError> {
        let (redis, _runtime) = Redis::with_runtime(&self.redis, self.builder.command_timeout)?;
        match redis.connect().await {
            Ok(()) => {}
            Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
            Err(error) => return Ok(Some(error.to_string())),
        }
        match self.look_up(ANY_STREAM).await {
            Ok(()) => Ok(None),
            Err(error) if matches!(error.code(), Some("STREAM_NOT_FOUND" | "FORBIDDEN")) => Ok(None),
            Err(error) if error.is_fatal() => Err(StartError::Rejected(error)),
            Err(error) => Ok(Some(error.to_string())),
        }
    }
}
