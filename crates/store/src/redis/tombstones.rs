//! Removes tombstones after a day (ADR 0001).
//!
//! A TTL would let a full Redis evict them under the `volatile-*` policies. Their keys are listed
//! in a set instead, which coordinators check periodically.

use rsc_group_core::Tombstone;
use rsc_protocol::GroupKey;

use super::RedisStore;
use super::reply::{number, text, unexpected};
use super::scripts::SCRIPTS;
use crate::api::traits::HealthCheck;
use crate::api::types::StoreError;

impl RedisStore {
    /// Schedules the removal of a group's tombstone for one day after the deletion that it records.
    ///
    /// # Errors
    /// Fails if Redis is unavailable or rejects the write.
    pub async fn track_tombstone(&self, group: &GroupKey) -> Result<(), StoreError> {
        self.write_when_full(&self.keys.tombstones(), &["SADD", &self.keys.tombstone(group)]).await
    }
}

pub(super) async fn remove_expired(store: &RedisStore) -> Result<(), StoreError> {
    let list = store.keys.tombstones();
    let keys = store.run_command("tombstones", &list, redis::cmd("SMEMBERS").arg(&list)).await?;
    let keys = keys.into_sequence().map_err(|_| unexpected("expected an array from SMEMBERS"))?;
    let lifetime = i64::try_from(Tombstone::TTL_MS).unwrap_or(i64::MAX);
    let expired_until = store.ping().await?.plus(-lifetime).to_string();
    for key in keys {
        let key = text(key)?;
        let remains = key.ends_with("}:tombstone")
            && number(store.run_bulk(&SCRIPTS.expire_tombstone, &[&key], &[&expired_until]).await?)? != 0;
        if !remains {
            store.run_command("tombstones", &list, redis::cmd("SREM").arg(&list).arg(&key)).await?;
        }
    }
    Ok(())
}
