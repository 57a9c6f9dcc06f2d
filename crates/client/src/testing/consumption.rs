//! Runs a handler until its stream has been consumed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::error::TestError;
use super::repeats::Repeater;
use super::stream::Stream;
use crate::consumer::{BoxError, ConsumerBuilder, Handler, Message, boxed_handler};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// One run of a consumer in a test. Created by [`Stream::consumption`].
#[must_use = "it does nothing until `run` is called"]
pub struct Consumption<'a> {
    stream: &'a Stream,
    consumer: ConsumerBuilder,
    repeats: bool,
    timeout: Duration,
}

/// The messages that one call of the handler gets.
#[derive(Clone, Copy)]
enum Calls {
    Single,
    Batches { max: usize },
    BatchesPerKey { max: usize },
}

impl<'a> Consumption<'a> {
    pub(super) fn new(stream: &'a Stream) -> Self {
        Consumption { stream, consumer: stream.consumer(), repeats: false, timeout: DEFAULT_TIMEOUT }
    }

    /// Gives the handler a key's latest messages again after each new one, as after a crash.
    ///
    /// For the messages A, B and C, the calls are A, A, B, A, B, C, A, B, C. An idempotent handler has the
    /// same effect as without this. If it fails for a repeat, the run fails at once.
    pub fn repeat(mut self) -> Self {
        self.repeats = true;
        self
    }

    /// Sets how long the group may take to consume the stream. Default: 10 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets options of the consumer, as with `|consumer| consumer.max_deliveries(2)`.
    pub fn configure(mut self, change: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Self {
        self.consumer = change(self.consumer);
        self
    }

    /// Runs the consumer until the group has acknowledged or dead-lettered every message.
    ///
    /// If the handler fails or panics, the message is retried, as in production.
    ///
    /// # Errors
    /// At the timeout, the error names the waiting keys and their last errors. See also [`Self::repeat`].
    pub async fn run<F, R, E>(self, handler: F) -> Result<(), TestError>
    where
        F: Fn(Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        // A call always has a message.
        let handler = boxed_handler(move |mut messages: Vec<Message>| handler(messages.swap_remove(0)));
        self.run_calls(Calls::Single, handler).await
    }

    /// Like [`run`](Self::run), for a handler of [`ConsumerBuilder::start_batched`].
    ///
    /// # Errors
    /// See [`run`](Self::run).
    pub async fn run_batched<F, R, E>(self, max: usize, handler: F) -> Result<(), TestError>
    where
        F: Fn(Vec<Message>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.run_calls(Calls::Batches { max }, boxed_handler(handler)).await
    }

    /// Like [`run`](Self::run), for a handler of [`ConsumerBuilder::start_batched_per_key`].
    ///
    /// # Errors
    /// See [`run`](Self::run).
    pub async fn run_batched_per_key<F, R, E>(self, max: usize, handler: F) -> Result<(), TestError>
    where
        F: Fn(Vec<Message>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.run_calls(Calls::BatchesPerKey { max }, boxed_handler(handler)).await
    }

    async fn run_calls(self, calls: Calls, mut handler: Handler<Vec<Message>>) -> Result<(), TestError> {
        let (failure_sender, mut failed_repeats) = mpsc::channel(1);
        if self.repeats {
            let max_messages = match calls {
                Calls::Single => 1,
                Calls::Batches { max } | Calls::BatchesPerKey { max } => max,
            };
            let repeater = Arc::new(Repeater::new(handler, max_messages, failure_sender));
            handler = boxed_handler(move |messages| Arc::clone(&repeater).handle(messages));
        }
        let consumer = match calls {
            Calls::Single => self.consumer.start(move |message| handler(vec![message])).await,
            Calls::Batches { max } => self.consumer.start_batched(max, move |batch| handler(batch)).await,
            Calls::BatchesPerKey { max } => {
                self.consumer.start_batched_per_key(max, move |batch| handler(batch)).await
            }
        }?;
        let result = tokio::select! {
            Some(error) = failed_repeats.recv() => Err(TestError::Repeat(error)),
            Err(error) = consumer.terminated() => Err(error.into()),
            consumed = self.stream.wait_until_consumed(self.timeout) => consumed,
        };
        consumer.stop().await;
        // The call that has had the failed repeat is acknowledged, and so can complete the stream.
        result.and_then(|()| failed_repeats.try_recv().map_or(Ok(()), |error| Err(TestError::Repeat(error))))
    }
}
