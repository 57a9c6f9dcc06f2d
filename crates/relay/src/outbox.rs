//! The statements on the tables `outbox` and `outbox_lease`.
//!
//! An outbox is nearly always empty when it is analyzed, so the planner expects few rows just when there is
//! a backlog. It would then sort or scan the whole backlog for each batch. Two statements therefore hide a
//! number from the planner in a subquery, which makes it choose the index whatever the statistics say.

use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Type};
use uuid::Uuid;

use crate::connection::{Connection, Parameter};
use crate::error::DatabaseError;
use crate::url::DatabaseUrl;

/// The most rows in one read.
const READ_ROWS: usize = 1_000;

/// A row of the outbox.
pub(crate) struct Event {
    pub(crate) id: Uuid,
    pub(crate) key: String,
    /// `None` only if the table lacks the schema's `NOT NULL`.
    pub(crate) data: Option<String>,
}

/// The result of one read, in the order of key and `id`.
pub(crate) struct Batch {
    pub(crate) events: Vec<Event>,
    /// Whether the read has reached its limit of rows or bytes, so that more rows may follow.
    pub(crate) is_full: bool,
}

pub(crate) struct OldestRow {
    pub(crate) stream: String,
    pub(crate) age_seconds: f64,
}

/// The tables, behind a connection that is replaced after any error.
pub(crate) struct Outbox {
    database: DatabaseUrl,
    statements: Statements,
    connection: Option<Connection>,
}

impl Outbox {
    pub(crate) fn new(database: &DatabaseUrl) -> Self {
        let statements = Statements::new(database.schema.as_deref());
        Outbox { database: database.clone(), statements, connection: None }
    }

    /// Connects, and checks the server, the tables and the privileges.
    pub(crate) async fn connect(&mut self) -> Result<(), DatabaseError> {
        self.connection = Some(self.open().await?);
        Ok(())
    }

    pub(crate) async fn has_rows(&mut self, stream: &str) -> Result<bool, DatabaseError> {
        let rows = self.query(|statements| &statements.look, &[(&stream, Type::TEXT)]).await?;
        Ok(!rows.is_empty())
    }

    /// Takes or renews the lease for 5 s. If another relay has it, writes nothing and returns false.
    pub(crate) async fn take_lease(&mut self, stream: &str, owner: Uuid) -> Result<bool, DatabaseError> {
        let parameters: [Parameter<'_>; 2] = [(&stream, Type::TEXT), (&owner, Type::UUID)];
        let rows = self.query(|statements| &statements.take_lease, &parameters).await?;
        Ok(!rows.is_empty())
    }

    pub(crate) async fn release_lease(&mut self, stream: &str, owner: Uuid) -> Result<(), DatabaseError> {
        let parameters: [Parameter<'_>; 2] = [(&stream, Type::TEXT), (&owner, Type::UUID)];
        self.query(|statements| &statements.release_lease, &parameters).await.map(drop)
    }

    /// Reads the first rows whose key comes after `after_key`, up to the row that reaches `max_bytes`.
    pub(crate) async fn read(
        &mut self,
        stream: &str,
        after_key: Option<&str>,
        max_bytes: usize,
    ) -> Result<Batch, DatabaseError> {
        let max_bytes = i64::try_from(max_bytes).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 3] =
            [(&stream, Type::TEXT), (&after_key, Type::TEXT), (&max_bytes, Type::INT8)];
        let rows = self.query(|statements| &statements.read, &parameters).await?;
        let bytes: i64 = rows.last().map_or(Ok(0), |row| row.try_get("total_bytes"))?;
        let is_full = rows.len() == READ_ROWS || bytes >= max_bytes;
        let mut events = Vec::with_capacity(rows.len());
        for row in rows {
            events.push(Event { id: row.try_get(0)?, key: row.try_get(1)?, data: row.try_get(2)? });
        }
        Ok(Batch { events, is_full })
    }

    /// Deletes by `event_id`, because after a reset of the sequence, `id` could name an unpublished row.
    ///
    /// # Errors
    /// Also fails if a row is still there.
    pub(crate) async fn delete(&mut self, event_ids: &[Uuid]) -> Result<(), DatabaseError> {
        let parameters: [Parameter<'_>; 1] = [(&event_ids, Type::UUID_ARRAY)];
        let rows = self.query(|statements| &statements.delete, &parameters).await?;
        let deleted: Option<i64> = first_value(&rows)?;
        if deleted == i64::try_from(event_ids.len()).ok() {
            return Ok(());
        }
        // Either another relay has deleted the others, or something keeps them without an error.
        if self.query(|statements| &statements.find_kept, &parameters).await?.is_empty() {
            return Ok(());
        }
        self.connection = None;
        Err(DatabaseError::RowsKept)
    }

    /// Returns the oldest row of any stream.
    pub(crate) async fn oldest_row(&mut self) -> Result<Option<OldestRow>, DatabaseError> {
        let rows = self.query(|statements| &statements.oldest_row, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(OldestRow { stream: row.try_get(0)?, age_seconds: row.try_get(1)? }))
    }

    async fn query(
        &mut self,
        statement: fn(&Statements) -> &String,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let result = async {
            let connection = match self.connection.take() {
                Some(connection) if !connection.is_closed() => connection,
                _ => self.open().await?,
            };
            let rows = connection.query(statement(&self.statements), parameters).await?;
            self.connection = Some(connection);
            Ok(rows)
        }
        .await;
        metrics::counter!("rsc_relay_database_errors_total").increment(u64::from(result.is_err()));
        result
    }

    async fn open(&self) -> Result<Connection, DatabaseError> {
        let connection = Connection::open(&self.database).await?;
        check_writable(&connection).await?;
        self.statements.check(&connection).await?;
        for table in &self.statements.tables {
            check_row_security(&connection, table).await?;
        }
        Ok(connection)
    }
}

struct Statements {
    tables: [String; 2],
    look: String,
    take_lease: String,
    release_lease: String,
    read: String,
    delete: String,
    find_kept: String,
    oldest_row: String,
}

impl Statements {
    fn new(schema: Option<&str>) -> Self {
        let prefix = schema.map(|name| format!("\"{}\".", name.replace('"', "\"\""))).unwrap_or_default();
        let outbox = format!("{prefix}outbox");
        let lease = format!("{prefix}outbox_lease");
        let expiry = "current_timestamp + interval '5 seconds'";
        // The planner assumes that an array of unknown length is short.
        let has_event_id = "event_id = ANY((SELECT $1)::uuid[])";
        Statements {
            look: format!("SELECT FROM {outbox} WHERE stream = $1 ORDER BY event_key, id LIMIT 1"),
            // `ON CONFLICT DO UPDATE` would lock the row, which is a write, even if another relay has the lease.
            take_lease: format!(
                "WITH renewed AS (
                     UPDATE {lease} SET owner = $2, expires_at = {expiry}
                     WHERE stream = $1 AND (owner = $2 OR expires_at <= current_timestamp)
                     RETURNING 1
                 ), created AS (
                     INSERT INTO {lease} (stream, owner, expires_at)
                     SELECT $1, $2, {expiry} WHERE NOT EXISTS (SELECT FROM {lease} WHERE stream = $1)
                     ON CONFLICT DO NOTHING
                     RETURNING 1
                 )
                 SELECT FROM renewed UNION ALL SELECT FROM created"
            ),
            // The column may round up, as Prisma's `timestamp(3)` does.
            release_lease: format!(
                "UPDATE {lease} SET expires_at = current_timestamp - interval '1 second'
                 WHERE stream = $1 AND owner = $2"
            ),
            // With an unknown limit, the planner prefers the plan that returns its first rows soonest. The
            // second limit keeps the estimated cost below that at which PostgreSQL compiles a statement.
            // `octet_length` does not load a large value.
            read: format!(
                "SELECT event_id, event_key, data, total_bytes FROM (
                     SELECT *, sum(bytes) OVER (ORDER BY event_key, id ROWS UNBOUNDED PRECEDING) AS total_bytes
                     FROM (
                         SELECT id, event_id, event_key, data,
                             octet_length(event_key) + coalesce(octet_length(data), 0) AS bytes
                         FROM {outbox} WHERE stream = $1 AND ($2 IS NULL OR event_key > $2)
                         ORDER BY event_key, id LIMIT (SELECT {READ_ROWS})
                     ) AS first_rows
                     ORDER BY event_key, id LIMIT {READ_ROWS}
                 ) AS measured
                 WHERE total_bytes - bytes < $3 ORDER BY event_key, id"
            ),
            delete: format!(
                "WITH deleted AS (DELETE FROM {outbox} WHERE {has_event_id} RETURNING 1)
                 SELECT count(*) FROM deleted"
            ),
            find_kept: format!("SELECT FROM {outbox} WHERE {has_event_id}"),
            oldest_row: format!(
                "SELECT stream, (extract(epoch FROM current_timestamp) - extract(epoch FROM created_at))::float8
                 FROM {outbox} ORDER BY created_at LIMIT 1"
            ),
            tables: [outbox, lease],
        }
    }

    /// Has the server check the tables, columns and privileges of the statements, without running them.
    async fn check(&self, connection: &Connection) -> Result<(), DatabaseError> {
        let text: Parameter<'_> = (&"", Type::TEXT);
        let no_ids: &[Uuid] = &[];
        let statements: [(&str, &[Parameter<'_>]); 4] = [
            (&self.read, &[text.clone(), text.clone(), (&0_i64, Type::INT8)]),
            (&self.delete, &[(&no_ids, Type::UUID_ARRAY)]),
            (&self.take_lease, &[text.clone(), (&Uuid::nil(), Type::UUID)]),
            (&self.oldest_row, &[]),
        ];
        for (statement, parameters) in statements {
            connection.query(&format!("EXPLAIN {statement}"), parameters).await?;
        }
        Ok(())
    }
}

/// Fails on a standby, whose reads would return rows that have been deleted.
async fn check_writable(connection: &Connection) -> Result<(), DatabaseError> {
    let statement = "SELECT pg_is_in_recovery() WHERE current_setting('transaction_read_only') = 'on'";
    match first_value(&connection.query(statement, &[]).await?)? {
        None => Ok(()),
        Some(true) => Err(DatabaseError::Standby),
        Some(false) => Err(DatabaseError::ReadOnly),
    }
}

/// Fails if policies apply, because they hide rows from reads and deletes without an error.
async fn check_row_security(connection: &Connection, table: &str) -> Result<(), DatabaseError> {
    let statement = "SELECT quote_ident(current_user) WHERE row_security_active($1)";
    match first_value(&connection.query(statement, &[(&table, Type::TEXT)]).await?)? {
        None => Ok(()),
        Some(role) => Err(DatabaseError::RowSecurity { table: table.to_owned(), role }),
    }
}

fn first_value<'a, T: FromSql<'a>>(rows: &'a [Row]) -> Result<Option<T>, DatabaseError> {
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}
