//! One connection to PostgreSQL, whose statements have a time limit.
//!
//! Each statement is unnamed and commits by itself, and none changes the session. So a frozen relay holds
//! no lock, and PgBouncer may send each statement to another server connection.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::DatabaseError;
use crate::tls::Verification;
use crate::url::{DatabaseUrl, Server};

/// The usual limit for a statement. TCP alone needs minutes to notice a vanished host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
/// How often a connection checks that its server still accepts writes.
///
/// An old primary can turn read-only and keep its connections. An idle relay only reads, so none of its
/// statements would fail, while the new rows wait on another server.
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(crate) struct Connection {
    client: Client,
    tls: MakeRustlsConnect,
    primary_checked_at: Mutex<Instant>,
    /// Drives the socket. Dropping it closes the socket, even if a reply is outstanding.
    _task: JoinSet<()>,
}

impl Connection {
    /// Connects to the first of the URL's servers that accepts writes.
    pub(crate) async fn open(database: &DatabaseUrl) -> Result<Self, DatabaseError> {
        let result = Self::open_first(database).await;
        match &result {
            Ok(_) => database.logins.record_success(),
            Err(error) if error.is_refusal() => database.logins.record_refusal(),
            Err(_) => {}
        }
        result
    }

    /// Tries each address within its own time limit, as libpq does.
    ///
    /// The driver limits only the TCP handshake, so a frozen server would keep it from trying the next.
    async fn open_first(database: &DatabaseUrl) -> Result<Self, DatabaseError> {
        let tls = database.tls.connector()?;
        let mut config = database.config.clone();
        if let Some(path) = &database.password_file {
            config.password(rsc_redis::read_password(path)?);
        }
        let mut failures = Vec::new();
        for server in &database.servers {
            let addresses = match within(database.connect_timeout, resolve(server)).await {
                Ok(addresses) => addresses,
                Err(error) => {
                    failures.push((server.to_string(), error));
                    continue;
                }
            };
            for address in addresses {
                let attempt = Self::log_in(database, config_for(&config, server, address), tls.clone());
                match within(database.connect_timeout, attempt).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => failures.push((server.to_string(), error)),
                }
            }
        }
        Err(DatabaseError::of_servers(failures))
    }

    async fn log_in(
        database: &DatabaseUrl,
        mut config: Config,
        tls: MakeRustlsConnect,
    ) -> Result<Self, DatabaseError> {
        let mut attempt = config.connect(tls.clone()).await;
        if attempt.as_ref().is_err_and(|error| may_retry_without_tls(database, error)) {
            attempt = config.ssl_mode(SslMode::Disable).connect(tls.clone()).await.or(attempt);
        }
        let (client, socket) = attempt.map_err(DatabaseError::of_login)?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            // The next statement fails too, and is reported.
            if let Err(error) = socket.await {
                tracing::debug!(%error, "database connection ended");
            }
        });
        check_primary(&client).await?;
        let primary_checked_at = Mutex::new(Instant::now());
        Ok(Connection { client, tls, primary_checked_at, _task: task })
    }

    async fn check_still_primary(&self) -> Result<(), DatabaseError> {
        if self.primary_checked_at.lock().elapsed() < PRIMARY_CHECK_INTERVAL {
            return Ok(());
        }
        within(TIMEOUT, check_primary(&self.client)).await?;
        *self.primary_checked_at.lock() = Instant::now();
        Ok(())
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
        self.check_still_primary().await?;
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

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, DatabaseError>>,
) -> Result<T, DatabaseError> {
    timeout(limit, work).await.map_err(|_| DatabaseError::TimedOut(limit))?
}

/// Returns the addresses to try. A Unix socket is tried once, without one.
async fn resolve(server: &Server) -> Result<Vec<Option<IpAddr>>, DatabaseError> {
    match (&server.host, server.address) {
        (Host::Tcp(name), None) => {
            let found = lookup_host((name.as_str(), server.port)).await.map_err(DatabaseError::Lookup)?;
            Ok(found.map(|address| Some(address.ip())).collect())
        }
        (_, address) => Ok(vec![address]),
    }
}

/// Adds one address to the settings that all servers share.
fn config_for(shared: &Config, server: &Server, address: Option<IpAddr>) -> Config {
    let mut config = shared.clone();
    match &server.host {
        Host::Tcp(name) => config.host(name),
        Host::Unix(directory) => config.host_path(directory),
    };
    if let Some(address) = address {
        config.hostaddr(address);
    }
    config.port(server.port);
    config
}

/// Fails unless this session can write, and a new one could. A standby's reads would return rows that
/// have been deleted.
async fn check_primary(client: &Client) -> Result<(), DatabaseError> {
    // `ALTER ROLE` and `ALTER DATABASE` affect only new sessions, so their settings are looked up. The
    // URL's `options` override both, and the role's setting overrides the database's.
    let statement = "
        SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on' OR (
            SELECT split_part(entry, '=', 2)::boolean FROM pg_db_role_setting, unnest(setconfig) AS entry
            WHERE entry LIKE 'default_transaction_read_only=%'
                AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
                AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                AND (SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only')
                    NOT IN ('client', 'session')
            ORDER BY setrole DESC, setdatabase DESC LIMIT 1
        ) IS TRUE";
    let row = client.query_typed_one(statement, &[]).await?;
    let is_standby: bool = row.try_get(0)?;
    let is_read_only: bool = row.try_get(1)?;
    if is_standby {
        Err(DatabaseError::Standby)
    } else if is_read_only {
        Err(DatabaseError::ReadOnly)
    } else {
        Ok(())
    }
}

/// Returns whether `pg_hba.conf` has refused a connection for which TLS is optional, as `hostnossl` does.
fn may_retry_without_tls(database: &DatabaseUrl, error: &tokio_postgres::Error) -> bool {
    database.config.get_ssl_mode() == SslMode::Prefer
        && database.tls.verification == Verification::Nothing
        && error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}
