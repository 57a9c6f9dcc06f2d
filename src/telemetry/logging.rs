//! Log lines on standard error, and what is besides told of the process: its traces.

use std::io::IsTerminal;

use anyhow::Context;
use opentelemetry_sdk::trace::SdkTracer;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt};

use crate::config::{LogFormat, TelemetryConfig};
use crate::telemetry::log_writer;
use crate::telemetry::log_writer::LogWriter;
use crate::telemetry::traces;
use crate::telemetry::traces::TraceExporter;

/// The target of the audit trail's lines.
const AUDIT_TARGET: &str = "rsc::audit";

/// Starts writing log lines to standard error, in the configured format and through the configured filter.
///
/// # Errors
/// When the filter cannot be read (a checked configuration has none such) or logging has been started.
pub(crate) fn init_logging(telemetry: &TelemetryConfig) -> anyhow::Result<()> {
    start(telemetry, None)
}

/// The same, and sends traces where that is configured, until what is returned is dropped. Not to be called where futures run.
///
/// # Errors
/// As [`init_logging`]; when the address of the collector cannot be used.
pub(crate) fn init_logging_and_traces(telemetry: &TelemetryConfig) -> anyhow::Result<TraceExporter> {
    match &telemetry.otlp_endpoint {
        None => start(telemetry, None).map(|()| TraceExporter::disabled()),
        Some(endpoint) => {
            let (traces, tracer) = TraceExporter::start(endpoint)?;
            start(telemetry, Some(tracer)).map(|()| traces)
        }
    }
}

fn start(telemetry: &TelemetryConfig, tracer: Option<SdkTracer>) -> anyhow::Result<()> {
    let mut filter = EnvFilter::try_new(&telemetry.log_filter).context("telemetry.log-filter")?;
    // The audit trail is on the log whatever else is; who wants it elsewhere names it.
    if !telemetry.log_filter.contains(AUDIT_TARGET) {
        filter = filter.add_directive(
            format!("{AUDIT_TARGET}=info").parse().context("the directive of the audit trail")?,
        );
    }
    let spans = tracer.map(|tracer| {
        tracing_opentelemetry::layer()
            .with_tracer(tracer)
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(Targets::new().with_target(traces::TARGET, Level::TRACE))
    });
    // A standard error that cannot be written must not end the process: without this the failure is told there, too.
    let lines = fmt::layer().with_writer(LogWriter::start()?).log_internal_errors(false);
    let lines = match telemetry.log_format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).with_filter(filter).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_filter(filter).boxed(),
    };
    let started = tracing_subscriber::registry().with(lines).with(spans).try_init();
    started.map_err(|error| anyhow::anyhow!("logging cannot be started: {error}"))
}

/// Says how many lines were lost, when it is more than `known`, and returns it.
pub(crate) fn report_lost_lines(reported: u64) -> u64 {
    let lost = log_writer::lost();
    if lost > reported {
        tracing::warn!(
            lost = lost - reported,
            "log lines were lost: standard error was not read, or could not be written"
        );
    }
    lost
}

/// Reads a filter from the command line.
///
/// # Errors
/// When it is none.
pub(crate) fn parse_filter(text: &str) -> Result<String, String> {
    let read = EnvFilter::try_new(text);
    read.map(|_| text.to_owned()).map_err(|error| format!("{error}; write info, or rsc_client=debug,info"))
}
