//! What a consumer can be told before it starts.

use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rsc_protocol::GroupKey;
use rsc_protocol::keys::shard_key;
use rsc_protocol::names::check_member_id;
use rsc_redis::{CommandError, ConnectionSettings, RedisClientError};

use super::acks;
use super::core::{Context, Inner};
use super::member::Member;
use super::message::Message;
use super::options::{self, AckMode, BoxError, Callbacks, FailureMode, Handler, Options, Shard};
use super::{Consumer, worker};
use crate::clock::Clock;
use crate::coordinator::{CoordinatorClient, CoordinatorSettings, Credentials};
use crate::error::StartError;
use crate::redis::{Capabilities, Redis};

/// The most members one consumer can have.
const MAX_MEMBERS: u32 = 1_000;
/// The most records read at once.
const MAX_BATCH: usize = 10_000;

/// Tells a consumer what to do; made by [`Consumer::builder`].
#[must_use = "a builder starts nothing by itself"]
pub struct ConsumerBuilder {
    coordinator: CoordinatorSettings,
    redis: Option<ConnectionSettings>,
    stream: String,
    group: String,
    options: Options,
    callbacks: Callbacks,
}

impl ConsumerBuilder {
    pub(super) fn new() -> Self {
        ConsumerBuilder {
            coordinator: CoordinatorSettings::default(),
            redis: None,
            stream: String::new(),
            group: String::new(),
            options: Options {
                member_id: random_member_id(),
                member_name: None,
                concurrency: 1,
                batch: 64,
                block: Duration::from_secs(5),
                drain_timeout: Duration::from_secs(30),
                redeliver_after: Duration::from_secs(30),
                max_deliveries: None,
                dead_letter_stream: None,
                ack_mode: AckMode::default(),
                failure_mode: FailureMode::default(),
                remove_idle_consumers_after: Duration::from_secs(600),
                stalled_after: Duration::from_secs(30),
                command_timeout: Duration::from_secs(2),
                request_timeout: Duration::from_secs(2),
                retry_backoff: Duration::from_millis(500),
                max_wait: Duration::MAX,
            },
            callbacks: Callbacks::default(),
        }
    }

    /// Where a coordinator is, e.g. `http://127.0.0.1:8080`. Call it once for each instance; the next one is tried when one
    /// fails.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.coordinator.urls.push(url.into());
        self
    }

    /// The bearer token that the coordinator asks for.
    pub fn bearer_token(mut self, token: impl Into<String>) -> Self {
        self.coordinator.credentials = Some(Credentials::Bearer(token.into()));
        self
    }

    /// The user and password that the coordinator asks for.
    pub fn basic_auth(mut self, username: impl Into<String>, password: impl Into<String>) -> Self {
        let (username, password) = (username.into(), password.into());
        self.coordinator.credentials = Some(Credentials::Basic { username, password });
        self
    }

    /// A PEM file with the certificates of the authorities that are trusted for `https://` coordinators. Without it: those of
    /// the operating system.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.coordinator.ca_file = Some(path.into());
        self
    }

    /// A standalone Redis, e.g. `redis://user:password@127.0.0.1:6379/0`, `rediss://` for TLS.
    pub fn redis(mut self, url: impl Into<String>) -> Self {
        self.redis = Some(ConnectionSettings::new(url));
        self
    }

    /// Any Redis: a cluster, one behind sentinels, certificates, mapped addresses.
    pub fn redis_settings(mut self, settings: ConnectionSettings) -> Self {
        self.redis = Some(settings);
        self
    }

    /// The stream prefix, e.g. `orders` for the shards `orders:0`, `orders:1` …
    pub fn stream(mut self, stream_prefix: impl Into<String>) -> Self {
        self.stream = stream_prefix.into();
        self
    }

    /// The consumer group.
    pub fn group(mut self, consumer_group: impl Into<String>) -> Self {
        self.group = consumer_group.into();
        self
    }

    /// What the members' ids begin with; `-m0`, `-m1` … follow. Two consumers must never share one at the same time. One that a process
    /// keeps over restarts moves fewer shards when it was killed; docs/consuming.md says when that is worth it. Default: host name and
    /// a random part, anew for each consumer.
    pub fn member_id(mut self, id: impl Into<String>) -> Self {
        self.options.member_id = id.into();
        self
    }

    /// A name for people. Default: none.
    pub fn member_name(mut self, name: impl Into<String>) -> Self {
        self.options.member_name = Some(name.into());
        self
    }

    /// How many records are handled at once, 1 to 1000: each is a member of its own, with its own shards. Default: 1.
    pub fn concurrency(mut self, members: u32) -> Self {
        self.options.concurrency = members;
        self
    }

    /// How many records of a shard are read ahead at most, 1 to 10000. Default: 64.
    pub fn batch(mut self, messages: usize) -> Self {
        self.options.batch = messages;
        self
    }

    /// How long one read waits for new records. Never longer than the lease runs. Default: 5 s.
    pub fn block(mut self, duration: Duration) -> Self {
        self.options.block = duration;
        self
    }

    /// How long a handler may take to finish when its shard is taken away or the consumer stops; then it is dropped and its record
    /// stays pending. Shorter than the coordinator's `rebalance-timeout`, or the whole member is fenced. Default: 30 s.
    pub fn drain_timeout(mut self, duration: Duration) -> Self {
        self.options.drain_timeout = duration;
        self
    }

    /// How long a record that failed stays pending before it comes again. Default: 30 s.
    pub fn redeliver_after(mut self, duration: Duration) -> Self {
        self.options.redeliver_after = duration;
        self
    }

    /// Records that were delivered more than `most_deliveries` times without success are given to `hook`, and acknowledged when it has
    /// succeeded: write the record somewhere first. Redis counts the deliveries.
    pub fn dead_letters<F, R, E>(mut self, max_deliveries: u64, hook: F) -> Self
    where
        F: Fn(Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.options.max_deliveries = Some(max_deliveries);
        self.options.dead_letter_stream = None;
        self.callbacks.dead_letter = Some(options::handler(hook));
        self
    }

    /// Records that were delivered more than `most_deliveries` times without success are added to the Redis stream `key`, with the fields
    /// `rsc-stream`, `rsc-id` and `rsc-deliveries` in front of their own, and acknowledged. After a crash between the two the record is
    /// there twice.
    pub fn dead_letter_stream(mut self, max_deliveries: u64, key: impl Into<String>) -> Self {
        self.options.max_deliveries = Some(max_deliveries);
        self.options.dead_letter_stream = Some(key.into());
        self.callbacks.dead_letter = None;
        self
    }

    /// Told of every shard before its first record is read.
    pub fn on_assigned<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.assigned = Some(options::boxed(callback));
        self
    }

    /// Told of every shard that is given back, after its last record was handled and acknowledged and before anybody else may
    /// read it. The hand-over waits for it.
    pub fn on_revoked<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.revoked = Some(options::boxed(callback));
        self
    }

    /// Told of every shard that was lost: the lease ran out, the member was fenced, or a handler did not end in time. Somebody else
    /// may have it already. Every assigned shard ends in exactly one of revoked and lost.
    pub fn on_lost<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.lost = Some(options::boxed(callback));
        self
    }

    /// How records are acknowledged. Default: [`AckMode::Auto`].
    pub fn ack_mode(mut self, mode: AckMode) -> Self {
        self.options.ack_mode = mode;
        self
    }

    /// What becomes of failed records. Default: [`FailureMode::LeavePending`].
    pub fn failure_mode(mut self, mode: FailureMode) -> Self {
        self.options.failure_mode = mode;
        self
    }

    /// Names of former consumers are removed from the group after they were not used for so long, and once nothing is pending under
    /// them. Default: 10 min.
    pub fn remove_idle_consumers_after(mut self, duration: Duration) -> Self {
        self.options.remove_idle_consumers_after = duration;
        self
    }

    /// When [`Consumer::health`] calls a shard stalled: records wait, and none was read for so long. Default: 30 s.
    pub fn stalled_after(mut self, duration: Duration) -> Self {
        self.options.stalled_after = duration;
        self
    }

    /// How long one Redis command may take, blocking aside. Default: 2 s.
    pub fn command_timeout(mut self, duration: Duration) -> Self {
        self.options.command_timeout = duration;
        self
    }

    /// How long a heartbeat's answer is waited for; less than half of the lease. Default: 2 s.
    pub fn request_timeout(mut self, duration: Duration) -> Self {
        self.options.request_timeout = duration;
        self
    }

    /// About how long to pause after a failed heartbeat; doubles with each further one up to the heartbeat interval, and gets shorter again
    /// towards the end of the lease. Default: 500 ms.
    pub fn retry_backoff(mut self, duration: Duration) -> Self {
        self.options.retry_backoff = duration;
        self
    }

    /// How long the coordinator may hold the answer to a heartbeat back until it has news: a shard changes hands at once then, and not with
    /// the next heartbeat. Zero, and everything under a quarter of the heartbeat interval: not at all. Choose less than the timeout of a
    /// proxy in between; the consumer finds that out by itself, at the price of two failed heartbeats an hour. Default: as long as the
    /// coordinator offers, which is a heartbeat interval.
    pub fn max_wait(mut self, duration: Duration) -> Self {
        self.options.max_wait = duration;
        self
    }

    /// Starts to consume. `handler` gets one record at a time for each member, in the order of its shard. When it returns `Ok` the record
    /// is acknowledged; when it fails or panics the record stays pending and comes again after `redeliver_after`, behind others. It runs on
    /// the tokio runtime that this is called on. It is dropped at its next `.await` when the shard is lost.
    ///
    /// Redis and coordinators may be away: then it begins when they are there.
    ///
    /// # Errors
    /// When a setting cannot work; when Redis is there and cannot be used as configured (another mode, a wrong password); when a command was
    /// asked for that the server has not, or nobody knows whether it has it.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn start<F, R, E>(self, handler: F) -> Result<Consumer, StartError>
    where
        F: Fn(Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.start_boxed(options::handler(handler)).await
    }

    /// As [`Builder::start`], with a handler of decoded records: one that `decode` fails on stays pending as if its handler had failed.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_decoded<T, D, F, R, E>(self, decode: D, handler: F) -> Result<Consumer, StartError>
    where
        T: Send + 'static,
        D: Fn(&Message) -> Result<T, super::DecodeError> + Send + Sync + 'static,
        F: Fn(T, Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        let handler = Arc::new(handler);
        let handler: Handler = Arc::new(move |message| {
            let decoded = decode(&message);
            let handler = Arc::clone(&handler);
            Box::pin(async move { handler(decoded?, message).await.map_err(Into::into) })
        });
        self.start_boxed(handler).await
    }

    async fn start_boxed(mut self, handler: Handler) -> Result<Consumer, StartError> {
        let application = tokio::runtime::Handle::current();
        let group = GroupKey::new(self.stream.clone(), self.group.clone())?;
        self.validate()?;
        let coordinator = CoordinatorClient::new(&self.coordinator, &group)?;
        let Some(mut settings) = self.redis.take() else {
            return Err(StartError::invalid_setting("redis", "names no server: give its URL"));
        };
        // Every shard has connections of its own for reading; commands of all go through these.
        settings.connections = settings.connections.max(2);
        settings.enable_unblock = true;
        if settings.client_name == ConnectionSettings::new("").client_name {
            "rsc-consumer".clone_into(&mut settings.client_name);
        }
        self.options.clamp_durations();
        let redis = Redis::new(&settings, self.options.command_timeout)?;
        let xackdel = self.detect_xackdel(&redis, &group).await?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("rsc-consumer")
            .enable_all()
            .build()
            .map_err(|error| StartError::Thread(error.to_string()))?;
        if let Some(key) = self.options.dead_letter_stream.clone() {
            self.callbacks.dead_letter = Some(dead_letter_to_stream(key));
        }
        let ConsumerBuilder { options, callbacks, .. } = self;
        let members = options.concurrency;
        let core = Arc::new(Context {
            clock: Clock::new(),
            redis,
            coordinator,
            group,
            options,
            callbacks,
            handler,
            runtime: runtime.handle().clone(),
            application: application.clone(),
            xackdel: AtomicBool::new(xackdel),
            alive: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            outcomes: Mutex::default(),
        });
        let mut made = Vec::new();
        let mut conversations = Vec::new();
        for number in 0..members {
            let (member, commands) = Member::new(&core, format!("{}-m{number}", core.options.member_id));
            made.push(Arc::clone(&member));
            conversations.push((member, commands));
        }
        let alive = Arc::new(Inner { members: made, runtime: Some(runtime) });
        let _ = core.alive.set(Arc::downgrade(&alive));
        for (member, commands) in conversations {
            application.spawn(worker::run(Arc::clone(&member)));
            core.runtime.spawn(member.converse(commands));
        }
        Ok(Consumer { core, alive })
    }

    fn validate(&self) -> Result<(), StartError> {
        let options = &self.options;
        if !(1..=MAX_MEMBERS).contains(&options.concurrency) {
            return Err(StartError::invalid_setting("concurrency", "must be 1 to 1000"));
        }
        check_member_id(&format!("{}-m{}", options.member_id, options.concurrency))?;
        if !(1..=MAX_BATCH).contains(&options.batch) {
            return Err(StartError::invalid_setting("batch", "must be 1 to 10000"));
        }
        if let Some(key) = &options.dead_letter_stream {
            let index = key.strip_prefix(&format!("{}:", self.stream));
            if key.is_empty() || index.is_some_and(|index| index.bytes().all(|digit| digit.is_ascii_digit()))
            {
                let reason = "must be a key of its own: neither empty nor one of the stream's shards";
                return Err(StartError::invalid_setting("dead_letter_stream", reason));
            }
        }
        if options.member_id.is_empty() {
            return Err(StartError::invalid_setting(
                "member_id",
                "is empty: leave it out, or give the consumer a name",
            ));
        }
        if options.max_deliveries == Some(0) {
            return Err(StartError::invalid_setting(
                "dead_letters",
                "a record is delivered at least once: 1 or more",
            ));
        }
        for (name, duration) in [
            ("block", options.block),
            ("redeliver_after", options.redeliver_after),
            ("command_timeout", options.command_timeout),
            ("request_timeout", options.request_timeout),
            ("retry_pause", options.retry_backoff),
        ] {
            if duration.as_millis() == 0 {
                return Err(StartError::invalid_setting(name, "must be at least 1 ms"));
            }
        }
        Ok(())
    }

    /// Whether records are acknowledged with `XACKDEL`.
    async fn detect_xackdel(&self, redis: &Redis, group: &GroupKey) -> Result<bool, StartError> {
        let (needs_xackdel, needs_xnack) = acks::needs(self.options.ack_mode, self.options.failure_mode);
        let found = match redis.connect().await {
            Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
            Err(error) => Err(error),
            Ok(()) => redis
                .capabilities(&shard_key(group.stream_prefix(), 0))
                .await
                .map_err(CommandError::into_error),
        };
        let capabilities = match found {
            Ok(capabilities) => capabilities,
            Err(error) if needs_xackdel || needs_xnack => {
                let command = if needs_xackdel { "XACKDEL" } else { "XNACK" };
                return Err(StartError::Unsupported(format!(
                    "{command} was asked for, and whether the server has it is not known: {error}"
                )));
            }
            Err(error) => {
                tracing::warn!(%error, "redis is not there yet, or does not tell what it can do; the first acknowledgement tries XACKDEL");
                Capabilities { xackdel: true, xnack: false }
            }
        };
        for (needed, has, command, since) in [
            (needs_xackdel, capabilities.xackdel, "XACKDEL", "Redis 8.2"),
            (needs_xnack, capabilities.xnack, "XNACK", "Redis 8.8"),
        ] {
            if needed && !has {
                return Err(StartError::Unsupported(format!(
                    "{command} was asked for, and the server has no such command: it needs {since}"
                )));
            }
        }
        Ok(capabilities.xackdel && self.options.ack_mode != AckMode::Xack)
    }
}

/// Containers share host names and process ids, and a process may have several consumers: only chance tells them apart.
fn random_member_id() -> String {
    let host = gethostname::gethostname();
    let host: String =
        host.to_string_lossy().chars().filter(|letter| !letter.is_control()).take(64).collect();
    format!("{host}-{:016x}", rand::random::<u64>())
}

/// The hook that adds dead records to a stream.
fn dead_letter_to_stream(key: String) -> Handler {
    Arc::new(move |message: Message| {
        let key = key.clone();
        Box::pin(async move {
            let mut command = ::redis::cmd("XADD");
            command.arg(&key).arg("*");
            command.arg("rsc-stream").arg(message.stream_key());
            command.arg("rsc-id").arg(message.id()).arg("rsc-deliveries").arg(message.delivery_count());
            for (name, value) in message.fields() {
                command.arg(name).arg(value);
            }
            let redis = &message.session.member.core.redis;
            redis.command(&key, &command).await.map_err(|failure| dead_letter_error(failure, &key))?;
            Ok(())
        })
    })
}

/// Why there is no dead letter, with the key, which Redis does not name.
fn dead_letter_error(failure: CommandError, key: &str) -> RedisClientError {
    match failure {
        CommandError::Rejected(server_error) if server_error.code == "WRONGTYPE" => {
            RedisClientError::WrongType(format!(
                "the key {key} is for dead letters and holds something else than a stream: move that away, or choose another key"
            ))
        }
        failure => failure.with_key(key).into_error(),
    }
}
