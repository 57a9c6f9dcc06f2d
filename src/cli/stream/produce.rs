//! `rsc produce`: a producer of records that it makes up, or reads from standard input.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use rsc_client::producer::{Message, Producer, PublishError, Published, Trim};
use rsc_protocol::pluralize;
use serde::Serialize;
use tokio::time::Instant;

use super::connection::ConnectionArguments;
use super::delivery_log::{DeliveryLog, Key, now_us};
use super::record_source::{Input, MessageSource, Next};
use super::start_error;
use crate::config::TelemetryConfig;
use crate::signals::Signals;
use crate::telemetry::log_writer::print_line;
use crate::telemetry::logging::{init_logging, report_lost_lines};
use crate::telemetry::panic;

/// Publish records into the shards of a stream.
///
/// With --count it makes them up; without, it reads one from each line of standard input, key and value with a tab between them. Every
/// record carries the fields key, sequence and sent_at (microseconds since 1970); made-up ones also data, read ones value.
/// Nothing is published twice: what failed is told, and counted. SIGTERM and SIGINT finish what is under way;
/// a second one ends at once.
///
/// Exit codes: 0 everything was published, 1 something was not, also because a signal came first; 2 bad arguments.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Examples:\n  rsc produce orders billing --count 1000 --rate 100/s --log published.jsonl\n  \
    printf 'customer-7\\tinvoice\\n' | rsc produce orders billing"
)]
pub(crate) struct ProduceArguments {
    /// The stream prefix, such as orders
    stream: String,
    /// One of its consumer groups, whose routing is asked for
    group: String,
    #[command(flatten)]
    connection: ConnectionArguments,
    /// Make up so many records [default: read them from standard input]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Records in a second at most, such as 100/s [default: as many as go]
    #[arg(long, value_name = "N/s", value_parser = rate)]
    rate: Option<f64>,
    /// How many different keys made-up records have, one after the other
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..), requires = "count")]
    keys: u64,
    /// Bytes of the field data of made-up records; at most 512 MiB, which is what Redis takes
    #[arg(long, value_name = "BYTES", default_value_t = 100, requires = "count", value_parser = clap::value_parser!(u64).range(..=512 << 20))]
    size: u64,
    /// The sequence number of the first record, for runs that follow one another
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 62))]
    first_sequence: u64,
    /// How many records are sent at once at most
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    batch: u64,
    /// Keep about the newest N records of each shard: older ones go, read or not
    #[arg(long, value_name = "N", conflicts_with = "capacity", value_parser = max_len)]
    max_len: Option<u64>,
    /// Publish nothing into a shard that holds N records
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    capacity: Option<u64>,
    /// How long a record may wait for routing, and for a Redis that is away
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = humantime::parse_duration)]
    publish_timeout: Duration,
    /// How long Redis' answer is waited for
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    command_timeout: Duration,
    /// Append what became of every record to this file as JSON lines; - is standard output. A key that is not UTF-8 is keyBase64
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// What is logged on standard error, such as info or rsc_client=debug
    #[arg(long, value_name = "FILTER", default_value = "warn", value_parser = crate::telemetry::logging::parse_filter)]
    log_filter: String,
}

/// `100/s` or `100`; more than zero.
fn rate(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    match number.parse::<f64>() {
        Ok(rate) if rate.is_finite() && rate >= 0.001 => Ok(rate),
        _ => Err("write records in a second, more than zero, such as 100/s".to_owned()),
    }
}

/// How many records each shard keeps; at least the one that was just added.
fn max_len(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        Ok(0) => {
            Err("would keep no record, not even the one that was just published: write 1 or more".to_owned())
        }
        // What Redis reads.
        Ok(messages) if i64::try_from(messages).is_err() => {
            Err(format!("is more than Redis can count: at most {}", i64::MAX))
        }
        Ok(messages) => Ok(messages),
        Err(error) => Err(error.to_string()),
    }
}

/// One line of the log.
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

/// What a run has come to.
#[derive(Default)]
struct Counts {
    published: u64,
    failed: u64,
    /// Of those that failed: nobody knows.
    unknown: u64,
    last_error: Option<String>,
}

/// Publishes until there are no more records, or it is told to stop.
pub(crate) fn run(arguments: &ProduceArguments) -> anyhow::Result<ExitCode> {
    arguments.connection.check();
    init_logging(&TelemetryConfig {
        log_filter: arguments.log_filter.clone(),
        ..TelemetryConfig::default()
    })?;
    panic::install_hook();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("no runtime")?;
    let code = runtime.block_on(produce(arguments));
    runtime.shutdown_background();
    code
}

async fn produce(arguments: &ProduceArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let log = tokio::select! {
        log = DeliveryLog::open(arguments.log.as_deref()) => Arc::new(log?),
        () = signals.next() => return Ok(interrupted_at_startup()),
    };
    let started = builder(arguments).start();
    let producer = tokio::select! {
        started = started => started.map_err(start_error)?,
        () = signals.next() => return Ok(interrupted_at_startup()),
    };
    let mut source = match arguments.count {
        Some(count) => MessageSource::generated(count, arguments.keys, usize::try_from(arguments.size)?),
        None => MessageSource::standard_input()?,
    };
    let mut counts = Counts::default();
    let (started, mut sequence) = (Instant::now(), arguments.first_sequence);
    let mut limiter = RateLimiter { started, rate: arguments.rate, done: 0 };
    let mut shutdown = Shutdown { signals, log: Arc::clone(&log), is_requested: false };
    let mut reached_end = false;
    while !shutdown.is_requested {
        let max = tokio::select! {
            max = limiter.due(arguments.batch) => max,
            () = shutdown.requested() => break,
        };
        let next = tokio::select! {
            next = source.next(max) => next,
            () = shutdown.requested() => break,
        };
        let lines = match next {
            Next::Lines(lines) => lines,
            Next::End => {
                reached_end = true;
                break;
            }
            Next::Failed(reason) => {
                counts.failed += 1;
                counts.last_error = Some(reason);
                break;
            }
        };
        limiter.done += lines.len() as u64;
        let first = sequence;
        sequence += lines.len() as u64;
        let publishing = publish(&producer, &lines, first, &mut counts);
        let Some(outcomes) = shutdown.unless_forced(publishing).await else {
            anyhow::bail!(
                "ended at once by a second signal, after {} published records: the {} from sequence {first} on may be published or not",
                counts.published,
                lines.len()
            );
        };
        let log_lines: Vec<LogLine<'_>> = (first..)
            .zip(&lines)
            .zip(&outcomes)
            .map(|((sequence, line), outcome)| log_line(sequence, &line.key, outcome))
            .collect();
        let Some(written) = shutdown.unless_forced(log.write_all(&log_lines)).await else {
            anyhow::bail!(
                "ended at once by a second signal, after {} published records: the log of --log does not tell what became of those from sequence {first} on",
                counts.published
            );
        };
        if written.is_err() {
            break;
        }
    }
    // Nothing is under way any more.
    let _ = shutdown.unless_forced(producer.close()).await;
    let seconds = started.elapsed().as_secs_f64();
    let Counts { published, failed, unknown, last_error } = counts;
    report_lost_lines(0);
    let mut summary = format!(
        "published {} in {seconds:.1} s; {failed} failed, of which {unknown} may be published all the same",
        pluralize(published, "record")
    );
    let interrupted = shutdown.is_requested && !reached_end && !source.is_exhausted();
    if interrupted {
        summary.push_str(match arguments.count {
            Some(_) => "; asked to end before the rest",
            None => "; asked to end before the lines that were read ahead",
        });
    }
    if let Some(error) = last_error {
        summary.push_str(&format!("\nthe last failure: {error}"));
    }
    print_line(&summary);
    if let Some(error) = log.error() {
        return Err(error.into());
    }
    Ok(if failed == 0 && !interrupted { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Somebody asked for the end before anything could be published.
fn interrupted_at_startup() -> ExitCode {
    print_line("asked to end before anything was published");
    ExitCode::FAILURE
}

/// What asks for the end: once, what is under way is finished; twice, nothing is waited for.
struct Shutdown {
    signals: Signals,
    log: Arc<DeliveryLog>,
    is_requested: bool,
}

impl Shutdown {
    async fn requested(&mut self) {
        self.signals.next().await;
        if !std::mem::replace(&mut self.is_requested, true) {
            tracing::info!("asked to end; finishes what is under way");
        }
        self.log.begin_shutdown();
    }

    /// What comes of it; `None`: somebody asked for the second time.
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

/// Publishes these, and counts what became of each.
async fn publish(
    producer: &Producer,
    lines: &[Input],
    first: u64,
    counts: &mut Counts,
) -> Vec<Result<Published, PublishError>> {
    let message = |(sequence, line): (u64, &Input)| {
        let message = Message::new(&line.key)
            .field("key", &line.key)
            .field("sequence", sequence.to_string())
            .field("sent_at", now_us().to_string());
        message.field(line.name, &line.value)
    };
    let messages: Vec<Message> = (first..).zip(lines).map(message).collect();
    let outcomes = producer.publish_batch(messages).await;
    for outcome in &outcomes {
        match outcome {
            Ok(_) => counts.published += 1,
            Err(error) => {
                counts.failed += 1;
                counts.unknown += u64::from(error.may_be_published());
                counts.last_error = Some(error.to_string());
            }
        }
    }
    outcomes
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
        id: published.map(|published| published.id.as_str()),
        error: error.map(ToString::to_string),
        may_be_published: error.map(PublishError::may_be_published),
    }
}

/// Longer than any run.
const FAR_FUTURE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How many records may go.
struct RateLimiter {
    started: Instant,
    rate: Option<f64>,
    done: u64,
}

impl RateLimiter {
    /// Waits until at least one may go; how many may now, at most `most`.
    async fn due(&self, max: u64) -> usize {
        let due = match self.rate {
            None => max,
            Some(rate) => {
                #[expect(clippy::cast_precision_loss, reason = "nobody counts so far")]
                let at = Duration::try_from_secs_f64(self.done as f64 / rate).unwrap_or(Duration::MAX);
                // Beyond all times: it never comes.
                let at = self.started.checked_add(at).unwrap_or_else(|| self.started + FAR_FUTURE);
                tokio::time::sleep_until(at).await;
                // No more at once than the most are ever due.
                let so_far = (self.started.elapsed().as_secs_f64() * rate).min(1e15);
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "it is small and positive"
                )]
                let so_far = so_far as u64;
                (so_far + 1).saturating_sub(self.done).clamp(1, max)
            }
        };
        usize::try_from(due).unwrap_or(usize::MAX)
    }
}

fn builder(arguments: &ProduceArguments) -> rsc_client::producer::ProducerBuilder {
    let connection = &arguments.connection;
    let mut builder = Producer::builder()
        .redis_settings(connection.redis("rsc-produce"))
        .stream(&arguments.stream)
        .group(&arguments.group)
        .publish_timeout(arguments.publish_timeout)
        .command_timeout(arguments.command_timeout);
    for url in &connection.coordinator.coordinators {
        builder = builder.coordinator(url);
    }
    if let Some(path) = &connection.coordinator.coordinator_ca_file {
        builder = builder.coordinator_ca_file(path);
    }
    if let Some(token) = &connection.coordinator.token {
        builder = builder.bearer_token(token);
    }
    if let Some(messages) = arguments.max_len {
        builder = builder.trim(Trim::max_len(messages));
    }
    if let Some(messages) = arguments.capacity {
        builder = builder.capacity(messages);
    }
    builder
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_people_write_them() {
        assert_eq!(rate("100/s"), Ok(100.0));
        assert_eq!(rate("0.5"), Ok(0.5));
        for wrong in ["0", "-1/s", "inf", "ten", "10/m", ""] {
            assert!(rate(wrong).is_err(), "{wrong}");
        }
    }
}
