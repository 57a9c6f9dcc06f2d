//! Consumer configuration and startup.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use rsc_consumer_core::{Callback, Order, RetryPolicy, Settings};
use rsc_protocol::keys::shard_key;
use rsc_protocol::names::check_member_id;
use rsc_protocol::tenants::MAX_SEPARATOR_BYTES;
use rsc_protocol::{GroupKey, envelope};
use rsc_redis::{CommandError, ConnectionSettings, IoRuntime, RedisClientError, RedisMode};
use tokio::runtime::Handle;
use tokio::time::timeout_at;

use super::context::{Context, RedisActivity};
use super::failure_log::FailureLog;
use super::handle::{Callbacks, Consumer, Receiver, Shard};
use super::io::connections::ConsumerConnections;
use super::io::request_slots::RequestSlots;
use super::lease::MemberLease;
use super::message::{BoxError, Handler, Message};
use super::metrics::Metrics;
use super::options::{AckMode, Options};
use super::other_readers::consumer_name;
use super::runtime::call::CallControl;
use super::runtime::process::SharedProcess;
use super::runtime::{startup, worker};
use super::shard_log::{FailingShards, ShardEvents};
use crate::connection::Connection;
use crate::credentials::Credentials;
use crate::error::StartError;
use crate::readiness::StartDeadline;
use crate::transport::coordinator::CoordinatorClient;
use crate::transport::defaults;
use crate::transport::deployment::DeploymentCheck;
use crate::transport::redis::{Redis, unchecked};
use crate::transport::replicas::AnnouncedPolicy;
use crate::transport::will::WillConnector;
use crate::transport::will_socket::ShareSocket;

/// How many calls of a handler of single messages run at once, unless the application sets it.
pub const DEFAULT_CONCURRENCY: u32 = 16;
const MAX_CONCURRENCY: u32 = 1_000;
const MAX_READ_AHEAD: usize = 10_000;
/// A `max_deliveries` that gives up sooner than this causes a warning.
const SHORT_LIMIT: Duration = Duration::from_mins(1);
/// The delay between attempts to ask Redis for a required command.
const DETECTION_RETRY_DELAY: Duration = Duration::from_millis(500);

type OnCreated = dyn FnOnce(&Receiver) + Send + Sync;

/// Configures and starts a [`Consumer`]. Created by [`Consumer::builder`].
#[must_use = "a builder does nothing until `start` is called"]
pub struct ConsumerBuilder {
    pub(crate) connection: Connection,
    stream: String,
    group: String,
    options: Options,
    /// The default depends on the kind of handler.
    concurrency: Option<u32>,
    wants_will: bool,
    share_will: Option<Arc<ShareSocket>>,
    callbacks: Callbacks,
    waits_until_ready: bool,
    on_created: Option<Box<OnCreated>>,
}

impl Consumer {
    /// Creates a builder. The stream and group are required.
    ///
    /// A server whose address is not set is taken from the environment when the consumer starts, as in the
    /// `app.env` of `rsc init`:
    ///
    /// - `RSC_COORDINATOR`, with `RSC_COORDINATOR_CA_FILE`, and `RSC_TOKEN` or `RSC_USER` and `RSC_PASSWORD`.
    /// - `RSC_REDIS_URL`, with `RSC_REDIS_MODE`, `RSC_REDIS_SENTINEL_MASTER`, `RSC_REDIS_CA_FILE`,
    ///   `RSC_REDIS_USERNAME`, and `RSC_REDIS_PASSWORD` or `RSC_REDIS_PASSWORD_FILE`.
    ///
    /// If you set a server's address, all its variables are ignored. If neither the builder nor the
    /// environment has an address, a credential or a CA file, the consumer uses `http://127.0.0.1:8080` and
    /// `redis://127.0.0.1:6379`. Otherwise both addresses are required.
    pub fn builder() -> ConsumerBuilder {
        ConsumerBuilder {
            connection: Connection::default(),
            stream: String::new(),
            group: String::new(),
            options: Options {
                core: Settings { member_id: random_member_id(), ..Settings::default() },
                max_connections: 512,
                ack_mode: AckMode::default(),
                suspended_because: None,
                logged_error: |error| error,
            },
            concurrency: None,
            wants_will: true,
            share_will: None,
            callbacks: Callbacks::default(),
            waits_until_ready: true,
            on_created: None,
        }
    }
}

impl ConsumerBuilder {
    /// Adds a coordinator URL, such as `http://127.0.0.1:8080`.
    ///
    /// Call once per instance, in any order. Consumers of a group that have the same URLs prefer the
    /// same instance. They use another one while it fails.
    pub fn coordinator(mut self, url: impl Into<String>) -> Self {
        self.connection.options.coordinator.get_or_insert_default().push(url.into());
        self
    }

    /// Sets the credentials for the coordinator, such as [`Credentials::login`].
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.connection.options.credentials = Some(credentials);
        self
    }

    /// Sets the PEM file of CAs trusted for `https://` coordinators. Default: the system roots.
    ///
    /// The file is read again for every new connection.
    pub fn coordinator_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.connection.options.coordinator_ca_file = Some(path.into());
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

    /// Sets the stream prefix, such as `order-events` for the shards `order-events:0` and so on.
    pub fn stream(mut self, stream_prefix: impl Into<String>) -> Self {
        self.stream = stream_prefix.into();
        self
    }

    /// Sets the consumer group.
    pub fn group(mut self, consumer_group: impl Into<String>) -> Self {
        self.group = consumer_group.into();
        self
    }

    /// Sets the consumer's ID, which `rsc describe` shows. Default: the host name plus a random suffix.
    ///
    /// Two running consumers must never share an ID. Keeping the ID across restarts moves fewer
    /// shards after a crash.
    pub fn member_id(mut self, id: impl Into<String>) -> Self {
        self.options.core.member_id = id.into();
        self
    }

    /// Turns crash detection off. After a crash, the shards then move only when the consumer times out,
    /// which takes 15 s by default (protocol: "Last will").
    ///
    /// Use it if the handlers' work runs in another process, which can outlive this one.
    pub fn without_will(mut self) -> Self {
        self.wants_will = false;
        self
    }

    /// Declares that the handlers' work runs in another process, which hears of no cancellation and outlives
    /// this one (protocol: "Remote handlers").
    #[doc(hidden)]
    pub fn with_remote_handlers(mut self) -> Self {
        self.options.core.has_remote_handlers = true;
        self.without_will()
    }

    /// Logs only the part of a handler's error that `select` returns. The stored error stays complete.
    #[doc(hidden)]
    pub fn logged_error(mut self, select: fn(&str) -> &str) -> Self {
        self.options.logged_error = select;
        self
    }

    /// Makes the will wait for a second process, in which the handlers run (ADR 0022).
    ///
    /// `share` gets a descriptor of each will's socket before it connects. That process must keep it open
    /// until its handlers have ended, or until the result is dropped.
    #[doc(hidden)]
    pub fn share_will<F>(mut self, share: F) -> Self
    where
        F: Fn(std::net::TcpStream) -> std::io::Result<Box<dyn Send + Sync>> + Send + Sync + 'static,
    {
        self.share_will = Some(Arc::new(share));
        self
    }

    /// Sets how many handler calls run at the same time, from 1 to 1000. Default: 16, or 1 for a
    /// handler of batches that are not per key.
    ///
    /// A call that is slow still counts, so other keys wait while all handlers are taken.
    /// Retries occupy at most three quarters of them, so that messages which keep timing out leave room
    /// for other keys. So do the calls of one [tenant](Self::tenant_separator). It does not affect how
    /// many shards the consumer is assigned.
    pub fn concurrency(mut self, handlers: u32) -> Self {
        self.concurrency = Some(handlers);
        self
    }

    /// Applies the default for a handler of single messages.
    fn for_single_messages(mut self) -> Self {
        self.concurrency.get_or_insert(DEFAULT_CONCURRENCY);
        self
    }

    /// Limits each batch to one key, and applies the default for such a handler.
    fn for_batches_per_key(mut self, max: usize) -> Self {
        self.options.core.key_batch_size = Some(max);
        self.for_single_messages()
    }

    /// Sets which messages are processed one at a time, in order. Default: [`Order::Key`].
    pub fn order(mut self, order: Order) -> Self {
        self.options.core.order = order;
        self
    }

    /// Sets the field that has the key of messages from other producers, such as Debezium's `key`.
    /// Default: none, so such messages are processed one at a time per shard.
    ///
    /// They then get order and isolation per key, like those with an `rsc-key`, which takes precedence.
    /// The field stays in [`Message::fields`]. A key is in order only while its producer writes it to
    /// one shard, because a resize cannot hold back a plain `XADD` (protocol: "Message order").
    ///
    /// The first message that has neither field causes a warning.
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.options.core.key_field = Some(name.into());
        self
    }

    /// Shares the handlers between tenants, so that one tenant's flood of keys delays only that tenant.
    /// One tenant then gets about three quarters of them. Default: none, so they are shared between keys.
    ///
    /// A key's tenant is the part before the first `separator`: with `":"`, the key `acme:order-7` belongs to
    /// `acme`. A key without the separator has no tenant. The separator must have 1 to
    /// 16 bytes, and cannot be combined with [`Order::Shard`].
    pub fn tenant_separator(mut self, separator: impl Into<String>) -> Self {
        self.options.core.tenant_separator = Some(separator.into());
        self
    }

    /// Sets the maximum number of messages read ahead per shard, from 1 to 10000.
    ///
    /// By default a shard reads 128 messages ahead, and up to 10000 while handlers are idle because
    /// all buffered keys are running. The messages of a blocked or busy key do not count.
    pub fn read_ahead(mut self, messages: usize) -> Self {
        self.options.core.read_ahead = messages;
        self.options.core.max_buffered = messages;
        self
    }

    /// Limits the memory for messages that are read ahead or being processed. Default: 64 MiB.
    ///
    /// The shards share it equally. A message that exceeds its shard's share is read on its own.
    /// Retries that exceed a quarter of their shard's share can use about as much memory again.
    /// Redis cannot limit a reply by size, so a sudden increase in message size briefly exceeds it.
    ///
    /// The backlog of a blocked or busy key stays in Redis. The consumer keeps about 100 bytes for each
    /// of up to a million such messages, in addition to this limit.
    pub fn max_buffer_bytes(mut self, bytes: usize) -> Self {
        self.options.core.max_buffer_bytes = bytes;
        self
    }

    /// Limits the connections to each Redis node, to at least 2. Default: 512.
    ///
    /// The consumers of a process share their connections, and this limit, if they have the same Redis
    /// settings and the same limit.
    ///
    /// A single server needs three. In a cluster, two per node carry commands, and each of the others
    /// waits for messages on one shard. Those of all consumers in the process use at most half of its
    /// open file limit. If a node refuses one, the limit is at most 16 for the next hour. A master with
    /// replicas needs one more for writes, so it always gets at least three.
    ///
    /// The remaining shards are polled up to 100 ms apart when idle, which the log and the
    /// [health report](super::MemberHealth::polling) say.
    pub fn max_connections(mut self, per_node: usize) -> Self {
        self.options.max_connections = per_node;
        self
    }

    /// Sets how long a handler may run. Default: 5 min.
    ///
    /// After that it is cancelled, which counts as a failure. Until then, a shard that moves to another
    /// consumer waits for the handler, unless [`handoff_wait`](Self::handoff_wait) is set. The consumer
    /// requests a rebalance timeout that allows this, and logs a warning if it gets a shorter one.
    ///
    /// If a handler ignores its cancellation, the shard moves without it. Its key then waits for it, for up to
    /// that rebalance timeout.
    pub fn handler_timeout(mut self, duration: Duration) -> Self {
        self.options.core.handler_timeout = duration;
        self
    }

    /// Sets how long a handler may keep running once the consumer is stopping. Default: 20 s, or
    /// [`handler_timeout`](Self::handler_timeout) if [`handoff_wait`](Self::handoff_wait) is set.
    ///
    /// Give the process 10 s more to exit. The 20 s thus fit the grace period of Kubernetes.
    ///
    /// After that the handler is cancelled and its message stays pending. It does not apply when a
    /// shard moves between running consumers; see [`handler_timeout`](Self::handler_timeout).
    pub fn drain_timeout(mut self, duration: Duration) -> Self {
        self.options.core.drain_timeout = Some(duration);
        self
    }

    /// Sets how long a shard that moves to another consumer waits for running handlers. Default: until
    /// they have ended.
    ///
    /// After that the shard moves, and each running handler keeps its own key: the new owner processes
    /// all other keys, and continues with that key once the handler has ended. This also applies when
    /// the consumer is stopping (protocol: "Retained keys").
    ///
    /// A shard still waits for a message without a key, and with [`Order::Shard`].
    /// [`on_revoked`](Self::on_revoked) can run before such a handler has ended.
    pub fn handoff_wait(mut self, duration: Duration) -> Self {
        self.options.core.handoff_wait = Some(duration);
        self
    }

    /// Sets the delay before the first retry of a failed message. Default: 250 ms.
    ///
    /// It doubles with each attempt, up to [`max_retry_delay`](Self::max_retry_delay).
    pub fn retry_delay(mut self, duration: Duration) -> Self {
        self.options.core.retry_delay = duration;
        self
    }

    /// Sets the longest delay before a failed message is retried. Default: 30 s.
    pub fn max_retry_delay(mut self, duration: Duration) -> Self {
        self.options.core.max_retry_delay = duration;
        self
    }

    /// Dead-letters a message when an attempt fails and it has been failing for this long. Default: it
    /// is retried without a limit.
    ///
    /// Choose a time that outlasts an outage of whatever the handler depends on, such as an hour. Time
    /// that the message spends behind its key, paused or [declined](struct@super::Declined) does not
    /// count, and a handoff can only make it longer. A message that crashes the process is dead-lettered
    /// sooner, after five crashes in a row, if other messages succeed meanwhile.
    ///
    /// This gives up order, because the key continues without the message. Leave it unset if the handler
    /// builds state from a key's history. A bad or fatal message then needs an alert and a skip.
    ///
    /// The time applies to each message in turn. With an hour, a key that always fails gets 24 dead letters a
    /// day, and its backlog keeps growing.
    ///
    /// Dead letters go to the stream `{stream}:{group}:dlq`, with their source, attempts and last error.
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.options.core.retry_for = Some(duration);
        self
    }

    /// Dead-letters a message after this many failed deliveries. Default: no limit.
    ///
    /// Prefer [`retry_for`](Self::retry_for): with the default delays, an outage of one second uses up
    /// three deliveries of every message. This limit also costs each delivery a round trip to Redis.
    /// If both are set, the first one that is reached applies.
    ///
    /// Only the message's own failures count. One that keeps crashing the process is dead-lettered after at
    /// least five crashes in a row.
    pub fn max_deliveries(mut self, max_deliveries: u64) -> Self {
        self.options.core.max_deliveries = Some(max_deliveries);
        self
    }

    /// Sets a callback that runs when a shard is assigned, before its first message is read.
    pub fn on_assigned<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.insert(Callback::Assigned, Arc::new(move |shard| callback(shard).boxed()));
        self
    }

    /// Sets a callback that runs when the consumer gives up a shard, after its last acknowledgement.
    ///
    /// The shard is not handed to its next owner until the callback returns.
    pub fn on_revoked<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.insert(Callback::Revoked, Arc::new(move |shard| callback(shard).boxed()));
        self
    }

    /// Sets a callback that runs when a shard is lost without an orderly handoff.
    ///
    /// That happens if the consumer times out, is removed from the group, or reaches its drain timeout.
    /// Another consumer may already own the shard. Each `on_assigned` call is followed by exactly one
    /// `on_revoked` or `on_lost` call.
    pub fn on_lost<F, R>(mut self, callback: F) -> Self
    where
        F: Fn(Shard) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.callbacks.insert(Callback::Lost, Arc::new(move |shard| callback(shard).boxed()));
        self
    }

    /// Sets how messages are acknowledged. Default: [`AckMode::Xack`].
    pub fn ack_mode(mut self, mode: AckMode) -> Self {
        self.options.ack_mode = mode;
        self
    }

    /// Sets the time after which a running handler is logged as slow, and [`Consumer::health`]
    /// reports an idle backlog or a failing message. Default: 30 s.
    ///
    /// If other keys wait this long because every handler is taken, the group has an error. Raise it if your
    /// jobs take longer.
    pub fn stalled_after(mut self, duration: Duration) -> Self {
        self.options.core.stalled_after = duration;
        self
    }

    /// Sets the timeout of a Redis command. Default: 2 s.
    ///
    /// A command that returns messages gets four times as long. A connection that receives nothing
    /// for half of the time after which a consumer times out (15 s by default) is replaced regardless.
    pub fn command_timeout(mut self, duration: Duration) -> Self {
        self.options.core.command_timeout = duration;
        self
    }

    /// Keeps the consumer out of its group until [`Consumer::resume`] is called. Default: it joins at once.
    ///
    /// Its start does not wait until it is ready, so it has no deadline. `reason` appears in its
    /// [health](Consumer::health).
    pub fn suspended(mut self, reason: impl Into<String>) -> Self {
        self.options.suspended_because = Some(reason.into());
        self.without_waiting_until_ready()
    }

    /// Lets the consumer retry for ever, for a command that serves a readiness probe meanwhile.
    #[doc(hidden)]
    pub fn without_waiting_until_ready(mut self) -> Self {
        self.waits_until_ready = false;
        self
    }

    /// Passes the consumer to `callback` before the start waits until it is ready.
    ///
    /// A binding that gives up the start then stops it gracefully, because it may have been given shards.
    #[doc(hidden)]
    pub fn on_created(mut self, callback: impl FnOnce(&Receiver) + Send + Sync + 'static) -> Self {
        self.on_created = Some(Box::new(callback));
        self
    }

    /// Starts the consumer and calls `handler` for each message, on the current tokio runtime.
    ///
    /// `Ok` acknowledges the message. An error, a panic or a timeout is a failure, after which the
    /// message is retried while later ones with its key wait. If the shard is lost, the handler's future
    /// is dropped.
    ///
    /// This waits until the consumer is ready: it has found its group in Redis, and has joined it. It need not
    /// have a shard, and the group may be paused. Drop the future to stop waiting. After the start, the consumer
    /// waits through outages, and its [health](Consumer::health) and log give the reason.
    ///
    /// # Errors
    /// Fails with the reason if the consumer is not ready after 10 s, unless it starts
    /// [suspended](Self::suspended). Fails sooner if a setting is invalid, a server rejects the configuration
    /// or the credentials, or Redis is too old for the [`ack_mode`](Self::ack_mode). It also fails sooner if the
    /// consumer uses the [default addresses](Consumer::builder) and a server does not answer there.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start<F, R, E>(self, handler: F) -> Result<Consumer, StartError>
    where
        F: Fn(Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        let handler = boxed_handler(handler);
        let Receiver(consumer) = self.for_single_messages().subscribe().await?;
        for _ in 0..consumer.member().context.options.core.concurrency {
            let work = worker::run(Arc::clone(&consumer.member().driver), Arc::clone(&handler));
            tokio::spawn(consumer.member().supervise("worker", work));
        }
        Ok(consumer)
    }

    /// Like [`start`](Self::start), but passes from 1 to `max` available messages to each call.
    ///
    /// One batch runs at a time, unless [`concurrency`](Self::concurrency) is set.
    ///
    /// A batch can span shards. Messages with the same key are in order, and are never in two
    /// running batches. If a batch fails, it is halved until the faulty messages are alone, and only
    /// those are retried after a delay or dead-lettered. Batches grow again as they succeed.
    ///
    /// # Errors
    /// See [`start`](Self::start). `max` must be at least 1.
    pub async fn start_batched<F, R, E>(self, max: usize, handler: F) -> Result<Consumer, StartError>
    where
        F: Fn(Vec<Message>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        if max == 0 {
            return Err(StartError::invalid_setting("start_batched", "the batch size must be at least 1"));
        }
        let handler = boxed_handler(handler);
        let Receiver(consumer) = self.subscribe().await?;
        for _ in 0..consumer.member().context.options.core.concurrency {
            let work = worker::run_batches(Arc::clone(&consumer.member().driver), max, Arc::clone(&handler));
            tokio::spawn(consumer.member().supervise("worker", work));
        }
        Ok(consumer)
    }

    /// Like [`start_batched`](Self::start_batched), but each call gets the waiting messages of one key, in
    /// order, as far as `max` and the memory limits allow. It never waits for new messages.
    ///
    /// [`concurrency`](Self::concurrency) is 16 by default. A batch that is [declined](struct@super::Declined) comes
    /// again with the messages that have arrived since, unless it is being halved. A shard's consecutive
    /// messages without a key count as one key.
    ///
    /// # Errors
    /// See [`start_batched`](Self::start_batched). It also fails with [`Order::Shard`].
    pub async fn start_batched_per_key<F, R, E>(self, max: usize, handler: F) -> Result<Consumer, StartError>
    where
        F: Fn(Vec<Message>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.for_batches_per_key(max).start_batched(max, handler).await
    }

    /// Like [`start`](Self::start), for a handler that waits for work which it cannot stop, such as a request
    /// to another process.
    ///
    /// Its future is never dropped. It hears of a cancellation through its [`CallControl`].
    ///
    /// # Errors
    /// See [`start`](Self::start).
    #[doc(hidden)]
    pub async fn start_unstoppable<F, R>(self, handler: F) -> Result<Consumer, StartError>
    where
        F: Fn(Message, CallControl) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        // A call always has a message.
        let handler = move |mut messages: Vec<Message>, control| handler(messages.swap_remove(0), control);
        self.for_single_messages().start_unstoppable_batched(NonZeroUsize::MIN, false, handler).await
    }

    /// Like [`start_unstoppable`](Self::start_unstoppable), with the batches of
    /// [`start_batched`](Self::start_batched) or [`start_batched_per_key`](Self::start_batched_per_key).
    ///
    /// # Errors
    /// See [`start`](Self::start).
    #[doc(hidden)]
    pub async fn start_unstoppable_batched<F, R>(
        self,
        max: NonZeroUsize,
        is_per_key: bool,
        handler: F,
    ) -> Result<Consumer, StartError>
    where
        F: Fn(Vec<Message>, CallControl) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler = boxed_handler(move |(messages, control)| handler(messages, control));
        let builder = if is_per_key { self.for_batches_per_key(max.get()) } else { self };
        let Receiver(consumer) = builder.subscribe().await?;
        for _ in 0..consumer.member().context.options.core.concurrency {
            worker::spawn_unstoppable(Arc::clone(consumer.member()), max.get(), Arc::clone(&handler));
        }
        Ok(consumer)
    }

    /// Starts the consumer without a handler. The application pulls messages from the [`Receiver`].
    ///
    /// [`concurrency`](Self::concurrency) and [`handler_timeout`](Self::handler_timeout) do not
    /// limit how many new messages the application holds, or for how long. However, a delivery that is
    /// older than `handler_timeout` stops being current when its shard has to move.
    ///
    /// Batches of retries are limited to three quarters of the batches that the application can work on
    /// at once. That is `concurrency` if it is above 1, and otherwise what it was seen to run when it
    /// stopped asking for more.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn subscribe(mut self) -> Result<Receiver, StartError> {
        let mut obstacle = "Redis has not answered".to_owned();
        if !self.waits_until_ready {
            return self.create(&mut obstacle).await;
        }
        let deadline = StartDeadline::from_now();
        let on_created = self.on_created.take();
        let created = timeout_at(deadline.0, self.create(&mut obstacle)).await;
        let receiver = created.map_err(|_| StartDeadline::missed(obstacle))??;
        if let Some(on_created) = on_created {
            on_created(&receiver);
        }
        receiver.consumer().wait_until_ready(deadline).await?;
        Ok(receiver)
    }

    /// Connects, and starts the consumer's tasks. While it waits for Redis, `obstacle` has the last error.
    async fn create(mut self, obstacle: &mut String) -> Result<Receiver, StartError> {
        let group = GroupKey::new(self.stream.clone(), self.group.clone())?;
        self.options.core.concurrency = self.concurrency.unwrap_or(1);
        self.validate()?;
        let (coordinator_settings, mut settings) = self.connection.resolve()?;
        let coordinator = CoordinatorClient::new(&coordinator_settings, &self.stream, Some(&self.group))?;
        let will = self
            .wants_will
            .then(|| WillConnector::new(&coordinator_settings, self.share_will.take()))
            .transpose()?;
        // One connection per node is reserved for reads.
        settings.connections = settings.connections.min(self.options.max_connections - 1);
        if settings.client_name == ConnectionSettings::new("").client_name {
            "rsc-consumer".clone_into(&mut settings.client_name);
        }
        self.options.clamp_durations();
        let connections = ConsumerConnections::share(&settings, self.options.max_connections)?;
        let redis = Redis::new(&connections.redis, self.options.core.command_timeout)?;
        defaults::check(&coordinator, &redis).await?;
        let runtime = IoRuntime::start("rsc-consumer")?;
        // This only starts the lookups, so that they run beside those for Redis.
        coordinator.resolve().now_or_never();
        let is_connected = self.connect(&redis, &group, obstacle).await?;
        let use_xackdel = (self.options.ack_mode != AckMode::Xack).into();
        self.options.core.consumer_group.clone_from(&self.group);
        self.options.core.group_hash = group_hash(&settings, &group);
        self.options.core.consumer_name = consumer_name(&self.options.core.member_id);
        let process = SharedProcess::current();
        let clock = process.clock;
        let context = Context {
            clock,
            lease: Arc::new(MemberLease::new(self.options.core.member_id.clone(), clock)),
            redis,
            redis_activity: RedisActivity::default(),
            request_slots: RequestSlots::default(),
            deployment: DeploymentCheck::new(settings.selected_database()),
            arrivals: Arc::clone(&connections.arrivals),
            windows: Arc::clone(&connections.windows),
            metrics: Metrics::new(&group, &self.options.core.member_id),
            group,
            options: self.options,
            use_xackdel,
            replicas: AnnouncedPolicy::default(),
            failure_log: FailureLog::default(),
            failing_shards: FailingShards::default(),
            shard_events: ShardEvents::default(),
            has_warned_of_key_field: false.into(),
            warn_of_other_reader_at: Duration::ZERO.into(),
            background: runtime.handle().clone(),
            application: Handle::current(),
        };
        warn_if_limit_is_short(&context.group, &context.options.core.retry_policy(context.lease.duration()));
        // Otherwise, and if the check fails, the watchdog repeats it.
        if is_connected {
            let _ = startup::check(&context, &coordinator).await;
        }
        if !context.redis_activity.has_used_stream.load(Ordering::Relaxed) {
            context.redis_activity.set_outage(Some(unchecked()));
        }
        Ok(Receiver(Consumer::spawn(
            runtime,
            connections,
            process,
            context,
            coordinator,
            will,
            self.callbacks,
        )))
    }

    fn validate(&self) -> Result<(), StartError> {
        let options = &self.options.core;
        if !(1..=MAX_CONCURRENCY).contains(&options.concurrency) {
            return Err(StartError::invalid_setting("concurrency", "must be between 1 and 1000"));
        }
        if options.max_buffer_bytes == 0 {
            return Err(StartError::invalid_setting("max_buffer_bytes", "must be at least 1"));
        }
        if self.options.max_connections < 2 {
            return Err(StartError::invalid_setting("max_connections", "must be at least 2"));
        }
        if !(1..=MAX_READ_AHEAD).contains(&options.read_ahead) {
            return Err(StartError::invalid_setting("read_ahead", "must be between 1 and 10000"));
        }
        if let Some(name) = &options.key_field
            && (name.is_empty() || envelope::is_reserved(name.as_bytes()))
        {
            return Err(StartError::invalid_setting("key_field", "must not be empty or a reserved field"));
        }
        if let Some(separator) = &options.tenant_separator {
            if !(1..=MAX_SEPARATOR_BYTES).contains(&separator.len()) {
                return Err(StartError::invalid_setting(
                    "tenant_separator",
                    "must have between 1 and 16 bytes",
                ));
            }
            if options.order == Order::Shard {
                return Err(StartError::invalid_setting(
                    "tenant_separator",
                    "cannot be combined with shard order",
                ));
            }
        }
        if options.key_batch_size.is_some() && options.order == Order::Shard {
            return Err(StartError::invalid_setting(
                "order",
                "shard order cannot be combined with batches per key",
            ));
        }
        if options.member_id.is_empty() {
            return Err(StartError::invalid_setting("member_id", "must not be empty"));
        }
        check_member_id(&options.member_id)?;
        if options.max_deliveries == Some(0) {
            return Err(StartError::invalid_setting("max_deliveries", "must be at least 1"));
        }
        for (name, duration) in [
            ("retry_for", options.retry_for.unwrap_or(Duration::MAX)),
            ("handler_timeout", options.handler_timeout),
            ("retry_delay", options.retry_delay),
            ("max_retry_delay", options.max_retry_delay),
            ("command_timeout", options.command_timeout),
        ] {
            if duration.as_millis() == 0 {
                return Err(StartError::invalid_setting(name, "must be at least 1 ms"));
            }
        }
        Ok(())
    }

    /// Connects, and checks that Redis is new enough for the ack mode. Returns whether it is reachable.
    async fn connect(
        &self,
        redis: &Redis,
        group: &GroupKey,
        obstacle: &mut String,
    ) -> Result<bool, StartError> {
        let command = "XACKDEL";
        let mut has_warned = false;
        let is_supported = loop {
            let found = match redis.connect().await {
                Err(error @ RedisClientError::Misconfigured(_)) => return Err(error.into()),
                connected if self.options.ack_mode != AckMode::XackDel => return Ok(connected.is_ok()),
                Err(error) => Err(error),
                Ok(()) => redis
                    .supports(command, &shard_key(group.stream_prefix(), 0))
                    .await
                    .map_err(CommandError::into_error),
            };
            match found {
                Ok(is_supported) => break is_supported,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        log!(warn, group, command, %error, "waiting for Redis to check for a required command");
                    }
                    *obstacle = error.to_string();
                    tokio::time::sleep(DETECTION_RETRY_DELAY).await;
                }
            }
        };
        if is_supported { Ok(true) } else { Err(StartError::Unsupported { command, since: "8.2" }) }
    }
}

/// Returns a number that the process's consumers of the same Redis deployment, stream and group share.
fn group_hash(redis: &ConnectionSettings, group: &GroupKey) -> u64 {
    let sentinel_master = match &redis.mode {
        RedisMode::Sentinel { master } => Some(master),
        RedisMode::Standalone | RedisMode::Cluster => None,
    };
    BuildHasherDefault::<DefaultHasher>::default().hash_one((
        &redis.urls,
        sentinel_master,
        redis.database,
        group,
    ))
}

fn warn_if_limit_is_short(group: &GroupKey, retries: &RetryPolicy) {
    let Some(max_deliveries) = retries.max_deliveries else { return };
    let gives_up_after = retries.total_delay(max_deliveries.saturating_sub(1));
    if gives_up_after < SHORT_LIMIT {
        log!(
            warn,
            group,
            max_deliveries,
            ?gives_up_after,
            hint = "set retry_for instead",
            "a short outage of the handler's dependencies will dead-letter messages"
        );
    }
}

/// The suffix is random because containers can share both a host name and a process ID.
fn random_member_id() -> String {
    let host = gethostname::gethostname();
    let host: String =
        host.to_string_lossy().chars().filter(|character| !character.is_control()).take(64).collect();
    format!("{host}-{:016x}", rand::random::<u64>())
}

pub(crate) fn boxed_handler<T, F, R, E>(handler: F) -> Handler<T>
where
    F: Fn(T) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), E>> + Send + 'static,
    E: Into<BoxError>,
{
    Arc::new(move |message| handler(message).map(|result| result.map_err(Into::into)).boxed())
}
