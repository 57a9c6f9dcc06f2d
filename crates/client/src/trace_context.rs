//! Carries the W3C trace context from a publishing span to handler spans.
//!
//! This takes effect if the application uses the same version of `tracing-opentelemetry`.

#[cfg(not(feature = "opentelemetry"))]
pub(crate) use self::disabled::{current, link};
#[cfg(feature = "opentelemetry")]
pub(crate) use self::enabled::{current, link};

/// The values of the W3C `traceparent` and `tracestate` headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TraceContext {
    pub(crate) parent: String,
    pub(crate) state: Option<String>,
}

#[cfg(feature = "opentelemetry")]
mod enabled {
    use std::collections::HashMap;

    use opentelemetry::propagation::TextMapPropagator;
    use opentelemetry::trace::TraceContextExt;
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing::Span;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    use super::TraceContext;

    /// Returns the context of the current span, if it is part of a trace.
    pub(crate) fn current() -> Option<TraceContext> {
        let mut headers = HashMap::<String, String>::new();
        TraceContextPropagator::new().inject_context(&Span::current().context(), &mut headers);
        let parent = headers.remove("traceparent")?;
        Some(TraceContext { parent, state: headers.remove("tracestate").filter(|state| !state.is_empty()) })
    }

    /// Links `span` to the span that `parent` identifies. An invalid context is ignored.
    pub(crate) fn link(span: &Span, parent: &str, state: Option<&str>) {
        let headers = [("traceparent", parent), ("tracestate", state.unwrap_or_default())];
        let headers = HashMap::from(headers.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let remote =
            TraceContextPropagator::new().extract_with_context(&opentelemetry::Context::new(), &headers);
        span.add_link(remote.span().span_context().clone());
    }
}

#[cfg(not(feature = "opentelemetry"))]
mod disabled {
    pub(crate) fn current() -> Option<super::TraceContext> {
        None
    }

    pub(crate) fn link(_span: &tracing::Span, _parent: &str, _state: Option<&str>) {}
}
