//! Exports request, transaction and Redis spans over OTLP (`telemetry.otlp-endpoint`).
//!
//! Spans use the target [`TARGET`] at level `TRACE`, so they do not appear in log lines and are
//! disabled when no exporter is configured.
//!
//! Only a request starts a trace. Transactions and Redis commands have a span only within one, so an idle
//! deployment exports nothing.

use std::time::Duration;

use actix_web::http::header::HeaderMap;
use anyhow::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use rsc_process::trace_headers::TraceHeaders;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The target of all exported spans.
pub(crate) const TARGET: &str = rsc_coordinator::TRACE_TARGET;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the exporter running, and flushes it when dropped.
pub(crate) struct TraceExporter(SdkTracerProvider);

impl TraceExporter {
    /// Starts exporting on a background thread. Must be called outside an async runtime.
    ///
    /// # Errors
    /// Fails if `endpoint` is invalid. An unreachable collector is only logged.
    pub(crate) fn start(endpoint: &str) -> anyhow::Result<(Self, SdkTracer)> {
        rsc_client::install_crypto_provider();
        let client = reqwest::blocking::Client::builder()
            .timeout(EXPORT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .context("telemetry.otlp-endpoint: failed to build the HTTP client")?;
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(client)
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(traces_url(endpoint))
            .with_timeout(EXPORT_TIMEOUT)
            .build()
            .with_context(|| format!("telemetry.otlp-endpoint: traces cannot be sent to {endpoint}"))?;
        let resource = Resource::builder()
            .with_service_name("redis-stream-coordinator")
            .with_attribute(opentelemetry::KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .build();
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
        let tracer = provider.tracer("rsc");
        Ok((TraceExporter(provider), tracer))
    }
}

impl Drop for TraceExporter {
    fn drop(&mut self) {
        if let Err(error) = self.0.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::warn!(%error, "failed to flush traces");
        }
    }
}

/// Appends `/v1/traces` to a URL without a path, as for `OTEL_EXPORTER_OTLP_ENDPOINT`.
fn traces_url(endpoint: &str) -> String {
    match url::Url::parse(endpoint) {
        Ok(url) if url.path() == "/" && url.query().is_none() => {
            format!("{}/v1/traces", endpoint.trim_end_matches('/'))
        }
        _ => endpoint.to_owned(),
    }
}

/// Creates a request's span, continuing the trace in `traceparent` if present.
///
/// A periodic request has no span unless it continues a trace.
pub(crate) fn request_span(method: &str, path: &str, request_id: &str, headers: &HeaderMap) -> Span {
    let parent = TraceContextPropagator::new().extract(&Headers(TraceHeaders::read(headers)));
    if is_periodic(path) && !parent.span().span_context().is_valid() {
        return Span::none();
    }
    let span = tracing::trace_span!(
        target: TARGET,
        "request",
        otel.kind = "server",
        otel.status_code = tracing::field::Empty,
        http.request.method = method,
        http.route = tracing::field::Empty,
        http.response.status_code = tracing::field::Empty,
        error.type = tracing::field::Empty,
        request_id,
    );
    if !span.is_disabled() {
        // Fails only if the span has already been entered.
        let _set = span.set_parent(parent);
    }
    span
}

/// Returns whether clients, probes or scrapers request `path` on a timer.
fn is_periodic(path: &str) -> bool {
    // A span must exist before the request is routed, so the route is not known yet.
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    matches!(
        segments[..],
        ["livez" | "readyz" | "metrics"]
            | ["coord", "v1", "streams", _, "producer-routing"]
            | ["coord", "v1", "streams", _, "groups", _, "producer-routing"]
            | ["coord", "v1", "streams", _, "groups", _, "members", _, "heartbeat" | "will"]
    )
}

/// Adds the route and the outcome to a request's span.
pub(crate) fn record_response(
    span: &Span,
    method: &str,
    route: &'static str,
    status: u16,
    error: Option<&str>,
) {
    if span.is_disabled() {
        return;
    }
    // Recording `otel.name` has no effect once the span has started.
    span.context().span().update_name(format!("{method} {route}"));
    span.record("http.route", route);
    span.record("http.response.status_code", status);
    if let Some(error) = error {
        span.record("error.type", error);
    }
    if status >= 500 {
        span.record("otel.status_code", "ERROR");
    }
}

struct Headers<'a>(Option<TraceHeaders<'a>>);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let headers = self.0.as_ref()?;
        match key {
            "traceparent" => Some(headers.parent),
            "tracestate" => Some(&headers.state),
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_default_traces_path() {
        for (endpoint, expected) in [
            ("http://h:4318", "http://h:4318/v1/traces"),
            ("https://h/", "https://h/v1/traces"),
            ("http://h:4318/v1/traces", "http://h:4318/v1/traces"),
            ("http://h/api/v1/otlp/traces?x=1", "http://h/api/v1/otlp/traces?x=1"),
        ] {
            assert_eq!(traces_url(endpoint), expected);
        }
    }
}
