//! Remembers which messages are too large to read again.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Value;
use rsc_redis::{CommandError, ConnectionRole};
use tokio::time::Instant;

use super::RedisStore;
use super::reply::{row, text};
use super::scripts::Script;
use crate::api::types::StoreError;

const MAX_CACHED_SHARDS: usize = 10_000;
/// The size of a very long shard does not show every removal, so cached IDs must expire.
const CACHE_TTL: Duration = Duration::from_hours(1);

/// The large-message cache of `large.lua` for each shard key, and when it was created.
#[derive(Debug, Default)]
pub(super) struct LargeMessageCache(Mutex<HashMap<String, (Instant, String)>>);

impl LargeMessageCache {
    fn get(&self, key: &str) -> String {
        let mut shards = self.0.lock();
        if shards.get(key).is_some_and(|(since, _)| since.elapsed() > CACHE_TTL) {
            shards.remove(key);
        }
        shards.get(key).map(|(_, cached)| cached.clone()).unwrap_or_default()
    }

    fn set(&self, key: &str, cached: String) {
        let mut shards = self.0.lock();
        if cached.is_empty() {
            shards.remove(key);
        } else if let Some((_, stored)) = shards.get_mut(key) {
            *stored = cached;
        } else {
            shards.retain(|_, (since, _)| since.elapsed() <= CACHE_TTL);
            if shards.len() < MAX_CACHED_SHARDS {
                shards.insert(key.to_owned(), (Instant::now(), cached));
            }
        }
    }
}

impl RedisStore {
    /// Runs a script that includes `large.lua` on the shard `keys[0]`.
    pub(super) async fn run_with_cache(
        &self,
        role: ConnectionRole,
        script: &'static Script,
        keys: &[&str],
        arguments: &[&[u8]],
    ) -> Result<Value, StoreError> {
        let shard = keys.first().copied().unwrap_or_default();
        let before = self.large_messages.get(shard);
        let arguments = [arguments, &[before.as_bytes()]].concat();
        let reply = self.run_on(role, script, keys, &arguments).await.map_err(CommandError::into_error)?;
        let [reply, cached] = row(reply)?;
        let cached = text(cached)?;
        if cached != before {
            self.large_messages.set(shard, cached);
        }
        Ok(reply)
    }
}
