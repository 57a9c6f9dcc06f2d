//! Workers, which pass received messages to the application's handler.

use std::sync::Arc;

use tracing::{Instrument, Span};

use super::callbacks::run_while_owned;
use super::delivery::{Delivery, receive};
use super::member::Member;
use crate::consumer::message::{Handler, Message};
use crate::consumer::schedule::BatchLimits;
use crate::trace_context;

/// Handles one message at a time until the consumer stops.
pub(crate) async fn run(member: Arc<Member>, handler: Handler<Message>) {
    let timeout = member.context.options.handler_timeout;
    while let Some(deliveries) = receive(&member.dispatcher, BatchLimits { messages: 1, per_key: 1 }).await {
        let Some(delivery) = deliveries.first() else { continue };
        let span = tracing::info_span!("process", stream = delivery.stream_key(), id = delivery.id());
        link(&span, delivery);
        let handler = Arc::clone(&handler);
        let message = Message::clone(delivery);
        let handling = async move { handler(message).await }.instrument(span);
        let result = run_while_owned(&[delivery.own_lease()], timeout, handling).await;
        Delivery::settle_batch(deliveries, result);
    }
}

/// Handles one batch of up to `max` messages at a time until the consumer stops.
pub(crate) async fn run_batches(member: Arc<Member>, max: usize, handler: Handler<Vec<Message>>) {
    let timeout = member.context.options.handler_timeout;
    while let Some(deliveries) =
        receive(&member.dispatcher, BatchLimits { messages: max, per_key: max }).await
    {
        let span = tracing::info_span!("process", messages = deliveries.len());
        deliveries.iter().for_each(|delivery| link(&span, delivery));
        // A call's messages in one shard are retained and lost together, so the first stands for all.
        let by_shard = deliveries.chunk_by(|first, second| Arc::ptr_eq(&first.lease, &second.lease));
        let leases: Vec<_> = by_shard.map(|same_shard| same_shard[0].own_lease()).collect();
        let messages = deliveries.iter().map(|delivery| Message::clone(delivery)).collect();
        let handler = Arc::clone(&handler);
        let handling = async move { handler(messages).await }.instrument(span);
        let result = run_while_owned(&leases, timeout, handling).await;
        Delivery::settle_batch(deliveries, result);
    }
}

fn link(span: &Span, message: &Message) {
    if let Some(traceparent) = message.traceparent() {
        trace_context::link(span, traceparent, message.tracestate());
    }
}
