//! Producer configuration and startup.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_protocol::names::check_stream_prefix;
use rsc_redis::{ConnectionSettings, RedisClientError};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::refresh::Fetch;
use super::shared::Shared;
use super::startup;
use super::{Handle, Producer, refresh, sender};
use crate::clock::MAX_DURATION;
use crate::connection::{Connection, CoordinatorSettings};
use crate::credentials::Credentials;
use crate::error::StartError;
use crate::state::ProducerSettings;
use crate::transport::connections::{Connections, Registry};
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::defaults;
use crate::transport::deployment::DeploymentCheck;
use crate::transport::redis::{Redis, unchecked};

/// The default `proto-max-bulk-len` of Redis.
const MAX_MESSAGE_SIZE: usize = 512 * 1024 * 1024;

/// The connections of the producers in this process.
static CONNECTIONS: Registry<ConnectionSettings, Connections> = Registry::new();

/// Configures and starts a [`Producer`]. Created by [`Producer::builder`].
///
/// Its default addresses are those of a [consumer](crate::consumer::Consumer::builder).
#[derive(Clone)]
#[must_use]
pub struct ProducerBuilder {
    pub(crate) connection: Connection,
    stream: String,
    group: Option<String>,
    routing: ProducerSettings,
    pub(super) command_timeout: Duration,
    max_message_size: usize,
}

impl std::fmt::Debug for ProducerBuilder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("ProducerBuilder")
            .field("stream", &self.stream)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

impl Default for ProducerBuilder {
    fn default() -> Self {
        ProducerBuilder {
            connection: Connection::default(),
            stream: String::new(),
            group: None,
            routing: ProducerSettings::default(),
            command_timeout: Duration::from_secs(2),
            max_message_size: MAX_MESSAGE_SIZE,
        }
    }
}

impl ProducerBuilder {
    /// Adds a coordinator URL, such as `http://127.0.0.1:8080`.
    ///
    /// Call once per instance, in any order. The producer prefers one of them, and uses another one
    /// while it fails.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.connection.options.coordinator.get_or_insert_default().push(url.into());
        self
    }

    /// Sets the PEM file of CAs trusted for `https://` coordinators. Default: the system roots.
    ///
    /// The file is read again for every new connection.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.connection.options.coordinator_ca_file = Some(path.into());
        self
    }

    /// Sets the credentials for the coordinator, such as [`Credentials::login`].
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.connection.options.credentials = Some(credentials);
        self
    }

    /// Sets the Redis to connect to: a URL, such as `redis://user:password@127.0.0.1:6379/0`, or
    /// [`ConnectionSettings`] for Cluster, Sentinel, a password file or custom TLS.
    ///
    /// Use `rediss://` for TLS.
    pub fn redis(mut self, redis: impl Into<ConnectionSettings>) -> Self {
        self.connection.options.redis_settings = Some(redis.into());
        self
    }

    /// Sets the stream prefix, such as `order-events`.
    pub fn stream(mut self, prefix: impl Into<String>) -> Self {
        self.stream = prefix.into();
        self
    }

    /// Fetches routing through a consumer group, which only other implementations require.
    ///
    /// Publishing continues if the group is deleted, as long as the stream has another.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Sets how long to wait for a reply from Redis before a batch is sent again. Default: 2 s.
    ///
    /// Keep this below the coordinator's `producer.publish-margin` (5 s). A write that takes longer
    /// than that may land in a removed shard.
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.command_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Sets how long a message may wait for routing, for Redis, its replicas or in its queue. Default: 10 s.
    ///
    /// A shorter outage of Redis leaves no outcome unknown, because the producer asks for a lost
    /// reply until this timeout plus the command timeout after the batch started. A publish call
    /// therefore returns within twice this timeout plus the command timeout. Without valid routing,
    /// it fails as soon as a routing request does.
    ///
    /// Once a Redis server has accepted no writes for this long, new messages for its shards fail at
    /// once with [`Unavailable`](super::PublishError::Unavailable), until it is back.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.routing.publish_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Limits the total bytes of a message's field names and values. Default: 512 MiB.
    ///
    /// Redis closes the connection if a value exceeds its own limit, which has the same default.
    pub fn max_message_size(mut self, bytes: usize) -> Self {
        self.max_message_size = bytes;
        self
    }

    /// Checks the settings that concern no stream, and returns those for the coordinator and for Redis.
    pub(super) fn check_settings(&self) -> Result<(CoordinatorSettings, ConnectionSettings), StartError> {
        let (coordinator, mut settings) = self.connection.resolve()?;
        if settings.client_name == ConnectionSettings::new("").client_name {
            "rsc-producer".clone_into(&mut settings.client_name);
        }
        if self.routing.publish_timeout.is_zero() {
            return Err(StartError::invalid_setting("publish_timeout", "must be greater than zero"));
        }
        Ok((coordinator, settings))
    }

    /// Returns the connections of the process's producers with these `settings`, and a client for them.
    pub(super) fn share_connections(
        &self,
        settings: &ConnectionSettings,
    ) -> Result<(Redis, Arc<Connections>), StartError> {
        let connections = CONNECTIONS.share(settings.clone(), Connections::new(settings)?);
        Ok((Redis::new(&connections, self.command_timeout)?, connections))
    }

    /// Starts the producer, and waits for the first Redis connection and routing response.
    ///
    /// If Redis or the coordinators are unreachable, the producer starts and keeps retrying.
    /// While Redis denies a command that it needs, every message fails with
    /// [`Misconfigured`](super::PublishError::Misconfigured), which names the command.
    ///
    /// Requires a tokio runtime with timers enabled.
    ///
    /// # Errors
    /// Fails if a setting is invalid, Redis rejects the configuration (wrong mode or password),
    /// the coordinator rejects the request (unknown stream or missing permission), or the two belong to
    /// different deployments. It also fails if the producer uses the default addresses and a server does
    /// not answer there.
    pub async fn start(self) -> Result<Producer, StartError> {
        let stream = self.stream.as_str();
        let group = self.group.as_deref();
        check_stream_prefix(stream)?;
        if let Some(group) = group {
            GroupKey::new(stream, group)?;
        }
        let (coordinator, settings) = self.check_settings()?;
        let coordinator = CoordinatorClient::new(&coordinator, stream, group)?;
        let (redis, connections) = self.share_connections(&settings)?;
        defaults::check(&coordinator, &redis).await?;
        let routing = ProducerSettings { seed: rand::random(), ..self.routing };
        let (connected, ()) = tokio::join!(redis.connect(), coordinator.resolve());
        let connected = match connected {
            Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
            connected => connected,
        };
        let (inbox, inputs) = mpsc::unbounded_channel();
        let (fetch, fetches) = watch::channel(Fetch::default());
        let deployment = DeploymentCheck::new(settings.selected_database());
        let shared = Shared::new(
            stream,
            group,
            routing,
            self.max_message_size,
            self.command_timeout,
            deployment,
            inbox,
        );
        let shared = Arc::new(shared);
        if let Err(error) = &connected {
            tracing::warn!(stream, %error, "Redis is unreachable; will retry on publish");
        }
        let is_connected = connected.is_ok();
        *shared.stream_error.lock() = Some(connected.err().unwrap_or_else(unchecked));
        let redis = Arc::new(redis);
        let sender =
            connections.runtime().spawn(sender::run(Arc::clone(&shared), Arc::clone(&redis), inputs, fetch));
        let sender = (sender, connections);
        refresh::start(Arc::clone(&shared), coordinator, routing.request_timeout, fetches, sender)?;
        // Created first so that an early return drops it and stops the refresh thread.
        let producer = Producer(Arc::new(Handle { shared: Arc::clone(&shared), redis: Arc::clone(&redis) }));
        if let Some(rejected) = shared.first_response(Instant::now() + routing.request_timeout).await {
            return Err(StartError::Rejected(rejected));
        }
        // The coordinator comes first, because Redis reports a mistyped stream as a missing permission.
        if is_connected {
            // Without an answer, the first batch repeats this.
            let _ = shared.deployment.verify(&redis).await;
            startup::check(&shared, &redis).await;
        }
        if let Some(other) = shared.deployment.failure() {
            return Err(StartError::Rejected(other.into()));
        }
        Ok(producer)
    }
}
