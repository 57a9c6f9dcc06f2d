//! The pull API: delivers messages, then acknowledges, retries or dead-letters them.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rsc_protocol::backoff::Backoff;
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;

use super::callbacks::{Interrupted, error_chain};
use super::dead_letter;
use crate::consumer::message::{BoxError, Declined, DecodeError, Message, Permanent};
use crate::consumer::metrics::HandlerOutcome;
use crate::consumer::options::{FailureMode, Options};
use crate::consumer::shard::key_queue::Disposition;
use crate::consumer::shard::ready::{BatchLimits, ReadyQueue};
use crate::consumer::shard::session::Taken;
use crate::consumer::shard::slot::{Failure, Slot, StoredCount};
use crate::consumer::shard::{acks, claims};

/// The delay before a message is delivered again after an attempt that did not fail.
const REQUEUE_DELAY: Duration = Duration::from_millis(100);
/// The dead-letter reason of a message whose last attempt left no error.
const UNKNOWN_ERROR: &str = "the last attempt was interrupted or failed in another consumer";

/// A received message, which dereferences to [`Message`].
///
/// Call [`ack`](Self::ack), [`fail`](Self::fail) or [`release`](Self::release). Until then, later
/// messages with the same key wait and the shard cannot be handed off. Dropping a delivery counts
/// as a failure.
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

/// A message taken from its shard's buffer. Dropping it puts the message back.
pub(super) struct Attempt {
    pub(super) taken: Taken,
    disposition: Disposition,
    started_at: Duration,
    last_attempt: Option<OwnedSemaphorePermit>,
}

/// Waits for messages whose attempt is recorded in Redis. Returns `None` once the consumer stops.
///
/// Cancel-safe, because an [`Attempt`] that is dropped returns its message uncounted.
pub(crate) async fn receive(ready: &ReadyQueue, limits: BatchLimits) -> Option<Vec<Delivery>> {
    loop {
        // A receiver that always finds work must not monopolize its thread.
        tokio::task::coop::consume_budget().await;
        let mut attempts: Vec<Attempt> = ready.next(limits).await?.into_iter().map(Attempt::new).collect();
        attempts.extract_if(.., |attempt| attempt.is_exhausted()).for_each(dead_letter::spawn);
        attempts.retain_mut(Attempt::may_start);
        if attempts.iter().any(Attempt::is_unrecorded) {
            attempts = record(attempts).await;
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
            Some(shard) if Arc::ptr_eq(&shard[0].taken.session, &attempt.taken.session) => {
                shard.push(attempt)
            }
            _ => by_shard.push(vec![attempt]),
        }
    }
    let recorded = by_shard.into_iter().map(async |mut attempts| {
        let session = Arc::clone(&attempts[0].taken.session);
        let mut counts = Vec::new();
        for attempt in attempts.iter_mut().filter(|attempt| attempt.is_unrecorded()) {
            let slot = &mut attempt.taken.slot;
            slot.stored_count = StoredCount::Unknown;
            counts.push((slot.entry.position, slot.attempts.saturating_add(1)));
        }
        if let Err(failure) = claims::store_attempts(&session, counts.into_iter()).await {
            session.context.redis_activity.record_failure();
            let error = claims::describe_failure(&session, failure);
            tracing::debug!(stream = session.key(), error, "failed to count delivery; retrying");
            attempts.drain(..).for_each(|attempt| attempt.settle(Disposition::Retry(REQUEUE_DELAY)));
        }
        attempts
    });
    let attempts = join_all(recorded).await.into_iter().flatten();
    attempts.filter(|attempt| attempt.taken.session.lease.is_current()).collect()
}

impl Attempt {
    fn new(taken: Taken) -> Self {
        Attempt {
            last_attempt: None,
            started_at: Duration::ZERO,
            disposition: Disposition::Retry(Duration::ZERO),
            taken,
        }
    }

    fn options(&self) -> &Options {
        &self.taken.session.context.options
    }

    fn is_unrecorded(&self) -> bool {
        self.taken.slot.stored_count != StoredCount::Ahead
    }

    /// Returns whether the message must be dead-lettered instead of processed.
    fn is_exhausted(&self) -> bool {
        let Slot { attempts, failure, .. } = &self.taken.slot;
        let is_permanent = failure.as_ref().is_some_and(|failure| failure.is_permanent);
        self.options().max_deliveries.is_some_and(|max| *attempts >= max || is_permanent)
    }

    /// Returns whether the attempt may start now. Otherwise it is put back for a moment.
    ///
    /// A crash uses up an attempt of every running message. Interrupted messages therefore have their
    /// last attempts one at a time, so that only the one that causes the crash is dead-lettered.
    fn may_start(&mut self) -> bool {
        let Taken { session, slot, .. } = &self.taken;
        let was_interrupted = slot.attempts > 0 && slot.failure.is_none();
        if !was_interrupted || self.options().max_deliveries != slot.attempts.checked_add(1) {
            return true;
        }
        self.last_attempt = Arc::clone(&session.context.last_attempt).try_acquire_owned().ok();
        if self.last_attempt.is_none() {
            self.disposition = Disposition::Retry(REQUEUE_DELAY);
        }
        self.last_attempt.is_some()
    }

    /// Returns the message as the application sees it after `delivery_count` deliveries.
    fn message(&self, delivery_count: u64) -> Message {
        let Taken { session, slot, .. } = &self.taken;
        Message {
            lease: Arc::clone(&session.lease),
            entry: Arc::clone(&slot.entry),
            fencing_token: session.lease.fencing_token(),
            delivery_count,
            last_error: slot.failure.as_ref().map(|failure| Arc::clone(&failure.error)),
        }
    }

    /// Returns the message for a dead letter, which always has an error.
    pub(super) fn dead_letter(&self) -> Message {
        let mut message = self.message(self.taken.slot.attempts);
        message.last_error.get_or_insert_with(|| UNKNOWN_ERROR.into());
        message
    }

    pub(super) fn settle(mut self, disposition: Disposition) {
        self.disposition = disposition;
    }

    /// Puts back a message whose dead letter was not stored. Its key waits only if retries are in
    /// place.
    pub(super) fn retry_dead_letter(self, delay: Duration) {
        let is_in_place = self.options().failure_mode == FailureMode::RetryInPlace;
        self.settle(if is_in_place { Disposition::Retry(delay) } else { Disposition::LeavePending });
    }

    /// Returns the delay before the next attempt: exponential, capped, and shortened by up to 20%.
    fn backoff(&self) -> Duration {
        let options = self.options();
        let slot = &self.taken.slot;
        let is_permanent = slot.failure.as_ref().is_some_and(|failure| failure.is_permanent);
        let delay = if is_permanent {
            options.max_retry_delay
        } else {
            let retries = u32::try_from(slot.attempts.saturating_sub(1)).unwrap_or(u32::MAX);
            Backoff::new(options.retry_delay, options.max_retry_delay).delay_after(retries)
        };
        delay.mul_f64(rand::rng().random_range(0.8..=1.0))
    }

    /// Counts the attempt. The next one is delivered alone, because it may fail again.
    fn count_and_isolate(&mut self) {
        self.taken.slot.is_isolated = true;
        self.taken.slot.attempts = self.taken.slot.attempts.saturating_add(1);
        self.taken.slot.stored_count = StoredCount::Exact;
    }

    fn record_outcome(&self, outcome: HandlerOutcome) {
        let context = &self.taken.session.context;
        context.metrics.handled(outcome, context.clock.now().saturating_sub(self.started_at));
    }

    fn fail(mut self, error: &BoxError) {
        let interrupted = error.downcast_ref::<Interrupted>();
        let outcome = match interrupted {
            Some(Interrupted::Panicked(_)) => HandlerOutcome::Panicked,
            Some(Interrupted::TimedOut(_)) => HandlerOutcome::TimedOut,
            Some(Interrupted::Cancelled | Interrupted::Detached) => HandlerOutcome::Cancelled,
            None if error.is::<Declined>() => HandlerOutcome::Cancelled,
            None if error.is::<DecodeError>() => HandlerOutcome::Undecodable,
            None => HandlerOutcome::Failed,
        };
        self.record_outcome(outcome);
        // An interrupted handler may have done part of its work.
        let declined = error.downcast_ref::<Declined>();
        if declined.is_none() {
            self.count_and_isolate();
        }
        if outcome == HandlerOutcome::Cancelled {
            let stream = self.taken.session.key();
            let id = &self.taken.slot.entry.id;
            tracing::debug!(stream, id, reason = %error, "message not handled; it stays pending");
            return self.settle(Disposition::Retry(declined.map_or(REQUEUE_DELAY, Declined::delay)));
        }
        let text: Arc<str> = error_chain(error).into();
        let Taken { session, slot, .. } = &mut self.taken;
        let since =
            slot.failure.as_ref().map_or_else(|| session.context.clock.now(), |failure| failure.since);
        let is_permanent = error.is::<Permanent>();
        slot.failure = Some(Arc::new(Failure { error: Arc::clone(&text), is_permanent, since }));
        if self.is_exhausted() {
            // Behind another message of its key, it is dead-lettered when it is next received.
            if self.taken.is_first {
                dead_letter::spawn(self);
            }
            return;
        }
        let is_in_place = self.options().failure_mode == FailureMode::RetryInPlace;
        let delay = if is_in_place { self.backoff() } else { self.options().max_retry_delay };
        let disposition = if is_in_place { Disposition::Retry(delay) } else { Disposition::LeavePending };
        let Taken { session, slot, .. } = &self.taken;
        tracing::warn!(
            stream = session.key(),
            id = slot.entry.id,
            deliveries = slot.attempts,
            retry_in_ms = delay.as_millis(),
            error = &*text,
            "handler failed; message will be retried"
        );
        self.settle(disposition);
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Taken { session, queue, slot, .. } = &self.taken;
        session.settle(*queue, slot.clone(), self.disposition);
    }
}

impl Delivery {
    fn new(mut attempt: Attempt) -> Self {
        let Taken { session, slot, .. } = &mut attempt.taken;
        slot.stored_count = StoredCount::Unknown;
        if slot.attempts > 0 {
            session.context.metrics.redelivered();
        }
        attempt.started_at = session.context.clock.now();
        Delivery {
            message: attempt.message(attempt.taken.slot.attempts.saturating_add(1)),
            attempt: Some(attempt),
        }
    }

    /// Marks the message as processed.
    ///
    /// The acknowledgement is sent in the background, and always before the shard is released.
    ///
    /// # Errors
    /// Fails if the lease has expired or the shard was lost. The message is then delivered again.
    pub fn ack(mut self) -> Result<(), ShardLost> {
        let Some(attempt) = self.attempt.take() else { return Ok(()) };
        attempt.record_outcome(HandlerOutcome::Done);
        if !self.message.lease.is_valid() {
            acks::report_unacknowledged(&attempt.taken.session, 1, "lease expired");
            return Err(ShardLost { stream_key: self.stream_key().to_owned(), id: self.id().to_owned() });
        }
        attempt.settle(Disposition::Ack);
        Ok(())
    }

    /// Marks the attempt as failed. The message is retried or dead-lettered, as for a handler that
    /// returns `error`; see [`Permanent`] and [`struct@Declined`].
    pub fn fail(self, error: impl Into<BoxError>) {
        self.fail_with(&error.into());
    }

    /// Puts the message back without counting the attempt. It can be received again immediately.
    pub fn release(mut self) {
        self.attempt = None;
    }

    /// Settles a batch as if a [batch handler](crate::consumer::ConsumerBuilder::start_batched) had
    /// returned `result`.
    ///
    /// If several messages fail together, each is delivered again in a batch of its own. If several
    /// keys are declined together, so is the first message of each, after the delay.
    pub fn settle_batch(mut deliveries: Vec<Delivery>, result: Result<(), BoxError>) {
        match result {
            // `ack` logs a lost shard.
            Ok(()) => deliveries.into_iter().for_each(|delivery| drop(delivery.ack())),
            // The error may concern only one of the messages, so it counts for none of them.
            Err(error) if deliveries.len() > 1 && !error.is::<Declined>() => {
                let messages = deliveries.len();
                let error = error_chain(&error);
                tracing::warn!(messages, error, "batch not handled; retrying each message separately");
                deliveries.into_iter().for_each(Delivery::isolate);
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
                attempt.taken.slot.is_isolated = true;
            }
        }
    }

    fn fail_with(mut self, error: &BoxError) {
        if let Some(attempt) = self.attempt.take() {
            attempt.fail(error);
        }
    }

    /// Like [`Self::release`], but the message is then delivered in a batch of its own.
    fn isolate(mut self) {
        if let Some(mut attempt) = self.attempt.take() {
            attempt.taken.slot.is_isolated = true;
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
