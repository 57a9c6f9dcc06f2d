//! Relays the rows of one stream: look, take the lease, read, publish, record.
//!
//! Three rules keep it correct, beside those of the markers (protocol: "Outbox markers").
//!
//! - **One read is one batch**, and starts at a key's first row. A failed row stops its key only within
//!   one publish, so no key is ever split or resumed across publishes.
//! - **Sent rows are recorded before anything is read again.** Otherwise the same rows would be published
//!   without end.
//! - **A restore lowers the marks last.** Until then Redis refuses the shard's batches, so no row overtakes
//!   one that is not back yet.

use std::cell::Cell;
use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, bail};
use rsc_client::producer::PublishError;
use rsc_protocol::outbox::{Marking, Marks};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::check::{CHECK_INTERVAL, Finding, check_and_prune, compare};
use crate::error::DatabaseError;
use crate::pass::{BatchOutcome, Next, Pass, Read};
use crate::storage::{Batch, Failure, Lease, Restored, SentRow, Shards, Tables};
use crate::warnings::WarningLimit;

/// The pause between two looks for a row. Half of it is the median delay that the relay adds.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two looks for a due row.
const DUE_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A fifth of the lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The lease soon expires by itself, so giving it up is not worth a long wait.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

const RESENT: &str = "rsc_relay_resent_events_total";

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

pub(crate) struct StreamRelay<T, S> {
    stream: String,
    tables: T,
    shards: S,
    /// How long sent rows are kept.
    window: Duration,
    /// Whether a marker was below its mark. The next step takes the lease and makes sure.
    suspects_loss: Cell<bool>,
}

impl<T: Tables, S: Shards> StreamRelay<T, S> {
    pub(crate) fn new(stream: &str, tables: T, shards: S, window: Duration) -> Self {
        metrics::describe_counter!(RESENT, "Events that Redis has lost, and that the relay sends again.");
        metrics::counter!(RESENT, "stream" => stream.to_owned()).increment(0);
        StreamRelay { stream: stream.to_owned(), tables, shards, window, suspects_loss: Cell::new(false) }
    }

    pub(crate) fn shards(&self) -> &S {
        &self.shards
    }

    /// Relays until `mode` or `is_stopping` ends it, and then gives up the lease.
    ///
    /// # Errors
    /// Fails only in [`Mode::Once`], if rows may remain.
    pub(crate) async fn run(self, mode: Mode, is_stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let mut publisher = Publisher::new(&self);
        let result = tokio::select! {
            biased;
            result = publisher.relay(mode, is_stopping) => result,
            never = self.keep_checking(), if mode == Mode::Service => match never {},
            never = self.keep_moving_due_rows(), if mode == Mode::Service => match never {},
        };
        if let Some(Unfinished::Record { rows, .. }) = &publisher.unfinished {
            let rows = rows.len();
            tracing::warn!(
                stream = self.stream,
                rows,
                "published rows are not recorded, and will be repeated"
            );
        }
        publisher.release_lease().await;
        result.with_context(|| format!("rows of {} may remain in the outbox", self.stream))
    }

    async fn keep_checking(&self) -> Infallible {
        let mut warnings = WarningLimit::default();
        loop {
            match check_and_prune(&self.tables, &self.shards, self.window).await {
                Ok(Finding::MoreToPrune) => continue,
                Ok(finding) => self.suspects_loss.set(finding == Finding::Loss),
                Err(error) => {
                    if warnings.allows() {
                        let stream = &self.stream;
                        tracing::warn!(stream, %error, "failed to check for lost events; pruning nothing");
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn keep_moving_due_rows(&self) -> Infallible {
        let mut warnings = WarningLimit::default();
        loop {
            let result = self.tables.move_due().await;
            if let Err(error) = &result
                && warnings.allows()
            {
                tracing::warn!(stream = self.stream, %error, "failed to move due rows; retrying");
            }
            sleep(if result.is_ok() { DUE_INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }

    /// Does once what a service does all the time, and returns whether that has found work.
    async fn finds_more_work(&self) -> anyhow::Result<bool> {
        if self.tables.move_due().await? {
            return Ok(true);
        }
        let finding = check_and_prune(&self.tables, &self.shards, self.window).await;
        let finding = finding.context("failed to check for lost events")?;
        self.suspects_loss.set(finding == Finding::Loss);
        Ok(finding != Finding::NoLoss)
    }

    /// Keeps the lease while `work` runs. Two slow relays would otherwise fence each other for ever.
    async fn renewing<R>(&self, lease: &Lease, work: impl Future<Output = R>) -> R {
        let renewals = async {
            let mut warnings = WarningLimit::default();
            loop {
                sleep(RENEW_INTERVAL).await;
                if let Err(error) = self.tables.renew_lease(lease).await
                    && warnings.allows()
                {
                    tracing::warn!(stream = self.stream, %error, "failed to renew the lease");
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            never = renewals => never,
        }
    }
}

enum Step {
    NoRows,
    LeaseIsTaken,
    Relayed(Next),
}

/// Work under a lease that must end before the next take, which would fence it.
enum Unfinished {
    /// Redis has confirmed these rows, and `lease` has the raised marks.
    Record { lease: Lease, rows: Vec<SentRow> },
    /// Redis has lost the rows above `markers`. Those below `first_mark` are back in the outbox.
    Restore { lease: Lease, markers: Marks, first_mark: u64, restored: u64 },
}

/// The loop that publishes a stream's rows.
struct Publisher<'a, T, S> {
    relay: &'a StreamRelay<T, S>,
    /// Whether the last attempt to take the lease has succeeded. It may have expired since.
    has_lease: bool,
    /// A marker that has refused a batch. The next lease's number must be above it.
    floor: Option<u64>,
    unfinished: Option<Unfinished>,
    pass: Pass,
    /// The keys of the shards that have refused a row for lack of memory during this pass.
    full_shards: HashSet<String>,
    database_warnings: WarningLimit,
    publish_warnings: WarningLimit,
}

impl<'a, T: Tables, S: Shards> Publisher<'a, T, S> {
    fn new(relay: &'a StreamRelay<T, S>) -> Self {
        Publisher {
            relay,
            has_lease: false,
            floor: None,
            unfinished: None,
            pass: Pass::default(),
            full_shards: HashSet::new(),
            database_warnings: WarningLimit::default(),
            publish_warnings: WarningLimit::default(),
        }
    }

    async fn relay(&mut self, mode: Mode, mut is_stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let relay = self.relay;
        let mut expects_rows = false;
        while !*is_stopping.borrow() {
            let step = self.step(expects_rows).await;
            if step.is_ok() && self.database_warnings.end() {
                tracing::info!(stream = relay.stream, "the outbox is available again");
            }
            expects_rows = matches!(step, Ok(Step::Relayed(Next::Read)));
            let pause = match (step, mode) {
                (Ok(Step::NoRows), Mode::Once) if relay.finds_more_work().await? => continue,
                (Ok(Step::NoRows), Mode::Once) => break,
                (Ok(Step::Relayed(Next::RetryPass)), Mode::Once)
                    if !relay.finds_more_work().await? && self.floor.is_none() =>
                {
                    bail!("they cannot be published")
                }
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
                        tracing::warn!(stream = relay.stream, %error, "failed to use the outbox; retrying");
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
        let relay = self.relay;
        if self.unfinished.is_some() {
            self.continue_unfinished().await?;
            return Ok(Step::Relayed(Next::Read));
        }
        if !expects_rows && !relay.suspects_loss.get() && !relay.tables.has_rows().await? {
            self.pass = Pass::default();
            return Ok(Step::NoRows);
        }
        let lease = relay.tables.take_lease(self.floor.unwrap_or(0)).await?;
        self.has_lease = lease.is_some();
        let Some(lease) = lease else { return Ok(Step::LeaseIsTaken) };
        self.floor = None;

        if relay.suspects_loss.take() {
            let markers = relay.renewing(&lease, compare(&relay.shards, &lease)).await.behind;
            if let Some(&first_mark) = markers.values().min() {
                self.unfinished = Some(Unfinished::Restore { lease, markers, first_mark, restored: 0 });
                self.pass = Pass::default();
                return Ok(Step::Relayed(Next::Read));
            }
        }

        let (outcome, rows, marks) = relay.renewing(&lease, self.read_and_publish(&lease)).await?;
        let next = self.pass.advance(outcome);
        if !rows.is_empty() {
            self.unfinished = Some(Unfinished::Record { lease: Lease { marks, ..lease }, rows });
            self.continue_unfinished().await?;
        }
        Ok(Step::Relayed(next))
    }

    /// Records the sent rows, or restores one chunk.
    async fn continue_unfinished(&mut self) -> Result<(), DatabaseError> {
        let StreamRelay { stream, tables, .. } = self.relay;
        match &mut self.unfinished {
            None => {}
            Some(Unfinished::Record { lease, rows }) => tables.record(lease, rows).await?,
            Some(Unfinished::Restore { lease, markers, first_mark, restored }) => {
                match tables.restore(lease, markers, *first_mark).await? {
                    Restored::Rows { count, last_mark } => {
                        metrics::counter!(RESENT, "stream" => stream.clone()).increment(count);
                        *restored += count;
                        *first_mark = last_mark;
                        return Ok(());
                    }
                    Restored::NoneLeft => {
                        lease.marks.extend(&*markers);
                        tables.record(lease, &[]).await?;
                    }
                    Restored::Fenced => {}
                }
                let shards: Vec<u32> = markers.keys().copied().collect();
                tracing::warn!(
                    stream,
                    events = *restored,
                    ?shards,
                    "Redis has lost events; sending them again"
                );
            }
        }
        self.unfinished = None;
        Ok(())
    }

    /// Returns the outcome, the rows that Redis has confirmed, and the new marks.
    async fn read_and_publish(
        &mut self,
        lease: &Lease,
    ) -> Result<(BatchOutcome, Vec<SentRow>, Marks), DatabaseError> {
        let relay = self.relay;
        let read = self.pass.next_read();
        if read == (Read::Walk { after_key: None }) {
            self.full_shards.clear();
        }
        let Batch { events, is_full } = relay.tables.read(lease, read).await?;
        let marking = Marking::new(lease.outbox_id, lease.number, lease.marks.clone());
        let (results, marking) = relay.shards.publish(&events, marking).await;
        if marking.has_found_loss() {
            relay.suspects_loss.set(true);
        }
        self.floor = marking.highest_refusal().filter(|&marker| marker >= lease.number);

        let cut_at_key = events.last().filter(|_| is_full).map(|event| event.key.clone());
        let mut outcome = BatchOutcome { cut_at_key, ..BatchOutcome::default() };
        let mut rows = Vec::with_capacity(events.len());
        for (event, result) in events.into_iter().zip(results) {
            match result {
                Ok(shard) => rows.push(SentRow { row: event.row, shard }),
                Err(error) => {
                    if outcome.last_failed_key.is_none() && self.publish_warnings.allows() {
                        tracing::warn!(
                            stream = relay.stream,
                            key = &*String::from_utf8_lossy(&event.key),
                            event_id = %event.row.event_id,
                            %error,
                            "failed to publish events"
                        );
                    }
                    outcome.has_met_outage |= self.affects_other_keys(error);
                    outcome.last_failed_key = Some(event.key);
                }
            }
        }
        outcome.has_published = !rows.is_empty();
        // This is the order of the outbox's pages and of the index of the sent rows.
        rows.sort_unstable_by_key(|sent| sent.row.id);
        Ok((outcome, rows, marking.marks().clone()))
    }

    /// Returns whether the rows of other keys would probably fail too.
    fn affects_other_keys(&mut self, failure: Failure) -> bool {
        match failure {
            Failure::Publish(PublishError::OutOfMemory { stream_key, .. }) => {
                self.full_shards.insert(stream_key);
                self.full_shards.len() >= self.relay.shards.count().unwrap_or(0) as usize
            }
            // For `EarlierFailed`, the key's first error has already decided.
            Failure::Invalid(_)
            | Failure::Publish(PublishError::EarlierFailed { .. } | PublishError::TooLarge { .. }) => false,
            Failure::Publish(_) => true,
        }
    }

    async fn release_lease(&mut self) {
        if std::mem::take(&mut self.has_lease) {
            let _ = timeout(RELEASE_TIMEOUT, self.relay.tables.release_lease()).await;
        }
    }
}
