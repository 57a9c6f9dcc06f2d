//! Traces over OTLP (`telemetry.otlp-endpoint`): a request, the turn it waited for, and what that asked of Redis.
//!
//! Spans have the target [`TARGET`] and the level `TRACE`, so that they neither change the lines of the log nor cost
//! anything while nobody collects them.

use std::time::Duration;

use actix_web::http::header::HeaderMap;
use anyhow::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The target of every span that is sent.
pub(crate) const TARGET: &str = rsc_actors::TRACE_TARGET;
/// How long one batch may take to be delivered.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the end of the process waits for the last one.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// What sends traces; dropped, it sends the last ones.
pub(crate) struct TraceExporter(Option<SdkTracerProvider>);

impl TraceExporter {
    /// Nobody collects them.
    pub(crate) fn disabled() -> Self {
        TraceExporter(None)
    }

    /// Sends to the collector at `endpoint`, from a thread of its own. Not to be called where futures run.
    ///
    /// # Errors
    /// When the address cannot be used. That nobody answers there is none: it is tried again, and said on the log.
    pub(crate) fn start(endpoint: &str) -> anyhow::Result<(Self, SdkTracer)> {
        rsc_client::install_crypto_provider();
        let client = reqwest::blocking::Client::builder()
            .timeout(EXPORT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .context("telemetry.otlp-endpoint: no client for it can be built")?;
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
        Ok((TraceExporter(Some(provider)), tracer))
    }
}

impl Drop for TraceExporter {
    fn drop(&mut self) {
        if let Some(provider) = &self.0
            && let Err(error) = provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT)
        {
            tracing::warn!(%error, "the last traces were not delivered (telemetry.otlp-endpoint)");
        }
    }
}

/// Where traces go: an address without a path is that of a collector, as `OTEL_EXPORTER_OTLP_ENDPOINT` means it.
fn traces_url(endpoint: &str) -> String {
    match url::Url::parse(endpoint) {
        Ok(url) if url.path() == "/" && url.query().is_none() => {
            format!("{}/v1/traces", endpoint.trim_end_matches('/'))
        }
        _ => endpoint.to_owned(),
    }
}

/// The span of a request, a child of the caller's (`traceparent`) if there is one.
pub(crate) fn request_span(method: &str, request_id: &str, headers: &HeaderMap) -> Span {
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
        let parent = TraceContextPropagator::new().extract(&Headers(headers));
        // Fails for a span that has begun; this one has not.
        let _set = span.set_parent(parent);
    }
    span
}

/// What a request came to.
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
    // Recorded as a field it would come too late.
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

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).and_then(|value| value.to_str().ok())
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(actix_web::http::header::HeaderName::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_is_told_by_its_address_alone() {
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
