//! The pull API: delivers messages, then acknowledges, retries or dead-letters them.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use futures_util::future::join_all;
use thiserror::Error;

use super::attempt::{Attempt, REQUEUE_DELAY};
use super::callbacks::error_chain;
use super::dead_letter;
use crate::consumer::failure_log::{self, Event, Line};
use crate::consumer::message::{BoxError, Declined, Message, Permanent};
use crate::consumer::schedule::{BatchLimits, Disposition, StoredCount};
use crate::consumer::shard::dispatcher::{Dispatched, Dispatcher};
use crate::consumer::shard::records::Record;
use crate::consumer::shard::session::ShardSession;
use crate::consumer::shard::{acks, claims};

/// A received message, which dereferences to [`Message`].
///
/// Call [`ack`](Self::ack), [`fail`](Self::fail) or [`release`](Self::release). Until then, later
/// messages with the same key wait, and so does a handoff of the shard, for at most
/// [`handoff_wait`](crate::consumer::ConsumerBuilder::handoff_wait). Dropping a delivery counts as a failure.
#[must_use = "dropping a delivery counts as a failure"]
pub struct Delivery {
    message: Message,
    /// `None` once the delivery is settled.
    attempt: Option<Attempt>,
}

/// The consumer lost the shard before the message was acknowledged, so it is delivered again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("message {id} was not acknowledged: the consumer no longer owns {stream_key}")]
#[non_exhaustive]
pub struct ShardLost {
    /// The shard's stream key.
    pub stream_key: String,
    /// The message ID.
    pub id: String,
}

/// Waits for messages whose attempt is recorded in Redis. Returns `None` once the consumer stops.
///
/// Cancel-safe, because an [`Attempt`] that is dropped returns its message uncounted.
pub(crate) async fn receive(
    dispatcher: &Dispatcher<ShardSession>,
    limits: BatchLimits,
) -> Option<Vec<Delivery>> {
    loop {
        // A receiver that always finds work must not monopolize its thread.
        tokio::task::coop::consume_budget().await;
        let Dispatched { call, messages } = dispatcher.next(limits).await?;
        let mut attempts: Vec<Attempt> =
            messages.into_iter().map(|(session, taken)| Attempt::new(session, taken, call)).collect();
        attempts.extract_if(.., |attempt| attempt.taken.slot.is_final()).for_each(dead_letter::spawn);
        if let Some(unrecorded) = attempts.iter().find(|attempt| attempt.is_unrecorded()) {
            // The task outlives a receiver that is cancelled, so the next one need not wait for Redis.
            // Otherwise a receiver that never waits would never get these messages.
            let background = unrecorded.session.context.background.clone();
            attempts = background.spawn(record(attempts)).await.unwrap_or_default();
        }
        if let Some(first) = attempts.first_mut() {
            first.leads_batch = true;
        }
        if !attempts.is_empty() {
            return Some(attempts.into_iter().map(Delivery::new).collect());
        }
    }
}

/// Stores the attempts in Redis, so that they count even if they crash the process.
///
/// Puts back the messages of a shard for which that fails.
async fn record(attempts: Vec<Attempt>) -> Vec<Attempt> {
    let mut by_shard: Vec<Vec<Attempt>> = Vec::new();
    for attempt in attempts {
        match by_shard.last_mut() {
            Some(shard) if Arc::ptr_eq(&shard[0].session, &attempt.session) => shard.push(attempt),
            _ => by_shard.push(vec![attempt]),
        }
    }
    let recorded = by_shard.into_iter().map(async |mut attempts| {
        let session = Arc::clone(&attempts[0].session);
        let mut records = Vec::new();
        for attempt in attempts.iter_mut().filter(|attempt| attempt.is_unrecorded()) {
            attempt.prepare_suspect().await;
            let slot = &mut attempt.taken.slot;
            slot.stored_count = StoredCount::Unknown;
            records.push((slot.entry.position, Record::running(&slot.attempts)));
        }
        if let Err(failure) = claims::store_records(&session, records.into_iter()).await {
            session.context.redis_activity.record_failure();
            let error = claims::describe_failure(&session, failure);
            log!(
                debug,
                session.context.group,
                shard = session.key(),
                error,
                "failed to count delivery; retrying"
            );
            attempts.drain(..).for_each(|attempt| attempt.settle(Disposition::Retry(REQUEUE_DELAY)));
        }
        for attempt in &mut attempts {
            attempt.taken.slot.stored_count = StoredCount::Started;
        }
        attempts
    });
    let attempts = join_all(recorded).await.into_iter().flatten();
    attempts.filter(|attempt| attempt.lease().is_current()).collect()
}

impl Delivery {
    fn new(mut attempt: Attempt) -> Self {
        Delivery { message: attempt.start(), attempt: Some(attempt) }
    }

    /// Marks the message as processed.
    ///
    /// The acknowledgement is sent in the background, and always before the key can run elsewhere.
    ///
    /// # Errors
    /// Fails if the lease has expired or the shard was lost. The message is then delivered again.
    pub fn ack(mut self) -> Result<(), ShardLost> {
        let Some(attempt) = self.attempt.take() else { return Ok(()) };
        attempt.record_success();
        if !self.message.own_lease().is_valid() {
            acks::report_unacknowledged(&attempt.session, 1, "lease expired");
            return Err(ShardLost { stream_key: self.stream_key().to_owned(), id: self.id().to_owned() });
        }
        attempt.succeed();
        Ok(())
    }

    /// Marks the attempt as failed. The message is retried or dead-lettered, as for a handler that
    /// returns `error`; see [`Permanent`] and [`struct@Declined`].
    pub fn fail(self, error: impl Into<BoxError>) {
        self.fail_with(&error.into());
    }

    /// Puts the message back without counting the attempt. It can be received again immediately.
    pub fn release(mut self) {
        if let Some(attempt) = self.attempt.take() {
            attempt.release();
        }
    }

    /// Settles a batch as if a [batch handler](crate::consumer::ConsumerBuilder::start_batched) had
    /// returned `result`.
    ///
    /// If several messages fail together, they are delivered again in batches of half the size. If
    /// several keys are declined together, each key's first message gets a batch of its own after the delay.
    pub fn settle_batch(mut deliveries: Vec<Delivery>, result: Result<(), BoxError>) {
        match result {
            // `ack` logs a lost shard.
            Ok(()) => deliveries.into_iter().for_each(|delivery| drop(delivery.ack())),
            // The error may concern only one of the messages, so it counts for none of them.
            Err(error)
                if deliveries.len() > 1
                    && (Declined::find_in(&error).is_none() || Permanent::is_in(&error)) =>
            {
                let messages = deliveries.len();
                let error = error_chain(&error);
                if let Some(first) = &deliveries[0].attempt {
                    let line = Line::new(first.session.key(), &first.taken.slot.entry, &error);
                    let line = Line { batch_size: Some(messages), ..line };
                    failure_log::log(&first.session.context, Event::FailedBatch, &line);
                }
                for mut attempt in deliveries.iter_mut().filter_map(|delivery| delivery.attempt.take()) {
                    attempt.limit_next_batch(messages.div_ceil(2));
                    attempt.release();
                }
            }
            Err(error) => {
                // The keys fall due together. In one batch again, they would all be declined for as
                // long as any one of them is.
                Delivery::separate_keys(&mut deliveries);
                deliveries.into_iter().for_each(|delivery| delivery.fail_with(&error));
            }
        }
    }

    /// Has each key's first message delivered in a batch of its own, if there are several keys.
    fn separate_keys(deliveries: &mut [Delivery]) {
        let attempts = deliveries.iter_mut().filter_map(|delivery| delivery.attempt.as_mut());
        let first_of_keys: Vec<&mut Attempt> = attempts.filter(|attempt| attempt.taken.is_first).collect();
        if first_of_keys.len() > 1 {
            for attempt in first_of_keys {
                attempt.limit_next_batch(1);
            }
        }
    }

    fn fail_with(mut self, error: &BoxError) {
        if let Some(attempt) = self.attempt.take() {
            attempt.fail(error);
        }
    }
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempt.take() {
            attempt.fail(&"the delivery was dropped without `ack` or `fail`".into());
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Delivery").field(&self.message).finish()
    }
}
