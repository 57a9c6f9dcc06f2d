//! The operations on PostgreSQL and Redis that the rules in `check` and `stream` use.
//!
//! The rules do no I/O of their own, so the simulation can run them on a model with generated faults.

use std::time::SystemTime;

use rsc_client::producer::PublishError;
use rsc_protocol::outbox::{Marking, Marks};
use rsc_redis::RedisClientError;
use thiserror::Error;

use crate::error::DatabaseError;
use crate::event::{Event, InvalidEvent, RowId};
use crate::pass::Read;

/// A stream's row in `outbox_lease`.
pub(crate) struct Lease {
    pub(crate) outbox_id: u128,
    /// Rises with every take. A statement that is given an older one is *fenced*, and does nothing.
    pub(crate) number: u64,
    pub(crate) marks: Marks,
}

/// The result of one read. The rows of each key are its first ones, in the order of `id`.
pub(crate) struct Batch {
    pub(crate) events: Vec<Event>,
    /// Whether the read has reached its limit of rows or bytes, so that more rows may follow.
    pub(crate) is_full: bool,
}

/// A row whose message Redis has confirmed.
pub(crate) struct SentRow {
    pub(crate) row: RowId,
    pub(crate) shard: u32,
}

/// The result of moving one chunk of lost rows back into the outbox.
pub(crate) enum Restored {
    Rows { count: u64, last_mark: u64 },
    NoneLeft,
    Fenced,
}

/// The tables, as one relay of one stream sees them.
pub(crate) trait Tables {
    async fn has_rows(&self) -> Result<bool, DatabaseError>;

    /// Takes the lease for 5 s, with a number above `floor`. Writes nothing if another relay has it.
    async fn take_lease(&self, floor: u64) -> Result<Option<Lease>, DatabaseError>;

    /// Extends the lease without changing its number. It does not wait for a running read.
    async fn renew_lease(&self, lease: &Lease) -> Result<(), DatabaseError>;

    async fn release_lease(&self) -> Result<(), DatabaseError>;

    /// Returns the lease of any owner, and the database's time. A new stream has none.
    async fn look_at_lease(&self) -> Result<Option<(Lease, SystemTime)>, DatabaseError>;

    /// Returns no rows if the lease is fenced.
    async fn read(&self, lease: &Lease, read: Read<'_>) -> Result<Batch, DatabaseError>;

    /// Stores the lease's marks, and moves the rows to `outbox_sent` with the marks of their shards.
    ///
    /// # Errors
    /// Also fails if a row is still in the outbox, unless the lease is fenced.
    async fn record(&self, lease: &Lease, rows: &[SentRow]) -> Result<(), DatabaseError>;

    /// Moves some sent rows whose mark is above their shard's entry in `markers` back into the outbox.
    /// It takes them in the order of their marks, from `first_mark`.
    async fn restore(
        &self,
        lease: &Lease,
        markers: &Marks,
        first_mark: u64,
    ) -> Result<Restored, DatabaseError>;

    /// Deletes some of the rows that were sent before `time`, and returns whether more may be left.
    async fn prune(&self, time: SystemTime) -> Result<bool, DatabaseError>;

    /// Moves the rows that are due into the outbox, and returns whether there were any.
    async fn move_due(&self) -> Result<bool, DatabaseError>;
}

/// Why a row was not published.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    /// This row or an earlier one with its key is invalid.
    #[error(transparent)]
    Invalid(InvalidEvent),
    #[error(transparent)]
    Publish(PublishError),
}

/// The shards of one stream.
pub(crate) trait Shards {
    /// Returns the shard of each event, or its failure, which also fails the later events of its key.
    async fn publish(&self, events: &[Event], marking: Marking) -> (Vec<Result<u32, Failure>>, Marking);

    async fn marker(&self, outbox_id: u128, shard: u32) -> Result<u64, RedisClientError>;

    async fn exists(&self, shard: u32) -> Result<bool, RedisClientError>;

    /// Returns the number of shards, or `None` without valid routing.
    fn count(&self) -> Option<u32>;
}
