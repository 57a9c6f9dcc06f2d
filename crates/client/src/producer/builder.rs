//! How a producer is set up, and started.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_redis::{ConnectionSettings, RedisClientError};
use tokio::time::Instant;

use super::command::{Trim, XaddOptions};
use super::shared::Shared;
use super::{Handle, Producer, refresh};
use crate::clock::MAX_DURATION;
use crate::coordinator::{CoordinatorClient, CoordinatorSettings, Credentials};
use crate::decision::ProducerSettings;
use crate::error::StartError;
use crate::redis::Redis;

/// What Redis takes as one string (`proto-max-bulk-len`), unless it was told otherwise.
const MAX_MESSAGE_SIZE: usize = 512 * 1024 * 1024;

/// How a producer is set up; see [`Producer::builder`].
#[derive(Clone)]
#[must_use]
pub struct ProducerBuilder {
    coordinator: CoordinatorSettings,
    redis: Option<ConnectionSettings>,
    stream: String,
    group: String,
    routing: ProducerSettings,
    command_timeout: Duration,
    publish_timeout: Duration,
    xadd: XaddOptions,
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
            coordinator: CoordinatorSettings::default(),
            redis: None,
            stream: String::new(),
            group: String::new(),
            routing: ProducerSettings::default(),
            command_timeout: Duration::from_secs(2),
            publish_timeout: Duration::from_secs(5),
            xadd: XaddOptions { trim: None, capacity: None, max_message_size: MAX_MESSAGE_SIZE },
        }
    }
}

impl ProducerBuilder {
    /// Where a coordinator is, `http://host:8080`. Several may be given, one call each: the next is asked when one fails.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.coordinator.urls.push(url.into());
        self
    }

    /// The certificates by which coordinators are known, a PEM file; without it the system's.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.coordinator.ca_file = Some(path.into());
        self
    }

    /// Proves to the coordinator who this is, with a token.
    pub fn bearer_token(mut self, token: impl Into<String>) -> Self {
        self.coordinator.credentials = Some(Credentials::Bearer(token.into()));
        self
    }

    /// Proves to the coordinator who this is, with a password.
    pub fn basic_auth(mut self, username: impl Into<String>, password: impl Into<String>) -> Self {
        let (username, password) = (username.into(), password.into());
        self.coordinator.credentials = Some(Credentials::Basic { username, password });
        self
    }

    /// Where Redis is: `redis://[user:password@]host[:port][/database]`, or `rediss://` for TLS.
    pub fn redis(self, url: impl Into<String>) -> Self {
        let settings =
            ConnectionSettings { client_name: "rsc-producer".to_owned(), ..ConnectionSettings::new(url) };
        self.redis_settings(settings)
    }

    /// Where Redis is and how to reach it: cluster, sentinels, TLS.
    pub fn redis_settings(mut self, settings: ConnectionSettings) -> Self {
        self.redis = Some(settings);
        self
    }

    /// The stream's prefix, such as `orders`.
    pub fn stream(mut self, prefix: impl Into<String>) -> Self {
        self.stream = prefix.into();
        self
    }

    /// One of the stream's consumer groups, whose routing is asked for. Which one makes no difference: all have the same shards.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    /// How long an answer of the coordinator is waited for: 2 s.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.routing.request_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// How long Redis' answer is waited for once a record was sent: 2 s. Keep it shorter than the coordinator's
    /// `producer.publish-margin` (5 s): what is under way for longer than that may come to a shard that is being retired.
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.command_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// How long a record may wait for routing, and for a Redis that is away or not ready, before it is sent: 5 s. After this and the
    /// command timeout every call has returned.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.publish_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Cuts off old records of a shard with every one that is added; without it, nothing is.
    pub fn trim(mut self, trim: Trim) -> Self {
        self.xadd.trim = Some(trim);
        self
    }

    /// How many records **each shard** may hold: publishing into a full one fails with
    /// [`StreamFull`](super::PublishError::StreamFull), and nothing is lost. Somebody has to delete what was read: acknowledging alone does not
    /// (`XACKDEL`, or trimming by whoever knows what was read). Sends a small script, for which the Redis user needs the right to `EVAL`,
    /// `EXISTS` and `XLEN`.
    pub fn capacity(mut self, messages: u64) -> Self {
        self.xadd.capacity = Some(messages);
        self
    }

    /// How many bytes the names and values of a record may have together: 512 MiB, which is also what Redis takes; it
    /// closes the connection on whoever sends more.
    pub fn max_message_size(mut self, bytes: usize) -> Self {
        self.xadd.max_message_size = bytes;
        self
    }

    /// Starts the producer: checks the settings, and waits for the first connection to Redis and the first routing. A coordinator or
    /// a Redis that is away does not keep it from starting; what no waiting mends does. Needs a tokio runtime with time.
    ///
    /// # Errors
    /// Settings that cannot work; Redis of another kind than configured, or a login that it refuses; a group that does not exist
    /// (`GROUP_NOT_FOUND`), or a user who may not read it.
    pub async fn start(self) -> Result<Producer, StartError> {
        let group = GroupKey::new(&self.stream, &self.group)?;
        let Some(redis) = &self.redis else {
            return Err(StartError::invalid_setting("redis", "names no server: give its URL"));
        };
        for (name, timeout) in
            [("request_timeout", self.routing.request_timeout), ("publish_timeout", self.publish_timeout)]
        {
            if timeout.is_zero() {
                return Err(StartError::invalid_setting(name, "must be more than zero"));
            }
        }
        if self.xadd.capacity.is_some() && self.xadd.trim.is_some() {
            let reason = "and trim exclude each other: one refuses what the other makes room for";
            return Err(StartError::invalid_setting("capacity", reason));
        }
        if self.xadd.trim.is_some_and(Trim::keeps_nothing) {
            let reason = "would keep no record, not even the one that was just added: keep 1 record or more, or an age above zero";
            return Err(StartError::invalid_setting("trim", reason));
        }
        if self.xadd.trim.is_some_and(Trim::exceeds_i64) {
            let reason = "is more than Redis can count: keep 9223372036854775807 records at most";
            return Err(StartError::invalid_setting("trim", reason));
        }
        if self.xadd.capacity == Some(0) {
            return Err(StartError::invalid_setting("capacity", "must be more than zero"));
        }
        let coordinator = CoordinatorClient::new(&self.coordinator, &group)?;
        let redis = Redis::new(redis, self.command_timeout)?;
        let routing = ProducerSettings { seed: rand::random(), ..self.routing };
        match redis.connect().await {
            Ok(()) => {}
            Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
            Err(error) => {
                tracing::warn!(%group, %error, "starts without Redis, which is tried again with every record")
            }
        }
        let shared = Arc::new(Shared::new(group, routing, self.xadd, self.publish_timeout, redis));
        refresh::start(Arc::clone(&shared), coordinator, routing.request_timeout)?;
        // Ends the thread if nothing comes of it.
        let producer = Producer(Arc::new(Handle { shared: Arc::clone(&shared) }));
        match shared.first_response(Instant::now() + routing.request_timeout).await {
            Some(rejected) => Err(StartError::Rejected(rejected.what)),
            None => Ok(producer),
        }
    }
}
