//! Handler spans link to the span that published their message.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use opentelemetry::trace::{SpanContext, TraceContextExt, TracerProvider};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use rsc_client::producer::{Message, Producer, PublishError};
use rsc_testkit::wait_until;
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::layer::SubscriberExt;

use crate::support::{consumer_builder, recording_handler, setup};

/// Collects the links of each handler span.
#[derive(Clone, Debug, Default)]
struct Links(Arc<Mutex<Vec<Vec<SpanContext>>>>);

impl SpanExporter for Links {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        let links = |span: &SpanData| span.links.iter().map(|link| link.span_context.clone()).collect();
        self.0.lock().unwrap().extend(spans.iter().filter(|span| span.name == "process").map(links));
        Ok(())
    }
}

#[tokio::test]
async fn handler_span_links_to_publishing_span() {
    let links = Links::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(links.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let (redis, daemon, _stream, log) = setup(1).await;
    let producer = Producer::builder()
        .coordinator(daemon.url())
        .redis(redis.url())
        .stream("orders")
        .start()
        .await
        .unwrap();
    let span = tracing::info_span!("checkout");
    let published = span.context().span().span_context().clone();
    producer.publish_fields("a", [("number", "0")]).instrument(span).await.unwrap();
    let invalid = Message::new("a").field("number", "1").trace_context("nonsense", None);
    producer.publish_batch(vec![invalid]).await.remove(0).unwrap();
    let forged = producer.publish_fields("a", [("rsc-key", "b")]).await;
    assert_matches!(forged, Err(PublishError::ReservedField { .. }));

    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    wait_until("both spans end", async || links.0.lock().unwrap().len() == 2).await;
    let ids = |context: &SpanContext| (context.trace_id(), context.span_id());
    let links: Vec<Vec<_>> =
        links.0.lock().unwrap().iter().map(|links| links.iter().map(ids).collect()).collect();
    assert_eq!(links, [vec![ids(&published)], vec![]]);
}
