//! Reads a little from each of many shards, with as few commands as the topology allows.

use std::collections::{BTreeMap, VecDeque};

use redis::Value;
use rsc_group_core::ShardSet;
use rsc_redis::RedisClient;

use super::reply::{list, unexpected};
use super::{RedisStore, script_call};
use crate::api::types::StoreError;

/// Shards per round trip.
const BATCH_SIZE: usize = 256;

/// A script that takes one key for each shard, and returns a row for at least the first of them.
pub(super) struct BatchScript<'a> {
    /// The label for metrics.
    pub(super) name: &'static str,
    /// Sent with `EVAL`, because a pipeline cannot recover from `NOSCRIPT`.
    pub(super) source: &'static str,
    pub(super) arguments: &'a [&'a str],
}

impl RedisStore {
    /// Returns the script's row for each shard. Omits nil rows, and the shards of a rejected call.
    pub(super) async fn read_shards(
        &self,
        script: BatchScript<'_>,
        shards: &ShardSet,
        key_of: impl Fn(u32) -> String,
    ) -> Result<BTreeMap<u32, Value>, StoreError> {
        // On a cluster, the shards are in different slots.
        let shards_per_call = if matches!(self.client, RedisClient::Cluster(_)) { 1 } else { BATCH_SIZE };
        let mut unread: VecDeque<u32> = shards.iter().collect();
        let mut rows = BTreeMap::new();
        while !unread.is_empty() {
            let batch: Vec<u32> = unread.drain(..unread.len().min(BATCH_SIZE)).collect();
            let mut calls = Vec::new();
            for chunk in batch.chunks(shards_per_call) {
                let keys: Vec<String> = chunk.iter().map(|shard| key_of(*shard)).collect();
                let names: Vec<&str> = keys.iter().map(String::as_str).collect();
                let call = script_call("EVAL", script.source, &names, script.arguments);
                calls.push((keys.into_iter().next().unwrap_or_default(), call));
            }
            let replies = self.monitoring_pipeline(script.name, &calls).await?;
            for (chunk, reply) in batch.chunks(shards_per_call).zip(replies) {
                let Ok(reply) = reply else { continue };
                let values = list(reply)?;
                if values.is_empty() {
                    return Err(unexpected("a script has read none of its shards"));
                }
                unread.extend(chunk.iter().skip(values.len()));
                rows.extend(chunk.iter().copied().zip(values).filter(|(_, value)| *value != Value::Nil));
            }
        }
        Ok(rows)
    }
}
