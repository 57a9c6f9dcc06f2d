//! Relays the rows of one stream: look, take the lease, read, publish, delete.
//!
//! Two rules keep it correct. The lease is not one of them, and only saves repeats.
//!
//! - **One read is one batch**, and starts at a key's first row. A failed row stops its key only within
//!   one call of `publish_batch`, so no key is ever split or resumed across calls.
//! - **A delete that fails is retried before anything is read again.** Otherwise the same rows would be
//!   published without end.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, bail};
use rsc_client::producer::{Message, Producer, PublishError};
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

use crate::error::DatabaseError;
use crate::outbox::{Batch, Event, Outbox};
use crate::pass::{BatchOutcome, Next, Pass};
use crate::warnings::WarningLimit;

/// The pause between two looks for a row. Half of it is the median delay that the relay adds.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The lease soon expires by itself, so giving it up is not worth a long wait.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// When a relay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// When it is stopped.
    Service,
    /// When the stream has no rows, or none that can be published.
    Once,
}

impl Mode {
    /// Returns the result of a run that a signal has ended.
    pub(crate) fn after_signal(self) -> anyhow::Result<()> {
        match self {
            Mode::Service => Ok(()),
            Mode::Once => bail!("stopped by a signal; rows may remain in the outbox"),
        }
    }
}

enum Step {
    NoRows,
    LeaseIsTaken,
    Relayed(Next),
}

pub(crate) struct StreamRelay {
    stream: String,
    outbox: Outbox,
    producer: Producer,
    read_bytes: usize,
    owner: Uuid,
    /// Whether the last attempt to take the lease has succeeded. It may have expired since.
    has_lease: bool,
    pass: Pass,
    /// The keys of the shards that have refused a row for lack of memory during this pass.
    full_shards: HashSet<String>,
    /// The rows that Redis has confirmed, until they are deleted.
    undeleted: Vec<Uuid>,
    database_warnings: WarningLimit,
    publish_warnings: WarningLimit,
}

impl StreamRelay {
    pub(crate) fn new(stream: &str, outbox: Outbox, producer: Producer, read_bytes: usize) -> Self {
        StreamRelay {
            stream: stream.to_owned(),
            outbox,
            producer,
            read_bytes,
            owner: Uuid::new_v4(),
            has_lease: false,
            pass: Pass::default(),
            full_shards: HashSet::new(),
            undeleted: Vec::new(),
            database_warnings: WarningLimit::default(),
            publish_warnings: WarningLimit::default(),
        }
    }

    pub(crate) fn producer(&self) -> &Producer {
        &self.producer
    }

    /// Relays until `mode` or `is_stopping` ends it, and then gives up the lease.
    ///
    /// # Errors
    /// Fails only in [`Mode::Once`], if rows may remain.
    pub(crate) async fn run(mut self, mode: Mode, is_stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let result = self.relay(mode, is_stopping).await;
        if !self.undeleted.is_empty() {
            let rows = self.undeleted.len();
            tracing::warn!(
                stream = self.stream,
                rows,
                "published rows are not deleted, and will be repeated"
            );
        }
        self.release_lease().await;
        result.with_context(|| format!("rows of {} remain in the outbox", self.stream))
    }

    async fn relay(&mut self, mode: Mode, mut is_stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let mut expects_rows = false;
        while !*is_stopping.borrow() {
            let step = self.step(expects_rows).await;
            if step.is_ok() && self.database_warnings.end() {
                tracing::info!(stream = self.stream, "the outbox is available again");
            }
            expects_rows = matches!(step, Ok(Step::Relayed(Next::Read)));
            let pause = match (step, mode) {
                (Ok(Step::NoRows), Mode::Once) => break,
                (Ok(Step::Relayed(Next::RetryPass)), Mode::Once) => bail!("they cannot be published"),
                (Err(error), Mode::Once) => return Err(error.into()),
                (Ok(Step::Relayed(Next::Read)), _) | (Ok(Step::Relayed(_)), Mode::Once) => continue,
                (Ok(Step::NoRows | Step::LeaseIsTaken | Step::Relayed(Next::Poll)), _) => POLL_INTERVAL,
                (Ok(Step::Relayed(Next::WaitForOutage | Next::RetryPass)), Mode::Service) => {
                    // Otherwise a relay that cannot reach Redis would keep the lease from one that can.
                    self.release_lease().await;
                    RETRY_INTERVAL
                }
                (Err(error), Mode::Service) => {
                    if self.database_warnings.allows() {
                        tracing::warn!(stream = self.stream, %error, "failed to use the outbox; retrying");
                    }
                    RETRY_INTERVAL
                }
            };
            let _ = timeout(pause, is_stopping.changed()).await;
        }
        Ok(())
    }

    /// Relays one batch. Unless it `expects_rows`, it first looks for one, so an idle relay writes nothing.
    async fn step(&mut self, expects_rows: bool) -> Result<Step, DatabaseError> {
        self.delete_published().await?;
        if !expects_rows && !self.outbox.has_rows(&self.stream).await? {
            self.pass = Pass::default();
            return Ok(Step::NoRows);
        }
        self.has_lease = self.outbox.take_lease(&self.stream, self.owner).await?;
        if !self.has_lease {
            return Ok(Step::LeaseIsTaken);
        }
        let batch = self.outbox.read(&self.stream, self.pass.after_key(), self.read_bytes).await?;
        let outcome = self.publish(batch).await;
        let next = self.pass.advance(outcome);
        self.delete_published().await?;
        Ok(Step::Relayed(next))
    }

    async fn publish(&mut self, Batch { events, is_full }: Batch) -> BatchOutcome {
        let results = self.producer.publish_batch(events.iter().map(message).collect()).await;
        let cut_at_key = events.last().filter(|_| is_full).map(|event| event.key.clone());
        let mut outcome = BatchOutcome { cut_at_key, ..BatchOutcome::default() };
        if self.pass.after_key().is_none() {
            self.full_shards.clear();
        }
        for (event, result) in events.into_iter().zip(results) {
            match result {
                Ok(_) => {
                    outcome.has_published = true;
                    self.undeleted.push(event.id);
                }
                Err(error) => {
                    if outcome.last_failed_key.is_none() && self.publish_warnings.allows() {
                        tracing::warn!(
                            stream = self.stream,
                            key = event.key,
                            event_id = %event.id,
                            %error,
                            "failed to publish events"
                        );
                    }
                    outcome.has_met_outage |= self.affects_other_keys(error);
                    outcome.last_failed_key = Some(event.key);
                }
            }
        }
        outcome
    }

    /// Returns whether the rows of other keys would probably fail too.
    fn affects_other_keys(&mut self, error: PublishError) -> bool {
        match error {
            PublishError::OutOfMemory { stream_key, .. } => {
                self.full_shards.insert(stream_key);
                let shard_count = self.producer.health().shard_count.unwrap_or(0);
                self.full_shards.len() >= shard_count as usize
            }
            // For `EarlierFailed`, the key's first error has already decided.
            PublishError::EarlierFailed { .. } | PublishError::TooLarge { .. } | PublishError::NoFields => {
                false
            }
            _ => true,
        }
    }

    async fn delete_published(&mut self) -> Result<(), DatabaseError> {
        if !self.undeleted.is_empty() {
            self.outbox.delete(&self.undeleted).await?;
            self.undeleted.clear();
        }
        Ok(())
    }

    async fn release_lease(&mut self) {
        if std::mem::take(&mut self.has_lease) {
            let _ = timeout(RELEASE_TIMEOUT, self.outbox.release_lease(&self.stream, self.owner)).await;
        }
    }
}

/// Returns a row's message, which has the row's text as it is.
fn message(event: &Event) -> Message {
    let message = Message::new(&event.key);
    match &event.data {
        Some(data) => message.field("data", data).field("event_id", event.id.to_string()),
        // The producer refuses a message without fields, so the row holds back only its key.
        None => message,
    }
}
