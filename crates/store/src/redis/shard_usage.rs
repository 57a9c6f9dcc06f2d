//! Measures the shards of many streams with a few pipelines, without reading their metadata.

use std::collections::BTreeSet;

use redis::Cmd;
use rsc_protocol::keys::shard_key;

use super::RedisStore;
use super::reply::{number, text};
use crate::api::shard_usage::ShardSize;
use crate::api::types::StoreError;

/// Shards per round trip.
const BATCH_SIZE: usize = 500;
/// The indexes that are tried for every stream. Each further range ends at twice the previous end.
const FIRST_RANGE_END: u32 = 4;
/// `MEMORY USAGE` adds up this many nodes of a stream, and extrapolates the rest.
const MEMORY_SAMPLES: u32 = 100;

/// A stream prefix and a shard index.
type Shard<'p> = (&'p str, u32);

impl RedisStore {
    pub(super) async fn measure_shards(
        &self,
        prefixes: &[String],
        nodes: &BTreeSet<String>,
        max_shard_count: u32,
    ) -> Result<Vec<ShardSize>, StoreError> {
        let mut sizes = Vec::new();
        let mut unfinished: BTreeSet<&str> = prefixes.iter().map(String::as_str).collect();
        let mut range = 0..FIRST_RANGE_END;
        while !unfinished.is_empty() && range.start < max_shard_count {
            let shards =
                unfinished.iter().flat_map(|prefix| range.clone().map(move |shard| (*prefix, shard)));
            let (reachable, unreachable): (Vec<Shard<'_>>, Vec<Shard<'_>>) =
                shards.partition(|(prefix, shard)| {
                    self.client
                        .owner_name(&shard_key(prefix, *shard))
                        .is_some_and(|node| nodes.contains(&node))
                });
            // A stream goes on if the range has one of its shards, or if nothing is known about the range.
            let asked: BTreeSet<&str> = reachable.iter().map(|(prefix, _)| *prefix).collect();
            unfinished = unreachable.iter().map(|(prefix, _)| *prefix).collect();
            unfinished.retain(|prefix| !asked.contains(prefix));
            for batch in reachable.chunks(BATCH_SIZE) {
                let existing = self.only_streams(batch).await?;
                unfinished.extend(existing.iter().map(|(prefix, _)| *prefix));
                sizes.extend(self.sizes_of(&existing).await?);
            }
            range = range.end..range.end.saturating_mul(2);
        }
        Ok(sizes)
    }

    /// Returns those of `shards` whose keys are streams.
    async fn only_streams<'p>(&self, shards: &[Shard<'p>]) -> Result<Vec<Shard<'p>>, StoreError> {
        let mut commands = Vec::with_capacity(shards.len());
        for (prefix, shard) in shards {
            let key = shard_key(prefix, *shard);
            commands.push((key.clone(), redis::cmd("TYPE").arg(&key).to_owned()));
        }
        let mut streams = Vec::new();
        for (shard, reply) in shards.iter().zip(self.monitoring_pipeline("types", &commands).await?) {
            // A key that is denied must not keep the other streams from being trimmed.
            if let Ok(kind) = reply
                && text(kind)? == "stream"
            {
                streams.push(*shard);
            }
        }
        Ok(streams)
    }

    /// Returns the sizes of `shards`.
    async fn sizes_of(&self, shards: &[Shard<'_>]) -> Result<Vec<ShardSize>, StoreError> {
        if shards.is_empty() {
            return Ok(Vec::new());
        }
        let mut commands: Vec<(String, Cmd)> = Vec::with_capacity(2 * shards.len());
        for (prefix, shard) in shards {
            let key = shard_key(prefix, *shard);
            let length = redis::cmd("XLEN").arg(&key).to_owned();
            let usage =
                redis::cmd("MEMORY").arg("USAGE").arg(&key).arg("SAMPLES").arg(MEMORY_SAMPLES).to_owned();
            commands.extend([(key.clone(), length), (key, usage)]);
        }
        let mut replies = self.monitoring_pipeline("counters", &commands).await?.into_iter();
        let mut next_number = || -> Option<u64> { number(replies.next()?.ok()?).ok() };
        let mut sizes = Vec::new();
        for (prefix, shard) in shards {
            let length = next_number().unwrap_or(0);
            let memory_bytes = next_number();
            sizes.push(ShardSize { prefix: (*prefix).to_owned(), shard: *shard, length, memory_bytes });
        }
        Ok(sizes)
    }
}
