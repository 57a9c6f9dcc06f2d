//! The connection pool, and the start and end of a transaction.
//!
//! All queries name their parameters' types. They then need no prepared statement, which a pooler such as
//! PgBouncer can lose.

use std::time::Duration;

use deadpool_postgres::{Client, Manager, ManagerConfig, Pool, RecyclingMethod, Runtime};
use rsc_client::consumer::BoxError;
use tokio_postgres::{Config, Error, NoTls, Transaction};

/// Each of the 16 handlers needs a connection, and the requests share the rest.
const POOL_SIZE: usize = 24;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The second limit frees the locks of a frozen process.
const SET_TIMEOUTS: &str = "
    SET LOCAL statement_timeout = '5s';
    SET LOCAL idle_in_transaction_session_timeout = '5s'";

pub fn create_pool(url: &str) -> Result<Pool, BoxError> {
    let mut config: Config = url.parse()?;
    // These detect a server that has vanished without closing its connections.
    config.keepalives_idle(Duration::from_secs(10)).tcp_user_timeout(Duration::from_secs(20));
    // A connection that the server has just ended can return to the pool, so test each before its next use.
    let recycling = ManagerConfig { recycling_method: RecyclingMethod::Verified };
    let pool = Pool::builder(Manager::from_config(config, NoTls, recycling))
        .max_size(POOL_SIZE)
        .create_timeout(Some(CONNECTION_TIMEOUT))
        .recycle_timeout(Some(CONNECTION_TIMEOUT))
        .wait_timeout(Some(CONNECTION_TIMEOUT))
        .runtime(Runtime::Tokio1)
        .build()?;
    Ok(pool)
}

/// Starts a transaction, which rolls back if it is dropped.
pub async fn begin(connection: &mut Client) -> Result<Transaction<'_>, Error> {
    let db = tokio_postgres::Client::transaction(connection).await?;
    db.batch_execute(SET_TIMEOUTS).await?;
    Ok(db)
}

pub async fn commit(db: Transaction<'_>) -> Result<(), Error> {
    // After an error that the caller has ignored, this fails. The commit would roll back silently.
    db.batch_execute("SELECT 1").await?;
    db.commit().await
}
