//! Cheap reads with which the sampler watches idle streams and dead letters (ADR 0011).

use std::collections::BTreeMap;

use redis::{Cmd, Value};
use rsc_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_redis::RedisClient;

use super::RedisStore;
use super::reply::{list, number, optional, parse_id, row, text, unexpected};
use crate::api::sample::{GroupCounters, ShardCounters};
use crate::api::types::StoreError;

/// Shards per round trip.
const BATCH_SIZE: usize = 125;
/// Limits how long one script blocks Redis.
const MAX_SHARDS_PER_SCRIPT: usize = 16;
/// Sent with `EVAL`, because a pipeline cannot recover from `NOSCRIPT`.
const COUNTERS_SCRIPT: &str = concat!(include_str!("lua/groups.lua"), include_str!("lua/counters.lua"));

impl RedisStore {
    pub(super) async fn read_counters(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, ShardCounters>, StoreError> {
        let shards: Vec<u32> = shards.iter().collect();
        // On a cluster, the shards are in different slots.
        let shards_per_script =
            if matches!(self.client, RedisClient::Cluster(_)) { 1 } else { MAX_SHARDS_PER_SCRIPT };
        let mut counters = BTreeMap::new();
        for batch in shards.chunks(BATCH_SIZE) {
            let chunks = batch.chunks(shards_per_script);
            let commands: Vec<_> = chunks.clone().map(|chunk| counters_call(stream_prefix, chunk)).collect();
            for (chunk, reply) in chunks.zip(self.monitoring_pipeline("counters", &commands).await?) {
                let Ok(reply) = reply else { continue };
                for (shard, value) in chunk.iter().zip(list(reply)?) {
                    if let Some(parsed) = optional(value, parse_counters)? {
                        counters.insert(*shard, parsed);
                    }
                }
            }
        }
        Ok(counters)
    }

    pub(super) async fn read_length(&self, key: &str) -> Result<Option<u64>, StoreError> {
        let command = redis::cmd("XLEN").arg(key).to_owned();
        match self.monitoring_pipeline("length", &[(key.to_owned(), command)]).await?.pop() {
            Some(Ok(length)) => number(length).map(Some),
            Some(Err(error)) if error.code != "WRONGTYPE" => Err(error.with_key(key).into_error()),
            _ => Ok(None),
        }
    }
}

/// Returns the key that routes the script call for `shards`, and the call.
fn counters_call(stream_prefix: &str, shards: &[u32]) -> (String, Cmd) {
    let keys: Vec<String> = shards.iter().map(|shard| shard_key(stream_prefix, *shard)).collect();
    let command = redis::cmd("EVAL").arg(COUNTERS_SCRIPT).arg(keys.len()).arg(&keys).to_owned();
    (keys.into_iter().next().unwrap_or_default(), command)
}

fn parse_counters(value: Value) -> Result<ShardCounters, StoreError> {
    let [length, groups] = row(value)?;
    let groups = list(groups)?.into_iter().map(parse_group).collect::<Result<_, _>>()?;
    Ok(ShardCounters { length: number(length)?, groups })
}

/// Parses a row of `XINFO GROUPS`.
fn parse_group(group: Value) -> Result<(String, GroupCounters), StoreError> {
    let mut name = String::new();
    let mut counters = GroupCounters::default();
    for (field, value) in group.into_map_iter().map_err(|_| unexpected("expected a consumer group"))? {
        match text(field)?.as_str() {
            "name" => name = text(value)?,
            "last-delivered-id" => counters.cursor = parse_id(value)?,
            "pending" => counters.pending = number(value)?,
            "lag" => counters.unread = number(value).ok(),
            _ => {}
        }
    }
    Ok((name, counters))
}
