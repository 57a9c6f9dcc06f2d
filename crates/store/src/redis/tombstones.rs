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
    let mut rejection = None;
    for key in keys {
        let key = text(key)?;
        if key.ends_with("}:tombstone") {
            match store.run_bulk(&SCRIPTS.expire_tombstone, &[&key], &[&expired_until]).await {
                Ok(remains) => {
                    if number(remains)? != 0 {
                        continue;
                    }
                }
                // A key that is denied must not keep the other tombstones from being removed.
                Err(error @ StoreError::Rejected(_)) => {
                    rejection = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            }
        }
        store.run_command("tombstones", &list, redis::cmd("SREM").arg(&list).arg(&key)).await?;
    }
    rejection.map_or(Ok(()), Err)
}
