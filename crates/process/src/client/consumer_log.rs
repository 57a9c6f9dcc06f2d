//! The lines of `--log` and the final summary of `rsc consume` and `rsc sidecar`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::Args;
use rsc_client::consumer::{BoxError, ConsumerBuilder, Declined, Message, Shard, StopReport};
use rsc_protocol::{FencingToken, pluralize};
use serde::Serialize;

use super::delivery_log::{DeliveryLog, Key, LogError, now_us};
use super::status::MONITORING;
use crate::args::UsageError;
use crate::log_writer::print_line;
use crate::logging::{LogFormat, report_lost_lines};

/// The exit code when shards were abandoned or their release was not confirmed.
const EXIT_UNCLEAN: u8 = 3;

/// The flags for a consumer's logs.
#[derive(Args, Clone, Debug)]
pub struct LogArguments {
    /// Append deliveries, assignments and revocations to this file as JSON lines; - is standard
    /// output. The messages' values are left out, and keys that are not UTF-8 appear as keyBase64
    #[arg(long, value_name = "FILE", help_heading = MONITORING)]
    pub log: Option<PathBuf>,
    /// Filter for logs on standard error, such as info or rsc_client=debug
    #[arg(long, value_name = "FILTER", default_value = "info,actix_server=warn", value_parser = crate::logging::parse_filter, help_heading = MONITORING)]
    pub log_filter: String,
    /// Format of the logs on standard error
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text, help_heading = MONITORING)]
    pub log_format: LogFormat,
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
            id: Some(message.entry_id()),
            deliveries: Some(message.delivery_count()),
            key: message.field("key").or(message.key()).map(Key::new),
            sequence: message.text("sequence").ok().and_then(|text| text.parse().ok()),
        }
    }
}

/// Records what the consumers of a process do.
pub struct ConsumerLog {
    /// The format of the logs on standard error, to which the summary goes.
    format: LogFormat,
    output: DeliveryLog,
    handled: AtomicU64,
}

impl ConsumerLog {
    /// Opens the output of `--log`. For a FIFO, that waits until it has a reader.
    pub async fn open(arguments: &LogArguments) -> Result<Self, UsageError> {
        let output = DeliveryLog::open(arguments.log.as_deref()).await?;
        Ok(ConsumerLog { format: arguments.log_format, output, handled: AtomicU64::new(0) })
    }

    /// Logs each assignment, revocation and loss of a shard.
    pub fn add_callbacks(self: &Arc<Self>, builder: ConsumerBuilder) -> ConsumerBuilder {
        let log_event = |event: &'static str| {
            let log = Arc::clone(self);
            move |shard: Shard| {
                let log = Arc::clone(&log);
                async move {
                    // The command observes the error through `failed`.
                    let _ = log.output.write(&LogLine::for_shard(event, &shard)).await;
                }
            }
        };
        builder.on_assigned(log_event("assigned")).on_revoked(log_event("revoked")).on_lost(log_event("lost"))
    }

    /// Logs the delivery of `message`, runs `work`, and logs its outcome.
    pub async fn handle(
        &self,
        message: &Message,
        work: impl Future<Output = Result<(), BoxError>>,
    ) -> Result<(), BoxError> {
        self.log_event("delivered", message).await?;
        let result = work.await;
        let event = match &result {
            Ok(()) => "handled",
            Err(error) if error.is::<Declined>() => "declined",
            Err(_) => "failed",
        };
        self.log_event(event, message).await?;
        result?;
        self.handled.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn log_event(&self, event: &'static str, message: &Message) -> Result<(), LogError> {
        if !self.output.is_enabled() {
            return Ok(());
        }
        self.output.write(&LogLine::for_message(event, message)).await
    }

    /// Returns the number of messages that have been handled.
    pub fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    /// Waits until a write fails. [`Self::summarize`] returns the error.
    pub async fn failed(&self) {
        self.output.failed().await;
    }

    /// Makes a write fail if its reader stalls.
    pub fn begin_shutdown(&self) {
        self.output.begin_shutdown();
    }

    /// Prints the summary of the stopped consumers, and returns the exit code.
    pub fn summarize(&self, reports: &[StopReport]) -> Result<ExitCode, LogError> {
        report_lost_lines(0);
        let handled = pluralize(self.handled(), "message");
        let drained: usize = reports.iter().map(|report| report.drained.len()).sum();
        let released = pluralize(drained as u64, "shard");
        let abandoned: usize = reports.iter().map(|report| report.abandoned.len()).sum();
        let is_unconfirmed = reports.iter().any(|report| report.unconfirmed);
        let mut summary = format!("handled {handled}; released {released}, abandoned {abandoned}");
        if is_unconfirmed {
            summary.push_str(
                "; release not confirmed by the coordinator, so shards are reassigned when this consumer times out",
            );
        }
        match self.format {
            LogFormat::Text => print_line(&summary),
            LogFormat::Json => tracing::info!(summary, "stopped"),
        }
        if let Some(error) = self.output.error() {
            return Err(error);
        }
        Ok(if abandoned == 0 && !is_unconfirmed { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNCLEAN) })
    }
}
