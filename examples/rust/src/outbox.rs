//! Stores events for `rsc relay` to publish, and lets handlers recognize their repeats.

use std::collections::HashMap;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use rsc_client::consumer::{BoxError, Message};
use serde::Serialize;
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Write or lock the key's own row first, so that its events stay in order.
pub async fn add(
    db: &Transaction<'_>,
    stream: &str,
    key: &str,
    event: &impl Serialize,
) -> Result<(), BoxError> {
    // An event that cannot be encoded fails this transaction, and never reaches the relay.
    let data = serde_json::to_string(event)?;
    let headers = serde_json::to_string(&trace_headers())?;
    let insert = "
        INSERT INTO outbox (event_id, stream, event_key, data, headers)
        VALUES (gen_random_uuid(), $1, $2, $3, $4::jsonb)";
    db.execute_typed(
        insert,
        &[(&stream, Type::TEXT), (&key, Type::TEXT), (&data, Type::TEXT), (&headers, Type::TEXT)],
    )
    .await?;
    Ok(())
}

/// Returns the current trace, if there is one, for the handler's span to link to.
fn trace_headers() -> HashMap<String, String> {
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&Span::current().context(), &mut headers);
    headers
}

/// Returns false for a repeat. Call it in the transaction of the handler's work.
pub async fn mark_handled(
    db: &Transaction<'_>,
    stream: &str,
    group: &str,
    message: &Message,
) -> Result<bool, BoxError> {
    let insert = "
        INSERT INTO handled_events (stream, group_name, event_id) VALUES ($1, $2, $3::uuid)
        ON CONFLICT DO NOTHING";
    let id = message.text("event_id")?;
    let inserted =
        db.execute_typed(insert, &[(&stream, Type::TEXT), (&group, Type::TEXT), (&id, Type::TEXT)]).await?;
    Ok(inserted == 1)
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{TraceContextExt, TracerProvider};
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn headers_have_the_current_trace() {
        let provider = SdkTracerProvider::builder().build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("billing"));
        let _subscriber = tracing_subscriber::registry().with(layer).set_default();
        assert_eq!(trace_headers(), HashMap::new());

        let request = tracing::info_span!("request").entered();
        let trace_id = request.context().span().span_context().trace_id();
        assert!(trace_headers()["traceparent"].starts_with(&format!("00-{trace_id}-")));
    }
}
