//! Workers, which pass calls to the application's handler.

use std::pin::pin;
use std::sync::Arc;

use tracing::{Instrument, Span};

use super::call::{self, CallControl};
use super::callbacks::{run_isolated, run_until_cancelled};
use super::driver::Driver;
use super::member::Member;
use crate::consumer::message::{Handler, Message};
use crate::trace_context;

/// Handles one message at a time until the consumer stops.
pub(crate) async fn run(driver: Arc<Driver>, handler: Handler<Message>) {
    while let Some(call) = call::receive(&driver, 1).await {
        let Some(message) = call.messages().next().cloned() else { continue };
        let span = span_of(&message);
        let handler = Arc::clone(&handler);
        let handling = async move { handler(message).await }.instrument(span);
        let result = run_until_cancelled(&driver, &call, handling).await;
        call.end(result);
    }
}

/// Handles one batch of up to `max` messages at a time until the consumer stops.
pub(crate) async fn run_batches(driver: Arc<Driver>, max: usize, handler: Handler<Vec<Message>>) {
    while let Some(call) = call::receive(&driver, max).await {
        let messages: Vec<Message> = call.messages().cloned().collect();
        let span = span_of_batch(&messages);
        let handler = Arc::clone(&handler);
        let handling = async move { handler(messages).await }.instrument(span);
        let result = run_until_cancelled(&driver, &call, handling).await;
        call.end(result);
    }
}

/// Starts a worker like [`run_batches`] that never drops its handler's future.
///
/// If the core replaces the handler, the worker starts another one, and ends with its call.
pub(crate) fn spawn_unstoppable(
    member: Arc<Member>,
    max: usize,
    handler: Handler<(Vec<Message>, CallControl)>,
) {
    tokio::spawn(Arc::clone(&member).supervise("worker", async move {
        while let Some(call) = call::receive(&member.driver, max).await {
            let messages: Vec<Message> = call.messages().cloned().collect();
            let span = match messages.as_slice() {
                [] => continue,
                [message] => span_of(message),
                batch => span_of_batch(batch),
            };
            let control = call.control().clone();
            let own_handler = Arc::clone(&handler);
            let handling = async move { own_handler((messages, control)).await }.instrument(span);
            let mut handling = pin!(run_isolated(Arc::clone(&member.driver), handling));
            let mut is_replaced = false;
            let result = tokio::select! {
                biased;
                result = &mut handling => result,
                () = call.control().replaced() => {
                    is_replaced = true;
                    spawn_unstoppable(Arc::clone(&member), max, Arc::clone(&handler));
                    handling.await
                }
            };
            call.end(result.unwrap_or_else(|interrupted| Err(interrupted.into())));
            if is_replaced {
                return;
            }
        }
    }));
}

fn span_of(message: &Message) -> Span {
    let span = tracing::info_span!("process", stream = message.stream_key(), id = message.entry_id());
    link(&span, message);
    span
}

fn span_of_batch(messages: &[Message]) -> Span {
    let span = tracing::info_span!("process", messages = messages.len());
    messages.iter().for_each(|message| link(&span, message));
    span
}

fn link(span: &Span, message: &Message) {
    // Searching the envelope is the handler thread's first access to that memory, which makes it slow.
    if span.is_disabled() {
        return;
    }
    if let Some(traceparent) = message.traceparent() {
        trace_context::link(span, traceparent, message.tracestate());
    }
}
