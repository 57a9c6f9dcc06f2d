//! Records which deployment a database belongs to (protocol: "Deployments").

use redis::Value;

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
}
