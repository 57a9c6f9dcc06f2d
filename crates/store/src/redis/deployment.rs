//! Records which deployment a database belongs to (protocol: "Deployments").

use redis::Value;
use rsc_redis::CommandError;
use tokio::time::Instant;

use super::RedisStore;
use super::reply::text;
use crate::api::types::StoreError;

impl RedisStore {
    /// Returns the ID of the deployment that has claimed the database, if any.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the read.
    pub async fn deployment(&self) -> Result<Option<String>, StoreError> {
        let key = self.keys.deployment();
        match self.run_command("deployment", &key, redis::cmd("GET").arg(&key)).await? {
            Value::Nil => Ok(None),
            id => text(id).map(Some),
        }
    }

    /// Claims the database for the deployment `id`, unless it is claimed. Works at `maxmemory`.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the write. After a timeout the claim may exist.
    pub async fn claim_database(&self, id: &str) -> Result<(), StoreError> {
        self.write_when_full(&self.keys.deployment(), &["SET", id, "NX"]).await
    }

    /// See [`RedisNodes::claim_in_database_0`](crate::RedisNodes::claim_in_database_0).
    pub(super) async fn read_claim_in_database_0(&self) -> Result<Option<String>, StoreError> {
        let Some(connection) = &self.database_0 else { return Ok(None) };
        let read = redis::cmd("GET").arg(self.keys.deployment()).to_owned();
        match connection.command(&read, Instant::now() + self.command_timeout).await {
            Ok(Value::BulkString(id)) => Ok(Some(String::from_utf8_lossy(&id).into_owned())),
            Ok(_) => Ok(None),
            // Some servers can deny a user database 0.
            Err(CommandError::Rejected(error)) if !error.is_transient() => Ok(None),
            Err(CommandError::NotSent(StoreError::Misconfigured(_))) => Ok(None),
            Err(error) => Err(error.into_error()),
        }
    }
}
