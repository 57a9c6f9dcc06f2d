//! Cheap reads with which the sampler watches idle streams and dead letters (ADR 0011).

use std::collections::BTreeMap;

use redis::Value;
use rsc_group_core::ShardSet;
use rsc_protocol::keys::shard_key;

use super::RedisStore;
use super::reply::{list, number, optional, parse_id, row, text, unexpected};
use super::shard_batches::BatchScript;
use crate::api::sample::{CounterOptions, GroupCounters, ShardCounters};
use crate::api::types::StoreError;

const COUNTERS_SCRIPT: &str = concat!(include_str!("lua/groups.lua"), include_str!("lua/counters.lua"));

impl RedisStore {
    pub(super) async fn read_counters(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        options: CounterOptions,
    ) -> Result<BTreeMap<u32, ShardCounters>, StoreError> {
        let arguments = [if options.with_last_id { "1" } else { "0" }];
        let script = BatchScript { name: "counters", source: COUNTERS_SCRIPT, arguments: &arguments };
        let rows = self.read_shards(script, shards, |shard| shard_key(stream_prefix, shard)).await?;
        rows.into_iter().map(|(shard, row)| Ok((shard, parse_counters(row)?))).collect()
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

fn parse_counters(value: Value) -> Result<ShardCounters, StoreError> {
    let [length, last_id, groups] = row(value)?;
    let groups = list(groups)?.into_iter().map(parse_group).collect::<Result<_, _>>()?;
    Ok(ShardCounters { length: number(length)?, last_generated_id: optional(last_id, parse_id)?, groups })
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
