//! A test's stream and its group.

use std::time::Duration;

use serde::Serialize;
use tokio::sync::OnceCell;

use super::consumption::Consumption;
use super::deployment::Deployment;
use super::error::TestError;
use crate::consumer::testing::Inspector;
use crate::consumer::{BoxError, Consumer, ConsumerBuilder, Message};
use crate::producer::{Producer, ProducerBuilder, Published};

const RETRY_DELAY: Duration = Duration::from_millis(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A stream and its group. Created by [`Deployment::create_stream`].
#[derive(Debug)]
pub struct Stream {
    name: String,
    group: String,
    producer: OnceCell<Producer>,
    /// Dropped last, so that the producer does not see the servers end.
    deployment: Deployment,
}

impl Stream {
    pub(super) fn new(deployment: Deployment, name: &str, group: &str) -> Self {
        Stream { name: name.to_owned(), group: group.to_owned(), producer: OnceCell::new(), deployment }
    }

    /// Returns the builder of a producer for this stream.
    pub fn producer(&self) -> ProducerBuilder {
        Producer::builder()
            .coordinator(self.deployment.coordinator_url())
            .redis(self.deployment.redis_url())
            .stream(&self.name)
    }

    /// Returns the builder of a consumer. Its first retry follows after only 10 ms, and its drain ends after 2 s.
    pub fn consumer(&self) -> ConsumerBuilder {
        Consumer::builder()
            .coordinator(self.deployment.coordinator_url())
            .redis(self.deployment.redis_url())
            .stream(&self.name)
            .group(&self.group)
            .retry_delay(RETRY_DELAY)
            .drain_timeout(DRAIN_TIMEOUT)
    }

    /// Publishes one message.
    ///
    /// # Errors
    /// See [`Producer::publish`].
    pub async fn publish<T: Serialize + ?Sized>(
        &self,
        key: impl AsRef<[u8]>,
        data: &T,
    ) -> Result<Published, TestError> {
        let producer = self.producer.get_or_try_init(|| self.producer().start()).await?;
        Ok(producer.publish(key.as_ref(), data).await?)
    }

    /// Runs a new consumer until the group has acknowledged or dead-lettered every message.
    ///
    /// # Errors
    /// See [`Consumption::run`].
    pub async fn consume<F, R, E>(&self, handler: F) -> Result<(), TestError>
    where
        F: Fn(Message) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        self.consumption().run(handler).await
    }

    /// Prepares a [`consume`](Self::consume) with repeats, batches or other options.
    pub fn consumption(&self) -> Consumption<'_> {
        Consumption::new(self)
    }

    /// Waits until the group has acknowledged or dead-lettered every message, as for your application's consumer.
    ///
    /// # Errors
    /// At the `timeout`, the error names the waiting keys and their last errors.
    pub async fn wait_until_consumed(&self, timeout: Duration) -> Result<(), TestError> {
        match self.inspector().await?.wait_until_consumed(timeout).await? {
            None => Ok(()),
            Some(waiting_keys) => Err(TestError::Timeout(waiting_keys)),
        }
    }

    /// Returns the group's dead letters, oldest first, with their `delivery_count` and `last_error`.
    ///
    /// # Errors
    /// Fails if Redis has stopped.
    pub async fn dead_letters(&self) -> Result<Vec<Message>, TestError> {
        Ok(self.inspector().await?.dead_letters().await?)
    }

    async fn inspector(&self) -> Result<Inspector<'_>, TestError> {
        Ok(Inspector::connect(self.deployment.redis_url(), &self.name, &self.group).await?)
    }
}
