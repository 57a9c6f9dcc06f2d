//! One connection to PostgreSQL, whose statements have a time limit.
//!
//! Each statement is unnamed and commits by itself, and none changes the session. So a frozen relay holds
//! no lock, and PgBouncer may send each statement to another server connection.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::DatabaseError;
use crate::tls::Verification;
use crate::url::DatabaseUrl;

/// The limit for connecting, and for each statement. TCP alone needs minutes to notice a vanished host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(crate) struct Connection {
    client: Client,
    tls: MakeRustlsConnect,
    /// Drives the socket. Dropping it closes the socket, even if a reply is outstanding.
    _task: JoinSet<()>,
}

impl Connection {
    pub(crate) async fn open(database: &DatabaseUrl) -> Result<Self, DatabaseError> {
        let tls = database.tls.connector()?;
        let connecting = async {
            let first_attempt = database.config.connect(tls.clone()).await;
            match &first_attempt {
                Err(error) if may_retry_without_tls(database, error) => {
                    let mut plain = database.config.clone();
                    plain.ssl_mode(SslMode::Disable).connect(tls.clone()).await.or(first_attempt)
                }
                _ => first_attempt,
            }
        };
        let (client, socket) =
            timeout(TIMEOUT, connecting).await.map_err(|_| DatabaseError::TimedOut(TIMEOUT))??;
        let mut task = JoinSet::new();
        task.spawn(async move {
            // The next statement fails too, and is reported.
            if let Err(error) = socket.await {
                tracing::debug!(%error, "database connection ended");
            }
        });
        Ok(Connection { client, tls, _task: task })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a statement. After a timeout, the connection must not be used again.
    pub(crate) async fn query(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        time_limit: Duration,
    ) -> Result<Vec<Row>, DatabaseError> {
        match timeout(time_limit, self.client.query_typed(statement, parameters)).await {
            Ok(rows) => Ok(rows?),
            Err(_) => {
                self.cancel().await;
                Err(DatabaseError::TimedOut(time_limit))
            }
        }
    }

    /// Asks the server to end the running statement.
    ///
    /// A server does not notice that its client has gone while it waits for a lock. Without this, a long
    /// `ALTER TABLE` would leave one more connection behind with every attempt.
    async fn cancel(&self) {
        const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
        let token = self.client.cancel_token();
        let _ = timeout(CANCEL_TIMEOUT, token.cancel_query(self.tls.clone())).await;
    }
}

/// Returns whether `pg_hba.conf` has refused a connection for which TLS is optional, as `hostnossl` does.
fn may_retry_without_tls(database: &DatabaseUrl, error: &tokio_postgres::Error) -> bool {
    database.config.get_ssl_mode() == SslMode::Prefer
        && database.tls.verification == Verification::Nothing
        && error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}
