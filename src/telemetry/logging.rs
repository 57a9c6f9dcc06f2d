//! Installs the `tracing` subscriber for logs and traces.

use anyhow::Context;
use opentelemetry_sdk::trace::SdkTracer;
use rsc_process::logging::log_layer;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::config::TelemetryConfig;
use crate::telemetry::traces::{self, TraceExporter};

/// The `tracing` target of audit entries.
pub(crate) const AUDIT_TARGET: &str = "rsc::audit";

/// Starts logging to standard error.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub(crate) fn init_logging(telemetry: &TelemetryConfig) -> anyhow::Result<()> {
    start(telemetry, None)
}

/// Starts logging and, if configured, exports traces until the returned value is dropped.
///
/// Must be called outside an async runtime.
///
/// # Errors
/// Fails like [`init_logging`], or if the collector URL is invalid.
pub(crate) fn init_logging_and_traces(telemetry: &TelemetryConfig) -> anyhow::Result<Option<TraceExporter>> {
    let started = telemetry.otlp_endpoint.as_deref().map(TraceExporter::start).transpose()?;
    let (exporter, tracer) = started.unzip();
    start(telemetry, tracer)?;
    Ok(exporter)
}

fn start(telemetry: &TelemetryConfig, tracer: Option<SdkTracer>) -> anyhow::Result<()> {
    let mut filter = EnvFilter::try_new(&telemetry.log_filter).context("telemetry.log-filter")?;
    // Audit entries are logged at any level unless the filter names their target.
    if !telemetry.log_filter.contains(AUDIT_TARGET) {
        filter = filter
            .add_directive(format!("{AUDIT_TARGET}=info").parse().context("invalid audit log directive")?);
    }
    let spans = tracer.map(|tracer| {
        tracing_opentelemetry::layer()
            .with_tracer(tracer)
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(Targets::new().with_target(traces::TARGET, Level::TRACE))
    });
    let lines = log_layer(telemetry.log_format, &filter)?.with_filter(filter);
    let started = tracing_subscriber::registry().with(lines).with(spans).try_init();
    started.context("failed to initialize logging")
}
