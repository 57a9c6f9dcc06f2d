//! `rsc produce`: publishes generated messages or lines from standard input.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use rsc_client::producer::{Message, Producer, ProducerBuilder, PublishError, Published};
use rsc_process::client::delivery_log::{DeliveryLog, Key, now_us};
use rsc_process::client::producer_arguments::ProducerArguments;
use rsc_process::client::start_error;
use rsc_process::client::status::StatusArguments;
use rsc_process::connection::ConnectionArguments;
use rsc_process::log_writer::print_line;
use rsc_process::logging::{LogFormat, report_lost_lines};
use rsc_process::signals::Signals;
use rsc_protocol::{envelope, pluralize};
use serde::Serialize;
use tokio::time::Instant;

use super::message_source::{Input, MessageSource, Next};
use super::window::{Load, Window};

/// Publish messages to a stream.
///
/// Reads one message per line from standard input, as a key and a value separated by a tab, or generates
/// messages with --count. The value goes to the field data: a JSON document as it is, and other text as
/// a JSON string. A value that starts with {, [{ or "{ must be valid JSON. Each message also has the fields
/// key, sequence and sent_at (Unix microseconds).
///
/// The input is UTF-8, or UTF-16 with a byte order mark. Blank lines are skipped. An invalid or oversized
/// line stops the command, which reports the lines that it has published.
///
/// A message is sent again if its reply is lost, but never published twice. Failed messages are
/// reported. Later messages with the same key can fail too, if they were already waiting.
/// SIGTERM or SIGINT finishes the messages in flight and exits; a second signal exits immediately.
/// SIGHUP is ignored unless it runs on a terminal.
///
/// Exit codes: 0 all messages published; 1 some failed or were skipped, or the credentials expired;
/// 2 invalid arguments.
#[derive(Args, Clone, Debug)]
pub struct ProduceArguments {
    /// The stream, or STREAM/GROUP
    stream: String,
    /// Consumer group to fetch routing through; only other implementations need one
    group: Option<String>,
    /// Where the coordinators and Redis are.
    #[command(flatten)]
    connection: ConnectionArguments,
    #[command(flatten)]
    status: StatusArguments,
    /// Generate N messages [default: read standard input]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Maximum messages per second, such as 100/s [default: no limit]
    #[arg(long, value_name = "N/s", value_parser = rate)]
    rate: Option<f64>,
    /// Number of keys that generated messages cycle through
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..), requires = "count")]
    keys: u64,
    /// Size of the data field in generated messages, which is a JSON string, up to 512 MiB
    #[arg(long, value_name = "BYTES", default_value_t = 100, requires = "count", value_parser = clap::value_parser!(u64).range(..=512 << 20))]
    size: u64,
    /// Sequence number of the first message
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 62))]
    first_sequence: u64,
    /// Maximum number of messages in flight; fewer if they are large or Redis is slow. An outage longer
    /// than --publish-timeout fails all of them
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    batch: u64,
    #[command(flatten)]
    producer: ProducerArguments,
    /// How long to wait for a reply from Redis
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = rsc_protocol::duration::parse)]
    command_timeout: Duration,
    /// Append each message's outcome to this file as JSON lines; - is standard output. Keys that
    /// are not UTF-8 appear as keyBase64
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Filter for logs on standard error, such as warn or rsc_client=debug
    #[arg(long, value_name = "FILTER", default_value = "info,actix_server=warn", value_parser = rsc_process::logging::parse_filter)]
    log_filter: String,
}

/// Parses a rate written as `100/s` or `100`.
fn rate(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    match number.parse::<f64>() {
        Ok(rate) if rate.is_finite() && rate >= 0.001 => Ok(rate),
        _ => Err("expected at least 0.001 messages per second, such as 100/s".to_owned()),
    }
}

/// One line of the `--log` output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LogLine<'a> {
    at_us: u64,
    event: &'static str,
    sequence: u64,
    #[serde(flatten)]
    key: Key<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    may_be_published: Option<bool>,
}

/// Totals for the final summary.
#[derive(Default)]
struct Counts {
    published: u64,
    failed: u64,
    /// Failed messages that may have been published.
    unknown: u64,
    last_error: Option<String>,
    /// The last line of standard input whose outcome is known.
    last_line: Option<u64>,
    first_failed_line: Option<u64>,
}

impl Counts {
    /// Says which lines of standard input were published, so that the user can repeat the others.
    fn describe_lines(&self) -> String {
        match (self.last_line, self.first_failed_line) {
            (None, _) => "no line was published".to_owned(),
            (Some(1), None) => "line 1 was published".to_owned(),
            (Some(last), None) => format!("lines 1 to {last} were published"),
            (Some(last), Some(first)) => {
                format!(
                    "{} up to line {last} failed, the first on line {first}",
                    pluralize(self.failed, "message")
                )
            }
        }
    }
}

/// Runs `rsc produce` and returns its exit code.
///
/// # Errors
/// Fails if the arguments are invalid or the command cannot continue.
pub fn run(arguments: &ProduceArguments) -> anyhow::Result<ExitCode> {
    rsc_process::client::block_on(LogFormat::Text, &arguments.log_filter, produce(arguments))
}

async fn produce(arguments: &ProduceArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen_as_service().context("failed to install signal handlers")?;
    let log = tokio::select! {
        log = DeliveryLog::open(arguments.log.as_deref()) => Arc::new(log?),
        () = signals.next() => return Ok(interrupted_at_startup()),
    };
    let status = arguments.status.serve()?;
    let started = builder(arguments).start();
    let producer = tokio::select! {
        started = started => started.map_err(start_error)?,
        () = signals.next() => return Ok(interrupted_at_startup()),
    };
    let checked = producer.clone();
    status.set_check(move || checked.health().not_ready_reason());
    let mut source = match arguments.count {
        Some(count) => MessageSource::generated(count, arguments.keys, usize::try_from(arguments.size)?),
        None => {
            MessageSource::standard_input(arguments.first_sequence, arguments.producer.max_message_size())?
        }
    };
    let mut counts = Counts::default();
    let started = Instant::now();
    let mut sequence = arguments.first_sequence;
    let mut limiter = RateLimiter { started, rate: arguments.rate, done: 0 };
    let mut shutdown = Shutdown { signals, log: Arc::clone(&log), is_requested: false };
    let mut reached_end = false;
    let mut fatal_error = None;
    let mut input_error = None;
    let publish_timeout = arguments.producer.publish_timeout;
    let timeout = arguments.command_timeout.min(publish_timeout);
    let mut window = Window::new(usize::try_from(arguments.batch)?, timeout);
    let mut in_flight = FuturesOrdered::new();
    loop {
        let has_input = !reached_end && input_error.is_none();
        let is_reading =
            has_input && !shutdown.is_requested && fatal_error.is_none() && log.error().is_none();
        if !is_reading && in_flight.is_empty() {
            break;
        }
        let room = window.room();
        let was_requested = shutdown.is_requested;
        let read = async {
            let due = limiter.due(room.messages as u64).await;
            source.next(due, room.bytes).await
        };
        // A call is submitted when `in_flight` is polled, so that comes before reading the next one.
        tokio::select! {
            biased;
            () = shutdown.requested() => {
                let count = window.messages_in_flight() as u64;
                anyhow::ensure!(
                    !was_requested,
                    "aborted by a second signal after publishing {}; another {count} from sequence {} may have been published",
                    rsc_protocol::pluralize(counts.published, "message"),
                    sequence - count
                );
            }
            Some(call) = in_flight.next() => {
                report(&call, &mut counts, &mut shutdown).await?;
                if call.outcomes.iter().all(Result::is_ok) {
                    window.succeeded(call.load, call.elapsed);
                } else {
                    window.failed(call.load);
                }
            }
            error = producer.fatal_error(), if is_reading => fatal_error = Some(error),
            next = read, if is_reading && room.messages > 0 => match next {
                Next::Lines(lines) => {
                    let load = Load { messages: lines.len(), bytes: lines.iter().map(Input::bytes).sum() };
                    window.submitted(load);
                    in_flight.push_back(publish(&producer, lines, sequence, load, publish_timeout));
                    limiter.done += load.messages as u64;
                    sequence += load.messages as u64;
                }
                Next::End => reached_end = true,
                Next::Failed(reason) => input_error = Some(reason),
            },
        }
    }
    let described_lines = counts.describe_lines();
    if let Some(reason) = input_error {
        counts.failed += 1;
        counts.last_error = Some(format!("standard input: {reason}; the remaining input was not published"));
    }
    let _ = shutdown.unless_forced(producer.close()).await;
    let seconds = started.elapsed().as_secs_f64();
    let Counts { published, failed, unknown, last_error, .. } = counts;
    report_lost_lines(0);
    let mut summary = format!(
        "published {} in {seconds:.1} s; {failed} failed, of which {unknown} may have been published",
        pluralize(published, "message")
    );
    let interrupted = shutdown.is_requested && !reached_end && !source.is_exhausted();
    if interrupted {
        summary.push_str(match arguments.count {
            Some(_) => "; interrupted before reaching --count",
            None => "; interrupted with buffered input unpublished",
        });
    }
    if let Some(error) = last_error {
        summary.push_str(&format!("\nlast error: {error}"));
    }
    let is_complete = reached_end && failed == 0;
    if arguments.count.is_none() && !is_complete {
        summary.push_str(&format!("\n{described_lines}"));
    }
    print_line(&summary);
    if let Some(error) = fatal_error {
        return Err(error.into());
    }
    if let Some(error) = log.error() {
        return Err(error.into());
    }
    Ok(if failed == 0 && !interrupted { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn interrupted_at_startup() -> ExitCode {
    print_line("interrupted before any message was published");
    ExitCode::FAILURE
}

/// Tracks shutdown signals. The first lets the messages in flight finish; the second aborts.
struct Shutdown {
    signals: Signals,
    log: Arc<DeliveryLog>,
    is_requested: bool,
}

impl Shutdown {
    async fn requested(&mut self) {
        self.signals.next().await;
        if !self.is_requested {
            tracing::info!("shutting down after the messages in flight");
        }
        self.is_requested = true;
        self.log.begin_shutdown();
    }

    /// Awaits a future, or returns `None` if a second signal arrives first.
    async fn unless_forced<T>(&mut self, working: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(working);
        loop {
            let was_requested = self.is_requested;
            tokio::select! {
                done = &mut working => return Some(done),
                () = self.requested() => {}
            }
            if was_requested {
                return None;
            }
        }
    }
}

/// The messages of one call, with their outcomes.
struct CompletedCall {
    first_sequence: u64,
    keys: Vec<Vec<u8>>,
    /// Empty if the messages are generated.
    line_numbers: Vec<u64>,
    outcomes: Vec<Result<Published, PublishError>>,
    load: Load,
    elapsed: Duration,
}

async fn publish(
    producer: &Producer,
    lines: Vec<Input>,
    first_sequence: u64,
    load: Load,
    publish_timeout: Duration,
) -> CompletedCall {
    let started = Instant::now();
    let sent_at = now_us().to_string();
    let line_numbers = lines.iter().filter_map(|input| input.line).collect();
    let mut keys = Vec::with_capacity(lines.len());
    let mut messages = Vec::with_capacity(lines.len());
    for (sequence, line) in (first_sequence..).zip(lines) {
        let sequence = sequence.to_string();
        let mut message = Message::new(&line.key);
        for (name, value) in line.metadata(&sequence, &sent_at) {
            message = message.field(name, value);
        }
        keys.push(line.key);
        messages.push(message.owned_field(envelope::DATA, line.data));
    }
    let outcomes = producer.publish_batch(messages).await;
    // While Redis is away, messages fail at once. At that speed, an outage would use up the whole input.
    if outcomes.iter().any(|outcome| matches!(outcome, Err(PublishError::Unavailable { .. }))) {
        tokio::time::sleep(publish_timeout.saturating_sub(started.elapsed())).await;
    }
    CompletedCall { first_sequence, keys, line_numbers, outcomes, load, elapsed: started.elapsed() }
}

/// Adds the outcomes to `counts` and to the log, which remembers a failed write.
async fn report(call: &CompletedCall, counts: &mut Counts, shutdown: &mut Shutdown) -> anyhow::Result<()> {
    for (index, outcome) in call.outcomes.iter().enumerate() {
        counts.last_line = call.line_numbers.get(index).copied();
        match outcome {
            Ok(_) => counts.published += 1,
            Err(error) => {
                counts.failed += 1;
                counts.unknown += u64::from(error.may_be_published());
                counts.last_error = Some(error.to_string());
                counts.first_failed_line = counts.first_failed_line.or(counts.last_line);
            }
        }
    }
    if !shutdown.log.is_enabled() {
        return Ok(());
    }
    let lines: Vec<LogLine<'_>> = (call.first_sequence..)
        .zip(&call.keys)
        .zip(&call.outcomes)
        .map(|((sequence, key), outcome)| log_line(sequence, key, outcome))
        .collect();
    let log = Arc::clone(&shutdown.log);
    anyhow::ensure!(
        log.error().is_some() || shutdown.unless_forced(log.write_all(&lines)).await.is_some(),
        "aborted by a second signal after publishing at least {}; --log output is incomplete from sequence {}",
        rsc_protocol::pluralize(counts.published, "message"),
        call.first_sequence
    );
    Ok(())
}

fn log_line<'a>(sequence: u64, key: &'a [u8], outcome: &'a Result<Published, PublishError>) -> LogLine<'a> {
    let published = outcome.as_ref().ok();
    let error = outcome.as_ref().err();
    LogLine {
        at_us: now_us(),
        event: if published.is_some() { "published" } else { "failed" },
        sequence,
        key: Key::new(key),
        shard: published.map(|published| published.shard),
        stream: published.map(|published| published.stream_key.as_str()),
        id: published.map(|published| published.entry_id.as_str()),
        error: error.map(ToString::to_string),
        may_be_published: error.map(PublishError::may_be_published),
    }
}

const FAR_FUTURE: Duration = Duration::from_hours(10 * 365 * 24);

/// Enforces `--rate`.
struct RateLimiter {
    started: Instant,
    rate: Option<f64>,
    /// The number of messages taken so far.
    done: u64,
}

impl RateLimiter {
    /// Waits until a message is due, and returns how many are due, up to `max`.
    async fn due(&self, max: u64) -> usize {
        let due = match self.rate {
            None => max,
            Some(rate) => {
                #[expect(clippy::cast_precision_loss, reason = "counts stay below 2^52")]
                let at = Duration::try_from_secs_f64(self.done as f64 / rate).unwrap_or(Duration::MAX);
                let at = self.started.checked_add(at).unwrap_or_else(|| self.started + FAR_FUTURE);
                tokio::time::sleep_until(at).await;
                let so_far = (self.started.elapsed().as_secs_f64() * rate).min(1e15);
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "the value is between 0 and 1e15"
                )]
                let so_far = so_far as u64;
                (so_far + 1).saturating_sub(self.done).clamp(1, max)
            }
        };
        usize::try_from(due).unwrap_or(usize::MAX)
    }
}

fn builder(arguments: &ProduceArguments) -> ProducerBuilder {
    let mut builder = arguments.producer.builder(&arguments.connection, "rsc-produce");
    if let Some(group) = &arguments.group {
        builder = builder.group(group);
    }
    builder.stream(&arguments.stream).command_timeout(arguments.command_timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rates() {
        assert_eq!(rate("100/s"), Ok(100.0));
        assert_eq!(rate("0.5"), Ok(0.5));
        for wrong in ["0", "-1/s", "inf", "ten", "10/m", ""] {
            assert!(rate(wrong).is_err(), "{wrong}");
        }
    }
}
