//! The tables of one stream in PostgreSQL.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use rsc_protocol::outbox::Marks;
use tokio::time::Instant;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::database::{Database, Value, first_value};
use crate::error::DatabaseError;
use crate::event::{Event, RowId};
use crate::pass::Read;
use crate::statements::{CHUNK_ROWS, Chore, Statement, Statements, WALK_ROWS};
use crate::storage::{Batch, Lease, Restored, SentRow, Tables};
use crate::warnings::WarningLimit;

/// The most due rows that one round skips because the outbox refuses them. The others then wait too.
const MAX_REFUSED_ROWS: usize = 100;
/// How long a refused row is left alone. Each attempt writes several errors to the server's log.
const REFUSED_ROW_PAUSE: Duration = Duration::from_secs(5);

/// The connections that the streams of a process share.
#[derive(Clone)]
pub(crate) struct SharedConnections {
    /// Checks, prunes and moves due rows, so that none of these delays publishing.
    upkeep: Database,
    /// Renews leases, which must not wait for a slow statement.
    renewals: Database,
}

impl SharedConnections {
    pub(crate) fn new(database: Database) -> Self {
        SharedConnections { renewals: database.another(), upkeep: database }
    }
}

pub(crate) struct Outbox {
    stream: String,
    owner: Uuid,
    database: Database,
    shared: SharedConnections,
    read_bytes: i64,
    /// Follows how many rows fit into `read_bytes`, because the server visits all rows up to this limit.
    walk_rows: Cell<i64>,
    /// When a constraint or a trigger has last refused a due row, by its event ID.
    refused_rows: RefCell<HashMap<Uuid, Instant>>,
    refusal_warnings: RefCell<WarningLimit>,
}

impl Outbox {
    pub(crate) fn new(stream: &str, shared: &SharedConnections, read_bytes: usize) -> Self {
        Outbox {
            stream: stream.to_owned(),
            owner: Uuid::new_v4(),
            database: shared.upkeep.another(),
            shared: shared.clone(),
            read_bytes: i64::try_from(read_bytes).unwrap_or(i64::MAX),
            walk_rows: Cell::new(WALK_ROWS),
            refused_rows: RefCell::default(),
            refusal_warnings: RefCell::default(),
        }
    }

    fn statements(&self) -> &Statements {
        &self.database.statements
    }

    async fn query_with_lease(
        &self,
        statement: &Statement,
        lease: &Lease,
        more_values: &[Value<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let number = lease.number.cast_signed();
        let values: [Value<'_>; 3] = [&self.stream, &self.owner, &number];
        self.database.query(statement, &[&values, more_values].concat()).await
    }

    /// Moves the due rows of one table, except for those that the outbox refuses.
    async fn move_due_rows(&self, chore: &Chore) -> Result<bool, DatabaseError> {
        let upkeep = &self.shared.upkeep;
        let first_due = async |skipped: &Vec<Uuid>| {
            first_value(&upkeep.query(&chore.look, &[&self.stream, skipped]).await?)
        };
        self.refused_rows.borrow_mut().retain(|_, refused_at| refused_at.elapsed() < REFUSED_ROW_PAUSE);
        let mut skipped: Vec<Uuid> = self.refused_rows.borrow().keys().copied().collect();
        if first_due(&skipped).await?.is_none() {
            return Ok(false);
        }
        let mut has_moved = false;
        loop {
            let chunk = shrinking_chunk(async |limit| {
                let rows = upkeep.query(&chore.work, &[&self.stream, &skipped, &limit]).await?;
                let count: i64 = first_value(&rows)?.unwrap_or(0);
                Ok((count, limit))
            });
            match chunk.await {
                Ok((count, limit)) if count < limit => return Ok(has_moved || count > 0),
                Ok(_) => has_moved = true,
                Err(error) if error.is_caused_by_row() && skipped.len() < MAX_REFUSED_ROWS => {
                    let Some(event_id) = first_due(&skipped).await? else { return Ok(has_moved) };
                    self.note_refusal(event_id, &error);
                    skipped.push(event_id);
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn note_refusal(&self, event_id: Uuid, error: &DatabaseError) {
        if self.refusal_warnings.borrow_mut().allows() {
            tracing::warn!(stream = self.stream, %event_id, %error, "a due row cannot enter the outbox yet");
        }
        // A lock may be that of the whole table. After a pause, later rows would then pass this one.
        if !error.is_lock_timeout() {
            self.refused_rows.borrow_mut().insert(event_id, Instant::now());
        }
    }
}

impl Tables for Outbox {
    async fn has_rows(&self) -> Result<bool, DatabaseError> {
        Ok(!self.database.query(&self.statements().look, &[&self.stream]).await?.is_empty())
    }

    async fn take_lease(&self, floor: u64) -> Result<Option<Lease>, DatabaseError> {
        let values: [Value<'_>; 3] = [&self.stream, &self.owner, &floor.cast_signed()];
        let rows = self.database.query(&self.statements().take_lease, &values).await?;
        rows.first().map(lease).transpose()
    }

    async fn renew_lease(&self, lease: &Lease) -> Result<(), DatabaseError> {
        let values: [Value<'_>; 3] = [&self.stream, &self.owner, &lease.number.cast_signed()];
        self.shared.renewals.query(&self.statements().renew_lease, &values).await.map(drop)
    }

    async fn release_lease(&self) -> Result<(), DatabaseError> {
        self.database.query(&self.statements().release_lease, &[&self.stream, &self.owner]).await.map(drop)
    }

    async fn look_at_lease(&self) -> Result<Option<(Lease, SystemTime)>, DatabaseError> {
        let rows = self.shared.upkeep.query(&self.statements().look_at_lease, &[&self.stream]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some((lease(row)?, row.try_get("current_timestamp")?)))
    }

    async fn read(&self, lease: &Lease, read: Read<'_>) -> Result<Batch, DatabaseError> {
        let (rows, row_limit) = match read {
            Read::Walk { after_key } => {
                let row_limit = self.walk_rows.get();
                let values: [Value<'_>; 3] = [&self.read_bytes, &row_limit, &after_key];
                (self.query_with_lease(&self.statements().read_walk, lease, &values).await?, row_limit)
            }
            Read::Newest => {
                let statement = &self.statements().read_newest;
                (self.query_with_lease(statement, lease, &[&self.read_bytes]).await?, CHUNK_ROWS)
            }
        };
        let Some(last_row) = rows.last() else { return Ok(Batch { events: Vec::new(), is_full: false }) };
        if let Some(id) = last_row.try_get("id_above_sequence")? {
            return Err(DatabaseError::SequenceBehind { id });
        }
        let bytes: i64 = last_row.try_get("total_bytes")?;
        let row_count = rows.len() as i64;
        let is_full = row_count == row_limit || bytes >= self.read_bytes;
        if is_full && read != Read::Newest {
            self.walk_rows.set((2 * row_count).clamp(CHUNK_ROWS, WALK_ROWS));
        }
        let events = rows.into_iter().map(|row| event(&row)).collect::<Result<_, _>>()?;
        Ok(Batch { events, is_full })
    }

    async fn record(&self, lease: &Lease, rows: &[SentRow]) -> Result<(), DatabaseError> {
        let marks = to_json(&lease.marks)?;
        let places: Vec<&str> = rows.iter().map(|sent| sent.row.place.as_str()).collect();
        let ids: Vec<i64> = rows.iter().map(|sent| sent.row.id).collect();
        let event_ids: Vec<Uuid> = rows.iter().map(|sent| sent.row.event_id).collect();
        let shards: Vec<i32> = rows.iter().map(|sent| sent.shard.cast_signed()).collect();
        let values: [Value<'_>; 5] = [&marks, &places, &ids, &event_ids, &shards];

        // An `UPDATE` or a `VACUUM FULL` since the read has given a row another place.
        let mut unmoved = rows.len() as i64;
        for statement in [&self.statements().record_by_place, &self.statements().record_by_id] {
            let result = self.query_with_lease(statement, lease, &values).await?;
            let Some(moved) = first_value::<i64>(&result)? else { return Ok(()) };
            unmoved -= moved;
            if unmoved == 0 {
                return Ok(());
            }
        }
        // Either the others are gone, as after a lost reply, or something keeps them without an error.
        let values: [Value<'_>; 3] = [&self.stream, &ids, &event_ids];
        if self.database.query(&self.statements().find_kept, &values).await?.is_empty() {
            return Ok(());
        }
        self.database.close().await;
        Err(DatabaseError::RowsKept)
    }

    async fn restore(
        &self,
        lease: &Lease,
        markers: &Marks,
        first_mark: u64,
    ) -> Result<Restored, DatabaseError> {
        let markers = to_json(markers)?;
        let first_mark = first_mark.cast_signed();
        let attempt = async |limit: i64, inserts: bool| {
            // A deferred row loses its place in its key's order, so it gets more time first.
            let lock_timeout = if limit == 1 { "1s" } else { "25ms" };
            let values: [Value<'_>; 5] = [&markers, &first_mark, &limit, &lock_timeout, &inserts];
            self.query_with_lease(&self.statements().restore, lease, &values).await
        };
        let rows = match shrinking_chunk(async |limit| attempt(limit, true).await).await {
            // An open transaction has inserted the same `event_id`.
            Err(error) if error.is_lock_timeout() => attempt(1, false).await?,
            result => result?,
        };
        let Some(row) = rows.first() else { return Ok(Restored::Fenced) };
        let count: i64 = row.try_get(0)?;
        let last_mark: Option<i64> = row.try_get(1)?;
        Ok(last_mark.map_or(Restored::NoneLeft, |last_mark| Restored::Rows {
            count: count.cast_unsigned(),
            last_mark: last_mark.cast_unsigned(),
        }))
    }

    async fn prune(&self, time: SystemTime) -> Result<bool, DatabaseError> {
        let Chore { look, work } = &self.statements().prune;
        if self.shared.upkeep.query(look, &[&self.stream, &time]).await?.is_empty() {
            return Ok(false);
        }
        match self.shared.upkeep.query(work, &[&self.stream, &time]).await {
            Err(error) if error.is_lock_timeout() => Ok(false),
            result => Ok(first_value(&result?)? == Some(CHUNK_ROWS)),
        }
    }

    async fn move_due(&self) -> Result<bool, DatabaseError> {
        let has_moved_deferred = self.move_due_rows(&self.statements().move_deferred).await?;
        let has_moved_scheduled = self.move_due_rows(&self.statements().move_scheduled).await?;
        Ok(has_moved_deferred || has_moved_scheduled)
    }
}

/// Repeats a statement that one of its rows has failed with fewer rows, down to the first one alone.
async fn shrinking_chunk<T>(
    attempt: impl AsyncFn(i64) -> Result<T, DatabaseError>,
) -> Result<T, DatabaseError> {
    let mut limit = CHUNK_ROWS;
    loop {
        match attempt(limit).await {
            Err(error) if error.is_caused_by_row() && limit > 1 => limit /= 10,
            result => return result,
        }
    }
}

fn lease(row: &Row) -> Result<Lease, DatabaseError> {
    let outbox_id: Uuid = row.try_get("outbox_id")?;
    let number: i64 = row.try_get("number")?;
    let marks = serde_json::from_str(row.try_get("marks")?).map_err(DatabaseError::Marks)?;
    Ok(Lease { outbox_id: outbox_id.as_u128(), number: number.cast_unsigned(), marks })
}

fn to_json(marks: &Marks) -> Result<String, DatabaseError> {
    serde_json::to_string(marks).map_err(DatabaseError::Marks)
}

fn event(row: &Row) -> Result<Event, DatabaseError> {
    Ok(Event {
        row: RowId { place: row.try_get(0)?, id: row.try_get(1)?, event_id: row.try_get(2)? },
        key: row.try_get(3)?,
        data: row.try_get(4)?,
        headers: row.try_get(5)?,
    })
}
