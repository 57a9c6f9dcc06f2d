//! `rsc consume`: a consumer that forwards messages over HTTP, or has a simulated handler.

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use rsc_client::consumer::{
    AckMode, BoxError, Consumer, ConsumerBuilder, Declined, FailureMode, Message, Order, Shard,
};
use rsc_protocol::{FencingToken, pluralize, shell_quote};
use serde::Serialize;
use tokio::sync::Notify;

use super::delivery_log::{DeliveryLog, Key, LogError, now_us};
use super::sidecar::forward::{self, Application};
use super::sidecar::status::StatusArguments;
use super::start_error;
use crate::args::UsageError;
use crate::connection::ConnectionArguments;
use crate::process::log_writer::print_line;
use crate::process::logging::report_lost_lines;
use crate::process::signals::Signals;

/// The exit code when shards were abandoned or their release was not confirmed.
const EXIT_UNCLEAN: u8 = 3;
/// The number of requests at the same time if only `--forward` is given.
const DEFAULT_FORWARD_CONCURRENCY: u32 = 16;

/// Consume and acknowledge messages as a member of a consumer group.
///
/// The group's other consumers do not get these messages, so one of --forward, --log and --discard is
/// required. To look at messages without consuming them, use rsc tail.
///
/// With --forward, each message is posted to your application as JSON. A 2xx response acknowledges
/// it, 422 is a permanent failure, and 429 or 503 with Retry-After delays its key. Anything else is
/// a failure. While the application refuses connections, other consumers get the shards. If
/// RSC_SIDECAR_SECRET is set, it is sent as a bearer token.
///
/// Without --forward, the handler waits for --handler-delay and then acknowledges the message.
///
/// SIGTERM or SIGINT finishes the running handlers, releases all shards and exits; a second signal
/// exits immediately.
///
/// Exit codes: 0 clean shutdown; 1 error; 2 invalid arguments; 3 unclean shutdown. A shutdown is
/// unclean if shards were abandoned (messages may be redelivered) or the coordinator did not
/// confirm their release (they are reassigned when the lease expires).
#[derive(Args, Clone, Debug)]
pub struct ConsumeArguments {
    /// Stream prefix, such as orders
    stream: String,
    /// Consumer group
    group: String,
    /// Where the coordinators and Redis are.
    #[command(flatten)]
    pub connection: ConnectionArguments,
    /// Post each message to this http:// URL
    #[arg(long, value_name = "URL", conflicts_with_all = ["handler_delay", "fail_every", "fail_key"])]
    forward: Option<String>,
    /// Acknowledge messages without passing them on, as in a load test
    #[arg(long, conflicts_with = "forward")]
    discard: bool,
    #[command(flatten)]
    status: StatusArguments,
    /// Member ID, unique among running consumers; a stable ID moves fewer shards after a
    /// crash [default: host name plus a random suffix]
    #[arg(long, value_name = "ID")]
    member_id: Option<String>,
    /// Local directory through which a restarted consumer takes over its shards without waiting for
    /// the lease [default: none]
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "forward")]
    state_dir: Option<PathBuf>,
    /// Number of messages handled at the same time [default: 16 with --forward, otherwise 1]
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Which messages are handled one at a time, in order
    #[arg(long, value_enum, default_value_t = OrderArg::Key)]
    order: OrderArg,
    /// Maximum number of messages read ahead per shard [default: 128, and up to 10000 while all
    /// buffered keys are busy]
    #[arg(long, value_name = "N")]
    read_ahead: Option<usize>,
    /// Memory for messages that are read ahead or being handled
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    max_buffer_bytes: ByteSize,
    /// Maximum number of connections to each Redis node; a single server needs three, a cluster one per shard
    #[arg(long, value_name = "N", default_value_t = 512)]
    max_connections: usize,
    /// Simulated processing time per message
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    handler_delay: Duration,
    /// Time after which a handler is cancelled and counts as failed; until then, a handoff waits for it
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = humantime::parse_duration)]
    handler_timeout: Duration,
    /// Fail every Nth message on its first delivery [default: none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    fail_every: Option<u64>,
    /// Fail every delivery of the messages with this key [default: none]
    #[arg(long, value_name = "KEY")]
    fail_key: Option<String>,
    /// Delay before the first retry of a failed message; it doubles with each attempt
    #[arg(long, value_name = "DURATION", default_value = "250ms", value_parser = humantime::parse_duration)]
    retry_delay: Duration,
    /// Longest delay before a failed message is retried
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    max_retry_delay: Duration,
    /// How long a handler may keep running after SIGTERM or SIGINT
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    drain_timeout: Duration,
    /// How messages are acknowledged
    #[arg(long, value_enum, default_value_t = AckModeArg::Xack)]
    ack_mode: AckModeArg,
    /// Action for failed messages
    #[arg(long, value_enum, default_value_t = FailureModeArg::RetryInPlace)]
    failure_mode: FailureModeArg,
    /// Time after which a running handler is logged as slow
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    stalled_after: Duration,
    /// Timeout of a Redis command
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    command_timeout: Duration,
    /// Move a message to STREAM:GROUP:dlq once it has been failing for this long, such as 1h
    /// [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    retry_for: Option<Duration>,
    /// Move a message there after N failed deliveries; prefer --retry-for [default: no limit]
    #[arg(long, value_name = "N")]
    max_deliveries: Option<u64>,
    /// Exit after handling N messages [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Append deliveries, assignments and revocations to this file as JSON lines (- for standard
    /// output), without the messages' values; keys that are not UTF-8 appear as keyBase64
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Filter for logs on standard error, such as info or rsc_client=debug
    #[arg(long, value_name = "FILTER", default_value = "info", value_parser = crate::process::logging::parse_filter)]
    log_filter: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OrderArg {
    /// Messages with the same key; messages without a key keep shard order
    Key,
    /// All messages of a shard
    Shard,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AckModeArg {
    /// Keep the message in the stream
    Xack,
    /// Like xackdel if the server supports it, otherwise like xack
    Auto,
    /// Delete the message once every group has acknowledged it
    Xackdel,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FailureModeArg {
    /// Retry with backoff while later messages with the same key wait
    RetryInPlace,
    /// Continue with later messages and retry after --max-retry-delay, out of order
    LeavePending,
    /// Like leave-pending, but release the message to the group
    Xnack,
}

/// One line of the `--log` output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LogLine<'a> {
    at_us: u64,
    event: &'static str,
    member: &'a str,
    shard: u32,
    stream: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing_token: Option<FencingToken>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries: Option<u64>,
    #[serde(flatten)]
    key: Option<Key<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
}

impl<'a> LogLine<'a> {
    fn for_shard(event: &'static str, shard: &'a Shard) -> Self {
        LogLine {
            at_us: now_us(),
            event,
            member: shard.member_id(),
            shard: shard.index(),
            stream: shard.stream_key(),
            fencing_token: shard.fencing_token(),
            id: None,
            deliveries: None,
            key: None,
            sequence: None,
        }
    }

    fn for_message(event: &'static str, message: &'a Message) -> Self {
        LogLine {
            at_us: now_us(),
            event,
            member: message.member_id(),
            shard: message.shard(),
            stream: message.stream_key(),
            fencing_token: message.fencing_token(),
            id: Some(message.id()),
            deliveries: Some(message.delivery_count()),
            key: message.field("key").or(message.key()).map(Key::new),
            sequence: message.text("sequence").ok().and_then(|text| text.parse().ok()),
        }
    }
}

/// Runs `rsc consume` and returns its exit code.
///
/// # Errors
/// Fails if the arguments are invalid or the command cannot continue.
pub fn run(arguments: &ConsumeArguments) -> anyhow::Result<ExitCode> {
    check_destination(arguments)?;
    super::block_on(&arguments.log_filter, consume(arguments))
}

/// Fails unless the user has said where the messages go, because acknowledging them cannot be undone.
fn check_destination(arguments: &ConsumeArguments) -> Result<(), UsageError> {
    if arguments.forward.is_some() || arguments.log.is_some() || arguments.discard {
        return Ok(());
    }
    let stream = shell_quote(&arguments.stream);
    Err(UsageError::new(format!(
        "one of --forward, --log and --discard is required, because rsc consume acknowledges messages \
         and the group's other consumers never get them; to only look at messages, run: rsc tail {stream}"
    )))
}

async fn consume(arguments: &ConsumeArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen().context("failed to install signal handlers")?;
    let application = arguments.forward.as_deref().map(Application::new).transpose()?;
    let readiness = arguments.status.serve()?;
    let log = tokio::select! {
        log = DeliveryLog::open(arguments.log.as_deref()) => Arc::new(log?),
        () = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    let handler = Arc::new(Handler {
        log: Arc::clone(&log),
        application,
        delay: arguments.handler_delay,
        fail_every: arguments.fail_every,
        fail_key: arguments.fail_key.clone(),
        count: arguments.count,
        attempts: AtomicU64::new(0),
        started: AtomicU64::new(0),
        handled: AtomicU64::new(0),
        count_reached: Notify::new(),
    });
    let shared = Arc::clone(&handler);
    let mut builder = builder(arguments).credentials(arguments.connection.credentials()?);
    if handler.application.is_some() {
        builder = builder.suspended(forward::WAITING);
    }
    let starting = callbacks(builder, &log).start(move |message: Message| {
        let handler = Arc::clone(&shared);
        async move { handler.handle(&message).await }
    });
    let consumer = tokio::select! {
        consumer = starting => consumer.map_err(start_error)?,
        () = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    let checked = consumer.clone();
    readiness.set_check(move || check_membership(&checked));
    let ended: anyhow::Result<()> = tokio::select! {
        () = signals.next() => Ok(()),
        never = handler.suspend_while_unreachable(&consumer) => match never {},
        () = handler.count_reached.notified() => Ok(()),
        // The error is reported after the summary.
        _ = log.failed() => Ok(()),
        ended = consumer.terminated() => ended.map_err(Into::into),
    };
    log.begin_shutdown();
    let stopped = tokio::select! {
        stopped = consumer.stop() => stopped,
        () = signals.next() => anyhow::bail!("aborted by a second signal; shards are reassigned when the lease expires"),
    };
    report_lost_lines(0);
    let handled = pluralize(handler.handled.load(Ordering::Relaxed), "message");
    let released = pluralize(stopped.drained.len() as u64, "shard");
    let abandoned = stopped.abandoned.len();
    let mut summary = format!("handled {handled}; released {released}, abandoned {abandoned}");
    if stopped.unconfirmed {
        summary.push_str(
            "; release not confirmed by the coordinator, so shards are reassigned when the lease expires",
        );
    }
    print_line(&summary);
    ended?;
    if let Some(error) = log.error() {
        return Err(error.into());
    }
    Ok(if abandoned == 0 && !stopped.unconfirmed { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNCLEAN) })
}

/// Fails while the consumer has no lease.
///
/// A failing message does not count: it must not make the application unready, or delay the
/// rollout of its fix.
fn check_membership(consumer: &Consumer) -> Result<(), String> {
    let health = consumer.member_health();
    if health.lease_remaining.is_zero() {
        return Err(health.last_error.unwrap_or_else(|| "no heartbeat response yet".to_owned()));
    }
    Ok(())
}

/// The message handler.
struct Handler {
    log: Arc<DeliveryLog>,
    /// The target of `--forward`. Without one, the work is simulated.
    application: Option<Application>,
    delay: Duration,
    fail_every: Option<u64>,
    fail_key: Option<String>,
    count: Option<u64>,
    attempts: AtomicU64,
    started: AtomicU64,
    handled: AtomicU64,
    count_reached: Notify,
}

/// Frees a slot of `--count` if its handler fails or is cancelled.
struct Slot<'a>(&'a AtomicU64);

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Handler {
    async fn handle(&self, message: &Message) -> Result<(), BoxError> {
        // Handlers run concurrently, so reserve a slot first to avoid exceeding `--count`.
        let slot = Slot(&self.started);
        let started = self.started.fetch_add(1, Ordering::Relaxed);
        if self.count.is_some_and(|count| started >= count) {
            return Err(Declined.into());
        }
        self.process(message).await?;
        // A handled message keeps its slot.
        std::mem::forget(slot);
        Ok(())
    }

    async fn process(&self, message: &Message) -> Result<(), BoxError> {
        self.log_event("delivered", message).await?;
        let result = match &self.application {
            Some(application) => application.deliver(message).await,
            None => self.simulate(message).await,
        };
        let event = match &result {
            Ok(()) => "handled",
            Err(error) if error.is::<Declined>() => "declined",
            Err(_) => "failed",
        };
        self.log_event(event, message).await?;
        result?;
        let handled = self.handled.fetch_add(1, Ordering::Relaxed) + 1;
        if self.count.is_some_and(|count| handled >= count) {
            self.count_reached.notify_one();
        }
        Ok(())
    }

    async fn log_event(&self, event: &'static str, message: &Message) -> Result<(), LogError> {
        if !self.log.is_enabled() {
            return Ok(());
        }
        self.log.write(&LogLine::for_message(event, message)).await
    }

    async fn simulate(&self, message: &Message) -> Result<(), BoxError> {
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        if self.fail_key.as_ref().is_some_and(|key| message.key() == Some(key.as_bytes())) {
            return Err(BoxError::from("--fail-key"));
        }
        let attempt = self.attempts.fetch_add(1, Ordering::Relaxed) + 1;
        if message.delivery_count() == 1 && self.fail_every.is_some_and(|every| attempt.is_multiple_of(every))
        {
            return Err(BoxError::from("--fail-every"));
        }
        Ok(())
    }

    /// Keeps `consumer` in its group only while the application, if there is one, accepts connections.
    async fn suspend_while_unreachable(&self, consumer: &Consumer) -> Infallible {
        match &self.application {
            Some(application) => application.suspend_while_unreachable(consumer).await,
            None => std::future::pending().await,
        }
    }
}

fn builder(arguments: &ConsumeArguments) -> ConsumerBuilder {
    let connection = &arguments.connection;
    let default_concurrency = if arguments.forward.is_some() { DEFAULT_FORWARD_CONCURRENCY } else { 1 };
    let mut builder = Consumer::builder()
        .redis(connection.redis("rsc-consume"))
        .stream(&arguments.stream)
        .group(&arguments.group)
        .concurrency(arguments.concurrency.unwrap_or(default_concurrency))
        .order(match arguments.order {
            OrderArg::Key => Order::Key,
            OrderArg::Shard => Order::Shard,
        })
        .max_buffer_bytes(usize::try_from(arguments.max_buffer_bytes.as_u64()).unwrap_or(usize::MAX))
        .max_connections(arguments.max_connections)
        .handler_timeout(arguments.handler_timeout)
        .retry_delay(arguments.retry_delay)
        .max_retry_delay(arguments.max_retry_delay)
        .drain_timeout(arguments.drain_timeout)
        .stalled_after(arguments.stalled_after)
        .command_timeout(arguments.command_timeout)
        .ack_mode(match arguments.ack_mode {
            AckModeArg::Auto => AckMode::Auto,
            AckModeArg::Xack => AckMode::Xack,
            AckModeArg::Xackdel => AckMode::XackDel,
        })
        .failure_mode(match arguments.failure_mode {
            FailureModeArg::RetryInPlace => FailureMode::RetryInPlace,
            FailureModeArg::LeavePending => FailureMode::LeavePending,
            FailureModeArg::Xnack => FailureMode::Xnack,
        });
    for url in &connection.coordinator.coordinators {
        builder = builder.coordinator(url);
    }
    if let Some(path) = &connection.coordinator.coordinator_ca_file {
        builder = builder.coordinator_ca_file(path);
    }
    if let Some(id) = &arguments.member_id {
        builder = builder.member_id(id);
    }
    if let Some(path) = &arguments.state_dir {
        builder = builder.state_dir(path);
    }
    if let Some(messages) = arguments.read_ahead {
        builder = builder.read_ahead(messages);
    }
    if let Some(duration) = arguments.retry_for {
        builder = builder.retry_for(duration);
    }
    if let Some(max_deliveries) = arguments.max_deliveries {
        builder = builder.max_deliveries(max_deliveries);
    }
    builder
}

/// Logs each assignment, revocation and loss of a shard.
fn callbacks(builder: ConsumerBuilder, log: &Arc<DeliveryLog>) -> ConsumerBuilder {
    let log_event = |event: &'static str| {
        let log = Arc::clone(log);
        move |shard: Shard| {
            let log = Arc::clone(&log);
            async move {
                // `consume` observes the error through `DeliveryLog::failed`.
                let _ = log.write(&LogLine::for_shard(event, &shard)).await;
            }
        }
    };
    builder.on_assigned(log_event("assigned")).on_revoked(log_event("revoked")).on_lost(log_event("lost"))
}
