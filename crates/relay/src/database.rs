//! Runs the statements on a connection that is checked when it opens, and replaced after an error.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, ToSql, Type};

use crate::connection::{Connection, Parameter, TIMEOUT};
use crate::error::DatabaseError;
use crate::statements::{Statement, Statements, TableNames};
use crate::url::DatabaseUrl;

/// How often a statement is tried if it conflicts with concurrent transactions.
const MAX_ATTEMPTS: u32 = 100;

pub(crate) type Value<'a> = &'a (dyn ToSql + Sync);

/// One connection. Its clones share it, and take turns.
#[derive(Clone)]
pub(crate) struct Database {
    url: Arc<DatabaseUrl>,
    pub(crate) statements: Arc<Statements>,
    session: Arc<Mutex<Session>>,
}

#[derive(Default)]
struct Session {
    connection: Option<Connection>,
    time_limit: TimeLimit,
}

impl Database {
    /// Connects, and checks the server, the tables and the privileges.
    pub(crate) async fn connect(url: &DatabaseUrl) -> Result<Self, DatabaseError> {
        let connection = Connection::open(url).await?;
        let tables = TableNames::new(url.schema.as_deref());
        let find_sequence =
            "SELECT name FROM pg_get_serial_sequence($1, 'id') AS name WHERE name IS NOT NULL";
        let rows = connection.query(find_sequence, &[(&tables.outbox, Type::TEXT)], TIMEOUT).await?;
        let sequence = first_value(&rows)?.ok_or(DatabaseError::NoSequence)?;
        let statements = Statements::new(tables, sequence);
        check_tables(&connection, &statements).await?;
        let session = Session { connection: Some(connection), time_limit: TimeLimit::default() };
        Ok(Database {
            url: Arc::new(url.clone()),
            statements: Arc::new(statements),
            session: Arc::new(Mutex::new(session)),
        })
    }

    /// Returns another connection to the same tables, which opens with its first statement.
    pub(crate) fn another(&self) -> Self {
        Database { session: Arc::default(), ..self.clone() }
    }

    pub(crate) async fn query(
        &self,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let parameters: Vec<Parameter<'_>> =
            values.iter().copied().zip(statement.parameter_types.iter().cloned()).collect();
        let result = self.query_until_no_conflict(&statement.text, &parameters).await;
        metrics::counter!("rsc_relay_database_errors_total").increment(u64::from(result.is_err()));
        result
    }

    /// Makes the next statement open a new connection, which repeats the checks.
    pub(crate) async fn close(&self) {
        self.session.lock().await.connection = None;
    }

    async fn query_until_no_conflict(
        &self,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, DatabaseError> {
        let mut session = self.session.lock().await;
        let connection = match session.connection.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => self.open().await?,
        };
        let mut attempts = 1;
        let result = loop {
            let started = Instant::now();
            let result = connection.query(text, parameters, session.time_limit.get()).await;
            session.time_limit.observe(started.elapsed());
            if attempts == MAX_ATTEMPTS || !result.as_ref().is_err_and(DatabaseError::is_conflict) {
                break result;
            }
            attempts += 1;
        };
        if result.as_ref().err().is_none_or(DatabaseError::is_caused_by_row) {
            session.connection = Some(connection);
        }
        result
    }

    async fn open(&self) -> Result<Connection, DatabaseError> {
        let connection = Connection::open(&self.url).await?;
        check_tables(&connection, &self.statements).await?;
        Ok(connection)
    }
}

/// The time limit of a connection's statements: a multiple of the slowest recent one.
///
/// With a fixed limit, a statement that must step over many dead rows would be cancelled every time.
#[derive(Default)]
struct TimeLimit {
    /// A limit above [`TIMEOUT`], and when it ends.
    raised: Option<(Duration, Instant)>,
}

impl TimeLimit {
    const FACTOR: u32 = 4;
    const MAX: Duration = Duration::from_mins(10);
    /// A vanished host is noticed later while the limit is raised.
    const RAISED_FOR: Duration = Duration::from_mins(1);

    fn get(&self) -> Duration {
        self.raised.filter(|&(_, until)| Instant::now() < until).map_or(TIMEOUT, |(limit, _)| limit)
    }

    /// Notes how long a statement has run, even if it was cancelled.
    fn observe(&mut self, duration: Duration) {
        let needed = (duration * Self::FACTOR).min(Self::MAX);
        if needed >= self.get() {
            self.raised = Some((needed, Instant::now() + Self::RAISED_FOR));
        }
    }
}

async fn check_tables(connection: &Connection, statements: &Statements) -> Result<(), DatabaseError> {
    for statement in statements.to_check() {
        connection.query(&statement.explain(), &[], TIMEOUT).await?;
    }
    for table in statements.tables.all() {
        check_row_security(connection, table).await?;
    }
    Ok(())
}

/// Fails if policies apply, because they hide rows from reads and deletes without an error.
async fn check_row_security(connection: &Connection, table: &str) -> Result<(), DatabaseError> {
    let statement = "SELECT quote_ident(current_user) WHERE row_security_active($1)";
    match first_value(&connection.query(statement, &[(&table, Type::TEXT)], TIMEOUT).await?)? {
        None => Ok(()),
        Some(role) => Err(DatabaseError::RowSecurity { table: table.to_owned(), role }),
    }
}

pub(crate) fn first_value<'a, T: FromSql<'a>>(rows: &'a [Row]) -> Result<Option<T>, DatabaseError> {
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_limit_grows_with_slow_statements_and_returns_after_fast_ones() {
        let mut limit = TimeLimit::default();
        limit.observe(Duration::from_secs(1));
        assert_eq!(limit.get(), TIMEOUT);

        let mut limits = Vec::new();
        for _ in 0..4 {
            let cancelled_after = limit.get();
            tokio::time::advance(cancelled_after).await;
            limit.observe(cancelled_after);
            limit.observe(Duration::from_millis(1));
            limits.push(limit.get().as_secs());
        }
        assert_eq!(limits, [60, 240, 600, 600]);

        tokio::time::advance(TimeLimit::RAISED_FOR).await;
        assert_eq!(limit.get(), TIMEOUT);
    }
}
