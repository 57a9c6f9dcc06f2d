//! Logs on standard error.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{FilterExt, LevelFilter, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt};

use super::escape::escaped;
use super::log_writer::{self, JsonLines, LogWriter};

/// See [`keep_only_warnings`].
static KEEPS_ONLY_WARNINGS: AtomicBool = AtomicBool::new(false);

/// How log lines are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts logging to standard error.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub fn init_logging(format: LogFormat, filter: &str) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(filter).context("invalid log filter")?;
    // The consumer opens a span for every message, whose fields would be formatted but never printed.
    let events = filter_fn(|metadata| {
        let is_dropped =
            KEEPS_ONLY_WARNINGS.load(Ordering::Relaxed) && *metadata.level() > tracing::Level::WARN;
        !metadata.is_span() && !is_dropped
    });
    let lines = log_layer(format, &filter)?.with_filter(events.and(filter));
    tracing_subscriber::registry().with(lines).try_init().context("failed to initialize logging")
}

/// Limits the log of [`init_logging`] to warnings and errors from now on.
pub fn keep_only_warnings() {
    KEEPS_ONLY_WARNINGS.store(true, Ordering::Relaxed);
    // The result of the filter is cached for each place that logs.
    tracing::callsite::rebuild_interest_cache();
}

/// Starts the log writer, and returns a layer that writes each event to it as one line.
///
/// A line of text names its module only if `filter` enables debugging. JSON always has it, as
/// `target`. The caller applies the filter.
///
/// # Errors
/// Fails if the log writer is already running.
pub fn log_layer(
    format: LogFormat,
    filter: &EnvFilter,
) -> anyhow::Result<Box<dyn Layer<Registry> + Send + Sync>> {
    let writer = LogWriter::start()?;
    // Internal errors would be printed to standard error, which panics if it is closed.
    let lines = fmt::layer().log_internal_errors(false);
    Ok(match format {
        LogFormat::Text => lines
            .with_target(filter.max_level_hint().is_some_and(|level| level >= LevelFilter::DEBUG))
            .fmt_fields(EscapedFields)
            .with_writer(move || writer.clone())
            .with_ansi(std::io::stderr().is_terminal())
            .boxed(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_writer(move || JsonLines(writer.clone())).boxed()
        }
    })
}

/// Formats the fields of a text log with control characters escaped, so that a value can neither
/// forge a line nor control the terminal.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escaped(&text))
    }
}

/// Warns about lines lost since the total was `reported`, and returns the new total.
pub fn report_lost_lines(reported: u64) -> u64 {
    let lost = log_writer::lost();
    if lost > reported {
        tracing::warn!(
            lost = lost - reported,
            "log lines were lost: standard error is blocked or not writable"
        );
    }
    lost
}

/// Validates a log filter given on the command line.
///
/// # Errors
/// Returns a message for clap if the filter is invalid.
pub fn parse_filter(text: &str) -> Result<String, String> {
    let read = EnvFilter::try_new(text);
    read.map(|_| text.to_owned())
        .map_err(|error| format!("{error}; expected a filter such as info or rsc_client=debug,info"))
}
