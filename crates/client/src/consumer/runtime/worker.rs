//! The one place where a member's records are handled, one after the other.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::callbacks::{AssertUnwind, Completion, run_detachable};
use super::member::Member;
use crate::consumer::message::{Declined, DecodeError, Message};
use crate::consumer::metrics;
use crate::consumer::metrics::HandlerOutcome;
use crate::consumer::options::{BoxError, error_chain};
use crate::consumer::shard::claims;
use crate::consumer::shard::session::{Delivery, Disposition, ShardSession};

/// Handles records until the member has ended.
pub(crate) async fn run(member: Arc<Member>) {
    loop {
        let taken = member.sessions().take();
        match taken {
            Some((session, delivery)) => {
                member.is_busy.store(true, Ordering::Relaxed);
                let disposition = handle(&session, delivery).await;
                member.is_busy.store(false, Ordering::Relaxed);
                session.complete(disposition);
            }
            None if member.is_terminated() => return,
            None => member.work.notified().await,
        }
    }
}

/// One record, through the handler or the dead-letter hook.
async fn handle(session: &Arc<ShardSession>, delivery: Delivery) -> Disposition {
    let core = &session.member.core;
    let exhausted = core.options.max_deliveries.is_some_and(|max| delivery.count > max);
    // To be put away is no delivery, however often it has to be tried.
    if delivery.is_uncounted
        && !exhausted
        && let Err(failure) = claims::count_delivery(session, &delivery).await
    {
        let (stream, id, error) = (&session.key, &delivery.id, claims::describe_failure(session, failure));
        tracing::warn!(stream, id, %error, "a delivery could not be counted; the record stays pending");
        return Disposition::Retry;
    }
    let message = Message {
        session: Arc::clone(session),
        id: delivery.id,
        fields: delivery.fields,
        delivery_count: if exhausted { delivery.count.saturating_sub(1) } else { delivery.count },
    };
    let (stream, id, deliveries) = (session.key.clone(), message.id.clone(), message.delivery_count);
    if exhausted {
        return match dead_letter(session, message).await {
            Ok(()) => {
                metrics::dead_letter(&core.group);
                tracing::warn!(stream, id, deliveries, "a record is dead: its handler failed too often");
                Disposition::Ack
            }
            Err(error) => {
                tracing::error!(stream, id, error, "a dead record could not be put away; it stays pending");
                Disposition::Retry
            }
        };
    }
    let started = core.clock.now();
    let handler = Arc::clone(&core.handler);
    let outcome = run_while_owned(session, AssertUnwind::new(async move { handler(message).await })).await;
    let elapsed = core.clock.now().saturating_sub(started);
    let (handled, disposition) = match outcome {
        Some(Completion::Finished(Ok(Ok(())))) => (HandlerOutcome::Done, Disposition::Ack),
        Some(Completion::Finished(Ok(Err(error)))) if error.is::<Declined>() => {
            claims::undo_delivery(session, &id, deliveries).await;
            tracing::debug!(stream, id, "a handler declined; the record stays pending");
            (HandlerOutcome::Cancelled, Disposition::Retry)
        }
        Some(Completion::Finished(Ok(Err(error)))) => {
            let kind =
                if error.is::<DecodeError>() { HandlerOutcome::Undecodable } else { HandlerOutcome::Failed };
            tracing::warn!(
                stream,
                id,
                deliveries,
                error = told(&error),
                "a handler failed; the record stays pending"
            );
            (kind, Disposition::Retry)
        }
        Some(Completion::Finished(Err(panic))) => {
            let panic = panic_message(&*panic);
            tracing::error!(stream, id, deliveries, panic, "a handler panicked; the record stays pending");
            (HandlerOutcome::Panicked, Disposition::Retry)
        }
        Some(Completion::Detached) => {
            tracing::debug!(stream, id, "a handler waits for the consumer's end; its record stays pending");
            (HandlerOutcome::Cancelled, Disposition::Retry)
        }
        None => (HandlerOutcome::Cancelled, Disposition::Retry),
    };
    metrics::handled(&core.group, handled, elapsed);
    disposition
}

/// Puts a record away that cannot be handled: the application's hook first, then the stream that it named.
async fn dead_letter(session: &Arc<ShardSession>, message: Message) -> Result<(), String> {
    let core = &session.member.core;
    let Some(hook) = core.callbacks.dead_letter.clone() else { return Ok(()) };
    match run_while_owned(session, AssertUnwind::new(async move { hook(message).await })).await {
        Some(Completion::Finished(Ok(Ok(())))) => Ok(()),
        Some(Completion::Finished(Ok(Err(error)))) => Err(told(&error)),
        Some(Completion::Finished(Err(panic))) => Err(format!("it panicked: {}", panic_message(&*panic))),
        Some(Completion::Detached) | None => Err("it was given up".to_owned()),
    }
}

/// Runs something of the application's for as long as the shard is ours; `None`: it was given up.
async fn run_while_owned<T, F>(session: &Arc<ShardSession>, future: F) -> Option<Completion<T>>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (mut future, mut cancelled) = (pin!(run_detachable(future)), pin!(session.cancelled()));
    poll_fn(|context| {
        // After a standstill of the process this may come before the control loop knows that the lease is over: another owner may
        // be at this very record, and not one step more of ours is to happen.
        if !session.holds_lease() {
            return Poll::Ready(None);
        }
        match future.as_mut().poll(context) {
            Poll::Ready(ended) => Poll::Ready(Some(ended)),
            Poll::Pending => cancelled.as_mut().poll(context).map(|()| None),
        }
    })
    .await
}

fn told(error: &BoxError) -> String {
    error_chain(&**error)
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without words")
}
