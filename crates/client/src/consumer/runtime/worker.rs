//! A member's worker, which passes messages to the handler one at a time.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use rsc_redis::{CommandError, KeyHint, RedisClientError, WrongTypeError};

use super::callbacks::{DeadLetterSink, Interrupted, run_isolated};
use super::member::Member;
use super::shared::Shared;
use crate::consumer::context::Context;
use crate::consumer::lease::ShardLease;
use crate::consumer::message::{BoxError, Declined, DecodeError, Message};
use crate::consumer::metrics::{self, HandlerOutcome};
use crate::consumer::shard::claims;
use crate::consumer::shard::session::{Delivery, Disposition, ShardSession};

/// Handles messages until the member terminates.
pub(crate) async fn run(member: Arc<Member>) {
    loop {
        let next = member.sessions.lock().take();
        match next {
            Some((session, delivery)) => {
                member.is_busy.store(true, Ordering::Relaxed);
                let disposition = dispatch(&member.shared, &session, delivery).await;
                member.is_busy.store(false, Ordering::Relaxed);
                session.complete(disposition);
            }
            None if member.is_terminated() => return,
            None => member.wake_worker.notified().await,
        }
    }
}

/// Passes a message to the handler, or dead-letters it if it has reached the delivery limit.
async fn dispatch(shared: &Shared, session: &ShardSession, delivery: Delivery) -> Disposition {
    let message = |delivery_count| Message {
        lease: Arc::clone(&session.lease),
        id: delivery.id.clone(),
        fields: Arc::clone(&delivery.fields),
        delivery_count,
    };
    if let Some(sink) = &shared.dead_letters
        && session.context.options.max_deliveries.is_some_and(|max| delivery.count > max)
    {
        // Dead-lettering does not count as a delivery.
        return dead_letter(sink.clone(), session, message(delivery.count - 1)).await;
    }
    if delivery.is_uncounted
        && let Err(failure) = claims::count_delivery(session, &delivery).await
    {
        let (stream, error) = (session.key(), claims::describe_failure(session, failure));
        tracing::warn!(stream, id = delivery.id, %error, "failed to count delivery; message stays pending");
        return Disposition::Retry;
    }
    handle(shared, session, &delivery.id, message(delivery.count)).await
}

async fn handle(shared: &Shared, session: &ShardSession, id: &str, message: Message) -> Disposition {
    let (stream, deliveries) = (session.key(), message.delivery_count);
    let started = session.context.clock.now();
    let handler = Arc::clone(&shared.handler);
    let result = run_while_owned(&session.lease, async move { handler(message).await }).await;
    let elapsed = session.context.clock.now().saturating_sub(started);
    let outcome = match result {
        Ok(Ok(())) => HandlerOutcome::Done,
        Ok(Err(error)) if error.is::<Declined>() => {
            claims::undo_delivery(session, id, deliveries).await;
            tracing::debug!(stream, id, "handler declined; message stays pending");
            HandlerOutcome::Cancelled
        }
        Ok(Err(error)) => {
            tracing::warn!(
                stream,
                id,
                deliveries,
                error = error_chain(&error),
                "handler failed; message stays pending"
            );
            if error.is::<DecodeError>() { HandlerOutcome::Undecodable } else { HandlerOutcome::Failed }
        }
        Err(Interrupted::Panicked(panic)) => {
            tracing::error!(stream, id, deliveries, panic, "handler panicked; message stays pending");
            HandlerOutcome::Panicked
        }
        Err(reason) => {
            tracing::debug!(stream, id, %reason, "handler interrupted; message stays pending");
            HandlerOutcome::Cancelled
        }
    };
    metrics::handled(&session.context.group, outcome, elapsed);
    if matches!(outcome, HandlerOutcome::Done) { Disposition::Ack } else { Disposition::Retry }
}

async fn dead_letter(sink: DeadLetterSink, session: &ShardSession, message: Message) -> Disposition {
    let (stream, id, deliveries) = (session.key(), message.id.clone(), message.delivery_count);
    let context = Arc::clone(&session.context);
    let store = async move {
        match sink {
            DeadLetterSink::Hook(hook) => hook(message).await,
            DeadLetterSink::Stream(key) => append_dead_letter(&context, &key, &message).await,
        }
    };
    if let Err(error) = run_while_owned(&session.lease, store).await.unwrap_or_else(|error| Err(error.into()))
    {
        let error = error_chain(&error);
        tracing::error!(stream, id, error, "failed to store dead letter; message stays pending");
        return Disposition::Retry;
    }
    metrics::dead_letter(&session.context.group);
    tracing::warn!(stream, id, deliveries, "delivery limit reached; message dead-lettered");
    Disposition::Ack
}

async fn append_dead_letter(context: &Context, key: &str, message: &Message) -> Result<(), BoxError> {
    let mut command = redis::cmd("XADD");
    command.arg(key).arg("*").arg("rsc-stream").arg(message.stream_key());
    command.arg("rsc-id").arg(message.id()).arg("rsc-deliveries").arg(message.delivery_count());
    for (name, value) in message.fields() {
        command.arg(name).arg(value);
    }
    context.redis.command(key, &command).await.map_err(|failure| dead_letter_error(failure, key))?;
    Ok(())
}

/// Adds the key to the error, because Redis does not name it.
fn dead_letter_error(failure: CommandError, key: &str) -> RedisClientError {
    match failure {
        CommandError::Rejected(server_error) if server_error.code == "WRONGTYPE" => WrongTypeError {
            key: key.to_owned(),
            found: None,
            expected: "a stream for dead letters",
            hint: KeyHint::Rename,
        }
        .into(),
        failure => failure.with_key(key).into_error(),
    }
}

/// Runs application code, and cancels it if the shard is lost or its drain times out.
async fn run_while_owned<T: Send + 'static>(
    lease: &ShardLease,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, Interrupted> {
    let (mut future, mut cancelled) = (pin!(run_isolated(future)), pin!(lease.cancelled()));
    poll_fn(|cx| {
        // Check before every poll. After a process pause, a new owner may already be handling this
        // message while our heartbeat loop has not yet noticed that the lease expired.
        if !lease.is_valid() {
            return Poll::Ready(Err(Interrupted::Cancelled));
        }
        match future.as_mut().poll(cx) {
            Poll::Pending => cancelled.as_mut().poll(cx).map(|()| Err(Interrupted::Cancelled)),
            ready => ready,
        }
    })
    .await
}

/// Formats an application error with its sources, skipping those that it already includes.
fn error_chain(error: &BoxError) -> String {
    let mut text = error.to_string();
    for source in std::iter::successors(error.source(), |error| error.source()) {
        if !text.contains(&source.to_string()) {
            text = format!("{text}: {source}");
        }
    }
    text
}
